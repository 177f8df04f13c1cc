/** Operations on whole vectors. Indexed loops are several times faster than callbacks on typed arrays. */

import type { Pacer } from "./pacing.js";

export type Vector = Float32Array | Float64Array;

export async function computeNorm(vector: Vector | Int32Array, pacer: Pacer): Promise<number> {
  let squares = 0;
  await pacer.forRanges(vector.length, (start, stop) => {
    let sum = squares; // a local variable is faster than a captured one
    for (let index = start; index < stop; index++) {
      sum += vector[index] * vector[index];
    }
    squares = sum;
  });
  return Math.sqrt(squares);
}

export function scaleInPlace(vector: Vector, factor: number, pacer: Pacer): Promise<void> {
  return pacer.forRanges(vector.length, (start, stop) => {
    for (let index = start; index < stop; index++) {
      vector[index] *= factor;
    }
  });
}

export async function isFiniteVector(vector: Vector, pacer: Pacer): Promise<boolean> {
  let isFinite = true;
  await pacer.forRanges(vector.length, (start, stop) => {
    for (let index = start; index < stop; index++) {
      if (!Number.isFinite(vector[index])) {
        isFinite = false;
      }
    }
  });
  return isFinite;
}
