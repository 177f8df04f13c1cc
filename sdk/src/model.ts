import * as v from "valibot";

import { HansaError } from "./errors.js";
import { type Examples, packExamples, packInputs, type Rows } from "./examples.js";
import { type GraphInterface, localTrainingSchema } from "./protocol/documents.js";
import type { Metrics } from "./training/jobs.js";
import type { ModelRunner } from "./training/model-runner.js";

/** Settings that replace those of the plan. */
export interface FineTuning {
  epochs?: number;
  learningRate?: number;
}

/** A model on the device, from `Device.getModel`. Nothing that its methods compute is ever uploaded. */
export class Model {
  /** The ID of the run that trained it. */
  readonly run: string;
  /** The number of rounds after which it was published. */
  readonly round: number;
  /** The types and shapes of an example, and the names of the features and classes if they are known. */
  readonly interface: GraphInterface;

  constructor(
    private readonly runner: ModelRunner,
    /** The trainable parameters. */
    readonly parameters: Float32Array,
  ) {
    const { run, document } = runner.files;
    this.run = run;
    this.round = document.round;
    this.interface = document.graphs.interface;
  }

  /** Return the model's output for each input, flattened: a classifier's logits, or a regression's prediction. */
  async predict(x: Rows): Promise<Float32Array[]> {
    return this.runner.predict(this.parameters, packInputs(x, this.interface));
  }

  async evaluate(examples: Examples): Promise<Metrics> {
    return this.runner.evaluate(this.parameters, packExamples(examples, this.interface));
  }

  /** Return a copy of the model that is trained further on the examples. */
  async fineTune(examples: Examples, { epochs, learningRate }: FineTuning = {}): Promise<Model> {
    const training = { ...this.runner.files.document.training };
    if (epochs !== undefined) {
      training.epochs = epochs;
      training.steps = null;
    }
    if (learningRate !== undefined) {
      training.learning_rates = [learningRate];
    }
    if (!v.is(localTrainingSchema, training)) {
      throw new HansaError("bad_options", "epochs must be a positive integer, and learningRate a finite number");
    }

    const trained = await this.runner.train(this.parameters, packExamples(examples, this.interface), training);
    return new Model(this.runner, trained);
  }
}
