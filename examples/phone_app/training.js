import { Device, selfTest } from "@hansa/device";
import * as BackgroundTask from "expo-background-task";
import Storage from "expo-sqlite/kv-store";
import * as TaskManager from "expo-task-manager";

const TASK = "federated-training";

export const device = new Device({
  gateway: "https://fleet.example.org",
  population: "colours",
  federationKey: "0".repeat(64), // replace with what "hansa fleet key" prints on the hub
  helperKey: "0".repeat(64), // and on the helper
  token: async () => (await fetch("https://app.example.org/token", { method: "POST" })).text(),
  examples: readExamples,
});

function readExamples() {
  return JSON.parse(Storage.getItemSync("examples")) ?? { x: [], y: [] };
}

export function addExample(input, target) {
  const { x, y } = readExamples();
  Storage.setItemSync("examples", JSON.stringify({ x: [...x, input], y: [...y, target] }));
}

// The system may start the app without its screen, so the task is defined when this module loads.
TaskManager.defineTask(TASK, async () => {
  const expiry = new AbortController();
  const subscription = BackgroundTask.addExpirationListener(() => expiry.abort());

  try {
    const outcome = await device.runOnce({ signal: expiry.signal });
    return BackgroundTask.BackgroundTaskResult[outcome.type === "failed" ? "Failed" : "Success"];
  } finally {
    subscription.remove();
  }
});

export async function join() {
  await selfTest();
  await BackgroundTask.registerTaskAsync(TASK, { minimumInterval: 15 }); // minutes
}

export function leave() {
  return BackgroundTask.unregisterTaskAsync(TASK);
}
