"""Gaussian and Laplace samplers, driven by a CSPRNG.

DP requires noise that the attacker cannot predict. These samples come from a keystream, because the state of a
statistical generator can be recovered from a few outputs.

:mod:`hansa._noise` has the Gaussian sampler itself.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np
import numpy.typing as npt

from hansa import _noise
from hansa.core.tensor import Array
from hansa.crypto.parallel import compute_in_threads
from hansa.crypto.primitives.prg import keystream, subkey

_LAPLACE_BITS: Final = 30
_LAPLACE_GRID: Final = 2.0**-_LAPLACE_BITS
"""The spacing of Laplace samples, relative to their scale."""
_FINER_DIGITS: Final = 2
"""The further digits of a sample of :func:`normal`."""
_SECONDS_PER_SAMPLE: Final = 15e-9
"""The time of a sample, by which a long vector is divided among threads. A sample depends only on its position."""


def add_gaussian_noise(values: Array, stddev: float, key: bytes) -> Array:
    """Return ``values`` plus Gaussian noise, on a grid that depends only on the noise scale.

    Args:
        values: floats of shape (size,).
        stddev: the standard deviation of the noise; positive.
        key: 32 secret bytes, not used for any other noise.
    """
    stream = _noise.SecretStream(key)

    def noise_part(part: slice) -> Array:
        noised = values[part].copy()
        _noise.add_normal_noise(noised, stddev, stream, part.start)
        return noised

    return compute_in_threads(noise_part, values.size, _SECONDS_PER_SAMPLE * values.size)


def add_noise_on_grid(values: Array, scale: float, noise: npt.NDArray[np.float64]) -> Array:
    """Return ``values`` plus the scaled ``noise``, each rounded to a grid that depends only on the noise scale.

    Args:
        values: floats of shape (size,).
        scale: the scale of the noise; positive.
        noise: unit-scale noise, shape (size,), such as a linear combination of samples of :func:`normal`.
    """
    noise_steps = np.rint(noise * _noise.STEPS_PER_STDDEV)
    return _noise.add_steps(values, scale, noise_steps).astype(values.dtype, copy=False)


def normal(key: bytes, size: int) -> npt.NDArray[np.float64]:
    """Draw ``size`` standard normal samples.

    *Guarantees*: they are discrete Gaussian samples with the spacing 2^-51, rounded to float64. That is 2^20 times finer
    than the grid of :func:`add_noise_on_grid`, so a multiple of them still reaches each of its points, even in the tails.

    Args:
        key: 32 secret bytes, not used for any other noise.
        size: the number of samples.
    """
    stream = _noise.SecretStream(key)
    spacing = 1 / (_noise.STEPS_PER_STDDEV * _noise.BASE**_FINER_DIGITS)

    def draw_part(part: slice) -> Array:
        samples = np.empty(part.stop - part.start)
        for start in range(0, samples.size, _noise.BLOCK):
            block = samples[start : start + _noise.BLOCK]
            steps = _noise.draw_steps(stream, part.start + start, block.size, _noise.DIGITS + _FINER_DIGITS)
            np.multiply(steps, spacing, out=block)
        return samples

    return compute_in_threads(draw_part, size, _SECONDS_PER_SAMPLE * size)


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
    step = scale * _LAPLACE_GRID
    value_steps = np.trunc(values.astype(np.float64) / step)
    noise_steps = laplace(key, values.size) / _LAPLACE_GRID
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
    magnitudes = np.full(size, _LAPLACE_GRID / 2)
    for digit in range(1, _LAPLACE_BITS + 1):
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
