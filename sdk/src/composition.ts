/** The composition of a device's runs, by Gaussian differential privacy. `hansa.device.composition` has the formulas. */

import type { Privacy } from "./protocol/documents.js";

/** How far the rounding of a task's terms may move its epsilon. */
const ROUNDING = 0.002;
/** A task's mu counts only if it explains this share of the stated epsilon. */
const MIN_TIGHTNESS = 0.99;
const INTERVALS = 2000;

/**
 * Return the delta of a Gaussian mechanism at `epsilon`. JavaScript has no error function, so this uses Simpson's rule on
 * the integral of phi(x) (1 - exp(-mu (x - a))) over x > a, where a = epsilon / mu - mu / 2 and phi is the normal density.
 */
function computeDelta(mu: number, epsilon: number): number {
  const a = epsilon / mu - mu / 2;
  const start = Math.max(a, -8);
  const step = (Math.hypot(Math.max(a, 0), 8) - start) / INTERVALS;

  let sum = 0;
  for (let index = 1; index < INTERVALS; index++) {
    const x = start + index * step;
    sum -= (index % 2 === 1 ? 4 : 2) * Math.exp((-x * x) / 2) * Math.expm1(-mu * (x - a));
  }
  return (sum * step) / 3 / Math.sqrt(2 * Math.PI);
}

/** Return whether a run's mu reveals more than its epsilon and delta say. */
export function understatesEpsilon({ mu, epsilon, delta }: Privacy): boolean {
  return mu !== undefined && epsilon !== null && delta !== null && computeDelta(mu, epsilon + ROUNDING) > delta;
}

/**
 * Return the epsilon and delta of all runs together; infinity if one has no DP. The Gaussian runs are stated at the largest
 * of their deltas. A run without a mu, or with one that is too small for its epsilon, adds its own epsilon and delta.
 */
export function compose(runs: readonly Privacy[]): { epsilon: number; delta: number } {
  const others = { epsilon: 0, delta: 0 };
  const gaussian = { mu: 0, delta: 0 };
  const stated: number[] = [];

  for (const { mu, epsilon, delta } of runs) {
    if (epsilon === null || delta === null) {
      return { epsilon: Infinity, delta: Infinity };
    }

    if (mu !== undefined && computeDelta(mu, MIN_TIGHTNESS * epsilon - ROUNDING) >= delta) {
      gaussian.mu = Math.hypot(gaussian.mu, mu);
      gaussian.delta = Math.max(gaussian.delta, delta);
      stated.push(epsilon);
    } else {
      others.epsilon += epsilon;
      others.delta += delta;
    }
  }

  const composed = stated.length > 1 ? findEpsilon(gaussian.mu, gaussian.delta) : Math.max(0, ...stated);
  return { epsilon: others.epsilon + composed, delta: others.delta + gaussian.delta };
}

/** Return an upper bound on the epsilon of a Gaussian mechanism, by bisection. */
function findEpsilon(mu: number, delta: number): number {
  // Beyond 40 standard deviations, the tail is smaller than any float.
  let low = 0;
  let high = mu * (mu / 2 + 40);
  for (let step = 0; step < 40; step++) {
    const middle = (low + high) / 2;
    if (computeDelta(mu, middle) > delta) {
      low = middle;
    } else {
      high = middle;
    }
  }
  return high;
}
