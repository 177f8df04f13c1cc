/** Waiting between attempts. */

/** No answer of a gateway keeps a device away for longer than a day. */
const MAX_WAIT_SECONDS = 86_400;

/** How a failed request is repeated. */
export interface RetrySettings {
  /** The number of attempts per request, with the first. The default is 8. */
  attempts: number;
  /** The longest wait after the first failure, in seconds. It doubles with each further one. The default is 1. */
  firstSeconds: number;
}

/**
 * Return the seconds to wait after some failures in a row: exponential backoff, of which the second half is random, so that
 * devices that failed together do not return together. It is added to the gateway's `Retry-After`.
 */
export function computeBackoff(failures: number, firstSeconds: number, maxSeconds: number, retryAfter = 0): number {
  const longest = Math.min(firstSeconds * 2 ** (failures - 1), maxSeconds);
  return retryAfter + (longest * (1 + Math.random())) / 2;
}

/** Wait, or reject with the signal's reason. */
export function sleep(seconds: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();

    const timer = setTimeout(finish, 1000 * Math.min(seconds, MAX_WAIT_SECONDS));
    signal.addEventListener("abort", finish);

    function finish(): void {
      clearTimeout(timer);
      signal.removeEventListener("abort", finish);
      if (signal.aborted) {
        reject(signal.reason as Error);
      } else {
        resolve();
      }
    }
  });
}
