/** The worker's side of the jobs: it keeps a session per graph, and answers messages. */

import type * as Ort from "onnxruntime-common";

import { describeError } from "../errors.js";
import { encode, evaluate, type Feeds, predict, type RunGraph, train } from "./computations.js";
import type { Job, JobMessage, Jobs, Reply } from "./jobs.js";

/** How long a job computes before the worker reads its messages, so that a prediction need not wait for a training. */
const SLICE_MILLISECONDS = 50;

/** Make a session of the platform's ONNX Runtime. */
export type OpenGraph = (input: Jobs["load"]["input"]) => Promise<RunGraph>;

export class JobRunner {
  private readonly graphs = new Map<string, RunGraph>();
  private readonly active = new Set<number>();

  constructor(
    private readonly reply: (reply: Reply) => void,
    private readonly openGraph: OpenGraph,
    private readonly sliceMilliseconds = SLICE_MILLISECONDS,
  ) {}

  async handle(message: JobMessage): Promise<void> {
    const { id } = message;
    if (message.kind === "cancel") {
      this.active.delete(id);
      return;
    }

    this.active.add(id);
    try {
      this.reply({ id, result: await this.perform(id, message) });
    } catch (error) {
      this.reply({ id, failure: describeError(error) });
    } finally {
      this.active.delete(id);
    }
  }

  private perform(id: number, job: Job): Promise<unknown> {
    switch (job.kind) {
      case "load":
        return this.load(job.input);
      case "encode":
        return encode(this.getGraph(id, job.input.graph), job.input);
      case "train":
        return train(this.getGraph(id, job.input.graph), job.input);
      case "evaluate":
        return evaluate(this.getGraph(id, job.input.graph), job.input);
      case "predict":
        return predict(this.getGraph(id, job.input.graph), job.input);
    }
  }

  private async load(input: Jobs["load"]["input"]): Promise<null> {
    this.graphs.set(input.graph, await this.openGraph(input));
    return null;
  }

  /** Return the graph for one job. It pauses between batches now and then, and stops once the job is cancelled. */
  private getGraph(id: number, graph: string): RunGraph {
    const run = this.graphs.get(graph);
    if (run === undefined) {
      throw new Error(`the graph ${graph} is not loaded`);
    }

    let sliceStart = performance.now();
    return async (feeds) => {
      if (performance.now() - sliceStart > this.sliceMilliseconds) {
        await new Promise((resolve) => setTimeout(resolve));
        sliceStart = performance.now();
      }
      if (!this.active.has(id)) {
        throw new Error("the job was cancelled");
      }
      return run(feeds);
    };
  }
}

export async function runSession(
  ort: Pick<typeof Ort, "Tensor">,
  session: Ort.InferenceSession,
  feeds: Feeds,
): ReturnType<RunGraph> {
  const inputs: Record<string, Ort.Tensor> = {};
  for (const name of session.inputNames) {
    const { data, shape } = feeds[name];
    const type = data instanceof Float32Array ? "float32" : data instanceof Float64Array ? "float64" : "int64";
    inputs[name] = new ort.Tensor(type, data, shape);
  }

  const outputs = await session.run(inputs);
  return Object.fromEntries(Object.entries(outputs).map(([name, tensor]) => [name, tensor.data as Float32Array]));
}
