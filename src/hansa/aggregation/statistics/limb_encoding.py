"""Limb encoding, for exact sums through secure aggregation despite its fixed-point rounding.

Each value is split into signed base-2^(b - 1) limbs. The limb width b is small enough that the total quantization error
of a limb's sum stays below half a unit, so rounding recovers that sum exactly.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError

PRECISION_BITS: Final = 96
"""The default precision in bits, excluding the sign. It keeps all 53 bits of a float64 whose leading bit is among the first 43."""


def check_magnitudes(values: Array, largest: float) -> None:
    """Check that a party's values are below ``largest`` in magnitude.

    Raises:
        DataError: a value is too large, or not finite.
    """
    if not (-largest < values.min(initial=0) and values.max(initial=0) < largest):
        raise DataError(
            f"one of this party's sums is {np.abs(values).max():.3g}, but the plan allows less than"
            f" {largest:g}; raise 'max_abs_sum' of its protocol"
        )


class _Limbs(NamedTuple):
    """The number of limbs per value, and the bits per limb including the sign."""

    per_value: int
    bits: int


@final
@dataclass(frozen=True)
class LimbEncoding:
    """The limb encoding of ``size`` values, for a sum over at most ``parties`` parties.

    >>> code = LimbEncoding(size=2, parties=3, bits=32, largest=2.0**20)
    >>> code.decode(sum(map(code.encode, (np.array([1.0, -0.5]), np.array([2.0**20 - 1, 0.25]))))).tolist()
    [1048576.0, -0.25]

    Args:
        size: the number of values.
        parties: the maximum number of summands.
        bits: the bit width of the secure sum.
        largest: a strict upper bound on each value's magnitude.
        precision: the number of bits below ``largest`` that are kept.

    Raises:
        ConfigError: the secure sum has too few bits for this many parties.
    """

    size: int
    parties: int
    bits: int
    largest: float
    precision: int = field(default=PRECISION_BITS, kw_only=True)

    def __post_init__(self) -> None:
        if self._limbs.bits < 2:
            raise ConfigError(
                f"a secure sum of {self.bits} bits is too coarse for exact sums over {self.parties} parties"
            )

    @property
    def length(self) -> int:
        """The length of the encoded vector."""
        return self.size * self._limbs.per_value

    @cached_property
    def _limbs(self) -> _Limbs:
        """The fewest limbs that reach the precision. More limbs must be narrower, as they share a norm of 1."""
        # Each party's rounding error is below one LSB, so the sum's error is below `parties` LSBs. It must stay below
        # half a unit of a limb.
        levels = 2.0 ** (self.bits - 1) / self.parties
        count = 0
        while True:
            count += 1
            max_limb = 0.4 * levels / (self.parties * math.sqrt(self.size * count))
            bits = math.floor(math.log2(max_limb)) + 1
            if bits < 2 or count * (bits - 1) >= self.precision:
                return _Limbs(count, bits)

    def encode(self, values: Array) -> Array:
        """Split a party's values into limbs, scaled to an L2 norm of at most 1; return float64 of shape (length,).

        Raises:
            DataError: a value is too large, or not finite.
        """
        check_magnitudes(values, self.largest)
        count, bits = self._limbs
        remainder = values / self.largest
        limbs = np.empty((count, self.size))
        for limb in limbs:
            # Each step is exact: the remainder is representable in float64.
            remainder *= 2.0 ** (bits - 1)
            np.rint(remainder, out=limb)
            remainder -= limb

        limbs *= self._scale
        return limbs.ravel()

    def decode(self, total: Array) -> Array:
        """Recover the sums of the values from a secure sum of encodings, removing its quantization error."""
        limbs = np.rint(total / self._scale).reshape(-1, self.size)
        sums = np.zeros(self.size)
        for limb in limbs[::-1]:
            sums = (sums + limb) * 2.0 ** (1 - self._limbs.bits)
        return sums * self.largest

    @property
    def _scale(self) -> float:
        """The factor that gives a vector of limbs, each at most 2^(bits - 1) in magnitude, an L2 norm of at most 1."""
        return 2.0 ** (1 - self._limbs.bits) / math.sqrt(self.length)
