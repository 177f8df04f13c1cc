/** A run's plan: its digest and the settings that this node supports. Any other setting is rejected by name. */

import { createHash } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { parse } from "smol-toml";
import { HansaError } from "./errors.js";
import { byBytes } from "./frame.js";

/** The local training settings, and the minimum number of updates in a mean. */
export interface Plan {
  learningRate: number;
  batchSize: number;
  epochs: number;
  l2: number;
  least: number;
}

type Table = Record<string, unknown>;

/** Server-only settings, which do not affect a client. */
const SERVER = ["rounds", "deadline", "missed_quorum", "server_learning_rate", "over_selection", "sampling", "stop", "init_seed"];
const EVALUATION = ["every", "parties", "parties_every", "keep_best", "pool_scores"];
const LEARNER = ["optimizer", "batch_size", "epochs", "l2", "classes", "dtype", "engine", "metrics", "keep_optimizer"];
/** How a plan writes a setting that has no value. */
const NONE = { none: true };

/** Return the digest of a plan: SHA-256 of its settings as canonical JSON. */
export function digestOf(text: string): string {
  return createHash("sha256").update(canonical(read(text))).digest("hex");
}

/** Return the settings of a plan of FedAvg with softmax and a plain mean. */
export function planOf(text: string): Plan {
  const plan = only(read(text), "plan", ["name", "seed", "protocol", "learner", "aggregation", "preparation"], {});
  // To scale features or fill missing values, the server would ask for the moments of the columns.
  only(plan.preparation ?? {}, "preparation", ["split_key"], { standardize: "none", missing: "error" });

  const protocol = only(plan.protocol, "protocol", ["cohort", "quorum", "evaluation", ...SERVER], {
    name: "fedavg",
    broadcast: NONE,
    attribution: NONE,
    retrain: false,
    refit: false,
  });
  only(protocol.evaluation, "evaluation", EVALUATION, {
    held_out_clients: 0n,
    held_out_site: "",
    compare: NONE,
    folds: NONE,
    fold: 0n,
  });

  const learner = only(plan.learner, "learner", LEARNER, { name: "softmax", class_weights: NONE, dp_sgd: NONE });
  const optimizer = only(learner.optimizer, "optimizer", ["learning_rate"], {
    name: "sgd",
    momentum: 0,
    nesterov: false,
    weight_decay: 0,
    schedule: { name: "constant", over: "rounds" },
  });

  const stages = plan.aggregation as unknown[];
  if (stages.length !== 1) throw refused("aggregation has more stages than a mean");
  only(stages[0], "aggregation", ["weights"], { name: "mean" });

  return {
    learningRate: Number(optimizer.learning_rate),
    batchSize: Number(learner.batch_size),
    epochs: Number(learner.epochs),
    l2: Number(learner.l2),
    least: Math.ceil(Number(protocol.cohort) * Number(protocol.quorum) - 1e-9),
  };
}

/** Return a plan's settings. Integers are parsed as `bigint`, because the digest distinguishes 1 from 1.0. */
function read(text: string): Table {
  const tables = parse(text, { integersAsBigInt: true }) as Table;
  delete tables.format;
  delete tables.non_default;
  delete tables.deployment;
  return tables;
}

const refused = (what: string) => new HansaError("ConfigError", `this node runs FedAvg with softmax and a mean: ${what}`);

/** Check that each setting of a table is either `free`, or has the value that `fixed` gives it. */
function only(value: unknown, place: string, free: string[], fixed: Table): Table {
  const table = value as Table;
  for (const [key, setting] of Object.entries(table)) {
    const isSupported = free.includes(key) || (Object.hasOwn(fixed, key) && canonical(setting) === canonical(fixed[key]));
    if (isSupported) continue;
    throw refused(key === "name" ? `${place} is '${String(setting)}'` : `unsupported setting '${key}' of ${place}`);
  }
  return table;
}

function canonical(value: unknown): string {
  if (typeof value === "number") return float(value);
  if (typeof value === "bigint") return String(value);
  if (Array.isArray(value)) return `[${value.map(canonical).join(",")}]`;
  if (typeof value !== "object" || value === null) return JSON.stringify(value);
  if (isDeepStrictEqual({ ...value }, NONE)) return "null";
  const entries = Object.entries(value).sort(([a], [b]) => byBytes(a, b));
  return `{${entries.map(([key, item]) => `${JSON.stringify(key)}:${canonical(item)}`).join(",")}}`;
}

/** Format a float as specs/wire-protocol.md specifies: 1.0, 0.0001, 1e-05, 1e+16. */
function float(value: number): string {
  const [digits = "", power = ""] = value.toExponential().split("e");
  const exponent = Number(power);
  if (exponent >= -4 && exponent < 16) return Number.isInteger(value) ? value.toFixed(1) : String(value);
  return `${digits}e${exponent < 0 ? "-" : "+"}${String(Math.abs(exponent)).padStart(2, "0")}`;
}
