"""Skellam and discrete Gaussian samplers, driven by a CSPRNG.

Integer noise adds exactly, so no floating-point low bits leak the input. Both samplers invert a 128-bit fixed-point
CDF table at words from a keystream; only the holder of the key can reproduce the samples.

References:
    Agarwal, Kairouz and Liu, "The Skellam Mechanism for Differentially Private Federated Learning", NeurIPS 2021.
    Canonne, Kamath and Steinke, "The Discrete Gaussian for Differential Privacy", NeurIPS 2020.
    Olver, Mathematics of Computation 18, 1964 (Miller's recurrence for Bessel functions).
"""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from hansa._noise import FRACTION_BITS, build_lower_cdf, list_gaussian_masses
from hansa.crypto.primitives.prg import keystream, subkey

MIN_SUMMABLE_VARIANCE: Final = 9.0
"""The minimum variance at which a sum of discrete Gaussians is close to a discrete Gaussian."""
_BLOCK_SIZE: Final = 65_536
"""Samples per block, chosen so that intermediate arrays fit in the CPU cache."""


def skellam(key: bytes, size: int, variance: float) -> npt.NDArray[np.int64]:
    """Draw ``size`` samples from the symmetric Skellam distribution, the difference of two Poisson variables.

    *Guarantees*: a sum of samples is Skellam-distributed with the sum of their variances. The total variation distance
    from the exact distribution is below 2^-100.

    Args:
        key: 32 secret bytes, not used for any other noise.
        size: the number of samples.
        variance: the variance of each sample; positive.
    """
    return _sample(key, size, _build_table(_skellam_masses, variance))


def discrete_gaussian(key: bytes, size: int, variance: float) -> npt.NDArray[np.int64]:
    """Draw ``size`` samples from the discrete Gaussian: P(k) is proportional to exp(-k^2 / (2 variance)).

    *Guarantees*: the total variation distance from the exact distribution is below 2^-100. If each standard deviation
    is at least 3, a sum of samples is within 2^-100 of a discrete Gaussian with the sum of their variances.

    Args:
        key: 32 secret bytes, not used for any other noise.
        size: the number of samples.
        variance: the positive parameter sigma^2, which is close to the true variance unless it is small.
    """
    return _sample(key, size, _build_table(list_gaussian_masses, variance))


class _CDFTable(NamedTuple):
    """The CDF of a symmetric integer distribution in 128-bit fixed point, without its final entry of 1.

    Args:
        high, low: the high and the low 64 bits of each entry.
        guide: for each 16-bit prefix of a uniform draw, the number of entries below every draw with that prefix.
    """

    high: npt.NDArray[np.uint64]
    low: npt.NDArray[np.uint64]
    guide: npt.NDArray[np.int64]


def _sample(key: bytes, size: int, table: _CDFTable) -> npt.NDArray[np.int64]:
    """Draw by inversion: the index of a sample is the number of CDF entries at or below a uniform 128-bit number."""
    words = np.frombuffer(keystream(subkey(key, "first"), 8 * size), "<u8")
    samples = np.empty(size, np.int64)
    for start in range(0, size, _BLOCK_SIZE):
        block = words[start : start + _BLOCK_SIZE]
        indices = table.guide[block >> np.uint64(48)]

        # Most intervals are wider than 2^-16, so one step past the guide usually suffices.
        indices += table.high.take(indices, mode="clip") <= block
        unresolved = np.flatnonzero(table.high.take(indices, mode="clip") <= block)
        indices[unresolved] = np.searchsorted(table.high, block[unresolved], side="right")

        # The low 64 bits are drawn only when the high 64 bits tie with a CDF entry.
        for i in np.flatnonzero(table.high[indices - 1] == block).tolist():
            low_word = np.frombuffer(subkey(key, "second", start + i)[:8], "<u8")
            first_tie = np.searchsorted(table.high, block[i])
            indices[i] = first_tie + np.searchsorted(table.low[first_tie : indices[i]], low_word[0], side="right")

        samples[start : start + _BLOCK_SIZE] = indices

    # The middle of the table stands for 0.
    return samples - table.high.size // 2


@lru_cache(maxsize=8)
def _build_table(masses: Callable[[Fraction, int], list[int]], variance: float) -> _CDFTable:
    """Build the CDF table of a symmetric distribution from its unnormalized masses at 0, 1, 2, ..."""
    lower_cdf = build_lower_cdf(masses, variance)
    high = np.array([entry >> 64 for entry in lower_cdf], np.uint64)
    low = np.array([entry % 2**64 for entry in lower_cdf], np.uint64)

    # By symmetry, the upper half of the CDF is 2^128 minus the lower half, reversed. That is a two's complement, whose
    # carry reaches the high word only if the low word is 0.
    upper_high = (~high + (low == 0))[::-1]
    upper_low = -low[::-1]
    return _add_guide(np.append(high, upper_high), np.append(low, upper_low))


def _add_guide(high: npt.NDArray[np.uint64], low: npt.NDArray[np.uint64]) -> _CDFTable:
    smallest_draws = np.arange(2**16, dtype=np.uint64) << np.uint64(48)  # one for each 16-bit prefix
    return _CDFTable(high, low, guide=np.searchsorted(high, smallest_draws, side="right"))


def _skellam_masses(variance: Fraction, reach: int) -> list[int]:
    """Return values proportional to the Bessel functions I_k(variance), k = 0..``reach``, by backward recurrence."""
    # I_(k-1) = I_(k+1) + 2 k I_k / variance, starting from the guess that I_(reach+1) is 0.
    masses = [0, 2**FRACTION_BITS]
    for order in range(reach, 0, -1):
        masses.append(masses[-2] + 2 * order * variance.denominator * masses[-1] // variance.numerator)

    return list(reversed(masses[1:]))
