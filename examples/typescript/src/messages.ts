/** The schemas of the messages that this node sends and accepts, with the names and field order of specs/wire-messages.md. */

/** The TypeScript type of each wire type. Integers have 64 bits, so they do not fit a `number`. */
export interface Words {
  int: bigint;
  count: bigint;
  number: bigint;
  run: string;
  lane: string;
  name: string;
  tag: string;
  sentence: string;
  epoch: string;
  "epoch or empty": string;
  text: string;
  float: number;
  bool: boolean;
  bytes: Uint8Array;
  tensor: Tensor;
  /** A message's last field, if this node has no use for it. Any value is read as nil. */
  ignored: null;
}

export interface Tensor {
  shape: readonly number[];
  values: Float32Array | Float64Array;
}

export type Type =
  | keyof Words
  | readonly ["array of" | "map of" | "nil or" | "perhaps", Type]
  | { readonly [field: string]: Type };

/** The value type of a schema. `perhaps` marks an optional field, which is omitted when unset. */
export type Value<T> = T extends keyof Words
  ? Words[T]
  : T extends readonly ["array of", infer E]
    ? Value<E>[]
    : T extends readonly ["map of", infer E]
      ? Record<string, Value<E>>
      : T extends readonly ["nil or", infer E]
        ? Value<E> | null
        : T extends readonly ["perhaps", infer E]
          ? Value<E> | undefined
          : { -readonly [F in keyof T]: Value<T[F]> };

const lanes = ["array of", { run: "lane", received: "count", partial: "count", offset: "count" }] as const;

const sending = {
  run: "lane",
  seq: "number",
  sender: "name",
  receiver: "name",
  sealed: "bool",
  kind: "tag",
  size: "count",
  inline: ["nil or", "bytes"],
  offset: "count",
} as const;

const received = { run: "lane", seq: "number" } as const;

const shape = {
  features: ["array of", "int"],
  tokens: "bool",
  targets: ["array of", "int"],
  classes: "int",
  names: "name",
  standardize: ["perhaps", "text"],
  codes: ["perhaps", ["array of", "text"]],
  folded: ["perhaps", "text"],
  units: ["perhaps", ["array of", ["array of", "text"]]],
} as const;

const params = {
  flat: "tensor",
  names: ["array of", "text"],
  shapes: ["array of", ["array of", "int"]],
  dtype: "text",
  buffers: ["array of", "text"],
  frozen: ["perhaps", "bytes"],
} as const;

export const messages = {
  "hansa.link.hello/1": {
    protocol: "int",
    oldest: "int",
    software: "sentence",
    instance: "name",
    epoch: "epoch",
    known: "epoch or empty",
    lanes,
  },
  "hansa.link.welcome/1": {
    protocol: "int",
    software: "sentence",
    federation: "name",
    time: "float",
    epoch: "epoch",
    lanes,
  },
  "hansa.link.sending/1": sending,
  "hansa.link.received/1": received,
  "hansa.link.batch/1": { received: ["array of", received], parcels: ["array of", sending] },
  "hansa.link.refused/1": { run: "lane", seq: "number", reason: "sentence" },
  "hansa.link.probe/1": { nonce: "count", answer: "bool" },
  "hansa.link.farewell/1": { reason: "sentence" },

  "hansa.control.offer/2": {
    run: "run",
    attempt: "count",
    name: "sentence",
    plan: "text",
    digest: "name",
    submitter: "tag",
    data: "tag",
    roles: ["map of", ["array of", "text"]],
    hosts: ["map of", "text"],
    certificates: ["map of", "text"],
    seconds: "float",
    others: ["map of", "int"],
    inputs: ["map of", "run"],
    lineage: ["map of", "text"],
    bundle: "bytes",
  },
  "hansa.control.start/2": {
    run: "run",
    attempt: "count",
    roles: ["map of", ["array of", "text"]],
    addresses: ["map of", "text"],
    shape: ["nil or", shape],
    epochs: ["map of", "epoch"],
    others: ["map of", "int"],
    schema: "ignored", // this node announces none, so it takes part only if the others encode their tables alike
  },
  "hansa.control.standby/1": { run: "run", attempt: "count", waiting: "bool" },
  "hansa.control.pause-clocks/1": { run: "run", attempt: "count" },
  "hansa.control.pause-state/1": {
    run: "run",
    attempt: "count",
    is_paused: "bool",
    is_suspended: "bool",
    paused_seconds: "count",
  },
  "hansa.control.end/1": { run: "run", attempt: "count", status: "name", cause: "sentence" },
  "hansa.control.recall/1": { names: ["array of", "name"] },
  "hansa.control.answer/3": {
    run: "run",
    attempt: "count",
    verdict: "name",
    reason: "sentence",
    address: "tag",
    shape: ["nil or", shape],
    detail: "bytes",
    data_version: "text",
    schema: ["nil or", {}],
    holds_result: "bool",
    traces: "bool",
  },
  "hansa.control.trouble/2": {
    run: "run",
    attempt: "count",
    party: "name",
    kind: "name",
    cause: "sentence",
    round: ["nil or", "count"],
    remedy: "sentence",
    fatal: "bool",
    detail: "bytes",
  },

  "hansa.run.committed/1": { salt: "bytes", path: ["array of", "bytes"], head: "sentence" },

  "hansa.api.enrol/1": { request: "bytes" },
  "hansa.api.certified/1": { certificate: "bytes" },
  "hansa.api.problem/2": { kind: "text", what: "text", detail: "bytes" },

  "hansa.train-task/2": {
    round: "int",
    params,
    shared: ["map of", "tensor"],
    counted: "int",
    seconds: "float",
    quorum: "int",
    told: ["map of", "tensor"],
  },
  "hansa.evaluate-task/2": { round: "int", params, shared: ["map of", "tensor"] },
  "hansa.contribution/1": { round: "int", delta: "tensor", weight: "float", scalars: ["map of", "float"] },
  "hansa.site-evaluation/1": { round: "int", metrics: ["map of", "float"], examples: "int" },
  "hansa.withdraw/1": { round: "int", reason: "text" },
} as const satisfies Record<string, { readonly [field: string]: Type }>;

export type Tag = keyof typeof messages;
export type Fields<T extends Tag> = Value<(typeof messages)[T]>;
/** A message of one of these classes. */
export type Message<T extends Tag = Tag> = { [K in T]: { tag: K; fields: Fields<K> } }[T];
export type DataShape = Value<typeof shape>;
export type Params = Value<typeof params>;
