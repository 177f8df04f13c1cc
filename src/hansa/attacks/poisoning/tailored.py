"""Aggregation-tailored model poisoning: an adaptive attack that queries the plan's own rule.

Every attacker sends mu + gamma p, with mu the mean of the known updates and p a perturbation direction. gamma maximizes
the distance between mu and the resulting aggregate; here it is chosen from a fixed geometric grid. With the
``"deviation"`` direction this is an optimized ALIE, and with ``"unit"`` optimized inner product manipulation.

Source: Shejwalkar and Houmansadr, "Manipulating the Byzantine: Optimizing Model Poisoning Attacks and Defenses for
Federated Learning", NDSS 2021 (the AGR-tailored attacks).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.attacks.poisoning.attack import Attack, Insight
from hansa.attacks.poisoning.min_max import Perturbation, compute_perturbation
from hansa.core.tensor import Array

_GAMMA_GRID: Final = 2.0 ** np.arange(-4, 7)
"""Candidate perturbation norms, as multiples of the largest distance from a known update to the mean."""


@final
@dataclass(frozen=True, kw_only=True)
class Tailored(Attack):
    """All corrupt parties send the perturbed mean that moves the plan's aggregate farthest from the honest mean.

    Args:
        perturbation: the perturbation direction.
    """

    perturbation: Perturbation = "unit"

    def forged(self, insight: Insight) -> Array:
        """Return the poisoned update that a corrupt party sends."""
        updates = insight.known()
        mean = updates.mean(0)
        p = compute_perturbation(updates, self.perturbation)
        base_gamma = np.linalg.norm(updates - mean, axis=1).max() / (np.linalg.norm(p) + 1e-30)
        candidates = [mean + factor * base_gamma * p for factor in _GAMMA_GRID]
        deviations = [np.linalg.norm(insight.aggregate(candidate) - mean) for candidate in candidates]

        return candidates[int(np.argmax(deviations))]
