"""A Little Is Enough (ALIE): a perturbation that hides within the variance of the honest updates.

With mu and sigma the coordinate-wise mean and standard deviation of the known updates, every attacker sends

    mu - z sigma

With m attackers among n clients, s = floor(n / 2 + 1) - m honest supporters complete a majority. The default is

    z_max = Phi^-1((n - m - s) / (n - m))

Source: Baruch, Baruch and Goldberg, "A Little Is Enough: Circumventing Defenses For Distributed Learning",
NeurIPS 2019.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import NormalDist
from typing import final

from hansa.attacks.poisoning.attack import Attack, Insight
from hansa.config.aliases import accepts_former_spellings
from hansa.core.tensor import Array
from hansa.errors import ConfigError


@final
@accepts_former_spellings
@dataclass(frozen=True, kw_only=True)
class ALIE(Attack):
    """A Little Is Enough: all corrupt parties send the coordinate-wise mean minus z standard deviations.

    Args:
        z: z. None uses z_max, the largest shift at which enough honest updates still look more extreme.
    """

    z: float | None = None

    def admit(self, cohort: int, corrupt: int) -> None:
        if self.z is None and compute_z_max(cohort, corrupt) <= 0:
            raise ConfigError(
                f"ALIE: with {corrupt} corrupt parties of {cohort} the paper's z_max is not positive;"
                " set z explicitly, for example to 1.5"
            )

    def forged(self, insight: Insight) -> Array:
        """Return the poisoned update that a corrupt party sends."""
        updates = insight.known()
        z = compute_z_max(insight.cohort, insight.corrupt) if self.z is None else self.z
        return updates.mean(0) - z * updates.std(0)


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
