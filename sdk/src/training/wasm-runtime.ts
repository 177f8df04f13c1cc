/** ONNX Runtime's WebAssembly backend, in the worker of a browser or of Node.js. */

import type * as Ort from "onnxruntime-web";

import { type OpenGraph, runSession } from "./job-runner.js";

/** Return the function that opens a graph. It loads the runtime when it is first called. */
export function useWasmRuntime(readWasm: (url: string) => Promise<ArrayBuffer | Uint8Array>): OpenGraph {
  let runtime: Promise<typeof Ort> | undefined;

  async function loadRuntime(runtimeUrl: string, wasmUrl: string): Promise<typeof Ort> {
    const [ort, wasm] = await Promise.all([import(runtimeUrl) as Promise<typeof Ort>, readWasm(wasmUrl)]);
    ort.env.wasm.wasmBinary = wasm;
    ort.env.wasm.numThreads = 1; // threads would need a cross-origin isolated page, and would compete with the app
    return ort;
  }

  return async ({ content, runtimeUrl, wasmUrl }) => {
    const ort = await (runtime ??= loadRuntime(runtimeUrl, wasmUrl));
    const session = await ort.InferenceSession.create(content, { executionProviders: ["wasm"], logSeverityLevel: 3 });
    return (feeds) => runSession(ort, session, feeds);
  };
}
