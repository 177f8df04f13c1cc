"""Turns censored follow-up into a weighted yes/no outcome at a horizon, so that a classifier's figures describe a risk.

With G(t) the Kaplan-Meier chance of remaining uncensored until just before t, a person whose outcome is known at the
time t has the weight 1 / G(t), and so stands for those who were censored earlier. A competing event is a known "no".
This inverse probability of censoring weighting gives the Brier score of Graf et al., Statistics in Medicine 18, 1999, and
the cumulative AUC of Blanche, Dartigues and Jacqmin-Gadda, Statistics in Medicine 32, 2013.

Unlike there, each site estimates its own G. Sites differ in how long they follow their people, and no time then leaves
a site. The intervals take the weights as given.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.core.horizon import CENSORED, COMPETING, EVENT, ROUNDING_ERROR, FollowUp, Horizon
from hansa.core.tensor import Array

_CENSORED_WEIGHT: Final = 2.0**-40
"""A censored person adds nothing to a figure, but a row of weight 0 would be missing from the histogram of all scores.
Whoever knows her score could then tell that she was censored."""


class Cohort(NamedTuple):
    """Some rows' targets, in the form of :mod:`hansa.core.horizon`, and their sample weights or None."""

    target: Array
    weights: Array | None


class Outcomes(NamedTuple):
    """Whether each row has had the event by the horizon, and its weight.

    If the follow-up does not reach the horizon, no weights can make up for that. All rows then count as censored.
    """

    events: Array
    weights: Array
    reaches_horizon: bool


def weigh_outcomes(horizon: Horizon, rows: Cohort, whole: Cohort | None = None) -> Outcomes:
    """Return the outcomes of some rows. If their own follow-up is too short, that of the ``whole`` site gives G.

    >>> outcomes = weigh_outcomes(Horizon(10.0), Cohort(np.array([2.0, -4.0, 6.0, -10.0]), None))
    >>> outcomes.events.tolist(), outcomes.weights.round(3).tolist()
    ([1, 0, 1, 0], [1.0, 0.0, 1.5, 1.5])
    """
    times, endings = _read_in_order(horizon, rows.target)
    weights = _get_weights(rows)

    chances = _estimate_chances(horizon, rows, times)
    if chances is None and whole is not None:
        chances = _estimate_chances(horizon, whole, times)
    if chances is None:
        return Outcomes(np.zeros(len(times), np.int64), weights * _CENSORED_WEIGHT, reaches_horizon=False)

    is_censored = (endings == CENSORED) & (times < 1)
    factors = np.where(is_censored, _CENSORED_WEIGHT, 1 / chances)
    return Outcomes((endings == EVENT).astype(np.int64), weights * factors, reaches_horizon=True)


def _read_in_order(horizon: Horizon, target: Array) -> FollowUp:
    """Return the follow-up with each competing event a moment earlier, lest rounding put it after a tied censoring."""
    times, endings = horizon.read(target)
    return FollowUp(times - ROUNDING_ERROR * ((endings == COMPETING) & (times < 1)), endings)


def _get_weights(cohort: Cohort) -> Array:
    return np.ones(len(cohort.target)) if cohort.weights is None else cohort.weights.astype(np.float64)


def _estimate_chances(horizon: Horizon, cohort: Cohort, at: Array) -> Array | None:
    """Return a cohort's G at some times; None if it has censored people, and nobody who is followed to the horizon."""
    times, endings = _read_in_order(horizon, cohort.target)
    weights = _get_weights(cohort)
    is_censored = (endings == CENSORED) & (times < 1)
    if not weights[is_censored].any():
        return np.ones(len(at))
    if not weights[times >= 1].any():
        return None

    # At equal times the events come first, so they are not at risk of being censored then.
    distinct_times, positions = np.unique(times, return_inverse=True)
    censored = np.bincount(positions, weights * is_censored)
    leaving = np.bincount(positions, weights)
    staying = leaving[::-1].cumsum()[::-1] - leaving

    shares_kept = np.divide(staying, staying + censored, out=np.ones(len(staying)), where=censored > 0)
    chances: Array = np.append(1.0, shares_kept.cumprod())[np.searchsorted(distinct_times, at)]
    return chances
