"""Cox's partial likelihood from sums over risk sets, with Efron's or Breslow's method for ties.

With the weights w and r = w exp(x b), let S0, S1 and S2 be the sums of r, r x and r x x^T over the rows at risk at an
event time, and D0, D1 and D2 those over its d events, whose weights sum to W. Efron's method removes the fraction
f = 0, 1/d, ..., (d - 1)/d of the events from the risk set in turn; Breslow's has f = 0 throughout. With
P_k = S_k - f D_k, s = sum of w x over all events, and sums over all event times and all f:

    log-likelihood   s . b - sum (W / d) log P0
    gradient         s - sum (W / d) P1 / P0
    information      sum (W / d) (P2 / P0 - P1 P1^T / P0^2)

With strata, the sums also run over the strata, each of which has its own risk sets (see the module ``risk_sets``).

The three sums of a time are packed as the upper triangle of the sum of r z z^T, with z = (1, x). A party that holds all
rows of its risk sets needs only the first row of that matrix per time, and takes the term with P2 over its rows instead.

References: Efron, "The Efficiency of Cox's Likelihood Function for Censored Data", Journal of the American Statistical
Association 72, 1977; Lin and Wei, "The Robust Inference for the Cox Proportional Hazards Model", ibid. 84, 1989.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.inference import risk_sets
from hansa.analytics.inference.follow_up import FollowUp
from hansa.analytics.inference.risk_sets import Axis, Spans
from hansa.analytics.query import Sums
from hansa.core.tensor import Array

_MAX_TERMS: Final = 2**22
"""With more events than this, which takes large frequency weights, the sum over f uses the midpoint rule."""


class RiskSets(NamedTuple):
    """Per event time: the packed sums S and D, the events' weight W, their number d (1 for Breslow), and the stratum."""

    at_risk: Array
    tied: Array
    weight: Array
    ties: Array
    strata: Array


class RowsAtRisk(NamedTuple):
    """A party's rows that belong to at least one risk set: their covariates, weights, events and risk sets."""

    x: Array
    weights: Array
    died: Array
    spans: Spans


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


def select_rows_at_risk(x: Array, rows: FollowUp, axis: Axis) -> RowsAtRisk:
    """Return the rows, with their covariates ``x``, that belong to some risk set of the axis."""
    spans = risk_sets.find_spans(axis, rows)
    mask = spans.is_at_risk
    return RowsAtRisk(x=x[mask], weights=rows.weights[mask], died=rows.died[mask], spans=spans.take(mask))


def pack_sums(rows: RowsAtRisk, risk: Array, n_sets: int, n_packed: int) -> tuple[Array, Array]:
    """Return the first ``n_packed`` packed sums: the changes of S (see ``risk_sets.sum_changes``), and D.

    Both have the shape (n_sets, n_packed).
    """
    z = np.vstack([np.ones(len(risk)), rows.x.T])
    first_factors, second_factors = np.triu_indices(len(z))
    event_sets = rows.spans.last[rows.died]

    changes = np.empty((n_sets, n_packed))
    of_events = np.empty((n_sets, n_packed))
    for index in range(n_packed):
        values = risk * z[first_factors[index]] * z[second_factors[index]]
        changes[:, index] = risk_sets.sum_changes(values, rows.spans, n_sets)
        of_events[:, index] = np.bincount(event_sets, values[rows.died], n_sets)
    return changes, of_events


def differentiate(sets: RiskSets, event_sum: Array, beta: Array) -> Sums:
    """Return the log-likelihood, the gradient and the information at ``beta``, from fully packed sums."""
    size = len(beta)
    tie_sums = _sum_over_ties(sets)

    first_order = np.zeros((size + 1, size + 1))
    first_order[np.triu_indices(size + 1)] = tie_sums.a0 @ sets.at_risk - tie_sums.a1 @ sets.tied
    first_order += np.triu(first_order, 1).T
    return _combine_terms(sets, tie_sums, first_order, event_sum, beta)


def differentiate_locally(sets: RiskSets, rows: RowsAtRisk, beta: Array, factors: Array | None = None) -> Sums:
    """Return the same as :func:`differentiate`, from all rows of the risk sets and the sums of r z alone.

    With ``factors``, each risk set's term is multiplied by its factor.
    """
    event_weights = rows.weights[rows.died]
    if factors is not None:
        sets = sets._replace(weight=sets.weight * factors)
        event_weights = event_weights * factors[rows.spans.last[rows.died]]
    tie_sums = _sum_over_ties(sets)

    # A row's r z z^T counts once for each hazard increment (W / d) / P0 to which it is exposed.
    exposure = risk_sets.sum_over_spans(risk_sets.accumulate(tie_sums.a0, sets.strata), rows.spans)
    exposure -= rows.died * tie_sums.a1[rows.spans.last]
    z = np.column_stack([np.ones(len(rows.x)), rows.x])
    first_order = (z.T * (rows.weights * np.exp(rows.x @ beta) * exposure)) @ z

    event_sum = event_weights @ rows.x[rows.died]
    return _combine_terms(sets, tie_sums, first_order, event_sum, beta)


def _combine_terms(sets: RiskSets, tie_sums: _TieSums, first_order: Array, event_sum: Array, beta: Array) -> Sums:
    """Return the derivatives, given sum (W / d) P / P0 as a matrix. Its first row holds P1, its lower right block P2."""
    size = len(beta)
    log_risk, _, _, b0, b1, b2 = tie_sums

    # With P1 = S1 - f D1, the product P1 P1^T expands into four terms.
    s1 = sets.at_risk[:, 1 : size + 1]
    d1 = sets.tied[:, 1 : size + 1]
    cross = (s1.T * b1) @ d1

    return {
        "likelihood": np.asarray(event_sum @ beta - log_risk),
        "gradient": event_sum - first_order[0, 1:],
        "information": first_order[1:, 1:] - (s1.T * b0) @ s1 + cross + cross.T - (d1.T * b2) @ d1,
    }


def tabulate_hazards(sets: RiskSets, size: int, factors: Array | float = 1.0) -> Array:
    """Return what a party needs for its score residuals, shape (3, times, 1 + size).

    With z = (1, P1 / P0), these are per time: the stratum's cumulative sum of z dH for the hazard increments
    dH = (W / d) / P0, the part f z dH to which a tied event is not exposed, and the mean of z over the ties. Each time's z
    is first multiplied by its entry of ``factors``.
    """
    _, a0, a1, b0, b1, b2 = _sum_over_ties(sets)
    s = sets.at_risk[:, : size + 1].T * factors
    d = sets.tied[:, : size + 1].T * factors

    cumulative = risk_sets.accumulate((b0 * s - b1 * d).T, sets.strata)
    unexposed = b1 * s - b2 * d
    means = (a0 * s - a1 * d) / sets.weight
    return np.stack([cumulative, unexposed.T, means.T])


def compute_scores(rows: RowsAtRisk, beta: Array, hazards: Array) -> Array:
    """Return each row's weighted score residual, from :func:`tabulate_hazards`; shape (rows, coefficients)."""
    x, weights, died, spans = rows
    cumulative, unexposed, means = hazards

    exposed = risk_sets.sum_over_spans(cumulative, spans) - died[:, None] * unexposed[spans.last]
    observed = died[:, None] * means[spans.last]
    excess = observed - np.exp(x @ beta)[:, None] * exposed
    return np.asarray(weights[:, None] * (x * excess[:, :1] - excess[:, 1:]))


def sum_local_risk_sets(rows: RowsAtRisk, beta: Array, axis: Axis, event_counts: Array | None) -> RiskSets:
    """Return the sums of r z over risk sets whose rows are all at this party; NaN if they have lost their digits.

    Args:
        rows, beta, axis: the rows, the coefficients and the risk sets.
        event_counts: for Efron's method, the number of events for which each row stands; None for Breslow's.
    """
    n_sets = len(axis.times)
    risk = rows.weights * np.exp(rows.x @ beta)
    changes, of_events = pack_sums(rows, risk, n_sets, n_packed=1 + len(beta))

    at_risk = risk_sets.sum_at_risk(changes, axis.strata)
    if risk_sets.has_cancelled(changes[:, 0], axis.strata):
        at_risk = np.full_like(at_risk, np.nan)

    event_sets = rows.spans.last[rows.died]
    ties = np.ones(n_sets)
    if event_counts is not None:
        ties = np.rint(np.bincount(event_sets, event_counts[rows.died], n_sets))

    weight = np.bincount(event_sets, rows.weights[rows.died], n_sets)
    return RiskSets(at_risk=at_risk, tied=of_events, weight=weight, ties=ties, strata=axis.strata)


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
