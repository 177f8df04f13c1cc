/** Why the device refuses a task or a model. */
export type RefusalCode =
  | "bad_signature"
  | "malformed"
  | "unsupported_version"
  | "wrong_population"
  | "unfit"
  | "no_privacy"
  | "epsilon_too_large"
  | "delta_too_large"
  | "budget_exhausted"
  | "batch_too_small"
  | "single_operator"
  | "download_too_large"
  | "terms_changed"
  | "resting";

/** What went wrong, apart from a refusal. */
export type ErrorCode =
  | "bad_options"
  | "bad_examples"
  | "bad_blob"
  | "damaged_state"
  | "storage_unavailable"
  | "unsupported_browser"
  | "runtime_unavailable"
  | "computation_failed"
  | "token_unavailable"
  | "unreachable"
  | "gateway_error";

/** The base of the SDK's errors. Programs should test `code`, because messages may change. */
export class HansaError extends Error {
  override name = "HansaError";

  constructor(
    readonly code: ErrorCode | RefusalCode,
    message: string,
    options?: ErrorOptions,
  ) {
    super(message, options);
  }
}

/** A task or a model is not authentic, or the app's policy does not allow it. */
export class Refusal extends HansaError {
  override name = "Refusal";
  declare readonly code: RefusalCode;

  // eslint-disable-next-line @typescript-eslint/no-useless-constructor -- it narrows the code
  constructor(code: RefusalCode, message: string) {
    super(code, message);
  }
}

/** Examples have a model's shapes, but a value that it cannot take, such as the index of a class that it lacks. */
export class UnfitValues extends HansaError {
  override name = "UnfitValues";

  constructor(message: string) {
    super("bad_examples", message);
  }
}

/** The gateway answered with an error. `reason` is the API's code, such as `invalid_token`. */
export class GatewayError extends HansaError {
  override name = "GatewayError";

  constructor(
    readonly status: number,
    readonly reason: string,
    message: string,
    readonly retryAfter = 0,
  ) {
    super("gateway_error", `the gateway answered ${status} ${reason}: ${message}`);
  }
}

/** Return the message of anything that was thrown. */
export function describeError(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}
