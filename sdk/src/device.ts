/** A device of a fleet: its check-ins, its rounds and its model. */

import { computeBackoff, type RetrySettings, sleep } from "./backoff.js";
import { toFloats } from "./bytes.js";
import { type Cryptography, useCryptography } from "./cryptography.js";
import { Downloads, type ModelFiles } from "./downloads.js";
import { type ErrorCode, GatewayError, HansaError, Refusal } from "./errors.js";
import type { Outcome, Result } from "./events.js";
import { Gateway, isTransient } from "./gateway.js";
import { findNextRound, Ledger, type PrivacySpent, type StoredReport } from "./ledger.js";
import { readInterface } from "./interface.js";
import { collectData, computeVector } from "./local-work.js";
import { Model } from "./model.js";
import { checkCallbacks, type CommonOptions, readGatewayUrl, readRetry, readTrust } from "./options.js";
import { type NextTask, Pacer, waitForMessage } from "./pacing.js";
import { checkTask, completePolicy, type Policy } from "./policy.js";
import { type Envelope, getUpdateSize } from "./protocol/documents.js";
import { assembleVector, makeReport } from "./protocol/report.js";
import { openTask, type Trust, type VerifiedTask } from "./protocol/signatures.js";
import { type Storage, withLedgerStore } from "./storage.js";
import { Engine, type WorkerHost } from "./training/engine.js";
import { ModelRunner } from "./training/model-runner.js";

/** The value of `eligible_from` for a run that the device will not join again. */
const NEVER = 2 ** 31 - 1;
/** A check-in names only the latest runs, so that its size stays bounded. The ledger still enforces the limits of all. */
const MAX_LISTED_RUNS = 32;

const CONDITION_POLL_SECONDS = 5;
const AFTER_RESENDING_SECONDS = 1;
const MAX_BACKOFF_SECONDS = 900;

/** The errors that waiting does not cure. They reach the caller, whereas the others become an outcome. */
const FATAL_CODES: readonly string[] = [
  "bad_options",
  "bad_examples",
  "damaged_state",
  "storage_unavailable",
  "unsupported_browser",
] satisfies ErrorCode[];

export interface Cancellable {
  signal?: AbortSignal;
}

/** The part of a device that is the same on every platform, which supplies its storage, runtime and cryptography. */
export class BaseDevice {
  private readonly trust: Trust;
  private readonly policy: Policy;
  private readonly retry: RetrySettings;
  private readonly gateway: Gateway;
  private readonly ledger: Ledger;
  private readonly downloads: Downloads;
  private readonly engine: Engine;

  private readonly lifetime = new AbortController();
  /** These are not stored, because the app's next version may have another policy. */
  private readonly refusedRuns = new Set<string>();
  private failures = 0;

  protected constructor(
    private readonly app: CommonOptions,
    private readonly storage: Storage,
    workerHost: WorkerHost,
    cryptography: Cryptography,
    private readonly nextTask: NextTask = waitForMessage,
  ) {
    useCryptography(cryptography);
    checkCallbacks(app);
    this.trust = { ...readTrust(app), interface: readInterface(app.interface) };
    this.policy = completePolicy(app.policy);
    this.retry = readRetry(app);

    this.gateway = new Gateway(readGatewayUrl(app), app.population, app.token, this.retry, app.interface);
    this.ledger = new Ledger(app.ledger ? withLedgerStore(storage, app.ledger) : storage, this.policy);
    this.downloads = new Downloads(storage, this.gateway, this.trust, this.policy);
    this.engine = new Engine(workerHost);
  }

  /**
   * Take part in rounds at the gateway's pace, until the signal aborts or the device is closed.
   * It outlasts failures of the network, and rejects only as {@link participate} does.
   */
  async run(options: Cancellable = {}): Promise<void> {
    const signal = this.combineSignal(options);
    try {
      for (;;) {
        const outcome = await this.participate(options);
        await sleep(outcome.retryAfter, signal);
      }
    } catch (error) {
      if (!signal.aborted) {
        throw error;
      }
    }
  }

  /**
   * Send the stored report if there is one. Otherwise check in once, and carry out any task.
   * It rejects for examples of the wrong shape, for storage that cannot be used, and if the signal aborts.
   */
  async participate(options: Cancellable = {}): Promise<Outcome> {
    const signal = this.combineSignal(options);
    signal.throwIfAborted();

    let outcome: Outcome;
    try {
      outcome = await this.checkIn(signal);
      this.failures = 0;
    } catch (error) {
      if (!(error instanceof HansaError) || FATAL_CODES.includes(error.code)) {
        throw error;
      }

      this.failures += 1;
      const demanded = error instanceof GatewayError ? error.retryAfter : 0;
      const retryAfter = computeBackoff(this.failures, this.retry.firstSeconds, MAX_BACKOFF_SECONDS, demanded);
      outcome = { type: "failed", error, retryAfter };
    }

    this.app.onEvent?.(outcome);
    return outcome;
  }

  /**
   * Return the newest release that fits the app, or null if there is none. If a newer one cannot be had, for whatever
   * reason, this is the stored one. With `offline`, the gateway is not asked.
   */
  async getModel(options: Cancellable & { offline?: boolean } = {}): Promise<Model | null> {
    const signal = this.combineSignal(options);
    signal.throwIfAborted();

    const open = (files: ModelFiles) =>
      new Model(new ModelRunner(files, this.engine, this.lifetime.signal), toFloats(files.parameters));
    const tryOut = (files: ModelFiles) => {
      const size = files.document.graphs.interface.x.shape.reduce((product, length) => product * length, 1);
      return open(files).predict(new Float32Array(size));
    };

    const files = options.offline
      ? await this.downloads.readStored()
      : await this.downloads.fetchNewest(tryOut, signal);
    return files === null ? null : open(files);
  }

  /** Return the runs that this installation has joined, and their composed epsilon and delta. */
  getPrivacySpent(): Promise<PrivacySpent> {
    return this.ledger.read();
  }

  /** Stop for good, and release the worker and the storage. The device's models stop working too. */
  async close(): Promise<void> {
    this.lifetime.abort(new DOMException("the device is closed", "AbortError"));
    this.engine.stop("the device is closed");
    await this.storage.close();
  }

  private combineSignal({ signal }: Cancellable): AbortSignal {
    return signal === undefined ? this.lifetime.signal : AbortSignal.any([signal, this.lifetime.signal]);
  }

  private async checkIn(signal: AbortSignal): Promise<Outcome> {
    if (this.app.condition !== undefined && !(await this.app.condition())) {
      return { type: "waiting", reason: "condition", retryAfter: CONDITION_POLL_SECONDS };
    }

    await this.ledger.addMissingTimes();
    const stored = await this.ledger.readUnsent();
    if (stored !== null) {
      return { ...(await this.upload(stored, true, signal)), retryAfter: AFTER_RESENDING_SECONDS };
    }

    const answer = await this.gateway.checkIn(await this.listEligibility(), signal);
    const result: Result =
      answer.status === "task" ? await this.consider(answer.task, signal) : { type: "waiting", reason: answer.reason };

    if (result.type === "refused") {
      await this.gateway.decline(result.code, signal);
    } else if (result.type === "skipped" && result.reason !== "round_closed") {
      await this.gateway.decline(result.reason, signal);
    }
    return { ...result, retryAfter: answer.retry_after };
  }

  /** Return the first round that the device may join in each run that it knows, so that no slot is wasted on it. */
  private async listEligibility(): Promise<Record<string, number>> {
    const { runs } = await this.ledger.read();
    const joined = runs.map(
      ({ run, privacy, rounds }) => [run, Math.min(findNextRound(privacy, rounds), NEVER)] as const,
    );
    const refused = [...this.refusedRuns].map((run) => [run, NEVER] as const);
    return Object.fromEntries([...joined.slice(-MAX_LISTED_RUNS / 2), ...refused.slice(-MAX_LISTED_RUNS / 2)]);
  }

  /** Verify a task, and carry it out unless it must be refused. */
  private async consider(envelope: Envelope, signal: AbortSignal): Promise<Result> {
    try {
      const verified = await openTask(envelope, this.trust);
      checkTask(verified.task, this.policy);
      await this.ledger.check(verified);
      return await this.carryOut(verified, signal);
    } catch (error) {
      if (!(error instanceof Refusal)) {
        throw error;
      }

      // Resting ends by itself, and a forged envelope says nothing about the run that it names.
      if (error.code !== "resting" && error.code !== "bad_signature") {
        this.refusedRuns.add(envelope.run);
      }
      return { type: "refused", code: error.code, message: error.message };
    }
  }

  private async carryOut(verified: VerifiedTask, signal: AbortSignal): Promise<Result> {
    const { work, privacy } = verified.task;
    const round = { run: verified.run, round: verified.task.round };

    const data = await collectData(work, this.app);
    if (typeof data === "string") {
      return { type: "skipped", ...round, reason: data };
    }
    this.app.onEvent?.({ type: "task", ...round, privacy: { ...privacy } });

    const pacer = new Pacer(this.nextTask, signal);
    let vector;
    if (work.model === null) {
      vector = await assembleVector(work, null, data.measurements, {}, pacer);
    } else {
      const files = await this.downloads.fetchForTask({ run: verified.run, document: work.model }, signal);
      vector = await computeVector(work, data, new ModelRunner(files, this.engine, signal), round, this.app, pacer);
    }
    const report = await makeReport(verified, vector, pacer);

    // A participation cannot be refunded, so it is not spent on a round that has ended during the training.
    if (await this.gateway.hasRoundClosed(verified.digest, signal)) {
      return { type: "skipped", ...round, reason: "round_closed" };
    }

    // The record comes first and is never undone: a gateway could count a report and still answer with an error.
    signal.throwIfAborted();
    await this.ledger.record(verified, report);

    const statistics = work.statistics.map(({ name }) => name);
    this.app.onEvent?.({
      type: "uploading",
      ...round,
      body: report.body.slice(),
      updateSize: getUpdateSize(work),
      statistics,
      privacy,
    });

    return this.upload({ ...round, taskDigest: verified.digest, report }, false, signal);
  }

  /** Send a stored report, and forget it unless a later attempt could still count. */
  private async upload(stored: StoredReport, isResent: boolean, signal: AbortSignal): Promise<Result> {
    const { taskDigest, report, ...round } = stored;

    let result: Result;
    try {
      result = { type: "reported", ...round, status: await this.gateway.upload(taskDigest, report, signal) };
    } catch (error) {
      if (!(error instanceof HansaError)) {
        throw error;
      }

      // A report that never gets through must not keep the device from later rounds.
      const code = error instanceof GatewayError ? error.reason : error.code;
      const isOutdated =
        isResent && (code === "unknown_task" || (await this.gateway.hasRoundClosed(taskDigest, signal)));
      if ((isTransient(error) || code === "invalid_token") && !isOutdated) {
        throw error;
      }
      result = { type: "rejected", ...round, code, message: error.message };
    }

    await this.ledger.forgetReport();
    return result;
  }
}
