"""The L2 norm, on the calling thread alone."""

from __future__ import annotations

import math

import numpy as np

from hansa.core.tensor import Array


def compute_norm(vector: Array) -> float:
    """Return the L2 norm of a flat vector, summed in float64.

    ``np.linalg.norm`` starts BLAS threads that spin while they wait for each other. On a busy machine, that makes it take longer
    than a device's training.

    >>> compute_norm(np.array([3, 4], np.float32))
    5.0
    """
    return math.sqrt(np.einsum("i,i", vector, vector, dtype=np.float64))
