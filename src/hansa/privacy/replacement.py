"""The epsilon for a replaced record, under example-level DP that is stated for adding or removing one.

It protects the values of a person who is known to be in the data. A replacement is a removal and an addition, so it moves
a sum by up to twice the sensitivity.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from decimal import ROUND_CEILING, Context
from typing import Final

from hansa.core.privacy.claim import GaussianReleases
from hansa.core.privacy.events import DPSGDEvent, Event
from hansa.privacy.accountant import account, account_replacement
from hansa.privacy.budget_shares import calibrate_share
from hansa.privacy.composition import compose_releases

_MAX_EPSILON: Final = 20.0
_MIN_DELTA: Final = 1e-12
"""Beyond these the accountant has no tight result for a replacement, and no figure is stated."""
_MARGIN: Final = 1.001
"""Covers the discretization of a numerical accountant, and that a private setup's thresholds add about delta to epsilon."""
_NOISE_STEP: Final = 1.01


def bound_replacement(epsilon: float, delta: float) -> float | None:
    """Return an epsilon at ``delta`` for a replaced record, for any site whose Gaussian noise meets (epsilon, delta).

    It is that of one Gaussian mechanism which spends the whole budget, at twice the sensitivity. It is a bound for two reasons:

    - Releases without sampling compose to exactly one Gaussian mechanism, whose ratio mu of sensitivity to noise is at
      most that of the budget. Removing one record and adding another doubles mu (Dong, Roth and Su, "Gaussian Differential Privacy", JRSS B 2022, theorem 2.14).
    - DP-SGD samples at a rate that only the site knows. Sampling lowered the figure in every case that was tested, but no
      theorem says so. Each site therefore accounts for a replacement at its own rate and steps when it calibrates its noise,
      and would add noise until it meets this bound; see :func:`meet_replacement_bound`.

    >>> bound_replacement(3.0, 1e-5), bound_replacement(50.0, 1e-5)
    (6.72, None)
    """
    if epsilon > _MAX_EPSILON or delta < _MIN_DELTA:
        return None

    whole_budget = GaussianReleases(calibrate_share(epsilon, delta, 1.0), 1)
    return _round_up(_MARGIN * compose_releases([whole_budget], delta, replace=True))


def meet_replacement_bound(
    multiplier: float, make_run: Callable[[float], Event], epsilon: float, delta: float, further: float | None
) -> float:
    """Return a noise multiplier, at least ``multiplier``, with which DP-SGD keeps the :func:`bound_replacement` of its budget.

    Args:
        multiplier: a multiplier that meets (epsilon, delta) under add/remove adjacency.
        make_run: maps a multiplier to the event of the whole run.
        epsilon, delta: the budget.
        further: the noise multiplier of one more Gaussian mechanism, which the budget covers too.
    """
    bound = bound_replacement(epsilon, delta)
    if bound is None:
        return multiplier

    while account_replacement(make_run(multiplier), delta, further=further).epsilon > bound:
        multiplier *= _NOISE_STEP
    return multiplier


def account_worst_replacement(
    trainings: Iterable[DPSGDEvent], make_run: Callable[[DPSGDEvent], Event], delta: float
) -> float | None:
    """Return the largest epsilon for a replaced record among sites whose noise is known; None if it is too large to compute.

    Epsilon grows with the rate and the steps, and falls with the noise. So a group of sites is bounded by one that has the
    worst of each, and needs no accounting of its own if that bound is below the largest epsilon found so far.

    Args:
        trainings: the event of one local training at each site.
        make_run: maps that event to the event of the whole run.
        delta: the target delta.
    """

    def search(group: Sequence[DPSGDEvent], largest: float) -> float:
        envelope = DPSGDEvent(
            min(training.multiplier for training in group),
            max(training.probability for training in group),
            max(training.steps for training in group),
        )
        run = make_run(envelope)
        is_computable = account(run, delta).epsilon <= _MAX_EPSILON
        bound = account_replacement(run, delta).epsilon if is_computable else math.inf
        if bound <= largest or envelope in group:
            return max(largest, bound)

        middle = len(group) // 2
        largest = search(group[:middle], largest)
        return search(group[middle:], largest) if math.isfinite(largest) else largest

    by_falling_rate = sorted(set(trainings), key=lambda training: -training.probability)
    worst = search(by_falling_rate, 0.0)
    return _round_up(worst) if math.isfinite(worst) else None


def _round_up(epsilon: float) -> float:
    """Round up to the three digits that are printed, because a bound that is rounded down does not hold."""
    return float(Context(prec=3, rounding=ROUND_CEILING).create_decimal(repr(epsilon)))
