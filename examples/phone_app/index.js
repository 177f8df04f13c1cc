import { registerRootComponent } from "expo";
import { useState } from "react";
import { Button, Text, View } from "react-native";

import { addExample, device, join, leave } from "./training.js";

const NAMES = ["red", "yellow", "green", "blue"]; // in the order of the plan's classes

function drawColour() {
  return [0, 1, 2].map(() => Math.floor(256 * Math.random()));
}

function App() {
  const [colour, setColour] = useState(drawColour);
  const [status, setStatus] = useState("Name this colour.");
  const input = colour.map((channel) => channel / 127.5 - 1);

  function label(index) {
    addExample(input, index);
    setColour(drawColour());
  }

  async function ask() {
    const model = await device.getModel();
    if (model === null) {
      return "There is no model yet.";
    }

    const [logits] = await model.predict([input]);
    return `The model says ${NAMES[logits.indexOf(Math.max(...logits))]}.`;
  }

  function show(work) {
    work.then(setStatus, (error) => setStatus(error.message));
  }

  return (
    <View style={{ flex: 1, justifyContent: "center", gap: 8, padding: 24 }}>
      <View style={{ height: 120, backgroundColor: `rgb(${colour.join(", ")})` }} />
      <Text>{status}</Text>
      {NAMES.map((name, index) => (
        <Button key={name} title={name} onPress={() => label(index)} />
      ))}
      <Button title="Ask the model" onPress={() => show(ask())} />
      <Button
        title="Join the training"
        onPress={() => show(join().then(() => "This phone trains while it charges."))}
      />
      <Button title="Leave the training" onPress={() => show(leave().then(() => "This phone no longer trains."))} />
    </View>
  );
}

registerRootComponent(App);
