/** Training, evaluation and prediction, one batch at a time. This code runs in the worker. */

import { allocate, countElements, type TensorData } from "../examples.js";
import type { Pacer } from "../pacing.js";
import type { ExampleTensor } from "../protocol/documents.js";
import { isFiniteVector } from "../vectors.js";
import type { Computation, Jobs, Metrics } from "./jobs.js";
import { iterateMinibatches } from "./minibatches.js";
import { Optimizer } from "./optimizer.js";

export type Feeds = Record<string, { data: TensorData; shape: number[] }>;

/** Run a graph on one batch, and return its outputs by name. */
export type RunGraph = (feeds: Feeds) => Promise<Record<string, Float32Array>>;

/** The number of examples in one run of the prefix, which bounds the memory of an encoder's activations. */
const PREFIX_ROWS = 8;

/** Return the prefix's output for all examples, in row-major order. */
export async function encode(
  run: RunGraph,
  { examples, interface: graph }: Jobs["encode"]["input"],
): Promise<Float32Array> {
  let all: Float32Array | undefined;

  for (const indices of iterateInOrder(examples.count, PREFIX_ROWS)) {
    const { encoded } = await run({ x: gather(examples.x, graph.x, indices) });
    const width = encoded.length / indices.length;
    all ??= new Float32Array(examples.count * width);
    all.set(encoded, indices[0] * width);
  }
  return all ?? new Float32Array();
}

/** Train the job's parameters in place, and return them. */
export async function train(run: RunGraph, job: Jobs["train"]["input"], pacer: Pacer): Promise<Float32Array> {
  const optimizer = new Optimizer(job.parameters, job.training, pacer);
  const noiseSize = job.interface.noise_size;

  for (const { indices, learningRate } of iterateMinibatches(
    job.examples.count,
    job.interface.rows,
    job.training,
    job.shuffleKey,
  )) {
    const feeds = makeFeeds(job, indices);
    if (noiseSize > 0) {
      feeds.noise = { data: await drawNoise(noiseSize, pacer), shape: [noiseSize] };
    }

    const { gradient } = await run(feeds);
    await optimizer.step(gradient, learningRate);
  }

  if (!(await isFiniteVector(job.parameters, pacer))) {
    throw new Error(
      "the trained parameters are not finite; check that the examples have no NaN and are scaled like the plan's " +
        "data, or lower the learning rate",
    );
  }
  return job.parameters;
}

export async function evaluate(run: RunGraph, job: Computation): Promise<Metrics> {
  let loss = 0;
  let accuracy = 0;

  for (const indices of iterateInOrder(job.examples.count, job.interface.rows)) {
    const outputs = await run(makeFeeds(job, indices));
    const share = indices.length / job.examples.count;

    loss += share * outputs.loss[0];
    if (job.interface.is_classifier) {
      accuracy += share * outputs.accuracy[0];
    }
  }
  return job.interface.is_classifier ? { loss, accuracy } : { loss };
}

/** Return the model's output for each example, flattened. */
export async function predict(run: RunGraph, job: Computation): Promise<Float32Array[]> {
  const predictions = [];

  for (const indices of iterateInOrder(job.examples.count, job.interface.rows)) {
    const { output } = await run(makeFeeds(job, indices));
    const width = output.length / job.interface.rows;
    for (let row = 0; row < indices.length; row++) {
      predictions.push(output.slice(row * width, (row + 1) * width));
    }
  }
  return predictions;
}

function* iterateInOrder(count: number, rows: number): Generator<number[]> {
  for (let start = 0; start < count; start += rows) {
    yield Array.from({ length: Math.min(rows, count - start) }, (_, row) => start + row);
  }
}

/** Return the inputs for a batch. The graphs take a fixed number of rows, so a short batch repeats its first with weight 0. */
function makeFeeds(job: Computation, indices: readonly number[]): Feeds {
  const { parameters, examples, encoded, frozen, interface: graph } = job;
  const padded = Array.from({ length: graph.rows }, (_, row) => indices[row < indices.length ? row : 0]);
  const weight = new Float32Array(graph.rows).fill(1, 0, indices.length);

  const feeds: Feeds = {
    parameters: { data: parameters, shape: [parameters.length] },
    x: gather(examples.x, graph.x, padded),
    y: gather(examples.y, graph.y, padded),
    weight: { data: weight, shape: [graph.rows] },
  };
  if (encoded !== undefined) {
    feeds.encoded = gather(encoded, { dtype: "float32", shape: [encoded.length / examples.count] }, padded);
  }
  if (frozen !== undefined) {
    feeds.frozen = { data: frozen, shape: [frozen.length] };
  }
  return feeds;
}

function gather(source: TensorData, tensor: ExampleTensor, indices: readonly number[]): Feeds[string] {
  const data = allocate(tensor, indices.length);
  const rowBytes = countElements(tensor) * data.BYTES_PER_ELEMENT;

  const target = new Uint8Array(data.buffer);
  indices.forEach((index, row) => {
    target.set(new Uint8Array(source.buffer, source.byteOffset + index * rowBytes, rowBytes), row * rowBytes);
  });
  return { data, shape: [indices.length, ...tensor.shape] };
}

/** Return uniform numbers in [0, 1) for dropout. They have 24 bits, so that none rounds up to 1 in float32. */
async function drawNoise(size: number, pacer: Pacer): Promise<Float32Array> {
  const noise = new Float32Array(size);
  await pacer.forRanges(size, (start, stop) => {
    for (let index = start; index < stop; index++) {
      noise[index] = Math.floor(Math.random() * 2 ** 24) / 2 ** 24;
    }
  });
  return noise;
}
