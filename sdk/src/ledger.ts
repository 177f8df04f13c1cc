/**
 * The installation's record of its reports. DP-FTRL's accounting assumes a limit on each device's participations and a
 * minimum separation between them. Devices are anonymous, so only the device itself can keep these limits.
 */

import * as v from "valibot";

import { type Bytes, concatenate, toHex } from "./bytes.js";
import { sha256 } from "./cryptography.js";
import { compose } from "./composition.js";
import { HansaError, Refusal } from "./errors.js";
import type { Policy } from "./policy.js";
import { type Privacy, privacySchema } from "./protocol/documents.js";
import type { Report } from "./protocol/report.js";
import type { VerifiedTask } from "./protocol/signatures.js";
import { REPORT_ENTRY, type Storage } from "./storage.js";

/** Lets runs of 0.1 and 0.2 fit a budget of 0.3, although their floating-point sum is larger. */
const SUM_TOLERANCE = 1 + 1e-9;
const DAY = 86_400;
/** The start of 2026. No SDK is older, so an earlier time comes from a clock that was not set. */
const EARLIEST_TIME = 1_767_225_600;
const DIGEST_BYTES = 32;
const ID_BYTES = 16;

/** `time` is in POSIX seconds, and `report` is the SHA-256 of the stored report. The SDK of 0.4.0 wrote neither. */
const recordsSchema = v.array(
  v.object({
    run: v.string(),
    round: v.pipe(v.number(), v.safeInteger()),
    privacy: privacySchema,
    time: v.optional(v.number()),
    report: v.optional(v.string()),
  }),
);

/** A sealed report whose participation is recorded, and which the gateway may not have yet. */
export interface StoredReport {
  run: string;
  round: number;
  taskDigest: Bytes;
  report: Pick<Report, "id" | "body">;
}

/** The installation's participation in one run. */
export interface Participation {
  run: string;
  privacy: Privacy;
  /** The rounds for which a report was made, in ascending order. */
  rounds: number[];
  /** The time of the last report, in POSIX seconds. It is missing if the clock was not set. */
  time?: number;
}

/** What all runs together have spent, however old. Both are infinite after a run without differential privacy. */
export interface PrivacySpent {
  epsilon: number;
  delta: number;
  runs: Participation[];
}

/** Return the first round that a device may join after the given ones; infinity if it may join no more. */
export function findNextRound(privacy: Privacy, rounds: readonly number[]): number {
  if (rounds.length === 0) {
    return 1;
  }
  if (rounds.length >= privacy.max_participations) {
    return Infinity;
  }
  return Math.max(...rounds) + privacy.min_separation;
}

export class Ledger {
  constructor(
    private readonly storage: Storage,
    private readonly policy: Policy,
  ) {}

  async read(): Promise<PrivacySpent> {
    const runs = groupByRun(await this.storage.readRecords());
    return { ...compose(runs.map(({ privacy }) => privacy)), runs };
  }

  /** Give the current time to the runs that have none, so that their period can end. A repeated round counts once. */
  async addMissingTimes(): Promise<void> {
    if (Date.now() / 1000 < EARLIEST_TIME) {
      return;
    }

    for (const { run, privacy, rounds, time } of groupByRun(await this.storage.readRecords())) {
      if (time === undefined) {
        await this.storage.appendRecord(() => ({ run, round: rounds[0], privacy, time: Date.now() / 1000 }));
      }
    }
  }

  /** Throw a {@link Refusal} unless the device may join the task now. This saves needless training; {@link record} decides. */
  async check(verified: VerifiedTask): Promise<void> {
    this.checkAgainst(await this.storage.readRecords(), verified);
  }

  /** Record a participation for good and store its report, or throw a {@link Refusal}. */
  async record(verified: VerifiedTask, { id, body }: StoredReport["report"]): Promise<void> {
    // Records never change, so the report waits in the cache. It is valid only once a record holds its digest.
    const entry = concatenate([verified.digest, id, body]);
    const report = toHex(await sha256(entry));
    await this.check(verified);
    await this.storage.writeCached(REPORT_ENTRY, entry);

    const { round, privacy } = verified.task;
    await this.storage.appendRecord((records) => {
      this.checkAgainst(records, verified);
      return { run: verified.run, round, privacy, time: Date.now() / 1000, report };
    });
  }

  /** Return the population's report to send again, if there is one. */
  async readUnsent(): Promise<StoredReport | null> {
    const entry = await this.storage.readCached(REPORT_ENTRY);
    if (entry === undefined || entry.length === 0) {
      return null;
    }

    const digest = toHex(await sha256(entry));
    const record = parseRecords(await this.storage.readRecords()).find(({ report }) => report === digest);
    if (record === undefined) {
      return null;
    }

    const report = {
      id: entry.slice(DIGEST_BYTES, DIGEST_BYTES + ID_BYTES),
      body: entry.slice(DIGEST_BYTES + ID_BYTES),
    };
    return { run: record.run, round: record.round, taskDigest: entry.slice(0, DIGEST_BYTES), report };
  }

  /** Delete the stored report, which needs no further attempt. */
  forgetReport(): Promise<void> {
    return this.storage.writeCached(REPORT_ENTRY, new Uint8Array(0));
  }

  private checkAgainst(records: unknown[], { run, task }: VerifiedTask): void {
    const runs = groupByRun(records);
    const earlier = runs.find((participation) => participation.run === run);

    if (earlier !== undefined && !haveSameTerms(earlier.privacy, task.privacy)) {
      throw new Refusal(
        "terms_changed",
        `the privacy terms of the run ${run} differ from those under which this device joined it`,
      );
    }
    if (earlier !== undefined && task.round < findNextRound(earlier.privacy, earlier.rounds)) {
      throw new Refusal(
        "resting",
        `the run's participation limits exclude round ${task.round} after the rounds ${earlier.rounds.join(", ")}`,
      );
    }

    // A run that the device has joined may have left the period since, and then counts anew.
    if (task.privacy.epsilon !== null && (earlier === undefined || this.policy.budgetPeriodDays !== undefined)) {
      const others = runs.filter((participation) => participation !== earlier);
      this.checkBudget(others, earlier?.privacy ?? task.privacy);
    }
  }

  /** Check a run against the total budget, which covers only the runs with DP. */
  private checkBudget(others: readonly Participation[], added: Privacy): void {
    const days = this.policy.budgetPeriodDays;
    const start = Date.now() / 1000 - (days ?? Infinity) * DAY;
    const counted = others.filter(({ privacy, time }) => privacy.epsilon !== null && (time ?? Infinity) > start);
    const terms = [...counted.map(({ privacy }) => privacy), added];

    // Without their mu, the runs add up.
    const totals = compose(days === undefined ? terms.map((privacy) => ({ ...privacy, mu: undefined })) : terms);
    const limits = [
      ["epsilon", "maxTotalEpsilon"],
      ["delta", "maxDelta"],
    ] as const;

    for (const [term, setting] of limits) {
      const limit = this.policy[setting];
      if (totals[term] > limit * SUM_TOLERANCE) {
        throw new Refusal(
          "budget_exhausted",
          `the run would raise this device's total ${term} to ${totals[term]}, and policy.${setting} is ${limit}`,
        );
      }
    }
  }
}

/** Only one of the two has a mu if the app or the helper was upgraded from 0.4.0 during the run. */
function haveSameTerms({ mu, ...earlier }: Privacy, { mu: laterMu, ...later }: Privacy): boolean {
  // The schema writes the fields in its own order, so equal terms have equal JSON.
  return JSON.stringify(earlier) === JSON.stringify(later) && (mu ?? laterMu) === (laterMu ?? mu);
}

function parseRecords(records: unknown[]): v.InferOutput<typeof recordsSchema> {
  const parsed = v.safeParse(recordsSchema, records);
  if (!parsed.success) {
    throw makeDamageError("a record is malformed");
  }
  return parsed.output;
}

function groupByRun(records: unknown[]): Participation[] {
  const runs = new Map<string, Participation>();
  for (const { run, round, privacy, time } of parseRecords(records)) {
    const earlier = runs.get(run);
    const rounds = [...new Set([...(earlier?.rounds ?? []), round])];
    const knownTime = time !== undefined && time >= EARLIEST_TIME ? time : undefined;
    runs.set(run, { run, privacy: earlier?.privacy ?? privacy, rounds, time: knownTime });
  }
  return [...runs.values()];
}

export function makeDamageError(cause: string): HansaError {
  const remedy = "restore the device's storage, or delete it, which resets the privacy limits";
  return new HansaError("damaged_state", `the participation records cannot be read, because ${cause}; ${remedy}`);
}
