/** Means and histograms as vectors of L2 norm at most 1, as `hansa.device.statistics` defines them. */

import type { Statistic } from "./documents.js";

/** A device's values by name: one number or category, or several. */
export type Measurements = Readonly<
  Record<string, number | string | ArrayLike<number> | readonly string[] | undefined>
>;

/** Return whether the SDK measures a statistic on the model, and the app does not. */
export function isModelMetric(statistic: Statistic): boolean {
  return statistic.kind === "mean" && statistic.source === "model";
}

/** Return the values under a name. */
export function listValues(measurements: Measurements, name: string): unknown[] {
  const value = Object.hasOwn(measurements, name) ? measurements[name] : undefined;
  if (value == null) {
    return [];
  }
  return typeof value === "object" ? Array.from<unknown>(value) : [value];
}

/** Return a device's encoding of one statistic. Values of the wrong type, and those that are not finite, count as missing. */
export function encodeStatistic(statistic: Statistic, values: readonly unknown[]): number[] {
  const numbers = values.filter((value): value is number => Number.isFinite(value));

  switch (statistic.kind) {
    case "mean":
      return encodeMean(numbers, statistic.low, statistic.high);

    case "histogram": {
      const bins = numbers.map((value) => statistic.edges.filter((edge) => edge <= value).length);
      return computeShares(bins, statistic.edges.length + 1);
    }

    case "categories": {
      const { categories } = statistic;
      const strings = values.filter((value) => typeof value === "string");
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
