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

    return _compose(tuple(sorted((z, q, count) for (z, q), count in counts.items())), delta, replace, rdp_only)


@lru_cache(maxsize=256)
def _compose(releases: tuple[tuple[float, float, int], ...], delta: float, replace: bool, rdp_only: bool) -> float:
    if any(q < 1 for _, q, _ in releases):
        try:
            return math.inf if rdp_only else account_sampled(releases, delta, replace)
        except MissingExtra:
            return math.inf

    mu = (2 if replace else 1) * math.sqrt(sum(count / z**2 for z, _, count in releases))

    # Canonne, Kamath and Steinke, "The Discrete Gaussian for Differential Privacy", NeurIPS 2020, proposition 12.
    by_rdp = max(0.0, min(a * mu**2 / 2 + math.log1p(-1 / a) - math.log(delta * a) / (a - 1) for a in INTEGER_ORDERS))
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
        first, second = (math.erfc((epsilon / mu + shift) / math.sqrt(2)) / 2 for shift in (-mu / 2, mu / 2))
        low, high = (low, epsilon) if first - math.exp(epsilon) * second <= delta else (epsilon, high)

    return high
