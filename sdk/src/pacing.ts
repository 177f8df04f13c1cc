/** Long computations in short slices, between which the thread handles timers, input and a cancellation. */

/** How long a computation may hold the thread before it pauses. */
const SLICE_MILLISECONDS = 20;
/**
 * The elements, or bytes, between two looks at the clock. Hermes needs a few milliseconds for this many.
 * It must be a multiple of 16, so that each range of a keystream begins with a block of AES.
 */
const RANGE_LENGTH = 8192;

/** Resolves in a later task of the event loop. An awaited promise alone would not let any other task run. */
export type NextTask = () => Promise<unknown>;

/** The next task in browsers and Node.js. It is not a timer, because a hidden tab may get only one timer a minute. */
export function waitForMessage(): Promise<void> {
  const { port1, port2 } = new MessageChannel();
  return new Promise((resolve) => {
    port1.onmessage = () => {
      port1.close();
      resolve();
    };
    port2.postMessage(null);
  });
}

/** The pauses of one computation, which rejects at its next pause once the signal has aborted. */
export class Pacer {
  private sliceStart = performance.now();

  constructor(
    private readonly nextTask: NextTask,
    private readonly signal: AbortSignal,
  ) {}

  /** Let other tasks run if the current slice is used up. */
  async pause(): Promise<void> {
    if (performance.now() - this.sliceStart >= SLICE_MILLISECONDS) {
      await this.nextTask();
      this.sliceStart = performance.now();
    }
    this.signal.throwIfAborted();
  }

  /** Call `work` on consecutive ranges that cover the indices below `length`, with a pause before each. */
  async forRanges(length: number, work: (start: number, stop: number) => void): Promise<void> {
    for (let start = 0; start < length; start += RANGE_LENGTH) {
      await this.pause();
      work(start, Math.min(start + RANGE_LENGTH, length));
    }
  }
}
