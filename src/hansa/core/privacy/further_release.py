"""A further release: one noisy sum that a run makes besides its training, within the same privacy budget.

These records are all that the three parts of the mechanism share. :mod:`hansa.privacy.budget_shares` derives the noise from
a share of the budget, :mod:`hansa.aggregation.dp.further_sum` adds it, and a node's ledger allows the release once.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias, final

NoiseSource: TypeAlias = Literal["local", "distributed", "central"]
"""Who adds the noise: each party all of it, all parties in shares, or the server."""


@final
@dataclass(frozen=True, kw_only=True)
class FurtherRelease:
    """The Gaussian mechanism on a sum to which one privacy unit adds a vector of L2 norm at most 1.

    Args:
        share: its share of the plan's budget.
        multiplier: the standard deviation of the noise.
        source: who adds it, as in the training. Only example-level DP has local noise.
        round: the number of its messages, which no round of the training has.
        unit: what the noise protects.
    """

    share: float
    multiplier: float
    source: NoiseSource
    round: int
    unit: Literal["client", "example"]


@final
@dataclass(frozen=True)
class NoisedEvaluation:
    """The ``release`` that evaluates the final model, and the public (min, max) of a regression's target, if there is one."""

    release: FurtherRelease
    target_range: tuple[float, float] | None = None
