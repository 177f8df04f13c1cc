"""Outlier screening: exclude updates with an extreme norm or direction before a robust rule.

With c_i the cosine similarity of update x_i to the previous aggregate, x_i is excluded if

    |x_i| > max_norm_ratio * median_j |x_j|    or    c_i < median(c) - max_cosine_z * max(1.4826 MAD(c), 0.05)

The aggregator rejects updates with a wrong shape, NaN or infinity before any stage runs.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.robust.filters import Filter
from hansa.aggregation.robust.mixing import M
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.config.settings import coerce_fields
from hansa.core.pipeline import ClientStage
from hansa.core.protocol import StageState, Verdict
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mixed
from hansa.errors import ConfigError

_PREVIOUS_AGGREGATE_KEY: Final = "last"
_MAD_TO_STD: Final = 1.4826
"""The ratio of the standard deviation to the median absolute deviation (MAD) of a normal distribution."""
_MIN_STD: Final = 0.05
"""A floor on the standard deviation of the cosines, so that noise does not separate near-identical updates."""


@final
@dataclass(frozen=True)
class Screen(Filter[M]):
    """Excludes updates with an extreme norm or direction. See :func:`screen`."""

    max_norm_ratio: float = 10.0
    max_cosine_z: float = 6.0

    spans_rounds: ClassVar[bool] = True
    effect: ClassVar[str] = (
        "excludes updates whose L2 norm exceeds {max_norm_ratio:g} times the median, or whose cosine similarity to the"
        " previous aggregate is more than {max_cosine_z:g} standard deviations below the median"
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not (1 < self.max_norm_ratio < math.inf and 0 < self.max_cosine_z < math.inf):
            raise ConfigError(
                f"screen: max_norm_ratio must be above 1 and max_cosine_z above 0, not {self.max_norm_ratio} and {self.max_cosine_z}"
            )

    def flaws(self, vectors: Vectors, context: RuleContext) -> Sequence[str]:
        """Return why each update is excluded; empty if it is accepted. If both tests fail, the norm is the reason."""
        norms = vectors.norms
        norm_reasons = self._screen_norms(norms)

        previous = context.memory.get(_PREVIOUS_AGGREGATE_KEY)
        previous_norm = 0.0 if previous is None else previous.norm()
        if previous is None or not previous_norm:
            return norm_reasons  # There is no direction to compare with.

        nonzero_norms = np.where(norms, norms, 1)  # A zero update gets the cosine 0.
        cosines = vectors.products(previous.array) / nonzero_norms / previous_norm
        cosine_reasons = self._screen_cosines(cosines)

        return [by_norm or by_cosine for by_norm, by_cosine in zip(norm_reasons, cosine_reasons, strict=True)]

    def _screen_norms(self, norms: Floats) -> list[str]:
        """Return a reason for each norm that is too large relative to the median, and an empty string for the others."""
        norm_ratios = norms / (float(np.median(norms)) or 1.0)

        reasons = [""] * len(norms)
        for index, ratio in enumerate(norm_ratios):
            if ratio > self.max_norm_ratio:
                reasons[index] = f"its update norm is {ratio:.3g} times the median"
        return reasons

    def _screen_cosines(self, cosines: Floats) -> list[str]:
        """Return a reason for each cosine that is too far below the median, and an empty string for the others."""
        median_cosine = float(np.median(cosines))
        std = _MAD_TO_STD * float(np.median(np.abs(cosines - median_cosine)))
        min_cosine = median_cosine - self.max_cosine_z * max(std, _MIN_STD)

        reasons = [""] * len(cosines)
        for index, cosine in enumerate(cosines.tolist()):
            if cosine < min_cosine:
                reasons[index] = (
                    f"its update has cosine similarity {cosine:.2f} to the previous aggregate"
                    f" (median {median_cosine:.2f})"
                )
        return reasons

    def learn(self, context: RuleContext, verdicts: Sequence[Verdict], aggregate: Array) -> StageState:
        """Return the state for the next round: this round's aggregate, with which its updates are compared."""
        return {_PREVIOUS_AGGREGATE_KEY: Tensor(aggregate.copy())}


def screen(max_norm_ratio: float = 10.0, max_cosine_z: float = 6.0) -> ClientStage[M, Mixed]:
    """Exclude updates with an extreme norm or direction, before a robust rule aggregates the rest.

    Both thresholds are relative to the round's median. Stealthy attacks pass the screen and are left to the rule. An
    excluded party's verdict gives the reason.

    *Guarantees*: a rule with a ``byzantine`` setting keeps its tolerance: if too few updates would remain for it, none
    is excluded in that round. With a rule that has no such setting, such as ``median``, Byzantine parties can get
    honest ones excluded and become the majority.

    Args:
        max_norm_ratio: the maximum L2 norm, as a multiple of the median norm; above 1.
        max_cosine_z: how many standard deviations an update's cosine similarity to the previous aggregate may fall below
            the median.

    Raises:
        ConfigError: a setting is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.screen() | hs.nnm(2) | hs.trimmed_mean(2)
    """
    return Screen(max_norm_ratio, max_cosine_z)
