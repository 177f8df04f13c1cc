"""Turns secret random bytes into Gaussian noise, for Hansa's own mechanisms and for DP-SGD in a script's environment.

A node copies this module for a script together with ``hansa.client``, so it may import only NumPy.
"""

from __future__ import annotations

import math
from typing import Any, Final

import numpy as np
import numpy.typing as npt

GRID_BITS: Final = 30
GRID: Final = 2.0**-GRID_BITS
"""The output grid spacing relative to the noise scale. Without it, floating-point low bits would leak the input."""


def count_normal_bytes(size: int) -> int:
    """Return the number of random bytes that :func:`to_normal` needs for ``size`` samples: 16 for each pair."""
    return 16 * ((size + 1) // 2)


def to_normal(random_bytes: Any, size: int) -> npt.NDArray[np.float64]:
    """Return ``size`` standard normal samples, by the Box-Muller transform of a buffer of uniform bytes."""
    words = np.frombuffer(random_bytes, "<u8").reshape(2, -1)
    uniform = (words >> np.uint64(11)) * 2.0**-53  # The top 53 bits of a word give a float in [0, 1).
    radius = np.sqrt(-2.0 * np.log(1.0 - uniform[0]))
    angle = (2.0 * np.pi) * uniform[1]
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:size]


def add_noise_on_grid(values: npt.NDArray[Any], scale: float, noise: npt.NDArray[np.float64]) -> npt.NDArray[Any]:
    """Return ``values`` plus the scaled ``noise``, each rounded to a grid that depends only on the noise scale.

    Args:
        values: floats of shape (size,).
        scale: the scale of the noise; positive.
        noise: unit-scale noise, shape (size,).
    """
    grid = 2.0 ** math.floor(math.log2(scale)) * GRID
    value_steps = np.rint(values.astype(np.float64) / grid)
    noise_steps = np.rint(noise * (scale / grid))
    return ((value_steps + noise_steps) * grid).astype(values.dtype)
