"""Harrell's concordance index, the metric of survival models."""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from hansa.core.tensor import Array
from hansa.learners.metrics import Metric


def compute_c_index(target: Array, risk: Array, weights: Array | None = None) -> float:
    """Return the fraction of comparable pairs in which the earlier event has the higher risk; a tie counts half.

    An event is comparable with every later time, and with a censored row at the same time (Harrell et al., JAMA 1982).

    >>> compute_c_index(np.array([1.0, 2.0, -3.0]), np.array([5.0, 1.0, 2.0]))
    0.6666666666666666

    Args:
        target: the time of each row's event, negated if the row is censored.
        risk: the predicted risks.
        weights: the sample weights; a pair has the product of its two.
    """
    weights = np.ones(len(target)) if weights is None else weights
    is_event = target > 0
    risks = np.unique(risk, return_inverse=True)[1]
    times = np.unique(2 * np.unique(np.abs(target), return_inverse=True)[1] + ~is_event, return_inverse=True)[1]
    concordant = pairs = 0.0

    # Each pair of times is counted at the highest bit in which their ranks differ, which takes O(n log^2 n).
    for bit in range(int(times.max(initial=0)).bit_length()):
        is_later = (times >> bit) % 2 == 1
        blocks = (times >> (bit + 1)) * len(target)
        keys = (blocks + risks)[is_later]
        earlier = is_event & ~is_later
        order = np.argsort(keys)
        cumulative = np.append(0.0, weights[is_later][order].cumsum())
        block = blocks[earlier]
        bounds = (block, block + risks[earlier], block + risks[earlier] + 1, block + len(target))
        ends = [cumulative[np.searchsorted(keys[order], bound)] for bound in bounds]
        lower, tied, higher = (float(weights[earlier] @ (end - start)) for start, end in pairwise(ends))
        concordant = concordant + lower + tied / 2
        pairs = pairs + lower + tied + higher

    return concordant / pairs if pairs else float("nan")


c_index = Metric(compute_c_index, "larger", "numbers")
