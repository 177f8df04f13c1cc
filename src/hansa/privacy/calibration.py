"""Noise calibration: the smallest noise multiplier that meets a target epsilon.

Epsilon is close to a power law in the multiplier, so the secant method converges in a few steps in log-log space.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from hansa.core.privacy.events import DPSGDEvent, Event
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.privacy.accountant import account
from hansa.privacy.replacement import meet_replacement_bound

_LOG_TOLERANCE: Final = 0.01
"""How far log(epsilon) may fall below its target."""
_RESOLUTION: Final = 1.001
"""Multipliers within this ratio are not worth telling apart."""
_MAX_ITERATIONS: Final = 50
_MAX_MULTIPLIER: Final = 1e4
"""The search stops here: no model survives this much noise."""


def noise_multiplier(
    epsilon: float,
    release: Callable[[float], Event],
    terms: Terms,
    population: int,
    delta: float = 1e-5,
    *,
    further: float | None = None,
) -> float:
    """Return the smallest noise multiplier for which a whole run satisfies (``epsilon``, ``delta``)-DP.

    *Guarantees*: with the returned multiplier, the run's epsilon as computed by :func:`~hansa.privacy.account` is at
    most ``epsilon``, and within 1 % of it. Just below 25 it can be further off, because the accountant changes to a looser
    bound there, and skips some values. DP-SGD also keeps the epsilon that a statement gives for a replaced record.

    >>> from hansa import FedAvg
    >>> from hansa.privacy import GaussianEvent
    >>> round(noise_multiplier(4.4, GaussianEvent, FedAvg(rounds=1, cohort=50).terms(), population=50), 2)
    1.0

    Args:
        epsilon: the target epsilon of the run.
        release: maps a multiplier to the event of one release, such as :class:`~hansa.privacy.GaussianEvent`.
        terms: the protocol's rounds and sampling, from ``protocol.terms()``.
        population: the number of parties that own data.
        delta: the target delta; choose it well below 1 / (number of parties).
        further: the noise multiplier of one more Gaussian mechanism, which ``epsilon`` must cover too.

    Raises:
        ConfigError: no multiplier reaches ``epsilon``, or the protocol sets no number of rounds.
        MissingExtra: the ``site`` extra is not installed.
    """
    if terms.rounds is None:
        raise ConfigError("noise_multiplier: the protocol sets no number of rounds, which calibration needs")
    if not 0 < epsilon < math.inf:
        raise ConfigError(f"noise_multiplier: epsilon must be a positive number, not {epsilon}")

    def make_run(multiplier: float) -> Event:
        return terms.event(release(multiplier), population)

    multiplier = _search(make_run, epsilon, delta, further)
    if isinstance(release(multiplier), DPSGDEvent):
        return meet_replacement_bound(multiplier, make_run, epsilon, delta, further)
    return multiplier


def _search(make_run: Callable[[float], Event], epsilon: float, delta: float, further: float | None) -> float:
    """Return the smallest multiplier for which the event of the whole run meets (epsilon, delta)."""

    def excess(multiplier: float) -> float:
        """Return log(achieved epsilon / target epsilon)."""
        return math.log(account(make_run(multiplier), delta, further=further).epsilon / epsilon)

    too_small = 0.0
    sufficient = math.inf
    previous = 1.0
    current = 1.1
    previous_excess = excess(previous)
    for _ in range(_MAX_ITERATIONS):
        current_excess = excess(current)
        if -_LOG_TOLERANCE <= current_excess <= 0:
            return current

        if current_excess > 0:
            too_small = max(too_small, current)
        else:
            sufficient = min(sufficient, current)
        if sufficient < too_small * _RESOLUTION:
            break

        exponent = (previous_excess - current_excess) / math.log(current / previous)

        # Aim at the middle of the tolerance, and limit the step because the power law is only approximate.
        step = (current_excess + _LOG_TOLERANCE / 2) / max(exponent, 0.1)
        previous = current
        previous_excess = current_excess
        current = current * math.exp(min(max(step, -3.0), 3.0))
        if current > _MAX_MULTIPLIER:
            break

    if too_small == 0 or sufficient == math.inf:
        raise ConfigError(
            f"noise_multiplier: cannot calibrate noise to epsilon {epsilon:g} at delta {delta:g}; increase either"
        )

    # The accountant's epsilon jumps over the target, so bisection finds the side of the jump that meets it.
    while sufficient >= too_small * _RESOLUTION:
        middle = math.sqrt(too_small * sufficient)
        if excess(middle) > 0:
            too_small = middle
        else:
            sufficient = middle
    return sufficient
