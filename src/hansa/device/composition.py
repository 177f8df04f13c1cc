"""The composition of the runs that a device has joined, by Gaussian differential privacy.

A fleet's run is one Gaussian mechanism, whose sensitivity over all rounds is mu standard deviations of its noise. Runs
compose to a Gaussian mechanism with mu = sqrt(mu_1^2 + mu_2^2 + ...), which is (epsilon, delta)-DP for

    delta = Phi(mu / 2 - epsilon / mu) - exp(epsilon) Phi(-mu / 2 - epsilon / mu)

Sources: Dong, Roth and Su, "Gaussian Differential Privacy", JRSS B 2022; Smith and Thakurta, "Fully Adaptive Composition for
Gaussian Differential Privacy", 2022, by which this also holds if each run is chosen after the earlier ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from hansa.device.task import Privacy

_ROUNDING: Final = 0.002
"""How far the rounding of a task's terms may move its epsilon."""
_MIN_TIGHTNESS: Final = 0.99
"""A task's mu counts only if it explains this share of the stated epsilon."""
_MAX_EXPONENT: Final = 700.0
"""A larger exponent would overflow. Capping it overstates delta, which is safe."""


def compute_delta(mu: float, epsilon: float) -> float:
    """Return the delta of a Gaussian mechanism at ``epsilon``."""

    def phi(x: float) -> float:
        return math.erfc(-x / math.sqrt(2)) / 2

    return phi(mu / 2 - epsilon / mu) - math.exp(min(epsilon, _MAX_EXPONENT)) * phi(-mu / 2 - epsilon / mu)


def understates_epsilon(privacy: Privacy) -> bool:
    """Return whether a run's mu reveals more than its epsilon and delta say."""
    if privacy.mu is None or privacy.epsilon is None or privacy.delta is None:
        return False
    return compute_delta(privacy.mu, privacy.epsilon + _ROUNDING) > privacy.delta


def compose(runs: Iterable[Privacy]) -> tuple[float, float]:
    """Return the epsilon and delta of all runs together; infinity if one has no DP.

    The Gaussian runs are stated at the largest of their deltas. Any other run, which states no mu, adds its own
    epsilon and delta, which holds for every mechanism. So does a run whose mu is too small for its epsilon.
    """
    other_epsilon = other_delta = 0.0
    mu = gaussian_delta = 0.0
    stated = []
    for run in runs:
        if run.epsilon is None or run.delta is None:
            return math.inf, math.inf

        if run.mu is not None and compute_delta(run.mu, _MIN_TIGHTNESS * run.epsilon - _ROUNDING) >= run.delta:
            mu = math.hypot(mu, run.mu)
            gaussian_delta = max(gaussian_delta, run.delta)
            stated.append(run.epsilon)
        else:
            other_epsilon += run.epsilon
            other_delta += run.delta

    composed = _find_epsilon(mu, gaussian_delta) if len(stated) > 1 else sum(stated)
    return other_epsilon + composed, other_delta + gaussian_delta


def _find_epsilon(mu: float, delta: float) -> float:
    """Return an upper bound on the epsilon of a Gaussian mechanism, by bisection."""
    # Beyond 40 standard deviations, the tail is smaller than any float.
    low, high = 0.0, mu * (mu / 2 + 40)
    for _ in range(40):
        middle = (low + high) / 2
        if compute_delta(mu, middle) > delta:
            low = middle
        else:
            high = middle
    return high
