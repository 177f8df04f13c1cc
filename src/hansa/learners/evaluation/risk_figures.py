"""The Brier score, the calibration line and the net benefit of predicted risks, from a histogram of scores by class.

Each row has the middle of its bin as its risk p. With the outcome y, the definitions are those of the query ``Performance``:

- The Brier score is the mean of (p - y)².
- The calibration slope is b in the logistic regression logit P(y = 1) = a + b logit(p).
- The calibration intercept is a in the same regression with b fixed at 1, which is also called calibration in the large.

The net benefit of acting from a threshold t is (true positives - false positives * t / (1 - t)) / rows.

References: Van Calster et al., "Calibration: the Achilles heel of predictive analytics", BMC Medicine 17, 2019. Vickers and
Elkin, "Decision curve analysis", Medical Decision Making 26(6), 2006.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.assessment import Coefficient, NetBenefit, RiskFigures
from hansa.core.tensor import Array
from hansa.learners.evaluation.score_grid import make_edges

_MAX_STEPS: Final = 60
_TOLERANCE: Final = 1e-8
_NORMAL_QUANTILE: Final = 1.959964
_DECIMALS: Final = 6
"""The bins make further digits meaningless, and these could differ between machines."""


def measure_risks(histogram: Array, cuts: Sequence[int], *, has_independent_rows: bool) -> RiskFigures:
    """Return the figures of a histogram that has both classes.

    >>> histogram = np.array([[0.0, 8.0, 2.0, 0.0], [0.0, 2.0, 8.0, 0.0]])
    >>> measure_risks(histogram, [2], has_independent_rows=True).net_benefit
    [NetBenefit(threshold=0.5, model=0.3, treat_all=0.0)]

    Args:
        histogram: the weights of the negatives and of the positives, shape (2, bins).
        cuts: the thresholds of the decision curve; see :mod:`.score_tables`.
        has_independent_rows: whether each row is one person without a sample weight. Only then are there intervals.
    """
    edges = make_edges(histogram.shape[1])
    is_occupied = histogram.any(axis=0)
    risks = ((edges[:-1] + edges[1:]) / 2)[is_occupied]
    negatives, positives = histogram[:, is_occupied].astype(np.float64)
    weights = negatives + positives

    squared_errors = negatives @ risks**2 + positives @ (1 - risks) ** 2
    logits = np.log(risks) - np.log1p(-risks)
    ones = np.ones(len(risks))
    intercept = _fit_logistic(ones[:, None], logits, weights, positives, has_independent_rows)

    # If a threshold separates the classes, the likelihood grows with the slope for ever.
    of_negatives = logits[negatives > 0]
    of_positives = logits[positives > 0]
    slope = None
    if of_negatives.max() > of_positives.min() and of_positives.max() > of_negatives.min():
        centred = logits - np.average(logits, weights=weights)
        design = np.column_stack([ones, centred])
        slope = _fit_logistic(design, np.zeros(len(risks)), weights, positives, has_independent_rows)

    return RiskFigures(
        brier=_round(squared_errors / weights.sum()),
        intercept=intercept,
        slope=slope,
        net_benefit=trace_net_benefit(histogram, cuts),
    )


def trace_net_benefit(histogram: Array, cuts: Sequence[int]) -> list[NetBenefit]:
    """Return the decision curve of a histogram, with a point at each cut."""
    edges = make_edges(histogram.shape[1])
    return [_compute_net_benefit(histogram, cut, float(edges[cut])) for cut in sorted(cuts)]


def _compute_net_benefit(histogram: Array, cut: int, threshold: float) -> NetBenefit:
    worth = np.array([-threshold / (1 - threshold), 1.0]) / histogram.sum()
    of_model = worth @ histogram[:, cut:].sum(axis=1)
    of_treating_all = worth @ histogram.sum(axis=1)
    return NetBenefit(threshold, _round(of_model), _round(of_treating_all))


def _fit_logistic(
    design: Array, offsets: Array, weights: Array, events: Array, has_interval: bool
) -> Coefficient | None:
    """Return the last coefficient of a logistic regression on grouped rows, by Newton's method; None if that fails."""

    def compute_loss(point: Array) -> float:
        scores = offsets + design @ point
        return float(weights @ np.logaddexp(0, scores) - events @ scores)

    coefficients = np.zeros(design.shape[1])
    for _ in range(_MAX_STEPS):
        fitted = np.exp(-np.logaddexp(0, -(offsets + design @ coefficients)))
        information = design.T @ (design * (weights * fitted * (1 - fitted))[:, None])
        if not np.linalg.det(information) > 0:
            return None

        covariance = np.linalg.inv(information)
        step = covariance @ design.T @ (events - weights * fitted)

        # A full step overshoots if the risks are far from the outcomes.
        loss = compute_loss(coefficients)
        while np.abs(step).max() > _TOLERANCE and compute_loss(coefficients + step) > loss:
            step /= 2

        coefficients += step
        if np.abs(step).max() <= _TOLERANCE:
            value = coefficients[-1]
            margin = _NORMAL_QUANTILE * np.sqrt(covariance[-1, -1])
            interval = (_round(value - margin), _round(value + margin))
            return Coefficient(_round(value), interval if has_interval else None)

    return None


def _round(value: float) -> float:
    return round(float(value), _DECIMALS) + 0.0  # the sum turns -0.0 into 0.0
