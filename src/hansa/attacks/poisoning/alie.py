"""A Little Is Enough (ALIE): a perturbation that hides within the variance of the honest updates.

With mu and sigma the coordinate-wise mean and standard deviation of the benign updates, every attacker sends

    mu - z sigma

With m attackers among n clients, s = floor(n / 2 + 1) - m honest supporters complete a majority. The default is

    z_max = Phi^-1((n - m - s) / (n - m))

*Differences from the paper*: z_max is not positive for few attackers, such as 1 of 5 or 2 of 10, and is undefined for a
corrupt majority. The default is then z = 1.5, as in the ByzFL library. The formula is applied to model updates, whose sign
is opposite to that of gradients. sigma divides by the number of updates, whereas ByzFL divides by one less.

Source: Baruch, Baruch and Goldberg, "A Little Is Enough: Circumventing Defenses For Distributed Learning",
NeurIPS 2019.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import NormalDist
from typing import ClassVar, Final, Self, final

from hansa.attacks.poisoning.attack import Attack, Insight, Need, Scenario
from hansa.core.tensor import Array

FALLBACK_Z: Final = 1.5
"""The default z where the paper's is not positive."""


@final
@dataclass(frozen=True, kw_only=True)
class ALIE(Attack):
    """A Little Is Enough: all corrupt parties send the coordinate-wise mean minus z standard deviations.

    Args:
        z: the shift in standard deviations. None uses z_max, the largest at which enough honest updates still look more
            extreme, or 1.5 if z_max is not positive.
    """

    needs: ClassVar[Need] = "several"

    z: float | None = None

    def fill_defaults(self, scenario: Scenario) -> Self:
        if self.z is not None:
            return self
        return replace(self, z=_choose_z(scenario.cohort, scenario.corrupt))

    def find_defect(self) -> str:
        if self.z == 0:
            return "with z = 0 it sends the mean of the benign updates; raise z, or remove it"
        return ""

    def forged(self, insight: Insight) -> Array:
        """Return the poisoned update that a corrupt party sends."""
        updates = insight.get_benign_updates()
        z = _choose_z(insight.cohort, insight.corrupt) if self.z is None else self.z
        return updates.mean(0) - z * updates.std(0)


def _choose_z(cohort: int, corrupt: int) -> float:
    """Return the default z: the paper's z_max if that is positive."""
    z_max = compute_z_max(cohort, corrupt)
    return z_max if z_max > 0 else FALLBACK_Z


def compute_z_max(cohort: int, corrupt: int) -> float:
    """Return the paper's z_max, or 0 if it is undefined.

    >>> round(compute_z_max(50, 24), 2), compute_z_max(10, 2)
    (1.43, 0.0)
    """
    honest = cohort - corrupt
    supporters = math.floor(cohort / 2 + 1) - corrupt
    if not 0 < supporters < honest:
        return 0.0
    return NormalDist().inv_cdf((honest - supporters) / honest)
