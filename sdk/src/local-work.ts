/** What a device computes for a task, from the app's data to the vector of its report. */

import { toFloats } from "./bytes.js";
import { HansaError, UnfitValues } from "./errors.js";
import type { RoundReference } from "./events.js";
import { type PackedExamples, packExamples } from "./examples.js";
import type { CommonOptions } from "./options.js";
import type { Pacer } from "./pacing.js";
import type { Work } from "./protocol/documents.js";
import { assembleVector } from "./protocol/report.js";
import { isModelMetric, type Measurements } from "./protocol/statistics.js";
import { SHUFFLE_KEY_BYTES } from "./training/minibatches.js";
import type { ModelRunner } from "./training/model-runner.js";
import { computeNorm } from "./vectors.js";

/** The app's data for one task. The examples are null where the task does not need them. */
export interface LocalData {
  training: PackedExamples | null;
  evaluation: PackedExamples | null;
  measurements: Measurements;
  /** Why the examples cannot be used, although the device still reports. */
  failure?: UnfitValues;
}

/**
 * Ask the app for the data that the work needs, and check it. Return what is lacking if the device must skip the task.
 *
 * The server chooses the model and the measurements, so a missing report would answer a question of its choice about the
 * device's data. The values in the data therefore never decide whether the device reports.
 */
export async function collectData(
  work: Work,
  app: CommonOptions,
): Promise<LocalData | "no_examples" | "no_measurements"> {
  const names = work.statistics.filter((statistic) => !isModelMetric(statistic)).map(({ name }) => name);
  const given = names.length > 0 ? await app.measurements?.([...new Set(names)]) : null;
  const measurements = given ?? {};

  if (work.model === null) {
    return given == null ? "no_measurements" : { training: null, evaluation: null, measurements };
  }

  const graph = work.model.graphs.interface;
  const examples = await app.examples?.(structuredClone(graph));
  if (examples == null) {
    return "no_examples";
  }

  let own, test;
  try {
    own = packExamples(examples, graph);
    test = examples.test == null ? null : packExamples(examples.test, graph);
  } catch (error) {
    if (!(error instanceof UnfitValues)) {
      throw error;
    }
    return { training: null, evaluation: null, measurements, failure: error };
  }

  const evaluation = test !== null && test.count > 0 ? test : own;

  const trains = work.clip_norm !== null;
  if ((trains ? own : evaluation).count === 0) {
    return "no_examples";
  }
  return {
    training: trains ? own : null,
    evaluation: work.statistics.some(isModelMetric) ? evaluation : null,
    measurements,
  };
}

/** Evaluate and train the task's model as the work demands, and return the report's vector. */
export async function computeVector(
  work: Work,
  data: LocalData,
  runner: ModelRunner,
  round: RoundReference,
  app: CommonOptions,
  pacer: Pacer,
): Promise<Float64Array> {
  const received = toFloats(runner.files.parameters);

  /** A missing report would tell the server that the device's data made a computation fail, so only the app is told. */
  function tolerate(error: unknown): null {
    if (!(error instanceof HansaError && error.code === "computation_failed")) {
      throw error;
    }
    app.onEvent?.({ type: "training_failed", ...round, error });
    return null;
  }

  if (data.failure !== undefined) {
    app.onEvent?.({ type: "training_failed", ...round, error: data.failure });
  }

  const metrics = data.evaluation === null ? null : await runner.evaluate(received, data.evaluation).catch(tolerate);

  let update: Float32Array | null = null;
  if (data.training !== null) {
    const shuffleKey = app.shuffleKey?.(round);
    if (shuffleKey !== undefined && !(shuffleKey instanceof Uint8Array && shuffleKey.length === SHUFFLE_KEY_BYTES)) {
      throw new HansaError("bad_options", `shuffleKey must return a Uint8Array of ${SHUFFLE_KEY_BYTES} bytes`);
    }

    await runner.load("training"); // first, so that the reported time is that of the training alone
    const start = performance.now();
    const trained = await runner
      .train(received, data.training, runner.files.document.training, shuffleKey)
      .catch(tolerate);
    const seconds = (performance.now() - start) / 1000;

    if (trained !== null) {
      await pacer.forRanges(trained.length, (start, stop) => {
        for (let index = start; index < stop; index++) {
          trained[index] -= received[index];
        }
      });
      update = trained;
      app.onEvent?.({
        type: "trained",
        ...round,
        examples: data.training.count,
        seconds,
        updateNorm: await computeNorm(update, pacer),
      });
    }
  }

  return assembleVector(work, update, data.measurements, { ...metrics }, pacer);
}
