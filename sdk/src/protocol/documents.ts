/** The JSON documents that a device receives. `hansa.device.task` explains each field. */

import * as v from "valibot";

import { type Bytes, fromBase64, toText } from "../bytes.js";
import { describeError, Refusal } from "../errors.js";

/** The highest protocol that this SDK carries out. A task or a model states the lowest one that a device needs for it. */
export const PROTOCOL = 2;

const real = v.pipe(v.number(), v.finite());
const nonNegative = v.pipe(real, v.minValue(0));
const count = v.pipe(v.number(), v.safeInteger(), v.minValue(0));
const positive = v.pipe(count, v.minValue(1));
const bytes = v.pipe(v.string(), v.base64(), v.transform(fromBase64));
const names = v.optional(v.array(v.string()), []);

const blob = v.object({ sha256: v.pipe(v.string(), v.regex(/^[0-9a-f]{64}$/)), size: count });
const floatBlob = v.object({ ...blob.entries, size: v.pipe(count, v.multipleOf(4)) });
const exampleTensor = v.object({ dtype: v.picklist(["float32", "int64", "float64"]), shape: v.array(positive) });

const graphInterface = v.object({
  rows: positive,
  x: exampleTensor,
  y: exampleTensor,
  noise_size: v.optional(count, 0),
  is_classifier: v.optional(v.boolean(), false),
  features: names,
  classes: names,
  applies_scaling: v.optional(v.boolean()),
});

export const localTrainingSchema = v.object({
  optimizer: v.picklist(["sgd", "adam", "adamw"]),
  learning_rates: v.pipe(v.array(real), v.minLength(1)),
  rates_per: v.optional(v.picklist(["epoch", "step"]), "epoch"),
  epochs: v.optional(positive, 1),
  steps: v.nullish(positive, null),
  drop_last: v.optional(v.boolean(), false),
  max_grad_norm: v.nullish(real, null),
  weight_decay: v.optional(real, 0),
  momentum: v.optional(real, 0),
  nesterov: v.optional(v.boolean(), false),
  beta_1: v.optional(real, 0.9),
  beta_2: v.optional(real, 0.999),
  eps: v.optional(real, 1e-8),
  rate_scales: v.optional(v.array(v.object({ start: count, stop: count, scale: nonNegative })), []),
});

export const modelSchema = v.object({
  population: v.string(),
  round: count,
  parameters: floatBlob,
  graphs: v.object({
    training: blob,
    inference: blob,
    interface: graphInterface,
    prefix: v.nullish(blob),
    frozen: v.nullish(floatBlob),
  }),
  training: localTrainingSchema,
  sequence: v.optional(count, 0),
});

export const statisticSchema = v.variant("kind", [
  v.object({
    kind: v.literal("mean"),
    name: v.string(),
    low: real,
    high: real,
    source: v.optional(v.picklist(["app", "model"]), "app"),
  }),
  v.object({ kind: v.literal("histogram"), name: v.string(), edges: v.array(real) }),
  v.object({ kind: v.literal("categories"), name: v.string(), categories: v.array(v.string()) }),
]);

export const privacySchema = v.object({
  epsilon: v.nullable(nonNegative),
  delta: v.nullable(nonNegative),
  min_separation: positive,
  max_participations: positive,
  min_reports: positive,
  has_independent_helper: v.boolean(),
  mu: v.optional(v.pipe(real, v.gtValue(0))),
});

export const workSchema = v.object({
  model: v.nullable(modelSchema),
  clip_norm: v.nullable(v.pipe(real, v.gtValue(0))),
  statistics: v.array(statisticSchema),
  statistics_share: v.pipe(nonNegative, v.maxValue(1)),
});

export const versionSchema = v.object({ version: v.optional(v.number(), 1), protocol: v.optional(v.number(), 1) });

export const taskSchema = v.object({
  population: v.string(),
  round: positive,
  seconds: real,
  privacy: privacySchema,
  summands: positive,
  report_key: v.pipe(bytes, v.length(32)),
  work: workSchema,
  proof: v.nullish(
    v.object({
      chunk_length: v.pipe(positive, v.maxValue(2 ** 12)),
      norm_chunk_length: v.pipe(positive, v.maxValue(2 ** 20)),
    }),
    null,
  ),
});

export const envelopeSchema = v.object({ run: v.string(), payload: bytes, signatures: v.record(v.string(), bytes) });

export const checkInSchema = v.variant("status", [
  v.object({ status: v.literal("task"), task: envelopeSchema, retry_after: nonNegative }),
  v.object({ status: v.literal("wait"), reason: v.string(), retry_after: nonNegative }),
]);

export const receiptSchema = v.object({ status: v.picklist(["accepted", "duplicate", "pending"]) });
export const errorSchema = v.object({ code: v.string(), message: v.string() });

export type BlobReference = v.InferOutput<typeof blob>;
export type ExampleTensor = v.InferOutput<typeof exampleTensor>;
export type GraphInterface = v.InferOutput<typeof graphInterface>;
export type LocalTraining = v.InferOutput<typeof localTrainingSchema>;
export type ModelDocument = v.InferOutput<typeof modelSchema>;
export type Statistic = v.InferOutput<typeof statisticSchema>;
export type Privacy = v.InferOutput<typeof privacySchema>;
export type Work = v.InferOutput<typeof workSchema>;
export type Task = v.InferOutput<typeof taskSchema>;
export type Envelope = v.InferOutput<typeof envelopeSchema>;
export type CheckIn = v.InferOutput<typeof checkInSchema>;
export type Receipt = v.InferOutput<typeof receiptSchema>["status"];

/** Return the files that a device downloads for a model. */
export function listBlobs({ parameters, graphs }: ModelDocument): BlobReference[] {
  return [parameters, graphs.training, graphs.inference, graphs.prefix, graphs.frozen].filter((file) => file != null);
}

/** Parse JSON that must follow a schema. `what` names the document in the refusal. */
export function parseDocument<Output>(schema: v.GenericSchema<unknown, Output>, json: Bytes, what: string): Output {
  try {
    return v.parse(schema, JSON.parse(toText(json)));
  } catch (error) {
    const path = v.isValiError(error) ? v.getDotPath(error.issues[0]) : null;
    const place = path === null ? "" : ` at ${path}`;
    throw new Refusal("malformed", `${what} is malformed${place}: ${describeError(error)}`);
  }
}

/** Return the number of elements of the model update; 0 if the device does not train. */
export function getUpdateSize(work: Work): number {
  return work.model === null || work.clip_norm === null ? 0 : work.model.parameters.size / 4;
}
