/** The keyboard page as a device of the fleet: it follows the model, and takes part in a round when the visitor asks. */

import { Device } from "/hansa/index.js";

import { drawKeys, showPredictions } from "./keyboard.js";
import { makeExamples, normalize } from "./language.js";
import { watchRequests } from "./outflow.js";
import { showProgress } from "./progress.js";

const MIN_LETTERS = 20;
/** A late report would spend the visitor's only participation, so the page does not start near a round's end. */
const MIN_SECONDS_LEFT = 5;

const element = (id) => document.getElementById(id);
const sleep = (seconds) => new Promise((resolve) => setTimeout(resolve, 1000 * seconds));

async function askBackend(path, method = "GET") {
  const response = await fetch(`/api/${path}`, { method });
  return response.json();
}

watchRequests();
drawKeys();

const settings = await askBackend("settings");
element("corpus").textContent = settings.corpus;

let progress = await askBackend("progress");
let firstModel = null;
let newestModel = null;
let isJoining = false;
let hasTakenPart = false;

const device = new Device({
  gateway: settings.gateway,
  population: settings.population,
  federationKey: settings.federationKey,
  helperKey: settings.helperKey,
  token: async () => (await askBackend("token", "POST")).token,
  examples: () => makeExamples(normalize(element("text").value)),
  // A round that is past its deadline waits for more reports, so the visitor may join it.
  condition: () => progress.secondsLeft >= MIN_SECONDS_LEFT || progress.secondsLeft === 0,
  // Each start of the demo is a new federation. A real app keeps one database, so that its budget holds over all runs.
  storage: `keyboards-${settings.federationKey}`,
  onEvent: showStep,
});

function tell(text) {
  if (element("participation").textContent !== text) {
    element("participation").textContent = text;
  }
}

function showProblem(error) {
  element("problem").textContent = `Something failed: ${error.message}. Is the demo still running in your terminal?`;
  element("problem").hidden = false;
}

function showStep(event) {
  switch (event.type) {
    case "waiting":
      tell("Waiting for the next round.");
      break;
    case "task":
      tell(`Training for round ${event.round}. The task is signed, and promises ε = ${event.privacy.epsilon}.`);
      break;
    case "trained":
      element("kept-update").textContent =
        `${event.examples} examples, and the unmasked model update that they gave in ${event.seconds.toFixed(2)} s. ` +
        `Its length was ${event.updateNorm.toFixed(2)}; the report holds it clipped to at most 1.`;
      break;
    case "training_failed":
    case "failed":
      showProblem(event.error);
      break;
    case "reported":
      tell(
        event.status === "pending"
          ? `The gateway has your report for round ${event.round}, and waits for the helper to accept it.`
          : `Your report was accepted in round ${event.round}. It becomes part of the next model.`,
      );
      break;
    case "skipped":
      tell(
        event.reason === "round_closed"
          ? "The round ended during the training, so this browser waits for the next one."
          : "There was no text to train on, so no report was sent.",
      );
      break;
    case "refused":
    case "rejected":
      tell(`You could not take part: ${event.message}`);
      break;
  }
}

function updateJoinButton() {
  const letters = normalize(element("text").value).replaceAll(" ", "").length;
  const isRunning = progress.status === "running";
  element("join").disabled = isJoining || hasTakenPart || !isRunning || letters < MIN_LETTERS;
  if (isJoining || hasTakenPart) {
    return;
  }

  if (!isRunning) {
    tell("The training is over, and the model still works. Start the demo again to take part.");
  } else if (letters < MIN_LETTERS) {
    tell(`Type at least ${MIN_LETTERS} letters to join.`);
  } else {
    tell("This browser will train on your text once, and send one masked report.");
  }
}

async function join() {
  isJoining = true;
  updateJoinButton();

  while (progress.status === "running" && !hasTakenPart) {
    const outcome = await device.participate();
    hasTakenPart = ["reported", "rejected", "refused"].includes(outcome.type);
    if (outcome.type === "skipped" && outcome.reason !== "round_closed") {
      break;
    }
    await sleep(outcome.retryAfter);
  }
  isJoining = false;
}

async function showText() {
  element("kept-text").textContent = element("text").value || "Nothing yet.";
  updateJoinButton();
  if (newestModel !== null) {
    await showPredictions(newestModel, firstModel);
  }
}

/** Show the run's progress, and fetch the model if a round has ended. */
async function refresh() {
  progress = await askBackend("progress");
  showProgress(settings, progress);
  updateJoinButton();

  if (newestModel === null || newestModel.round < progress.history.length) {
    newestModel = await device.getModel();
    if (firstModel === null || firstModel.round === 0) {
      firstModel = newestModel;
    }
    await showText();
  }
}

element("text").addEventListener("input", () => showText().catch(showProblem));
element("join").addEventListener("click", () => join().catch(showProblem));

const [joinedRun] = (await device.getPrivacySpent()).runs;
if (joinedRun !== undefined) {
  hasTakenPart = true;
  tell(`This browser took part in round ${joinedRun.rounds[0]}. The privacy guarantee allows no second report.`);
}

for (;;) {
  await refresh().catch(showProblem);
  await sleep(1);
}
