import { type Bytes, randomBytes } from "../bytes.js";
import type { ModelFiles } from "../downloads.js";
import { HansaError } from "../errors.js";
import type { PackedExamples } from "../examples.js";
import type { LocalTraining } from "../protocol/documents.js";
import type { Engine } from "./engine.js";
import type { Computation, Metrics } from "./jobs.js";
import { SHUFFLE_KEY_BYTES } from "./minibatches.js";

type GraphName = "training" | "inference";

/** Runs one model's two graphs in the worker, on any parameters. */
export class ModelRunner {
  constructor(
    readonly files: ModelFiles,
    private readonly engine: Engine,
    private readonly signal: AbortSignal,
  ) {}

  async load(name: GraphName): Promise<void> {
    const content: Bytes = name === "training" ? this.files.trainingGraph : this.files.inferenceGraph;
    await this.engine.load(this.files.document.graphs[name].sha256, content, this.signal);
  }

  /** Return the trained parameters. The worker trains a copy, so the given ones do not change. */
  async train(
    parameters: Float32Array,
    examples: PackedExamples,
    training: LocalTraining,
    shuffleKey: Uint8Array = randomBytes(SHUFFLE_KEY_BYTES),
  ): Promise<Float32Array> {
    requireExamples(examples);
    const computation = await this.prepare("training", parameters, examples);
    return this.engine.run("train", { ...computation, training, shuffleKey }, this.signal);
  }

  async evaluate(parameters: Float32Array, examples: PackedExamples): Promise<Metrics> {
    requireExamples(examples);
    return this.engine.run("evaluate", await this.prepare("inference", parameters, examples), this.signal);
  }

  async predict(parameters: Float32Array, examples: PackedExamples): Promise<Float32Array[]> {
    return this.engine.run("predict", await this.prepare("inference", parameters, examples), this.signal);
  }

  private async prepare(name: GraphName, parameters: Float32Array, examples: PackedExamples): Promise<Computation> {
    await this.load(name);
    const { graphs } = this.files.document;
    return { graph: graphs[name].sha256, interface: graphs.interface, parameters, examples };
  }
}

function requireExamples(examples: PackedExamples): void {
  if (examples.count === 0) {
    throw new HansaError("bad_examples", "there are no examples; give at least one");
  }
}
