/** The SDK for browsers. */

import { BaseDevice } from "../device.js";
import { describeError, HansaError } from "../errors.js";
import type { CommonOptions } from "../options.js";
import type { WorkerHost } from "../training/engine.js";
import type { Reply } from "../training/jobs.js";
import { webCryptography } from "../web-cryptography.js";
import { DatabaseStorage } from "./database.js";

export * from "../api.js";
export { type Conditions, whenIdle } from "./conditions.js";

export interface DeviceOptions extends CommonOptions {
  /** The name of the IndexedDB database. The privacy limits hold per database. The default is "hansa". */
  storage?: string;
  /** The URL of a copy of the package's `dist/browser/` if the app hosts the worker and the runtime itself. */
  assetsUrl?: string;
  /** Starts the module worker at a URL. An app needs it under Trusted Types, or if the SDK's files are on another origin. */
  createWorker?: (url: URL) => Worker;
}

/** A browser as a device of a fleet. It trains in a Web Worker, and keeps its state in IndexedDB. */
export class Device extends BaseDevice {
  constructor(options: DeviceOptions) {
    if (!isSecureContext) {
      throw new HansaError(
        "bad_options",
        "browsers offer WebCrypto only to secure pages; serve the app over HTTPS or from localhost",
      );
    }
    super(
      options,
      new DatabaseStorage(options.storage ?? "hansa", options.population),
      makeWorkerHost(options),
      webCryptography,
    );
  }
}

function makeWorkerHost({ assetsUrl, createWorker }: DeviceOptions): WorkerHost {
  // Bundlers recognize this form of URL, and copy the files unchanged.
  let workerUrl = new URL("./worker.js", import.meta.url);
  let runtimeUrl = new URL("./onnxruntime.js", import.meta.url);
  let wasmUrl = new URL("./onnxruntime.wasm", import.meta.url);

  if (assetsUrl !== undefined) {
    const folder = new URL(assetsUrl.replace(/\/?$/, "/"), location.href);
    workerUrl = new URL("worker.js", folder);
    runtimeUrl = new URL("onnxruntime.js", folder);
    wasmUrl = new URL("onnxruntime.wasm", folder);
  }

  const foreignRemedy =
    "a worker's script must have the page's origin, so pass a createWorker that imports it from a blob: URL";
  const isForeign = workerUrl.origin !== location.origin;

  function startWorker(): Worker {
    try {
      return createWorker ? createWorker(workerUrl) : new Worker(workerUrl, { type: "module", name: "hansa" });
    } catch (cause) {
      const remedy =
        isForeign && !createWorker ? foreignRemedy : "under Trusted Types, pass a createWorker that uses a policy";
      const message = `the worker could not be started (${describeError(cause)}); ${remedy}`;
      throw new HansaError("runtime_unavailable", message, { cause });
    }
  }

  const files = `${workerUrl.href}, ${runtimeUrl.href} and ${wasmUrl.href}`;
  const servingRemedy = `check that ${files} are served${isForeign ? " with CORS" : ""}, and that the content security policy allows them`;

  return {
    remedy: isForeign && !createWorker ? foreignRemedy : servingRemedy,
    runtimeUrl: runtimeUrl.href,
    wasmUrl: wasmUrl.href,

    start(onReply, onCrash) {
      const worker = startWorker();
      worker.onmessage = (event: MessageEvent<Reply>) => {
        onReply(event.data);
      };
      worker.onerror = (event) => {
        onCrash(event.message || `${workerUrl.href} did not load`);
      };
      return { post: worker.postMessage.bind(worker), terminate: worker.terminate.bind(worker) };
    },
  };
}
