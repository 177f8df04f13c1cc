/** The verification of tasks and models. Nothing in a payload is parsed before its signatures hold. */

import { type Bytes, concatenate, fromText } from "../bytes.js";
import { cryptography, sha256 } from "../cryptography.js";
import { Refusal } from "../errors.js";
import { type AppInterface, checkFit } from "../interface.js";
import {
  type Envelope,
  getUpdateSize,
  type ModelDocument,
  modelSchema,
  parseDocument,
  PROTOCOL,
  type Task,
  taskSchema,
  versionSchema,
} from "./documents.js";

const TASK_LABEL = "fleet/task/1";
const MODEL_LABEL = "fleet/model/1";
const TASK_VERSION = 1;

/** What the app ships: its population, and the raw Ed25519 public keys that it accepts of each signer. */
export interface Trust {
  population: string;
  server: readonly Bytes[];
  helper: readonly Bytes[];
  /** What every model must fit. */
  interface?: AppInterface;
}

export interface VerifiedTask {
  run: string;
  /** The SHA-256 of the signed bytes, which identifies the task. */
  digest: Bytes;
  task: Task;
}

/** Return the task in an envelope, or throw a {@link Refusal}. */
export async function openTask(envelope: Envelope, trust: Trust): Promise<VerifiedTask> {
  const digest = await sha256(envelope.payload);
  await verify(envelope, trust, "server", TASK_LABEL, digest);
  await verify(envelope, trust, "helper", TASK_LABEL, digest);
  checkVersion(envelope, "the task");

  const task = parseDocument(taskSchema, envelope.payload, "the task");
  checkPopulation(task.population, trust);

  const { work } = task;
  if (work.model !== null) {
    checkPopulation(work.model.population, trust);
    await checkFit(work.model.graphs.interface, trust.interface);
  }
  if (getUpdateSize(work) === 0 && work.statistics.length === 0) {
    throw new Refusal("malformed", "the task asks for neither an update nor a statistic");
  }
  return { run: envelope.run, digest, task };
}

/** Return the model in an envelope, or throw a {@link Refusal}. */
export async function openModel(envelope: Envelope, trust: Trust): Promise<ModelDocument> {
  await verify(envelope, trust, "server", MODEL_LABEL, await sha256(envelope.payload));
  checkVersion(envelope, "the model");

  const model = parseDocument(modelSchema, envelope.payload, "the model");
  checkPopulation(model.population, trust);
  await checkFit(model.graphs.interface, trust.interface);
  return model;
}

function checkVersion(envelope: Envelope, what: string): void {
  const { version, protocol } = parseDocument(versionSchema, envelope.payload, what);
  if (version !== TASK_VERSION || protocol > PROTOCOL) {
    throw new Refusal(
      "unsupported_version",
      `${what} has version ${version} and protocol ${protocol}, and this SDK reads ${TASK_VERSION} and ${PROTOCOL}; update the SDK`,
    );
  }
}

async function verify(
  envelope: Envelope,
  trust: Trust,
  party: "server" | "helper",
  label: string,
  digest: Bytes,
): Promise<void> {
  const fields = [envelope.run, party, label].map(withLength);
  const message = concatenate([fromText("hansa statement v1\0"), ...fields, digest]);

  const signature = envelope.signatures[party] as Bytes | undefined;
  const checks = signature ? trust[party].map((key) => cryptography.verifyEd25519(key, signature, message)) : [];
  if (!(await Promise.all(checks)).includes(true)) {
    const option = party === "server" ? "federationKey" : "helperKey";
    throw new Refusal(
      "bad_signature",
      `the ${party}'s signature is missing or invalid; compare ${option} with the output of "hansa fleet key"`,
    );
  }
}

/** Return the UTF-8 of a text after its length, a big-endian uint32. */
function withLength(text: string): Bytes {
  const encoded = fromText(text);
  const length = new Uint8Array(4);
  new DataView(length.buffer).setUint32(0, encoded.length);
  return concatenate([length, encoded]);
}

function checkPopulation(population: string, trust: Trust): void {
  if (population !== trust.population) {
    throw new Refusal(
      "wrong_population",
      `the document is for the population "${population}", and this device is in "${trust.population}"`,
    );
  }
}
