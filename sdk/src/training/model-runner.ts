import { toFloats } from "../bytes.js";
import { randomBytes } from "../cryptography.js";
import type { ModelFiles } from "../downloads.js";
import { HansaError } from "../errors.js";
import type { PackedExamples } from "../examples.js";
import type { BlobReference, LocalTraining } from "../protocol/documents.js";
import type { Engine } from "./engine.js";
import type { Computation, Metrics } from "./jobs.js";
import { SHUFFLE_KEY_BYTES } from "./minibatches.js";

type GraphName = "training" | "inference";

/** Runs one model's graphs in the worker, on any parameters. */
export class ModelRunner {
  /** The prefix's output for some examples. A task evaluates and then trains on the same ones. */
  private readonly encoded = new WeakMap<PackedExamples, Float32Array>();
  private frozen: Float32Array | undefined;

  constructor(
    readonly files: ModelFiles,
    private readonly engine: Engine,
    private readonly signal: AbortSignal,
  ) {}

  async load(name: GraphName): Promise<void> {
    await this.loadBlob(this.files.document.graphs[name]);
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
    const { graphs } = this.files.document;
    if (graphs.prefix != null && !this.encoded.has(examples)) {
      await this.loadBlob(graphs.prefix);
      const job = { graph: graphs.prefix.sha256, interface: graphs.interface, examples };
      this.encoded.set(examples, await this.engine.run("encode", job, this.signal));
    }
    if (graphs.frozen != null) {
      this.frozen ??= toFloats(this.files.contents[graphs.frozen.sha256]);
    }

    await this.load(name);
    const shared = { encoded: this.encoded.get(examples), frozen: this.frozen };
    return { graph: graphs[name].sha256, interface: graphs.interface, parameters, examples, ...shared };
  }

  private loadBlob({ sha256 }: BlobReference): Promise<void> {
    return this.engine.load(sha256, this.files.contents[sha256], this.signal);
  }
}

function requireExamples(examples: PackedExamples): void {
  if (examples.count === 0) {
    throw new HansaError("bad_examples", "there are no examples; give at least one");
  }
}
