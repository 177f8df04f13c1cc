"""Turns secret random bytes into Gaussian noise, for Hansa's own mechanisms and for DP-SGD in a script's environment.

A node copies this module for a script together with ``hansa.client``, so it may require only NumPy.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

import numpy as np
import numpy.typing as npt

GRID_BITS: Final = 30
GRID: Final = 2.0**-GRID_BITS
"""The output grid spacing relative to the noise scale. Without it, floating-point low bits would leak the input."""
BLOCK_PAIRS: Final = 16_384
"""The pairs of samples that are computed at a time, so that the intermediate arrays stay in the CPU cache."""
_ROUNDING_MARGIN: Final = 2.0**-10
"""A bound on the difference between two implementations, in steps of the grid. One unit in the last place is below 2^-17."""

Floats = npt.NDArray[np.float64]
BoxMuller = Callable[[Floats, Floats], tuple[Floats, Floats]]
"""A function such as :func:`box_muller`."""
Reader = Callable[[int], bytes]
"""Returns so many further bytes of a stream."""


def count_normal_bytes(size: int) -> int:
    """Return the number of random bytes that :func:`to_normal` needs for ``size`` samples: 16 for each pair."""
    return 16 * ((size + 1) // 2)


def box_muller(first: Floats, second: Floats) -> tuple[Floats, Floats]:
    """Return two arrays of independent standard normal samples, given two of uniform samples in [0, 1)."""
    radius = np.sqrt(-2.0 * np.log(1.0 - first))
    angle = (2.0 * np.pi) * second
    return radius * np.cos(angle), radius * np.sin(angle)


def to_normal(random_bytes: Any, size: int) -> Floats:
    """Return ``size`` standard normal samples, by the Box-Muller transform of a buffer of uniform bytes."""
    words = np.frombuffer(random_bytes, "<u8").reshape(2, -1)
    return np.concatenate(box_muller(*_to_uniform(words)))[:size]


def _to_uniform(words: npt.NDArray[np.uint64]) -> Floats:
    """Return a float in [0, 1) from the top 53 bits of each word. Signed integers are converted faster."""
    uniform = (words >> np.uint64(11)).view(np.int64).astype(np.float64)
    uniform *= 2.0**-53
    return uniform


def open_aes_stream(key: bytes, offset: int) -> Reader:
    """Return a reader of the AES-256-CTR keystream of a 32-byte key, from byte ``offset`` on. It needs ``cryptography``."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    counter, skipped = divmod(offset, 16)
    encryptor = Cipher(algorithms.AES(key), modes.CTR(counter.to_bytes(16, "big"))).encryptor()
    encryptor.update(bytes(skipped))
    return lambda count: encryptor.update(bytes(count))


def add_normal_noise(
    values: npt.NDArray[Any], scale: float, open_stream: Callable[[int], Reader], transform: BoxMuller = box_muller
) -> None:
    """Add the noise of :func:`to_normal` to ``values`` in place, as :func:`add_noise_on_grid` does, but block by block.

    Args:
        values: floats of shape (size,).
        scale: the standard deviation of the noise; positive.
        open_stream: returns a reader of the secret random bytes, from the given offset on.
        transform: a faster :func:`box_muller`, which may differ from it in the last bits. The result does not.
    """
    # A pair takes its two words from the same place in each half of the stream, and gives its two samples to the same
    # place in each half of the values. For an odd size, the last sample is not used.
    n_pairs = (values.size + 1) // 2
    readers = open_stream(0), open_stream(8 * n_pairs)
    halves = values[:n_pairs], values[n_pairs:]
    grid = _choose_grid(scale)

    for start in range(0, n_pairs, BLOCK_PAIRS):
        count = min(BLOCK_PAIRS, n_pairs - start)
        first, second = (_to_uniform(np.frombuffer(read(8 * count), "<u8")) for read in readers)
        for side, noise in enumerate(transform(first, second)):
            scaled = noise * (scale / grid)
            steps = np.rint(scaled)

            # The last bits matter only where a sample is close to the middle between two points of the grid.
            scaled -= steps
            doubtful = np.flatnonzero(np.abs(scaled, out=scaled) > 0.5 - _ROUNDING_MARGIN)
            steps[doubtful] = np.rint(box_muller(first[doubtful], second[doubtful])[side] * (scale / grid))

            part = halves[side][start : start + count]
            part[:] = _add_steps(part, steps[: len(part)], grid)


def add_noise_on_grid(values: npt.NDArray[Any], scale: float, noise: npt.NDArray[np.float64]) -> npt.NDArray[Any]:
    """Return ``values`` plus the scaled ``noise``, each rounded to a grid that depends only on the noise scale.

    Args:
        values: floats of shape (size,).
        scale: the scale of the noise; positive.
        noise: unit-scale noise, shape (size,).
    """
    grid = _choose_grid(scale)
    return _add_steps(values, np.rint(noise * (scale / grid)), grid).astype(values.dtype, copy=False)


def _choose_grid(scale: float) -> float:
    return math.ldexp(GRID, math.floor(math.log2(scale)))


def _add_steps(values: npt.NDArray[Any], noise_steps: Floats, grid: float) -> Floats:
    """Round ``values`` to the grid, and move each by its number of steps."""
    steps = values.astype(np.float64)
    steps /= grid
    np.rint(steps, out=steps)
    steps += noise_steps
    steps *= grid
    return steps
