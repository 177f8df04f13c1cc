"""Mimic attack: all attackers copy one honest update, which under-represents the other clients on non-IID data.

No rule can distinguish the copies from the honest update. The paper picks the mimicked client once, after a warm-up;
here it is picked again in every round.

Source: Karimireddy, He and Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", ICLR 2022.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

import numpy as np

from hansa.attacks.poisoning.attack import Attack, Insight
from hansa.core.tensor import Array


@final
@dataclass(frozen=True, kw_only=True)
class Mimic(Attack):
    """All corrupt parties copy the known update that is most extreme along the first principal component."""

    def forged(self, insight: Insight) -> Array:
        """Return the poisoned update that a corrupt party sends."""
        updates = insight.known()
        centered = updates - updates.mean(0)
        # The Gram matrix's top eigenvector is proportional to the projections onto the first principal component.
        _, eigenvectors = np.linalg.eigh(centered @ centered.T)
        projections = eigenvectors[:, -1]
        return updates[int(np.abs(projections).argmax())]
