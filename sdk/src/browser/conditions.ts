/** A ready-made condition for training in a page. */

export interface Conditions {
  /** How long the user must have left the page alone, unless it is hidden. The default is 60. */
  idleSeconds?: number;
  /** Whether the battery must be charging. The default is true. */
  charging?: boolean;
  /** Whether the connection must be neither cellular nor in data-saver mode. The default is true. */
  unmetered?: boolean;
}

/** The Battery Status and Network Information APIs, which only some browsers have. */
interface DeviceStatus {
  getBattery?: () => Promise<{ charging: boolean }>;
  connection?: { type?: string; saveData?: boolean };
}

const INPUT_EVENTS = ["keydown", "pointerdown", "pointermove", "wheel"];

/** Return a condition that holds while the device is online, idle, charging and unmetered. What the browser does not tell counts as met. */
export function whenIdle({
  idleSeconds = 60,
  charging = true,
  unmetered = true,
}: Conditions = {}): () => Promise<boolean> {
  let lastInput = performance.now();
  for (const type of INPUT_EVENTS) {
    addEventListener(type, () => (lastInput = performance.now()), { capture: true, passive: true });
  }

  return async () => {
    const status = navigator as DeviceStatus;

    const isIdle = document.hidden || performance.now() - lastInput >= 1000 * idleSeconds;
    const isMetered = status.connection?.type === "cellular" || status.connection?.saveData === true;
    if (!navigator.onLine || !isIdle || (unmetered && isMetered)) {
      return false;
    }

    // A permissions policy can make the call reject.
    const battery = charging ? await status.getBattery?.().catch(() => undefined) : undefined;
    return battery?.charging ?? true;
  };
}
