/** The exports that all platforms share. */

export type { RetrySettings } from "./backoff.js";
export { type ErrorCode, GatewayError, HansaError, Refusal, type RefusalCode } from "./errors.js";
export type { DeviceEvent, Outcome, RoundReference, Upload } from "./events.js";
export type { DeviceExamples, Examples, Rows } from "./examples.js";
export type { AppInterface } from "./interface.js";
export type { Participation, PrivacySpent } from "./ledger.js";
export type { FineTuning, Model } from "./model.js";
export type { Policy } from "./policy.js";
export type { GraphInterface, Privacy } from "./protocol/documents.js";
export type { Measurements } from "./protocol/statistics.js";
export type { LedgerStore } from "./storage.js";
export type { Metrics } from "./training/jobs.js";
