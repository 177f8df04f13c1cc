/** The messages between a device and its worker. */

import type { Bytes } from "../bytes.js";
import type { PackedExamples } from "../examples.js";
import type { GraphInterface, LocalTraining } from "../protocol/documents.js";

/** A computation on a graph that the worker has loaded, which `graph` names by its digest. */
export interface Computation {
  graph: string;
  interface: GraphInterface;
  parameters: Float32Array;
  examples: PackedExamples;
  /** The prefix's output for the examples, and the frozen weights, if the model has them. */
  encoded?: Float32Array;
  frozen?: Float32Array;
}

/** A model's mean loss on some examples and, for a classifier, its accuracy. */
export interface Metrics {
  loss: number;
  accuracy?: number;
}

/** Each kind of job, with its input and its result. */
export interface Jobs {
  load: { input: { graph: string; content: Bytes; runtimeUrl: string; wasmUrl: string }; result: null };
  encode: { input: Pick<Computation, "graph" | "interface" | "examples">; result: Float32Array };
  train: { input: Computation & { training: LocalTraining; shuffleKey: Uint8Array }; result: Float32Array };
  evaluate: { input: Computation; result: Metrics };
  predict: { input: Computation; result: Float32Array[] };
}

export type Job = { [Kind in keyof Jobs]: { kind: Kind; input: Jobs[Kind]["input"] } }[keyof Jobs];
export type JobMessage = { id: number } & (Job | { kind: "cancel" });
export type Reply = { id: number; result: unknown } | { id: number; failure: string };
