/** The text field, the suggested words and the on-screen keys. */

import { LETTERS, normalize, predictLetters, suggestWords } from "./language.js";

const field = document.getElementById("text");
const suggestions = document.getElementById("suggestions");
const keys = new Map();

function makeButton(label, edit) {
  const button = document.createElement("button");
  button.type = "button";
  button.textContent = label;
  button.addEventListener("click", () => {
    field.value = edit(field.value);
    field.dispatchEvent(new Event("input"));
  });
  return button;
}

export function drawKeys() {
  const rows = ["qwertyuiop", "asdfghjkl", "zxcvbnm"].map((row) => [...row]);
  for (const letter of LETTERS) {
    keys.set(letter, makeButton(letter === " " ? "space" : letter, (text) => text + letter));
  }
  keys.set("delete", makeButton("delete", (text) => text.slice(0, -1)));
  keys.get(" ").className = "wide";
  keys.get("delete").className = "wide";

  for (const names of [...rows, [" ", "delete"]]) {
    const row = document.createElement("div");
    row.append(...names.map((name) => keys.get(name)));
    document.getElementById("keys").append(row);
  }

  // Whoever has a keyboard types in the field, and should not have to tab through 28 keys.
  for (const key of keys.values()) {
    key.tabIndex = -1;
  }
}

/** Show what the newest model predicts for the text, beside what the first one that this page has seen predicts. */
export async function showPredictions(newest, first) {
  const text = normalize(field.value);
  const [probabilities] = await predictLetters(newest, [text]);
  const words = await suggestWords(newest, text);
  const earlierWords = first.round < newest.round ? await suggestWords(first, text) : [];
  if (text !== normalize(field.value)) {
    return;
  }

  probabilities.forEach((probability, index) => {
    keys.get(LETTERS[index]).style.setProperty("--likelihood", `${Math.round(100 * Math.sqrt(probability))}%`);
  });

  const hadFocus = suggestions.contains(document.activeElement);
  suggestions.replaceChildren(...words.map((word) => makeButton(word, (old) => old.replace(/[a-z]*$/i, `${word} `))));
  if (hadFocus) {
    suggestions.firstChild.focus();
  }

  document.getElementById("model-note").textContent =
    newest.round === 0
      ? "The model is untrained, so it guesses until the first round ends."
      : `The model of round ${newest.round} runs in this browser. The bluer a key, the likelier it is next.`;
  document.getElementById("earlier").textContent =
    earlierWords.length > 0 ? `The model of round ${first.round} would have suggested: ${earlierWords.join(", ")}.` : "";
}
