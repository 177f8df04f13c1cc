/** The worker's side of the jobs: it keeps a session per graph, and answers messages. */

import type * as Ort from "onnxruntime-common";

import { describeError } from "../errors.js";
import { type NextTask, Pacer, waitForMessage } from "../pacing.js";
import { encode, evaluate, type Feeds, predict, type RunGraph, train } from "./computations.js";
import type { Job, JobMessage, Jobs, Reply } from "./jobs.js";

/** Make a session of the platform's ONNX Runtime. */
export type OpenGraph = (input: Jobs["load"]["input"]) => Promise<RunGraph>;

export class JobRunner {
  private readonly graphs = new Map<string, RunGraph>();
  private readonly active = new Map<number, AbortController>();

  constructor(
    private readonly reply: (reply: Reply) => void,
    private readonly openGraph: OpenGraph,
    private readonly nextTask: NextTask = waitForMessage,
  ) {}

  async handle(message: JobMessage): Promise<void> {
    const { id } = message;
    if (message.kind === "cancel") {
      this.active.get(id)?.abort();
      return;
    }

    const cancellation = new AbortController();
    const pacer = new Pacer(this.nextTask, cancellation.signal);
    this.active.set(id, cancellation);
    try {
      this.reply({ id, result: await this.perform(message, pacer) });
    } catch (error) {
      this.reply({ id, failure: describeError(error) });
    } finally {
      this.active.delete(id);
    }
  }

  private perform(job: Job, pacer: Pacer): Promise<unknown> {
    switch (job.kind) {
      case "load":
        return this.load(job.input);
      case "encode":
        return encode(this.getGraph(job.input.graph, pacer), job.input);
      case "train":
        return train(this.getGraph(job.input.graph, pacer), job.input, pacer);
      case "evaluate":
        return evaluate(this.getGraph(job.input.graph, pacer), job.input);
      case "predict":
        return predict(this.getGraph(job.input.graph, pacer), job.input);
    }
  }

  private async load(input: Jobs["load"]["input"]): Promise<null> {
    this.graphs.set(input.graph, await this.openGraph(input));
    return null;
  }

  /** Return the graph for one job. It pauses between batches, so that a prediction need not wait for a training. */
  private getGraph(graph: string, pacer: Pacer): RunGraph {
    const run = this.graphs.get(graph);
    if (run === undefined) {
      throw new Error(`the graph ${graph} is not loaded`);
    }

    return async (feeds) => {
      await pacer.pause();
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
