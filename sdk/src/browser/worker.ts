/** The entry point of the Web Worker. */

import { JobRunner } from "../training/job-runner.js";
import type { JobMessage } from "../training/jobs.js";
import { useWasmRuntime } from "../training/wasm-runtime.js";

async function fetchWasm(url: string): Promise<ArrayBuffer> {
  const response = await fetch(url);
  if (!response.ok) {
    throw new Error(`${url} answered ${response.status}`);
  }
  return response.arrayBuffer();
}

const runner = new JobRunner((reply) => {
  postMessage(reply);
}, useWasmRuntime(fetchWasm));

onmessage = (event: MessageEvent<JobMessage>) => runner.handle(event.data);
