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
    concordant, comparable = _sum_partners(target, risk, weights, is_of_events=True) @ weights
    return float(concordant / comparable) if comparable else float("nan")


def compute_influences(target: Array, risk: Array, weights: Array) -> tuple[float, Array] | None:
    """Return the C-index and each row's influence on it; None if no pair is comparable.

    A row's influence is w (c - C n) / N, if it is in n of the N comparable pairs and c of those are concordant. The
    squares of the influences add up to the variance of the infinitesimal jackknife, which R's ``concordance`` reports.
    """
    as_event = _sum_partners(target, risk, weights, is_of_events=True)
    as_later = _sum_partners(target, risk, weights, is_of_events=False)
    all_concordant, all_comparable = as_event @ weights
    if not all_comparable:
        return None

    value = float(all_concordant / all_comparable)
    concordant, comparable = as_event + as_later
    return value, weights * (concordant - value * comparable) / all_comparable


def _sum_partners(target: Array, risk: Array, weights: Array, *, is_of_events: bool) -> Array:
    """Return the weight of each row's concordant partners and of all its comparable ones, shape (2, rows).

    With ``is_of_events``, these are the pairs in which the row is the earlier event, and otherwise the later time.
    """
    is_event = target > 0
    risk_ranks = _rank(risk if is_of_events else -risk)  # so that a concordant partner always has the lower rank
    time_ranks = _rank(2 * _rank(np.abs(target)) + np.where(is_event, 0, 1))  # at equal times, events come first

    # Each pair of times is counted at the highest bit in which their ranks differ, which takes O(n log^2 n). The rows
    # that agree in all higher bits form a block.
    sums = np.zeros((2, len(target)))
    for bit in range(int(time_ranks.max(initial=0)).bit_length()):
        is_later = (time_ranks >> bit) % 2 == 1
        is_earlier_event = is_event & ~is_later
        is_own, is_partner = (is_earlier_event, is_later) if is_of_events else (is_later, is_earlier_event)
        block_starts = (time_ranks >> (bit + 1)) * len(target)

        # With the partners sorted by block and then by risk, the weight of a range is a difference of prefix sums.
        keys = block_starts + risk_ranks
        partner_keys = keys[is_partner]
        order = np.argsort(partner_keys)
        cumulative = np.append(0.0, weights[is_partner][order].cumsum())

        # For each row, these bounds divide the partners in its block into concordant, tied and discordant ones.
        start = block_starts[is_own]
        key = keys[is_own]
        bounds = (start, key, key + 1, start + len(target))
        prefix_sums = [cumulative[np.searchsorted(partner_keys[order], bound)] for bound in bounds]
        concordant, tied, discordant = (after - before for before, after in pairwise(prefix_sums))

        sums[0, is_own] += concordant + tied / 2
        sums[1, is_own] += concordant + tied + discordant

    return sums


def _rank(values: Array) -> Array:
    """Return each value's index among the sorted distinct values."""
    _, ranks = np.unique(values, return_inverse=True)
    return ranks


c_index = Metric(compute_c_index, "larger", "numbers", label="C-index", rank=4)
