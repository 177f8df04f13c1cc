/**
 * The browser globals that the SDK uses and React Native lacks. The build substitutes these for the global names within the
 * SDK's bundle, so the app's globals stay as they are. Expo itself supplies URL, TextDecoder and structuredClone.
 */

// React Native's own fetch cannot stream an answer, so it could neither resume a download nor bound its size.
export { fetch } from "expo/fetch";

export class DOMException extends Error {
  constructor(
    message: string,
    override readonly name: string,
  ) {
    super(message);
  }
}

/** React Native's controller, whose signals have neither a `reason` nor `throwIfAborted`, with both added. */
export class AbortController {
  private readonly controller = new globalThis.AbortController();
  readonly signal = this.controller.signal;
  private reason: unknown;

  constructor() {
    const throwIfAborted = (): void => {
      if (this.signal.aborted) {
        throw this.reason;
      }
    };
    Object.defineProperties(this.signal, {
      reason: { get: () => this.reason },
      throwIfAborted: { value: throwIfAborted },
    });
  }

  abort(reason: unknown = new DOMException("the operation was aborted", "AbortError")): void {
    this.reason ??= reason;
    this.controller.abort();
  }
}

export const AbortSignal = {
  any(signals: readonly globalThis.AbortSignal[]): globalThis.AbortSignal {
    const combined = new AbortController();

    function update(): void {
      const aborted = signals.find((signal) => signal.aborted);
      if (aborted !== undefined) {
        for (const signal of signals) {
          signal.removeEventListener("abort", update);
        }
        combined.abort(aborted.reason);
      }
    }

    for (const signal of signals) {
      signal.addEventListener("abort", update);
    }
    update();
    return combined.signal;
  },

  timeout(milliseconds: number): globalThis.AbortSignal {
    const controller = new AbortController();
    setTimeout(() => {
      controller.abort(new DOMException("the operation timed out", "TimeoutError"));
    }, milliseconds);
    return controller.signal;
  },
};
