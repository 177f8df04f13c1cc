/**
 * The installation's record of its reports. DP-FTRL's accounting assumes a limit on each device's participations and a
 * minimum separation between them. Devices are anonymous, so only the device itself can keep these limits.
 */

import * as v from "valibot";

import { HansaError, Refusal } from "./errors.js";
import type { Policy } from "./policy.js";
import { type Privacy, privacySchema } from "./protocol/documents.js";
import type { VerifiedTask } from "./protocol/signatures.js";
import type { Storage } from "./storage.js";

/** Lets runs of 0.1 and 0.2 fit a budget of 0.3, although their floating-point sum is larger. */
const SUM_TOLERANCE = 1 + 1e-9;

const recordsSchema = v.array(
  v.object({ run: v.string(), round: v.pipe(v.number(), v.safeInteger()), privacy: privacySchema }),
);

/** The installation's participation in one run. */
export interface Participation {
  run: string;
  privacy: Privacy;
  /** The rounds for which a report was made, in ascending order. */
  rounds: number[];
}

/** What the installation has spent. Both sums are infinite once it has joined a run without differential privacy. */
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
    const terms = runs.map(({ privacy }) => privacy);
    return { epsilon: sumTerm(terms, "epsilon", Infinity), delta: sumTerm(terms, "delta", Infinity), runs };
  }

  /** Throw a {@link Refusal} unless the device may join the task now. This saves needless training; {@link record} decides. */
  async check(verified: VerifiedTask): Promise<void> {
    this.checkAgainst(await this.storage.readRecords(), verified);
  }

  /** Record a participation for good, or throw a {@link Refusal}. */
  async record(verified: VerifiedTask): Promise<void> {
    await this.storage.appendRecord((records) => {
      this.checkAgainst(records, verified);
      return { run: verified.run, round: verified.task.round, privacy: verified.task.privacy };
    });
  }

  private checkAgainst(records: unknown[], { run, task }: VerifiedTask): void {
    const runs = groupByRun(records);
    const earlier = runs.find((participation) => participation.run === run);
    if (earlier === undefined) {
      this.checkBudget(runs, task.privacy);
      return;
    }

    // The schema writes the fields in its own order, so equal terms have equal JSON.
    if (JSON.stringify(earlier.privacy) !== JSON.stringify(task.privacy)) {
      throw new Refusal(
        "terms_changed",
        `the privacy terms of the run ${run} differ from those under which this device joined it`,
      );
    }
    if (task.round < findNextRound(earlier.privacy, earlier.rounds)) {
      throw new Refusal(
        "resting",
        `the run's participation limits exclude round ${task.round} after the rounds ${earlier.rounds.join(", ")}`,
      );
    }
  }

  /** Check a new run against the total budget, by basic composition. The budget covers only the runs with DP. */
  private checkBudget(runs: readonly Participation[], added: Privacy): void {
    if (added.epsilon === null) {
      return;
    }

    const terms = [...runs.map(({ privacy }) => privacy), added];
    const limits = [
      ["epsilon", "maxTotalEpsilon"],
      ["delta", "maxDelta"],
    ] as const;

    for (const [term, setting] of limits) {
      const total = sumTerm(terms, term, 0);
      const limit = this.policy[setting];
      if (total > limit * SUM_TOLERANCE) {
        throw new Refusal(
          "budget_exhausted",
          `the run would raise this device's total ${term} to ${total}, and policy.${setting} is ${limit}`,
        );
      }
    }
  }
}

function sumTerm(terms: readonly Privacy[], term: "epsilon" | "delta", withoutPrivacy: number): number {
  return terms.reduce((total, privacy) => total + (privacy[term] ?? withoutPrivacy), 0);
}

function groupByRun(records: unknown[]): Participation[] {
  const parsed = v.safeParse(recordsSchema, records);
  if (!parsed.success) {
    throw makeDamageError("a record is malformed");
  }

  const runs = new Map<string, Participation>();
  for (const { run, round, privacy } of parsed.output) {
    const participation = runs.get(run) ?? { run, privacy, rounds: [] };
    participation.rounds.push(round);
    runs.set(run, participation);
  }
  return [...runs.values()];
}

export function makeDamageError(cause: string): HansaError {
  const remedy = "restore the device's storage, or delete it, which resets the privacy limits";
  return new HansaError("damaged_state", `the participation records cannot be read, because ${cause}; ${remedy}`);
}
