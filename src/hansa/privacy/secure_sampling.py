"""Gaussian and Laplace samplers, driven by a CSPRNG.

DP requires noise that the attacker cannot predict. These samples come from a keystream, because the state of a
statistical generator can be recovered from a few outputs.

Reference: Box and Muller, "A Note on the Generation of Random Normal Deviates", Annals of Mathematical Statistics 29,
1958.
"""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import numpy.typing as npt

from hansa._noise import (
    BLOCK_PAIRS,
    GRID,
    GRID_BITS,
    BoxMuller,
    add_normal_noise,
    box_muller,
    count_normal_bytes,
    open_aes_stream,
    to_normal,
)
from hansa._noise import add_noise_on_grid as add_noise_on_grid  # noqa: PLC0414 - the mechanisms import it from here
from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey


def add_gaussian_noise(values: Array, stddev: float, key: bytes, *, transform: BoxMuller = box_muller) -> Array:
    """Add Gaussian noise to ``values``, on a grid that depends only on the noise scale.

    Args:
        values: floats of shape (size,).
        stddev: the standard deviation of the noise; positive.
        key: 32 secret bytes, not used for any other noise.
        transform: as for :func:`hansa._noise.add_normal_noise`.
    """
    if values.size <= 2 * BLOCK_PAIRS:  # both ways give the same result, and this one has less overhead
        return add_noise_on_grid(values, stddev, normal(key, values.size))

    noised = values.copy()
    add_normal_noise(noised, stddev, partial(open_aes_stream, key), transform)
    return noised


def add_laplace_noise(values: Array, scale: float, key: bytes) -> Array:
    """Add discrete Laplace noise to ``values``, in steps of ``scale`` / 2^30.

    *Guarantees*: between inputs x and y, an output's probability changes by a factor of at most
    exp((|x|_1 + |y|_1) / scale), up to the error of :func:`laplace`. The values are truncated towards 0, which cannot
    increase their norm.

    Args:
        values: floats of shape (size,).
        scale: the scale of the noise; positive.
        key: 32 secret bytes, not used for any other noise.
    """
    step = scale * GRID
    value_steps = np.trunc(values.astype(np.float64) / step)
    noise_steps = laplace(key, values.size) / GRID
    return ((value_steps + noise_steps) * step).astype(values.dtype)


def laplace(key: bytes, size: int) -> npt.NDArray[np.float64]:
    """Draw ``size`` samples from the discrete Laplace distribution with scale 1, on the points (k + 1/2) / 2^30.

    The binary digits of a geometric variable are independent, and its integer part is geometric again, so each is drawn
    by its own coins. Inverting the CDF in floating point would miss points in the tails, and an output that one input
    cannot produce has infinite privacy loss (Mironov, CCS 2012).

    *Guarantees*: every point t has probability proportional to exp(-|t|), to a relative error below (100 + |t|) 2^-50.

    Args:
        key: 32 secret bytes, not used for any other noise.
        size: the number of samples.
    """
    magnitudes = np.full(size, GRID / 2)
    for digit in range(1, GRID_BITS + 1):
        place_value = 2.0**-digit
        is_set = _flip_coins(subkey(key, "digit", digit), size, 1 / (1 + math.exp(place_value)))
        magnitudes += place_value * is_set

    # The integer part grows by 1 with probability 1 / e, until its first failure.
    growing = np.arange(size)
    trial = 0
    while growing.size:
        trial += 1
        growing = growing[_flip_coins(subkey(key, "integer", trial), growing.size, math.exp(-1))]
        magnitudes[growing] += 1

    return np.where(_flip_coins(subkey(key, "sign"), size, 0.5), magnitudes, -magnitudes)


def _flip_coins(key: bytes, size: int, probability: float) -> npt.NDArray[np.bool_]:
    return np.frombuffer(keystream(key, 8 * size), "<u8") < np.uint64(int(probability * 2**64))


def normal(key: bytes, size: int) -> npt.NDArray[np.float64]:
    """Draw ``size`` standard normal samples by the Box-Muller transform.

    *Guarantees*: they are distributed as exact samples rounded to float64 and truncated at 8.6 (tail mass 2^-56).

    Args:
        key: 32 secret bytes, not used for any other noise.
        size: the number of samples.
    """
    return to_normal(keystream(key, count_normal_bytes(size)), size)
