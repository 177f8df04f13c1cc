/** The SDK for Android and iOS apps that are built with React Native and Expo's modules. */

import { BaseDevice, type Cancellable } from "../device.js";
import type { Outcome } from "../events.js";
import type { CommonOptions } from "../options.js";
import { isChargingAndUnmetered, watchConditions } from "./conditions.js";
import { nativeCryptography } from "./cryptography.js";
import { SqliteStorage } from "./database.js";
import { waitForNativeCall } from "./event-loop.js";
import { nativeRuntime } from "./runtime.js";

export * from "../api.js";
export { selfTest } from "./self-test.js";

/** Android's shortest interval between two runs of a background task. */
const BACKGROUND_INTERVAL_SECONDS = 900;

export interface DeviceOptions extends CommonOptions {
  /** The name of the SQLite database. The privacy limits hold per database. The default is "hansa.db". */
  storage?: string;
  /** Returns whether the device may take part now. The default is while the phone is charging and on an unmetered network. */
  condition?: CommonOptions["condition"];
}

/** A phone as a device of a fleet. It trains with the native ONNX Runtime, and keeps its state in SQLite. */
export class Device extends BaseDevice {
  private readonly condition: NonNullable<CommonOptions["condition"]>;

  constructor(options: DeviceOptions) {
    const { storage = "hansa.db", condition = isChargingAndUnmetered } = options;
    const database = new SqliteStorage(storage, options.population);

    // Android suspends an app's timers in the background, so a failed request is left to the next run.
    const retry = { attempts: 1, ...options.retry };

    super({ ...options, condition, retry }, database, nativeRuntime, nativeCryptography, waitForNativeCall);
    this.condition = condition;
  }

  /**
   * Take part once, as the work of a background task. The condition is checked again whenever the power or the network
   * changes. If it fails or the signal aborts, the work stops, and the outcome is "waiting" for "condition" or "cancelled".
   * Otherwise this is {@link participate}.
   */
  async runOnce({ signal }: Cancellable = {}): Promise<Outcome> {
    const work = new AbortController();
    const stopWatching = watchConditions(this.condition, () => {
      work.abort();
    });

    try {
      return await this.participate({ signal: AbortSignal.any(signal ? [work.signal, signal] : [work.signal]) });
    } catch (error) {
      if (!signal?.aborted && !work.signal.aborted) {
        throw error;
      }
      const reason = signal?.aborted ? "cancelled" : "condition";
      return { type: "waiting", reason, retryAfter: BACKGROUND_INTERVAL_SECONDS };
    } finally {
      stopWatching();
      work.abort(); // this removes the listeners from the longer-lived signals
    }
  }
}
