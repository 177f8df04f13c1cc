"""Randomized response on labels, for label differential privacy.

With k classes, a label is kept with probability e^epsilon / (e^epsilon + k - 1), and otherwise replaced by one of the
other classes, uniformly at random.

Reference: Warner, "Randomized response: a survey technique for eliminating evasive answer bias", Journal of the
American Statistical Association 1965, generalized to k classes.
"""

from __future__ import annotations

import math

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import DataError


def randomize_labels(labels: Array, epsilon: float, key: bytes, classes: int = 2) -> Array:
    """Apply k-ary randomized response to each label.

    *Guarantees*: anything computed from the result is ``epsilon``-differentially private with respect to each label. The
    number of classes is treated as public.

    >>> labels = np.arange(8000) % 2
    >>> round(float((randomize_labels(labels, 1.0, bytes(32)) == labels).mean()), 1)  # e / (e + 1)
    0.7

    Args:
        labels: non-negative integers, shape (n,).
        epsilon: positive.
        key: 32 secret bytes that are used for no other noise.
        classes: the number of classes, if it exceeds the largest label plus one.

    Raises:
        DataError: the labels are not class indices.
    """
    if labels.ndim != 1 or labels.dtype.kind not in "iu" or not len(labels) or labels.min() < 0:
        raise DataError(
            "randomized response needs one non-negative integer class label per row, "
            f"got {labels.dtype} of shape {labels.shape}"
        )

    classes = max(int(labels.max()) + 1, classes)

    # A label that changes moves on by 1 to k - 1 classes, cyclically.
    shift_draws = np.frombuffer(keystream(subkey(key, "other"), 8 * len(labels)), "<u8")
    shifts = shift_draws % np.uint64(classes - 1) + np.uint64(1)
    other_labels = (labels + shifts.astype(np.int64)) % classes

    # Round the probability of a change up, in integers: as a float, 1 - p would be off by enough to raise a large epsilon.
    change_odds = (classes - 1) * math.exp(-epsilon)
    changing_draws = max(1, math.ceil(change_odds / (1 + change_odds) * 2**64))
    keep_draws = np.frombuffer(keystream(subkey(key, "keep"), 8 * len(labels)), "<u8")
    is_kept = keep_draws < np.uint64(2**64 - changing_draws)

    return np.where(is_kept, labels, other_labels)
