/** The app's privacy policy, and the checks of a task that need no stored state. */

import { understatesEpsilon } from "./composition.js";
import { HansaError, Refusal } from "./errors.js";
import { listBlobs, type ModelDocument, type Task } from "./protocol/documents.js";

/** The tasks that the app allows. The device refuses all others, even if they are correctly signed. */
export interface Policy {
  /** The largest epsilon of one run. The default is 8. */
  maxEpsilon: number;
  /** The largest epsilon of all runs together. The default is 16, or `maxEpsilon` if the app sets that or `maxDelta`. */
  maxTotalEpsilon: number;
  /** The largest delta of one run, and of all runs together. The default is 1e-5. */
  maxDelta: number;
  /** The smallest batch of reports whose sum the helper may release. The default is 100. */
  minReports: number;
  /** The largest size of a model with its graphs. The default is 50 MB. */
  maxDownloadBytes: number;
  /** Whether the server's operator may also run the helper, and so could read single reports. The default is false. */
  allowSingleOperator: boolean;
  /** Whether to join runs without differential privacy. The default is false. */
  allowNoPrivacy: boolean;
  /**
   * The totals cover the runs for which the device has reported in this many days, composed as Gaussian mechanisms. It may
   * be infinite, and is 90 if the app sets no limit on epsilon or delta. If the app sets one but no period, the totals are
   * the plain sums over all runs that the installation ever joins.
   */
  budgetPeriodDays?: number;
}

/** Fill in the defaults. A misspelt name or a NaN would switch a limit off silently, so both are errors. */
export function completePolicy(given: Partial<Policy> = {}): Policy {
  const maxEpsilon = given.maxEpsilon ?? 8;
  const hasDefaultBudget = (given.maxEpsilon ?? given.maxTotalEpsilon ?? given.maxDelta ?? null) === null;
  const policy: Policy = {
    maxEpsilon,
    maxTotalEpsilon: given.maxTotalEpsilon ?? (hasDefaultBudget ? 16 : maxEpsilon),
    maxDelta: given.maxDelta ?? 1e-5,
    minReports: given.minReports ?? 100,
    maxDownloadBytes: given.maxDownloadBytes ?? 50_000_000,
    allowSingleOperator: given.allowSingleOperator ?? false,
    allowNoPrivacy: given.allowNoPrivacy ?? false,
    budgetPeriodDays: given.budgetPeriodDays ?? (hasDefaultBudget ? 90 : undefined),
  };

  for (const name of Object.keys(given)) {
    if (!Object.hasOwn(policy, name)) {
      throw new HansaError(
        "bad_options",
        `policy.${name} is unknown; the settings are ${Object.keys(policy).join(", ")}`,
      );
    }
  }

  for (const [name, value] of Object.entries(policy)) {
    const isSwitch = name.startsWith("allow");
    const isValid = isSwitch ? typeof value === "boolean" : typeof value === "number" && value >= 0;
    if (!isValid && value !== undefined) {
      throw new HansaError(
        "bad_options",
        `policy.${name} must be ${isSwitch ? "true or false" : "a number of at least 0"}`,
      );
    }
  }

  if (policy.budgetPeriodDays === 0) {
    throw new HansaError("bad_options", "policy.budgetPeriodDays must be above 0, or no earlier run would count");
  }
  return policy;
}

/** Throw a {@link Refusal} unless the policy allows the task. */
export function checkTask(task: Task, policy: Policy): void {
  const { epsilon, delta, min_reports: minReports } = task.privacy;

  if (epsilon === null || delta === null) {
    if (!policy.allowNoPrivacy) {
      throw new Refusal("no_privacy", "the run has no differential privacy, and policy.allowNoPrivacy is false");
    }
  } else if (epsilon > policy.maxEpsilon) {
    throw new Refusal(
      "epsilon_too_large",
      `the run's epsilon is ${epsilon}, and policy.maxEpsilon is ${policy.maxEpsilon}`,
    );
  } else if (delta > policy.maxDelta) {
    throw new Refusal("delta_too_large", `the run's delta is ${delta}, and policy.maxDelta is ${policy.maxDelta}`);
  } else if (understatesEpsilon(task.privacy)) {
    throw new Refusal("malformed", `the run's mu exceeds its epsilon of ${epsilon}`);
  }

  if (minReports < policy.minReports) {
    throw new Refusal(
      "batch_too_small",
      `the run releases sums of ${minReports} reports, and policy.minReports is ${policy.minReports}`,
    );
  }
  if (!task.privacy.has_independent_helper && !policy.allowSingleOperator) {
    throw new Refusal("single_operator", "the run has no independent helper, and policy.allowSingleOperator is false");
  }
  if (task.work.model !== null) {
    checkDownload(task.work.model, policy);
  }
}

/** Throw a {@link Refusal} if a model with its graphs is larger than the policy allows. */
export function checkDownload(model: ModelDocument, policy: Policy): void {
  const size = listBlobs(model).reduce((total, blob) => total + blob.size, 0);
  if (size > policy.maxDownloadBytes) {
    throw new Refusal(
      "download_too_large",
      `the model has ${size} bytes, and policy.maxDownloadBytes is ${policy.maxDownloadBytes}`,
    );
  }
}
