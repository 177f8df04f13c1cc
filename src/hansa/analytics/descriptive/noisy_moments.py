"""Means and standard deviations from sums with DP noise, for :class:`~hansa.analytics.Statistics`."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hansa.analytics.noise import Estimates, Noise, Z
from hansa.analytics.query import Sums
from hansa.core.tensor import Array


def estimate_within_range(noise: Noise, total: Sums, middle: Array, half_width: Array) -> dict[str, Estimates]:
    """Return the count, mean and standard deviation from the sums of values that were rescaled to [-1, 1].

    The variance is v = squares / count - mean^2. By the delta method, its noise has the variance
    std^2 (1 + 4 mean^2 + (mean^2 - v)^2) / count^2.
    """
    means = noise.estimate_means(total["sum"], total["count"])
    rows = np.where(means.is_dominated | (total["count"] < 1.5), np.nan, total["count"])

    variances = total["squares"] / rows - means.value**2
    errors = noise.std * np.sqrt(1 + 4 * means.value**2 + (means.value**2 - variances) ** 2) / rows
    scale = half_width**2 * rows / (rows - 1)
    deviations = _take_root(Estimates.normal(scale * variances, scale * errors, means.is_dominated))

    if noise.is_record_level:  # only then are the values clipped to the range
        means = means.clip(-1, 1)
    means = means.transform(lambda values: middle + half_width * values, slope=half_width)
    return {"count": noise.estimate_counts(total["count"]), "mean": means, "std": deviations}


def estimate_in_two_passes(
    first_noise: Noise, second_noise: Noise, counts: Array, means: Array, squares: Array
) -> dict[str, Estimates]:
    """Return the count, mean and standard deviation from the first pass's results, and the squares about its means."""
    mean_estimates = first_noise.estimate_means(means * counts, counts)
    degrees = np.where(mean_estimates.is_dominated | (counts < 1.5), np.nan, counts - 1)

    variances = squares / degrees
    errors = np.hypot(second_noise.std, first_noise.std * variances) / degrees
    estimates = Estimates.normal(variances, errors, mean_estimates.is_dominated)

    # Squares about a noisy mean are too large by the square of its error.
    largest_excess = (Z * mean_estimates.standard_error) ** 2
    deviations = _take_root(replace(estimates, low=estimates.low - largest_excess))

    # Without a range, only the column's own mean and spread say how large its values are.
    is_all_noise = deviations.is_dominated & (mean_estimates.low < 0) & (mean_estimates.high > 0)
    mean_estimates = mean_estimates.withhold(is_all_noise)
    return {"count": first_noise.estimate_counts(counts), "mean": mean_estimates, "std": deviations}


def _take_root(variances: Estimates) -> Estimates:
    """Return standard deviations. One is dominated if its interval includes 0, and then has no standard error."""
    is_dominated = variances.low <= 0
    slopes = 0.5 / np.sqrt(np.where(is_dominated, np.nan, variances.value))
    return variances.clip(0, np.inf).transform(np.sqrt, slopes).withhold(is_dominated)
