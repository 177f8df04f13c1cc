/** The options of a device, and their validation. */

import type { RetrySettings } from "./backoff.js";
import { type Bytes, fromHex } from "./bytes.js";
import { HansaError } from "./errors.js";
import type { DeviceEvent, RoundReference } from "./events.js";
import type { DeviceExamples } from "./examples.js";
import type { AppInterface } from "./interface.js";
import type { Policy } from "./policy.js";
import type { GraphInterface } from "./protocol/documents.js";
import type { Trust } from "./protocol/signatures.js";
import type { Measurements } from "./protocol/statistics.js";
import type { LedgerStore } from "./storage.js";

type Awaitable<Value> = Value | Promise<Value>;

/** The options that all platforms share. */
export interface CommonOptions {
  /** The URL of the gateway, or of the load balancer before several. */
  gateway: string;
  /** The name of the devices that the plan invites. */
  population: string;
  /** The hub's public key in hex, as `hansa fleet key` prints it. With a list, any of its keys may sign. */
  federationKey: string | readonly string[];
  /** The helper's public key in hex, or a list of keys. */
  helperKey: string | readonly string[];
  /** Returns an admission token from the app's backend. It is called for each request that needs one. */
  token: () => Awaitable<string>;
  /** The shapes and names of this app version's examples. The device then gets only models that fit them. */
  interface?: AppInterface;
  /** Returns the device's examples, or null if it has none. It is called for each task with a model. */
  examples?: (model: GraphInterface) => Awaitable<DeviceExamples | null | undefined>;
  /** Returns the device's values for means and histograms. It is called with the names that a task asks for. */
  measurements?: (names: string[]) => Awaitable<Measurements | null | undefined>;
  /** Returns whether the device may check in now. The default is always. */
  condition?: () => Awaitable<boolean>;
  policy?: Partial<Policy>;
  /** Keeps the participation records in place of the device's storage, which a browser may clear. */
  ledger?: LedgerStore;
  /** Receives each step of a round. If it throws, the round ends, and the error reaches the caller. */
  onEvent?: (event: DeviceEvent) => void;
  retry?: Partial<RetrySettings>;
  /** Returns the 16 bytes that order a round's minibatches, so that a test can reproduce a simulation. The default is random. */
  shuffleKey?: (round: RoundReference) => Uint8Array;
}

export function readTrust({ population, federationKey, helperKey }: CommonOptions): Trust {
  if (typeof population !== "string" || population === "") {
    throw new HansaError("bad_options", "population must be the name that the plan gives its devices");
  }
  return { population, server: readKeys(federationKey, "federationKey"), helper: readKeys(helperKey, "helperKey") };
}

/** Return the gateway's URL without a final slash. In a page, it may be relative. */
export function readGatewayUrl({ gateway }: CommonOptions): string {
  const page = typeof location === "undefined" ? undefined : location.href;
  const url = typeof gateway === "string" && URL.canParse(gateway, page) ? new URL(gateway, page) : undefined;
  if (url === undefined || !["http:", "https:"].includes(url.protocol)) {
    throw new HansaError("bad_options", 'gateway must be a URL such as "https://fleet.example.org"');
  }
  return url.origin + url.pathname.replace(/\/+$/, "");
}

export function readRetry({ retry = {} }: CommonOptions): RetrySettings {
  const { attempts = 8, firstSeconds = 1 } = retry;
  if (!(attempts >= 1 && firstSeconds > 0)) {
    throw new HansaError("bad_options", "retry.attempts must be at least 1, and retry.firstSeconds above 0");
  }
  return { attempts, firstSeconds };
}

/** Check that the callbacks are functions. A plain value is an easy mistake, which would otherwise show only in a round. */
export function checkCallbacks(options: CommonOptions): void {
  for (const name of ["token", "examples", "measurements", "condition", "onEvent", "shuffleKey"] as const) {
    const isLeftOut = name !== "token" && options[name] === undefined;
    if (!isLeftOut && typeof options[name] !== "function") {
      throw new HansaError("bad_options", `${name} must be a function`);
    }
  }
}

function readKeys(given: string | readonly string[], option: string): Bytes[] {
  const keys = [given].flat();
  if (keys.length === 0 || !keys.every((hex) => /^[0-9a-f]{64}$/i.test(hex))) {
    throw new HansaError(
      "bad_options",
      `${option} must be 64 hexadecimal digits, as "hansa fleet key" prints them, or a list of such keys`,
    );
  }
  return keys.map(fromHex);
}
