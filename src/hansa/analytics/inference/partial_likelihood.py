"""Cox's partial likelihood from sums over risk sets, with Efron's or Breslow's method for ties.

With the weights w and r = w exp(x b), let S0, S1 and S2 be the sums of r, r x and r x x^T over the rows at risk at an
event time, and D0, D1 and D2 those over its d events, whose weights sum to W. Efron's method removes the fraction
f = 0, 1/d, ..., (d - 1)/d of the events from the risk set in turn; Breslow's has f = 0 throughout. With
P_k = S_k - f D_k, s = sum of w x over all events, and sums over all event times and all f:

    log-likelihood   s . b - sum (W / d) log P0
    gradient         s - sum (W / d) P1 / P0
    information      sum (W / d) (P2 / P0 - P1 P1^T / P0^2)

The three sums of a time are packed as the upper triangle of the sum of r z z^T, with z = (1, x).

References: Efron, "The Efficiency of Cox's Likelihood Function for Censored Data", Journal of the American Statistical
Association 72, 1977; Lin and Wei, "The Robust Inference for the Cox Proportional Hazards Model", ibid. 84, 1989.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.query import Sums
from hansa.core.tensor import Array

_MAX_TERMS: Final = 2**22
"""With more events than this, which takes large frequency weights, the sum over f uses the midpoint rule."""


class RiskSets(NamedTuple):
    """Per event time: the packed sums S and D, the events' total weight W, and their number d (1 for Breslow)."""

    at_risk: Array
    tied: Array
    weight: Array
    ties: Array


class _TieSums(NamedTuple):
    """The sums over the fractions f that the derivatives need.

    Attributes:
        log_risk: the sum of (W / d) log P0, also over all times.
        a0, a1: per time, the sum of (W / d) f^k / P0 for k = 0 and 1.
        b0, b1, b2: per time, the sum of (W / d) f^k / P0^2 for k = 0, 1 and 2.
    """

    log_risk: float
    a0: Array
    a1: Array
    b0: Array
    b1: Array
    b2: Array


def count_packed(size: int) -> int:
    """Return the length of one time's packed sums for ``size`` coefficients."""
    return (size + 1) * (size + 2) // 2


def pack_sums(x: Array, risk: Array, bins: Array, length: int) -> Array:
    """Return the packed sums of the rows in each bin, shape (length, packed)."""
    z = np.vstack([np.ones(len(x)), x.T])
    pairs = zip(*np.triu_indices(len(z)), strict=True)
    return np.column_stack([np.bincount(bins, risk * z[i] * z[j], length) for i, j in pairs])


def differentiate(sets: RiskSets, event_sum: Array, beta: Array) -> Sums:
    """Return the log-likelihood, the gradient and the information at ``beta``."""
    size = len(beta)
    log_risk, a0, a1, b0, b1, b2 = _sum_over_ties(sets)

    # Unpack sum (W / d) P / P0 into a symmetric matrix. Its first row holds P1, and its lower right block P2.
    first_order = np.zeros((size + 1, size + 1))
    first_order[np.triu_indices(size + 1)] = a0 @ sets.at_risk - a1 @ sets.tied
    first_order += np.triu(first_order, 1).T

    # With P1 = S1 - f D1, the product P1 P1^T expands into four terms.
    s1 = sets.at_risk[:, 1 : size + 1]
    d1 = sets.tied[:, 1 : size + 1]
    cross = (s1.T * b1) @ d1

    return {
        "likelihood": np.asarray(event_sum @ beta - log_risk),
        "gradient": event_sum - first_order[0, 1:],
        "information": first_order[1:, 1:] - (s1.T * b0) @ s1 + cross + cross.T - (d1.T * b2) @ d1,
    }


def tabulate_hazards(sets: RiskSets, size: int) -> Array:
    """Return what a party needs for its score residuals, shape (3, times, 1 + size).

    With z = (1, P1 / P0), these are per time: the cumulative sum of z dH for the hazard increments dH = (W / d) / P0,
    the part f z dH to which a tied event is not exposed, and the mean of z over the ties.
    """
    _, a0, a1, b0, b1, b2 = _sum_over_ties(sets)
    s = sets.at_risk[:, : size + 1].T
    d = sets.tied[:, : size + 1].T

    cumulative = (b0 * s - b1 * d).cumsum(axis=1)
    unexposed = b1 * s - b2 * d
    means = (a0 * s - a1 * d) / sets.weight
    return np.stack([cumulative.T, unexposed.T, means.T])


def compute_score_residuals(x: Array, beta: Array, bins: Array, died: Array, hazards: Array) -> Array:
    """Return the unweighted score residuals of rows whose last event time at risk has the index ``bins``."""
    cumulative, unexposed, means = hazards
    exposed = cumulative[bins] - died[:, None] * unexposed[bins]
    observed = died[:, None] * (x - means[bins, 1:])
    expected = np.exp(x @ beta)[:, None] * (x * exposed[:, :1] - exposed[:, 1:])
    residuals: Array = observed - expected
    return residuals


def _sum_over_ties(sets: RiskSets) -> _TieSums:
    """Sum over each time's fractions f. The terms of all times are stored in one flat array."""
    max_terms_per_time = np.inf if sets.ties.sum() <= _MAX_TERMS else max(64, _MAX_TERMS // len(sets.ties))
    term_counts = np.minimum(sets.ties, max_terms_per_time).astype(np.int64)
    time = np.repeat(np.arange(len(term_counts)), term_counts)
    first_terms = term_counts.cumsum() - term_counts
    position = np.arange(len(time)) - first_terms[time]

    # With one term per event this is position / d. With fewer, it is the midpoint of the term's events.
    f = (position + 0.5) / term_counts[time] - 0.5 / sets.ties[time]
    weight = (sets.weight / term_counts)[time]
    p0 = sets.at_risk[time, 0] - f * sets.tied[time, 0]

    a0, a1 = (np.bincount(time, weight * f**k / p0) for k in range(2))
    b0, b1, b2 = (np.bincount(time, weight * f**k / p0**2) for k in range(3))
    return _TieSums(float(weight @ np.log(p0)), a0, a1, b0, b1, b2)
