/** The SDK for Node.js. */

import { Worker } from "node:worker_threads";

import { BaseDevice } from "../device.js";
import { describeError, HansaError } from "../errors.js";
import type { CommonOptions } from "../options.js";
import type { WorkerHost } from "../training/engine.js";
import { webCryptography } from "../web-cryptography.js";
import { FolderStorage } from "./folder.js";

export * from "../api.js";

export interface DeviceOptions extends CommonOptions {
  /** The folder for the device's state. The privacy limits hold per folder, so it must outlast restarts and updates. */
  storage: string;
}

const workerHost: WorkerHost = {
  runtimeUrl: new URL("../browser/onnxruntime.js", import.meta.url).href,
  wasmUrl: new URL("../browser/onnxruntime.wasm", import.meta.url).href,
  remedy: "check that the package's folder dist/ is complete, and keep the package out of your bundle",

  start(onReply, onCrash) {
    // The thread must not inherit flags that concern the main script, such as --input-type.
    const worker = new Worker(new URL("./worker.js", import.meta.url), { execArgv: [] });
    worker.on("message", onReply);
    worker.on("error", (error) => {
      onCrash(describeError(error));
    });
    worker.on("exit", (code) => {
      onCrash(`it exited with code ${code}`);
    });

    return {
      post: worker.postMessage.bind(worker),
      terminate: () => void worker.terminate(),
      setBusy(isBusy) {
        if (isBusy) {
          worker.ref();
        } else {
          worker.unref();
        }
      },
    };
  },
};

/** A Node.js process as a device of a fleet. It trains in a worker thread, and keeps its state in a folder. */
export class Device extends BaseDevice {
  constructor(options: DeviceOptions) {
    if (typeof options.storage !== "string" || options.storage === "") {
      throw new HansaError(
        "bad_options",
        "storage must name the folder in which the device keeps its participation records",
      );
    }
    super(options, new FolderStorage(options.storage, options.population), workerHost, webCryptography);
  }
}
