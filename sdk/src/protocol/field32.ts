/** Arithmetic in the prime field of 2^32 - 2^20 + 1 elements, in which PINE's proofs are computed. */

export const MODULUS = 2 ** 32 - 2 ** 20 + 1;
const GENERATOR = 3925978153;
const GENERATOR_ORDER = 2 ** 20;

/** Return the field element of a safe integer. */
export function reduce(value: number): number {
  return ((value % MODULUS) + MODULUS) % MODULUS;
}

export function add(left: number, right: number): number {
  const sum = left + right;
  return sum < MODULUS ? sum : sum - MODULUS;
}

export function subtract(left: number, right: number): number {
  return left < right ? left - right + MODULUS : left - right;
}

/**
 * Return a product without BigInt, which is many times slower. The rounded quotient leaves a remainder of at most half the
 * modulus plus 2^13. That fits a signed 32-bit integer, so the low 32 bits of both products determine it.
 */
export function multiply(left: number, right: number): number {
  const quotient = Math.floor((left * right) / MODULUS + 0.5);
  const remainder = (Math.imul(left, right) - Math.imul(quotient, MODULUS)) | 0;
  return remainder < 0 ? remainder + MODULUS : remainder;
}

/** Return the first `count` powers of a base, beginning with 1. */
export function listPowers(base: number, count: number): Uint32Array {
  const powers = new Uint32Array(count).fill(1);
  for (let index = 1; index < count; index++) {
    powers[index] = multiply(powers[index - 1], base);
  }
  return powers;
}

/** The number-theoretic transform between the coefficients of a polynomial and its values at the roots of unity. */
export class Transform {
  private readonly roots: Uint32Array;

  /** `length` is a power of two. */
  constructor(private readonly length: number) {
    let root = GENERATOR;
    for (let order = GENERATOR_ORDER; order > length; order /= 2) {
      root = multiply(root, root);
    }
    this.roots = listPowers(root, length);
  }

  /** Return the values of a polynomial, whose missing coefficients are zero. */
  evaluate(coefficients: Uint32Array): Uint32Array {
    const half = this.length / 2;
    let values = new Uint32Array(this.length);
    let merged = new Uint32Array(this.length);
    values.set(coefficients);

    // Each of the interleaved columns holds the transform of every n-th coefficient, and each step merges two of them.
    for (let columns = half; columns >= 1; columns /= 2) {
      for (let start = 0; start < half; start += columns) {
        for (let index = start; index < start + columns; index++) {
          const even = values[start + index];
          const odd = multiply(values[start + index + columns], this.roots[start]);
          merged[index] = add(even, odd);
          merged[index + half] = subtract(even, odd);
        }
      }
      [values, merged] = [merged, values];
    }
    return values;
  }

  /** Return the coefficients of the polynomial with these values. */
  interpolate(values: Uint32Array): Uint32Array {
    const inverseLength = MODULUS - (MODULUS - 1) / this.length;
    const coefficients = this.evaluate(values);
    coefficients.subarray(1).reverse();
    for (let index = 0; index < this.length; index++) {
      coefficients[index] = multiply(coefficients[index], inverseLength);
    }
    return coefficients;
  }
}
