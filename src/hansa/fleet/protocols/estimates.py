"""Estimates of means and histograms from the noised sum of the devices' encodings; see :mod:`hansa.device.statistics`.

The number of devices that have a value is noised too, so every estimate is a ratio of two noised sums. Its standard error
follows by the delta method, and covers the DP noise only: the devices that report are not a random sample.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

from hansa.core.tensor import Array
from hansa.device.report import get_statistics_weight
from hansa.device.statistics import Categories, Histogram, Mean
from hansa.device.task import Work

_MIN_SIGNAL: Final = 3.0
"""An estimate is withheld unless the number of devices behind it exceeds its noise by this factor."""


class Estimate(msgspec.Struct, frozen=True):
    """A mean over devices, or their mean share in one bin of a histogram.

    Args:
        name: the measurement.
        bin: the bin's label; empty for a mean.
        value, standard_error: None if noise dominates, or no device has the measurement.
        devices: the estimated number of devices that have it.
    """

    name: str
    bin: str
    value: float | None
    standard_error: float | None
    devices: float


def estimate_statistics(work: Work, total: Array, noise_multiplier: float) -> list[Estimate]:
    """Return the estimates of the work's statistics.

    Args:
        work: what the devices have computed.
        total: the noised sum of their vectors.
        noise_multiplier: the standard deviation of the noise on each element of that sum.
    """
    weight = get_statistics_weight(work)
    start = work.update_size
    estimates = []
    for statistic in work.statistics:
        sums = total[start : start + statistic.size] / weight
        start += statistic.size

        if isinstance(statistic, Mean):
            estimates.append(_estimate_mean(statistic, sums, noise_multiplier / weight))
        else:
            estimates += _estimate_shares(statistic, sums, noise_multiplier / weight)

    return estimates


def _estimate_mean(mean: Mean, sums: Array, noise: float) -> Estimate:
    """Return the estimate of a mean, given the standard deviation of the noise on each of its two sums."""
    devices = float(sums[0]) * math.sqrt(2)
    centered_sum = float(sums[1]) * math.sqrt(2)
    noise *= math.sqrt(2)
    if not _exceeds_noise(devices, noise):
        return Estimate(mean.name, "", None, None, devices)

    centered = min(max(centered_sum / devices, -1.0), 1.0)
    half_range = (mean.high - mean.low) / 2
    value = mean.low + half_range * (centered + 1)
    standard_error = half_range * noise * math.sqrt(1 + centered**2) / devices
    return Estimate(mean.name, "", value, standard_error, devices)


def _estimate_shares(histogram: Histogram | Categories, sums: Array, noise: float) -> list[Estimate]:
    """Return the estimate of each bin's share. The shares add up to 1, and noise can make a small one negative."""
    devices = float(sums.sum())
    if not _exceeds_noise(devices, noise * math.sqrt(histogram.size)):
        return [Estimate(histogram.name, label, None, None, devices) for label in histogram.labels]

    estimates = []
    for label, bin_sum in zip(histogram.labels, sums.tolist(), strict=True):
        share = bin_sum / devices
        variance_factor = (1 - share) ** 2 + (histogram.size - 1) * share**2
        standard_error = noise * math.sqrt(variance_factor) / devices
        estimates.append(Estimate(histogram.name, label, share, standard_error, devices))
    return estimates


def _exceeds_noise(devices: float, noise: float) -> bool:
    return devices > max(_MIN_SIGNAL * noise, 0.5)
