"""Wide fixed-point encoding of the values that no clip norm bounds: scalars such as the loss, and running statistics.

A value x with |x| < 2^136, which covers all of float32, is truncated to a multiple of 2^-80 and split into nine signed
limbs of 24 bits, each in a 64-bit word that is summed modulo 2^64:

    x = 2^-80 sum_j d_j 2^(24 j)

The last limb takes all that is left, so x may also be such a value times a weight. The weights of one sum must add up to
less than 2^38, or that limb could overflow.

The sums of the individual limbs would reveal more than the sum of the values, for example how many clients have a loss
above 2^16. So each client adds r_j 2^24 to limb j and subtracts r_j from limb j + 1, which leaves x unchanged. With n
summands, r_j is uniform in an interval of at least 2^38 / n integers. Two sets of values with the same sum then give
limb sums within statistical distance n^2 / 2^34.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream

LIMBS: Final = 9
_LIMB_BITS: Final = 24
_FRACTION_BITS: Final = 80
MAX_MAGNITUDE: Final = 2.0 ** (LIMBS * _LIMB_BITS - _FRACTION_BITS)


def split_limbs(values: Array) -> Array:
    """Return the limbs d_j of ``values``, as ``int64`` of shape (values.size, LIMBS)."""
    column = values.astype(np.float64).reshape(-1, 1)
    shifted = np.trunc(np.ldexp(column, _FRACTION_BITS - _LIMB_BITS * np.arange(LIMBS, dtype=np.int32)))
    shifted[:, :-1] = np.fmod(shifted[:, :-1], 2.0**_LIMB_BITS)
    limbs: Array = shifted.astype(np.int64)
    return limbs


def encode_wide(values: Array, parties: int, seed: bytes) -> Array:
    """Encode ``values``, shape (n,), as ``uint64`` of shape (n * LIMBS,), for a sum of at most ``parties`` summands.

    >>> total = encode_wide(np.array([3e30, -0.5]), 2, bytes(32)) + encode_wide(np.array([1e30, 0.25]), 2, bytes(32))
    >>> decode_wide(total).tolist()
    [4e+30, -0.25]

    Args:
        values: finite, with magnitudes below :data:`MAX_MAGNITUDE` times their weight.
        parties: the maximum number of summands.
        seed: a secret 32-byte seed, used for this vector only.
    """
    limbs = split_limbs(values)

    # The r_j. The shift keeps |r_j| 2^24 <= 2^62 / parties, so that no sum of limbs overflows.
    random_words = np.frombuffer(keystream(seed, 8 * values.size * (LIMBS - 1)), "<i8").reshape(-1, LIMBS - 1)
    carries = random_words >> (1 + _LIMB_BITS + parties.bit_length())
    limbs[:, :-1] += carries << _LIMB_BITS
    limbs[:, 1:] -= carries
    words: Array = limbs.ravel().view(np.uint64)

    return words


def decode_wide(words: Array) -> Array:
    """Decode a sum of encodings to ``float64``."""
    limbs = words.astype(np.int64).reshape(-1, LIMBS)

    # Propagate the carries upwards, which removes the r_j and leaves the sign in the last limb.
    for j in range(LIMBS - 1):
        limbs[:, j + 1] += limbs[:, j] >> _LIMB_BITS
        limbs[:, j] &= 2**_LIMB_BITS - 1

    total = np.zeros(len(limbs))
    for limb in limbs.T[::-1]:
        total = total * 2.0**_LIMB_BITS + limb

    return total * 2.0**-_FRACTION_BITS
