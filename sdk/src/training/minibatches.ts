/** The minibatches of local training. Given the same key, they equal those of `hansa.learners.training.minibatches`. */

import type { LocalTraining } from "../protocol/documents.js";

export const SHUFFLE_KEY_BYTES = 16;

const GOLDEN = 0x9e3779b97f4a7c15n;

export interface Minibatch {
  indices: number[];
  learningRate: number;
}

/** Yield the example indices and the learning rate of each step, for at least one example. */
export function* iterateMinibatches(
  count: number,
  rows: number,
  training: LocalTraining,
  key: Uint8Array,
): Generator<Minibatch> {
  const size = Math.min(rows, count);
  const perEpoch = training.drop_last ? Math.floor(count / size) : Math.ceil(count / size);
  const steps = training.steps ?? training.epochs * perEpoch;
  const rates = training.learning_rates;

  let order: number[] = [];
  for (let step = 0; step < steps; step++) {
    const epoch = Math.floor(step / perEpoch);
    const start = (step % perEpoch) * size;
    if (start === 0) {
      order = permute(key, count, epoch);
    }

    const rateIndex = training.rates_per === "step" ? step : epoch;
    yield { indices: order.slice(start, start + size), learningRate: rates[Math.min(rateIndex, rates.length - 1)] };
  }
}

/**
 * Return an epoch's order of `count` examples, by sorting 64-bit draws of SplitMix64 (Steele, Lea and Flood, "Fast splittable
 * pseudorandom number generators", OOPSLA 2014), started at the key's two halves.
 */
export function permute(key: Uint8Array, count: number, epoch: number): number[] {
  const halves = new DataView(key.buffer, key.byteOffset, SHUFFLE_KEY_BYTES);
  const seed = halves.getBigUint64(0, true) ^ mix(halves.getBigUint64(8, true) + BigInt(epoch) * GOLDEN);

  const indices = Array.from({ length: count }, (_, index) => index);
  const draws = indices.map((index) => mix(seed + BigInt(index + 1) * GOLDEN));

  // The output function is a bijection, so there are no ties.
  return indices.sort((left, right) => (draws[left] < draws[right] ? -1 : 1));
}

/** Apply SplitMix64's output function, modulo 2^64. */
function mix(state: bigint): bigint {
  let x = BigInt.asUintN(64, state);
  x = BigInt.asUintN(64, (x ^ (x >> 30n)) * 0xbf58476d1ce4e5b9n);
  x = BigInt.asUintN(64, (x ^ (x >> 27n)) * 0x94d049bb133111ebn);
  return x ^ (x >> 31n);
}
