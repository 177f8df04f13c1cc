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
    risk_ranks = _rank(risk)
    time_ranks = _rank(2 * _rank(np.abs(target)) + np.where(is_event, 0, 1))  # at equal times, events come first

    # Each pair of times is counted at the highest bit in which their ranks differ, which takes O(n log^2 n). The rows
    # that agree in all higher bits form a block.
    concordant = 0.0
    pairs = 0.0
    for bit in range(int(time_ranks.max(initial=0)).bit_length()):
        is_later = (time_ranks >> bit) % 2 == 1
        is_earlier_event = is_event & ~is_later
        block_starts = (time_ranks >> (bit + 1)) * len(target)

        # With the later rows sorted by block and then by risk, the weight of a range is a difference of prefix sums.
        keys = block_starts + risk_ranks
        later_keys = keys[is_later]
        order = np.argsort(later_keys)
        cumulative = np.append(0.0, weights[is_later][order].cumsum())

        # For each earlier event, these bounds divide the later rows of its block into lower, tied and higher risks.
        start = block_starts[is_earlier_event]
        key = keys[is_earlier_event]
        bounds = (start, key, key + 1, start + len(target))
        prefix_sums = [cumulative[np.searchsorted(later_keys[order], bound)] for bound in bounds]
        event_weights = weights[is_earlier_event]
        lower, tied, higher = (float(event_weights @ (after - before)) for before, after in pairwise(prefix_sums))

        concordant = concordant + lower + tied / 2
        pairs = pairs + lower + tied + higher

    return concordant / pairs if pairs else float("nan")


def _rank(values: Array) -> Array:
    """Return each value's index among the sorted distinct values."""
    _, ranks = np.unique(values, return_inverse=True)
    return ranks


c_index = Metric(compute_c_index, "larger", "numbers", label="C-index", rank=4)
