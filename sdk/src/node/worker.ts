/** The entry point of the worker thread. */

import { readFile } from "node:fs/promises";
import { parentPort } from "node:worker_threads";

import { JobRunner } from "../training/job-runner.js";
import type { JobMessage } from "../training/jobs.js";
import { useWasmRuntime } from "../training/wasm-runtime.js";

const runner = new JobRunner(
  (reply) => parentPort?.postMessage(reply),
  useWasmRuntime((url) => readFile(new URL(url))),
);

parentPort?.on("message", (message: JobMessage) => void runner.handle(message));
