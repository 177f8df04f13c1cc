"""Inner product manipulation (IPM): send -epsilon times the honest mean, so that the aggregate opposes it.

Source: Xie, Koyejo and Gupta, "Fall of Empires: Breaking Byzantine-tolerant SGD by Inner Product Manipulation",
UAI 2019.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from hansa.attacks.poisoning.attack import Attack, Insight
from hansa.core.tensor import Array


@final
@dataclass(frozen=True, kw_only=True)
class InnerProduct(Attack):
    """Inner product manipulation: all corrupt parties send ``-scale`` times the mean of the known updates.

    The plain mean is reversed if ``scale`` exceeds the ratio of honest to corrupt parties. Small scales evade
    outlier-based rules.

    Args:
        scale: the paper's epsilon.
    """

    scale: float = 5.0

    def forged(self, insight: Insight) -> Array:
        """Return the poisoned update that a corrupt party sends."""
        return -self.scale * insight.known().mean(0)
