"""Exact sums of integers under SecAgg, as opposed to means of clipped updates.

Each value is masked as one two's complement word modulo 2^64, so nothing is clipped, weighted or rounded, and the server
learns the sum alone. The server selects this mode with ``dtype="int64"`` in its collect request.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.aggregation.secure.secure_sum_base import EncodedInput
from hansa.core.tensor import Array
from hansa.core.update import Mean

WORD_BITS: Final = 64


class Integers(NamedTuple):
    """A client's input.

    Args:
        values: integers stored in any dtype, shape (size,). Their sums must fit in ``int64``.
        has_noise: whether they include a share of DP noise.
    """

    values: Array
    has_noise: bool = False


def encode_integers(value: Integers) -> EncodedInput:
    """Encode a client's input, with a count of 1 and no weight."""
    words = np.array([1, 0], "<u8")
    return EncodedInput(words, codes=value.values.astype(np.int64).view(np.uint64))


def decode_integers(sums: Sequence[EncodedInput], count: int) -> Mean[Any]:
    """Return the total of the groups' sums over ``count`` clients in float64, as a mean with the divisor 1."""
    first, *others = (group.codes.view(np.int64) for group in sums)
    total = sum(others, first)
    return Mean(delta=total.astype(np.float64), weight=1.0, count=count, scalars={}, share=1.0)
