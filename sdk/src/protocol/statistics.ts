/** Means and histograms as vectors of L2 norm at most 1, as `hansa.device.statistics` defines them. */

import type { Statistic } from "./documents.js";

/** A device's values by name: one number or category, or several. */
export type Measurements = Readonly<Record<string, Value | ArrayLike<Value> | undefined>>;

type Value = number | bigint | boolean | string;

/** Return whether the SDK measures a statistic on the model, and the app does not. */
export function isModelMetric(statistic: Statistic): boolean {
  return statistic.kind === "mean" && statistic.source === "model";
}

/** Return the values under a name, with nested arrays flattened. */
export function listValues(measurements: Measurements, name: string): unknown[] {
  return Object.hasOwn(measurements, name) ? flatten(measurements[name]) : [];
}

function flatten(value: unknown): unknown[] {
  if (value == null) {
    return [];
  }
  return typeof value === "object" ? Array.from(value as ArrayLike<unknown>).flatMap(flatten) : [value];
}

/**
 * Return a device's encoding of one statistic.
 * A boolean counts as 0 or 1. Values of the wrong type, and those that are not finite, count as missing.
 */
export function encodeStatistic(statistic: Statistic, values: readonly unknown[]): number[] {
  const numeric = values.filter((value) => ["number", "bigint", "boolean"].includes(typeof value));
  const numbers = numeric.map(Number).filter(Number.isFinite);

  switch (statistic.kind) {
    case "mean":
      return encodeMean(numbers, statistic.low, statistic.high);

    case "histogram": {
      const bins = numbers.map((value) => statistic.edges.filter((edge) => edge <= value).length);
      return computeShares(bins, statistic.edges.length + 1);
    }

    case "categories": {
      const { categories } = statistic;
      const strings = values.filter((value) => typeof value === "string").map((value) => value.normalize("NFC"));
      const bins = strings.map((value) => (categories.includes(value) ? categories.indexOf(value) : categories.length));
      return computeShares(bins, categories.length + 1);
    }
  }
}

/** Return (1, m) / sqrt(2), where m is the mean of the clamped values, mapped from [low, high] to [-1, 1]. */
function encodeMean(numbers: readonly number[], low: number, high: number): number[] {
  if (numbers.length === 0) {
    return [0, 0];
  }

  const total = numbers.reduce((sum, value) => sum + Math.min(Math.max(value, low), high), 0);
  const centered = (2 * (total / numbers.length - low)) / (high - low) - 1;
  return [1 / Math.SQRT2, centered / Math.SQRT2];
}

/** Return the share of the values in each of `size` bins, given each value's bin. */
function computeShares(bins: readonly number[], size: number): number[] {
  const counts = new Array<number>(size).fill(0);
  for (const bin of bins) {
    counts[bin] += 1;
  }
  return counts.map((count) => count / Math.max(bins.length, 1));
}
