/** The device's side of the jobs: it starts the worker when it is first needed, and matches replies to requests. */

import type { Bytes } from "../bytes.js";
import { describeError, HansaError } from "../errors.js";
import type { JobMessage, Jobs, Reply } from "./jobs.js";

/** WebAssembly memory never shrinks, so a worker that has collected this many graphs is replaced when it is idle. */
const MAX_GRAPHS = 8;

/** A Web Worker, or a thread of Node.js. */
export interface WorkerHandle {
  post(message: JobMessage): void;
  /** Tell whether replies are awaited. Node.js keeps the process alive only then. */
  setBusy?(isBusy: boolean): void;
  terminate(): void;
}

/** How to start a worker, and where it finds ONNX Runtime. */
export interface WorkerHost {
  runtimeUrl: string;
  wasmUrl: string;
  /** What to do if a graph cannot be loaded. */
  remedy: string;
  start(onReply: (reply: Reply) => void, onCrash: (cause: string) => void): WorkerHandle;
}

export class Engine {
  private worker: WorkerHandle | undefined;
  private readonly loaded = new Map<string, Promise<unknown>>();
  private readonly waiting = new Map<number, (reply: Reply) => void>();
  private nextId = 0;

  constructor(private readonly host: WorkerHost) {}

  /** Load a graph under its digest, unless the worker has it. A failure here does not depend on the device's data. */
  async load(graph: string, content: Bytes, signal: AbortSignal): Promise<void> {
    signal.throwIfAborted();
    if (!this.loaded.has(graph)) {
      if (this.loaded.size >= MAX_GRAPHS && this.waiting.size === 0) {
        this.stop("it was replaced");
      }

      const { runtimeUrl, wasmUrl } = this.host;
      this.loaded.set(graph, this.run("load", { graph, content, runtimeUrl, wasmUrl }));
    }

    try {
      await this.loaded.get(graph);
    } catch (cause) {
      this.stop("it could not load a graph"); // a worker remembers a failed import, so the next attempt needs a new one
      signal.throwIfAborted();

      if (cause instanceof HansaError && cause.code === "runtime_unavailable") {
        throw cause; // the host could not start a worker, and has said why
      }
      throw new HansaError(
        "runtime_unavailable",
        `the model could not be loaded (${describeError(cause)}); ${this.host.remedy}`,
        { cause },
      );
    }
  }

  async run<Kind extends keyof Jobs>(
    kind: Kind,
    input: Jobs[Kind]["input"],
    signal?: AbortSignal,
  ): Promise<Jobs[Kind]["result"]> {
    signal?.throwIfAborted();
    const worker = (this.worker ??= this.start());
    const id = this.nextId++;
    const cancel = (): void => {
      worker.post({ id, kind: "cancel" });
    };

    signal?.addEventListener("abort", cancel);
    const reply = await new Promise<Reply>((resolve) => {
      this.waiting.set(id, resolve);
      worker.setBusy?.(true);
      worker.post({ id, kind, input } as JobMessage);
    });
    signal?.removeEventListener("abort", cancel);

    signal?.throwIfAborted();
    if ("failure" in reply) {
      throw new HansaError("computation_failed", reply.failure);
    }
    return reply.result as Jobs[Kind]["result"];
  }

  /** End the worker, and fail its jobs. The next job starts a new one. */
  stop(cause: string): void {
    this.worker?.terminate();
    this.worker = undefined;
    this.loaded.clear();

    for (const id of this.waiting.keys()) {
      this.deliver({ id, failure: `the worker ended: ${cause}` });
    }
  }

  private start(): WorkerHandle {
    const worker = this.host.start(
      (reply) => {
        this.deliver(reply);
      },
      (cause) => {
        if (this.worker === worker) {
          this.stop(cause);
        }
      },
    );
    return worker;
  }

  private deliver(reply: Reply): void {
    this.waiting.get(reply.id)?.(reply);
    this.waiting.delete(reply.id);
    this.worker?.setBusy?.(this.waiting.size > 0);
  }
}
