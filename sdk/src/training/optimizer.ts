/** SGD, Adam and AdamW on a flat parameter vector, with the formulas of PyTorch. */

import type { Pacer } from "../pacing.js";
import type { LocalTraining } from "../protocol/documents.js";
import { computeNorm, scaleInPlace } from "../vectors.js";

/** The term by which `torch.nn.utils.clip_grad_norm_` avoids a division by zero. */
const CLIP_EPSILON = 1e-6;

export class Optimizer {
  private readonly rateScales: Float32Array;
  private readonly firstMoment: Float32Array;
  private readonly secondMoment: Float32Array;
  private steps = 0;

  /** Start without momentum. The steps change `parameters` in place. */
  constructor(
    private readonly parameters: Float32Array,
    private readonly training: LocalTraining,
    private readonly pacer: Pacer,
  ) {
    this.firstMoment = new Float32Array(parameters.length);
    this.secondMoment = new Float32Array(training.optimizer === "sgd" ? 0 : parameters.length);

    this.rateScales = new Float32Array(parameters.length).fill(1);
    for (const { start, stop, scale } of training.rate_scales) {
      this.rateScales.fill(scale, start, stop);
    }
  }

  /** Take one step. The gradient is overwritten. */
  async step(gradient: Float32Array, learningRate: number): Promise<void> {
    this.steps += 1;
    await this.clip(gradient);

    await this.pacer.forRanges(this.parameters.length, (start, stop) => {
      if (this.training.optimizer === "sgd") {
        this.stepSgd(gradient, learningRate, start, stop);
      } else {
        this.stepAdam(gradient, learningRate, start, stop);
      }
    });
  }

  /** Zero the gradient of the frozen parameters, and clip the rest. */
  private async clip(gradient: Float32Array): Promise<void> {
    for (const { start, stop, scale } of this.training.rate_scales) {
      if (scale === 0) {
        gradient.fill(0, start, stop);
      }
    }

    if (this.training.max_grad_norm !== null) {
      const factor = this.training.max_grad_norm / ((await computeNorm(gradient, this.pacer)) + CLIP_EPSILON);
      await scaleInPlace(gradient, Math.min(factor, 1), this.pacer);
    }
  }

  /** With g the gradient plus the weight decay: b = momentum b + g, and the direction is b, or g + momentum b for Nesterov. */
  private stepSgd(gradient: Float32Array, learningRate: number, start: number, stop: number): void {
    const { parameters, rateScales, firstMoment: velocity } = this;
    const { momentum, nesterov, weight_decay: weightDecay } = this.training;

    for (let index = start; index < stop; index++) {
      const slope = gradient[index] + weightDecay * parameters[index];
      velocity[index] = momentum * velocity[index] + slope;

      const direction = nesterov ? slope + momentum * velocity[index] : velocity[index];
      parameters[index] -= learningRate * rateScales[index] * direction;
    }
  }

  /**
   * The direction is m / (sqrt(v) + eps), for the bias-corrected moving averages m and v of the gradient and of its square
   * (Kingma and Ba, ICLR 2015). AdamW shrinks the parameters apart from the gradient (Loshchilov and Hutter, ICLR 2019).
   */
  private stepAdam(gradient: Float32Array, learningRate: number, start: number, stop: number): void {
    const { parameters, rateScales, firstMoment, secondMoment } = this;
    const { beta_1: beta1, beta_2: beta2, eps, weight_decay: weightDecay } = this.training;

    const isDecoupled = this.training.optimizer === "adamw";
    const coupledDecay = isDecoupled ? 0 : weightDecay;
    const decoupledDecay = isDecoupled ? weightDecay : 0;
    const firstCorrection = 1 / (1 - beta1 ** this.steps);
    const secondCorrection = 1 / (1 - beta2 ** this.steps);

    for (let index = start; index < stop; index++) {
      if (rateScales[index] === 0) {
        continue;
      }

      const slope = gradient[index] + coupledDecay * parameters[index];
      firstMoment[index] = beta1 * firstMoment[index] + (1 - beta1) * slope;
      secondMoment[index] = beta2 * secondMoment[index] + (1 - beta2) * slope * slope;

      const direction =
        (firstMoment[index] * firstCorrection) / (Math.sqrt(secondMoment[index] * secondCorrection) + eps);
      parameters[index] -= learningRate * rateScales[index] * (direction + decoupledDecay * parameters[index]);
    }
  }
}
