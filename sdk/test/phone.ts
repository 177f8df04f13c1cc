/**
 * The package's entry point for React Native, in a JavaScript context that has only the globals of an Expo app on Hermes.
 * The native libraries have stand-ins with their behaviour: ONNX Runtime and SQLite as WebAssembly, and Node's fetch.
 */

import { createHash, randomFillSync } from "node:crypto";
import { join } from "node:path";
import { createContext, runInContext } from "node:vm";

import { AbortController as NativeAbortController, AbortSignal as NativeAbortSignal } from "abort-controller";
import { buildSync } from "esbuild";
import sqlite from "node-sqlite3-wasm";
import * as ort from "onnxruntime-web";

import type * as Sdk from "../src/react-native/index.js";

ort.env.wasm.numThreads = 1;

const ABSENT_FROM_HERMES = `
  for (const name of ["WebAssembly", "SharedArrayBuffer", "Atomics", "FinalizationRegistry", "Intl"]) delete globalThis[name];
  delete Array.prototype.toSorted;
`;

/** The arrays are shared with the stand-ins, which check their types. React Native and Expo supply the rest. */
const GLOBALS = {
  ...{ ArrayBuffer, Uint8Array, Float32Array, Float64Array, BigInt64Array },
  ...{ clearTimeout, performance, atob, TextEncoder, TextDecoder, URL, structuredClone },
  // A request's timeout outlives it, and must not keep a test's process alive.
  setTimeout: (action: () => void, delay: number) =>
    delay < 30_000 ? setTimeout(action, delay) : setTimeout(action, delay).unref(),
  AbortController: NativeAbortController,
  AbortSignal: NativeAbortSignal,
};

export class Phone {
  readonly sdk: typeof Sdk;
  readonly state = {
    battery: "CHARGING",
    isMetered: false,
    gradientError: 0,
    openSessions: 0,
    areTimersSuspended: false,
  };
  /** The number of secrets that the SDK has drawn. */
  draws = 0;
  readonly listeners = new Set<() => void>();

  constructor(private readonly folder: string) {
    const libraries = this.imitateLibraries();
    const { outputFiles } = buildSync({
      stdin: { contents: 'export * from "@hansa/device"', resolveDir: process.cwd() },
      conditions: ["react-native"],
      external: Object.keys(libraries),
      platform: "neutral",
      format: "cjs",
      bundle: true,
      write: false,
    });

    const module = { exports: {} };
    const setTimeout = (action: () => void, delay: number) =>
      this.state.areTimersSuspended ? undefined : GLOBALS.setTimeout(action, delay);
    const context = createContext({ ...GLOBALS, setTimeout, module, require: (name: string) => libraries[name] });
    runInContext(ABSENT_FROM_HERMES, context);
    runInContext(`(() => { ${outputFiles[0].text} })()`, context);
    this.sdk = module.exports as typeof Sdk;
  }

  /** Change the power or the network, and tell the listeners. */
  change(changes: Partial<Phone["state"]>): void {
    Object.assign(this.state, changes);
    for (const listener of this.listeners) {
      listener();
    }
  }

  private imitateLibraries(): Record<string, unknown> {
    const { state, listeners } = this;
    function listen(listener: () => void): () => void {
      listeners.add(listener);
      return () => listeners.delete(listener);
    }

    return {
      "expo/fetch": { fetch: fetchWithNativeSignal },
      "expo-crypto": {
        CryptoDigestAlgorithm: { SHA256: "sha256" },
        digest: (name: string, data: Uint8Array) =>
          Promise.resolve(new Uint8Array(createHash(name).update(data).digest()).buffer),
        digestStringAsync: () => new Promise((resolve) => setImmediate(resolve)),
        getRandomValues: (view: Uint8Array) => {
          this.draws += 1;
          return randomFillSync(view);
        },
      },
      "expo-battery": {
        BatteryState: { CHARGING: "CHARGING", FULL: "FULL" },
        getBatteryStateAsync: () => Promise.resolve(state.battery),
        addBatteryStateListener: (listener: () => void) => ({ remove: listen(listener) }),
      },
      "@react-native-community/netinfo": {
        fetch: () => Promise.resolve({ isConnected: true, details: { isConnectionExpensive: state.isMetered } }),
        addEventListener: listen,
      },
      "expo-sqlite": { openDatabaseAsync: (name: string) => Promise.resolve(openDatabase(join(this.folder, name))) },
      "onnxruntime-react-native": {
        Tensor: ort.Tensor,
        InferenceSession: { create: (graph: Uint8Array) => this.createSession(graph) },
      },
    };
  }

  /** Like the native binding, the session reads each array's buffer from its start. */
  private async createSession(graph: Uint8Array) {
    const session = await ort.InferenceSession.create(new Uint8Array(graph.buffer), { logSeverityLevel: 3 });
    this.state.openSessions += 1;

    return {
      inputNames: session.inputNames,
      run: async (feeds: Record<string, ort.Tensor>) => {
        if (Object.values(feeds).some(({ data }) => (data as Float32Array).byteOffset !== 0)) {
          throw new Error("the native binding would misread a view");
        }

        const outputs = await session.run(feeds);
        if ("gradient" in outputs) {
          (outputs.gradient.data as Float32Array)[0] += this.state.gradientError;
        }
        return outputs;
      },
      release: () => {
        this.state.openSessions -= 1;
        return session.release();
      },
    };
  }
}

function openDatabase(path: string) {
  const database = new sqlite.Database(path);
  return {
    execAsync: (source: string) => Promise.resolve().then(database.exec.bind(database, source)),
    getAllAsync: (source: string, values: string[]) => Promise.resolve().then(() => database.all(source, values)),
    closeAsync: () => Promise.resolve().then(database.close.bind(database)),
  };
}

function fetchWithNativeSignal(url: string, init: RequestInit): Promise<Response> {
  const controller = new AbortController();
  const abort = controller.abort.bind(controller, undefined);
  if (init.signal?.aborted) {
    abort();
  }

  init.signal?.addEventListener("abort", abort);
  return fetch(url, { ...init, signal: controller.signal });
}
