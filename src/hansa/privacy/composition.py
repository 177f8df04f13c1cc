"""Tight composition of the Gaussian mechanisms of several runs.

Without sampling, k releases with noise multipliers z_i are one Gaussian mechanism with mu^2 = sum 1 / z_i^2 (Dong, Roth
and Su, "Gaussian Differential Privacy", JRSS B 2022). That also holds if a run's noise was chosen from earlier results
(Smith and Thakurta, "Fully Adaptive Composition for Gaussian Differential Privacy", 2022). With Poisson sampling the
privacy loss distributions (PLD) are composed, which takes each run's noise, rate and rounds as fixed in advance.

Only the sampled case imports ``dp_accounting``, which takes seconds in a hub or a node.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache

from hansa.core.privacy.claim import GaussianReleases
from hansa.errors import MissingExtra
from hansa.privacy.accountant import INTEGER_ORDERS, account_sampled


def compose_releases(runs: Iterable[GaussianReleases], delta: float, *, replace: bool = False) -> float:
    """Return the epsilon at ``delta`` of all runs together; infinite if it cannot be computed here.

    >>> round(compose_releases([GaussianReleases(10.0, 20)] * 2, 1e-5), 2)
    2.59

    Args:
        runs: each run's mechanism, all under one neighbouring relation.
        delta: the target delta.
        replace: convert from add/remove to replace-one adjacency, which doubles the sensitivity.
    """
    counts = Counter[tuple[float, float]]()
    rdp_only = False
    for run in runs:
        counts[run.multiplier, run.probability] += run.count
        rdp_only |= run.rdp_only

    releases = sorted((multiplier, rate, count) for (multiplier, rate), count in counts.items())
    return _compose(tuple(releases), delta, replace, rdp_only)


@lru_cache(maxsize=256)
def _compose(releases: tuple[tuple[float, float, int], ...], delta: float, replace: bool, rdp_only: bool) -> float:
    """Compose Gaussian mechanisms, each given as (noise multiplier, sampling rate, count)."""
    is_sampled = any(rate < 1 for _, rate, _ in releases)
    if is_sampled:
        try:
            return math.inf if rdp_only else account_sampled(releases, delta, replace)
        except MissingExtra:
            return math.inf

    sensitivity = 2 if replace else 1
    mu = sensitivity * math.sqrt(sum(count / multiplier**2 for multiplier, _, count in releases))

    # Canonne, Kamath and Steinke, "The Discrete Gaussian for Differential Privacy", NeurIPS 2020, proposition 12.
    bounds = [
        alpha * mu**2 / 2 + math.log1p(-1 / alpha) - math.log(delta * alpha) / (alpha - 1) for alpha in INTEGER_ORDERS
    ]
    by_rdp = max(0.0, min(bounds))
    if rdp_only or by_rdp > 100:
        return by_rdp

    return _invert_gaussian_profile(mu, delta, by_rdp)


def _invert_gaussian_profile(mu: float, delta: float, high: float) -> float:
    """Solve delta = Phi(mu / 2 - eps / mu) - e^eps Phi(-mu / 2 - eps / mu) for eps <= ``high``, by bisection.

    Balle and Wang, "Improving the Gaussian Mechanism for Differential Privacy", ICML 2018, theorem 8.
    """
    low = 0.0
    for _ in range(50):
        epsilon = (low + high) / 2
        first = _normal_tail(epsilon / mu - mu / 2)
        second = _normal_tail(epsilon / mu + mu / 2)
        if first - math.exp(epsilon) * second <= delta:
            high = epsilon
        else:
            low = epsilon

    return high


def _normal_tail(x: float) -> float:
    """Return Phi(-x), the probability that a standard normal variable exceeds ``x``."""
    return math.erfc(x / math.sqrt(2)) / 2
