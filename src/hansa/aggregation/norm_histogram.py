"""A histogram of the clients' update norms, from whose noisy sum the server estimates a typical norm.

The bins are the powers of two below a largest norm. As in the estimate of a scale by Karwa and Vadhan, "Finite Sample
Differentially Private Confidence Intervals", ITCS 2018, the estimate is the heaviest bin. Unlike there, a client spreads
its vote over the nearby bins, as a Gaussian kernel of unit L2 norm. Its sensitivity is the same, but the votes of similar
norms add up wherever the bins' edges fall, and the server can place the peak between two bins.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from hansa.core.tensor import Array

BINS: Final = 20
_OCTAVES: Final = np.arange(BINS) - 2
"""For each bin, log2 of the largest norm divided by the bin's. Two bins lie above it, because a peak at the edge is imprecise."""
_CANDIDATES: Final = np.linspace(_OCTAVES[0], _OCTAVES[-1], 8 * (BINS - 1) + 1)
"""The same for each possible estimate."""


def encode_norm(norm: float, max_norm: float) -> Array:
    """Return a client's vote, of shape (BINS,) and L2 norm 1. A zero update has no scale, and so casts no vote."""
    if not norm:
        return np.zeros(BINS)

    octave = np.log2(max_norm) - np.log2(norm)
    return _make_kernels(np.clip(octave, _OCTAVES[0], _OCTAVES[-1]))


def estimate_norm(histogram: Array, max_norm: float) -> float:
    """Return the norm whose vote is most similar to a noisy sum of votes, but at most ``max_norm``.

    >>> histogram = sum(encode_norm(norm, 8.0) for norm in (0.2, 0.25, 0.3, 1000.0))
    >>> estimate_norm(histogram, 8.0)
    0.25
    """
    similarities = _make_kernels(_CANDIDATES) @ histogram
    octave = float(_CANDIDATES[np.argmax(similarities)])
    return max_norm * math.exp2(-max(octave, 0.0))


def _make_kernels(octaves: Array) -> Array:
    kernels = np.exp(-0.5 * np.subtract.outer(octaves, _OCTAVES) ** 2)
    normalized: Array = kernels / np.linalg.norm(kernels, axis=-1, keepdims=True)
    return normalized
