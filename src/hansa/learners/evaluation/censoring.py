"""Turns censored follow-up into a weighted yes/no outcome at a horizon, so that a classifier's figures describe a risk.

With G(t) the Kaplan-Meier probability of remaining uncensored until just before t, a person whose outcome is known at the
time t has the weight 1 / G(t), and so stands for those who were censored earlier. A competing event is a known "no".
This inverse probability of censoring weighting gives the Brier score of Graf et al., Statistics in Medicine 18, 1999, and
the cumulative AUC of Blanche, Dartigues and Jacqmin-Gadda, Statistics in Medicine 32, 2013.

Unlike there, each site estimates its own G. Sites differ in how long they follow their people, and no time then leaves
a site. The intervals take the weights as given.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.core.horizon import CENSORED, COMPETING, EVENT, ROUNDING_ERROR, Horizon
from hansa.core.tensor import Array

_CENSORED_WEIGHT: Final = 2.0**-40
"""A censored person adds nothing to a figure, but a row of weight 0 would be missing from the histogram of all scores,
which the server gets first (:mod:`.score_bands`). Whoever knows her score could then tell that she was censored."""


class Outcomes(NamedTuple):
    """Whether each row has had the event by the horizon, and its weight.

    If the follow-up does not reach the horizon, no weights can make up for that. All rows then count as censored.
    """

    events: Array
    weights: Array
    reaches_horizon: bool


def weigh_outcomes(horizon: Horizon, target: Array, sample_weights: Array | None = None) -> Outcomes:
    """Return the outcomes of some rows, whose targets have the form of :mod:`hansa.core.horizon`.

    >>> outcomes = weigh_outcomes(Horizon(10.0), np.array([2.0, -4.0, 6.0, -10.0]))
    >>> outcomes.events.tolist(), outcomes.weights.round(3).tolist()
    ([1, 0, 1, 0], [1.0, 0.0, 1.5, 1.5])
    """
    weights = np.ones(len(target)) if sample_weights is None else sample_weights.astype(np.float64)
    times, endings = horizon.read(target)
    is_censored = (endings == CENSORED) & (times < 1)
    if weights[is_censored].any() and not weights[times >= 1].any():
        return Outcomes(np.zeros(len(times), np.int64), weights * _CENSORED_WEIGHT, reaches_horizon=False)

    # The target holds a competing event's time with a rounding error, which must not put it after a tied censoring.
    times = times - ROUNDING_ERROR * (endings == COMPETING)

    probabilities = _estimate_censoring_survival(times, is_censored, weights)
    factors = np.where(is_censored, _CENSORED_WEIGHT, 1 / probabilities)
    return Outcomes((endings == EVENT).astype(np.int64), weights * factors, reaches_horizon=True)


def _estimate_censoring_survival(times: Array, is_censored: Array, weights: Array) -> Array:
    """Return G at each row's time. At equal times the events come first, so they are not at risk of being censored then."""
    _, positions = np.unique(times, return_inverse=True)
    censored = np.bincount(positions, weights * is_censored)
    leaving = np.bincount(positions, weights)
    staying = leaving[::-1].cumsum()[::-1] - leaving

    shares_kept = np.divide(staying, staying + censored, out=np.ones(len(staying)), where=censored > 0)
    probabilities: Array = np.append(1.0, shares_kept.cumprod())[positions]
    return probabilities
