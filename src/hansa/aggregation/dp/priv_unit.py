"""PrivUnit: epsilon-local DP by reporting a random point of a spherical cap around the update's direction.

It generalizes :mod:`hansa.aggregation.dp.duchi` from a hemisphere to a cap, in which the density is e^eps times that
outside. The cap's size is chosen by grid search to minimize the variance of the unbiased estimate.

Sources: Bhowmick, Duchi, Freudiger, Kapoor and Rogers, "Protection Against Reconstruction and Its Applications in
Private Federated Learning", 2018 (PrivUnit); Asi, Feldman and Talwar, "Optimal Algorithms for Mean Estimation under
Local Differential Privacy", ICML 2022 (the optimal cap).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.dp.duchi import compute_report_variance, randomize_direction
from hansa.aggregation.dp.local import LocalMechanism, check_epsilon
from hansa.core.capabilities import StageFacts
from hansa.core.pipeline import ClientStage
from hansa.core.privacy import events
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.core.update import Bounded, Randomized
from hansa.privacy.sphere_sampling import expected_alignment

THREAT_MODEL: Final = ThreatModel(extends="hansa.aggregation.dp.local")


@final
@dataclass(frozen=True)
class PrivUnit(LocalMechanism):
    """Local DP by PrivUnit's spherical-cap mechanism. See :func:`priv_unit`."""

    epsilon: float

    effect: ClassVar[str] = (
        "local DP: each client replaces its update with a random vector, biased towards a spherical cap around it,"
        " with an epsilon of {epsilon:g} per round"
    )
    called: ClassVar[str] = "priv_unit"

    def __post_init__(self) -> None:
        check_epsilon(self.called, self.epsilon)

    def facts(self) -> StageFacts:
        return replace(super().facts(), compute_noise_variance=self.compute_noise_variance)

    def guarantee(self) -> events.LocalDPEvent:
        """Return the privacy event of one client's contribution."""
        return events.LocalDPEvent(events.PureDPEvent(self.epsilon))

    def compute_noise_variance(self, size: int, parties: int, honest: int) -> float:
        """Return the variance of the noise on an element of the sum; see :class:`~hansa.core.privacy.events.Mechanism`."""
        return parties * compute_report_variance(size, self.epsilon, optimize_cap_fraction(size, self.epsilon))

    def randomized(self, values: Array, bound: float, key: bytes) -> Array:
        """Return an unbiased, locally differentially private estimate of the values."""
        return randomize_direction(
            name=self.called,
            values=values,
            bound=bound,
            epsilon=self.epsilon,
            cap_fraction=optimize_cap_fraction(values.size, self.epsilon),
            key=key,
        )


@lru_cache(maxsize=64)
def optimize_cap_fraction(size: int, epsilon: float) -> float:
    """Return the cap's fraction of the sphere that minimizes the output norm, and hence the variance."""
    fractions = 0.5 * np.exp(-np.linspace(0, epsilon + 5, 2000))
    return float(fractions[expected_alignment(size, epsilon, fractions).argmax()])


def priv_unit(epsilon: float) -> ClientStage[Bounded, Randomized]:
    """Randomize each client's update with PrivUnit (local differential privacy).

    For updates whose norm equals the clip norm, no (epsilon, 0)-DP local mechanism gives a mean with lower variance.

    *Guarantees*: each contribution is (epsilon, 0)-DP for the client's data against every other party, and is an
    unbiased estimate of the update. It carries no example count and no loss. Delta is 0 in exact arithmetic; see
    :func:`~hansa.privacy.sphere_sampling.sample_direction` for the limits of floating point.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.priv_unit(8.0) | hs.mean()

    Args:
        epsilon: the privacy loss per contribution, at most 100.

    Raises:
        ConfigError: ``epsilon`` is out of range.
    """
    return PrivUnit(epsilon)
