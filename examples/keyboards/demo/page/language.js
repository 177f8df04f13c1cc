/** Text as the model of letters.py sees it, and the words that the model suggests. */

export const LETTERS = " abcdefghijklmnopqrstuvwxyz";
const CONTEXT = 4;
const BEAM_WIDTH = 12;
const MAX_COMPLETION = 10;
const SUGGESTIONS = 3;

/** Return the text in lower case, with one space for each run of other characters. */
export function normalize(text) {
  return text.toLowerCase().replace(/[^a-z]+/g, " ");
}

/** Return the model's input after a normalized text. */
function encodeContext(text) {
  return [...text.slice(-CONTEXT).padStart(CONTEXT)].map((letter) => LETTERS.indexOf(letter));
}

/** Return one example for each character of a normalized text, from the fourth on. */
export function makeExamples(text) {
  const examples = { x: [], y: [] };
  for (let end = CONTEXT - 1; end < text.length; end++) {
    examples.x.push(encodeContext(text.slice(0, end)));
    examples.y.push(LETTERS.indexOf(text[end]));
  }
  return examples;
}

/** Return the probability of each next letter, for each of the texts. */
export async function predictLetters(model, texts) {
  const outputs = await model.predict(texts.map(encodeContext));
  return outputs.map((logits) => {
    const largest = Math.max(...logits);
    const weights = Array.from(logits, (logit) => Math.exp(logit - largest));
    const total = weights.reduce((sum, weight) => sum + weight);
    return weights.map((weight) => weight / total);
  });
}

/** Return the likeliest completions of the text's last word, by beam search. After a space, they are next words. */
export async function suggestWords(model, text) {
  const typed = text.slice(text.lastIndexOf(" ") + 1);
  const byProbability = (first, second) => second.probability - first.probability;
  const words = [];
  let beam = [{ ending: "", probability: 1 }];

  for (let length = 0; length <= MAX_COMPLETION; length++) {
    const predictions = await predictLetters(model, beam.map(({ ending }) => text + ending));
    const longer = [];
    beam.forEach(({ ending, probability }, index) => {
      const [ofSpace, ...ofLetters] = predictions[index];
      if (ending !== "") {
        words.push({ word: typed + ending, probability: probability * ofSpace });
      }
      ofLetters.forEach((ofLetter, letter) => {
        longer.push({ ending: ending + LETTERS[letter + 1], probability: probability * ofLetter });
      });
    });

    beam = longer.sort(byProbability).slice(0, BEAM_WIDTH);
    words.sort(byProbability);

    // A longer word is never likelier than its beginning.
    if (words.length >= SUGGESTIONS && beam[0].probability < words[SUGGESTIONS - 1].probability) {
      break;
    }
  }
  return words.slice(0, SUGGESTIONS).map(({ word }) => word);
}
