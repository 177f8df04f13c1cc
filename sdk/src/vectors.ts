/** Operations on whole vectors. Indexed loops are several times faster than callbacks on typed arrays. */

export type Vector = Float32Array | Float64Array;

export function computeNorm(vector: Vector): number {
  let squares = 0;
  for (let index = 0; index < vector.length; index++) {
    squares += vector[index] * vector[index];
  }
  return Math.sqrt(squares);
}

export function scaleInPlace(vector: Vector, factor: number): void {
  for (let index = 0; index < vector.length; index++) {
    vector[index] *= factor;
  }
}

export function isFiniteVector(vector: Vector): boolean {
  for (let index = 0; index < vector.length; index++) {
    if (!Number.isFinite(vector[index])) {
      return false;
    }
  }
  return true;
}
