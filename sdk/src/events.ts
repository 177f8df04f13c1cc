/** What a device tells the app. */

import type { HansaError, RefusalCode } from "./errors.js";
import type { Privacy, Receipt } from "./protocol/documents.js";

/** The round that an event concerns. */
export interface RoundReference {
  run: string;
  round: number;
}

/** The result of one check-in. */
export type Result =
  /** The gateway has no task ("no_round", "full" or "resting"), or the app's condition does not hold ("condition"). */
  | { type: "waiting"; reason: string }
  /** The task is not authentic, or the policy or the participation limits exclude it. */
  | { type: "refused"; code: RefusalCode; message: string }
  /** The device lacks the data for the task, or the round ended during the training. Nothing is spent. */
  | ({ type: "skipped"; reason: "no_examples" | "no_measurements" | "round_closed" } & RoundReference)
  /** The gateway has the report. */
  | ({ type: "reported"; status: Receipt } & RoundReference)
  /** The gateway did not count the report, for example because it came "late". The participation is spent nevertheless. */
  | ({ type: "rejected"; code: string; message: string } & RoundReference)
  /** The network, the gateway or the runtime failed. A later check-in may succeed. */
  | { type: "failed"; error: HansaError };

/** The result of one check-in, with the seconds to wait before the next. */
export type Outcome = Result & { retryAfter: number };

/** The report that is about to leave the device. */
export interface Upload extends RoundReference {
  type: "uploading";
  /** A copy of the exact bytes: 80 of the sealed seed, and 4 per element of the masked vector. */
  body: Uint8Array;
  /** The number of elements of the model update in the vector; 0 if the device did not train. */
  updateSize: number;
  /** The names of the statistics in the vector. */
  statistics: string[];
  privacy: Privacy;
}

/** The steps of a round, and then its {@link Outcome}. */
export type DeviceEvent =
  /** The device has accepted a task, and starts to download and to compute. */
  | ({ type: "task"; privacy: Privacy } & RoundReference)
  /** The device has trained. These figures stay on it; `updateNorm` is the L2 norm before clipping. */
  | ({ type: "trained"; examples: number; seconds: number; updateNorm: number } & RoundReference)
  /** Training or evaluation failed. The report holds zeros in its place, and only the app learns of it. */
  | ({ type: "training_failed"; error: HansaError } & RoundReference)
  | Upload
  | Outcome;
