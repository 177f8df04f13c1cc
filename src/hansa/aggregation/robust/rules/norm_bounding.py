"""Norm bounding: clip or exclude updates whose L2 norm exceeds M, then average.

    (1 / n) sum_i min(1, M / |x_i|) x_i,    M = median_multiple * median_i |x_i|

The paper uses a fixed M; here it follows each round's median norm.

Source: Sun, Kairouz, Suresh and McMahan, "Can You Really Backdoor Federated Learning?", 2019, arXiv:1911.07963.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, final

import numpy as np

from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Rule, U
from hansa.aggregation.robust.vectors import Vectors
from hansa.config.settings import coerce_fields
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class NormBound(Rule[U]):
    """Norm bounding relative to the median norm. See :func:`norm_bound`."""

    median_multiple: float = 1.0
    exclude: bool = False

    called: ClassVar[str] = "norm_bound"
    effect: ClassVar[str] = (
        "bounds each update's L2 norm at {median_multiple:g} times the round's median norm and averages them; larger updates are"
        " clipped, or excluded if exclude is set (exclude = {exclude})" + PLAINTEXT_NOTE
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 1 <= self.median_multiple < math.inf:
            raise ConfigError(f"norm_bound: median_multiple must be at least 1, not {self.median_multiple}")

    def needs_equal_steps(self, before: Sequence[Any]) -> bool:
        return self.exclude or super().needs_equal_steps(before)

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        norms = vectors.norms
        bound = self.median_multiple * float(np.median(norms))
        if self.exclude:
            is_kept = (norms <= bound).astype(float)
            weights = is_kept / np.count_nonzero(is_kept)
        elif bound:
            clip_factors = np.minimum(1, bound / np.where(norms, norms, 1))
            weights = clip_factors / vectors.count
        else:  # Most updates are zero, so all others are clipped to zero.
            weights = (norms == 0).astype(float) / vectors.count
        return Combined(vectors.weighted_sum(weights), weights)


def norm_bound(median_multiple: float = 1.0, *, exclude: bool = False) -> Aggregation[U, Mean[Update]]:
    """Average the updates after bounding their L2 norms at ``median_multiple`` times the round's median norm.

    *Guarantees*: if fewer than half of the contributors are Byzantine, each of them moves the aggregate by at most
    ``median_multiple`` times the largest honest norm, divided by the number of averaged updates. Poisoned updates of
    typical norm pass.

    Args:
        median_multiple: the bound as a multiple of the median norm, at least 1.
        exclude: whether to exclude updates above the bound instead of clipping them.

    Raises:
        ConfigError: ``median_multiple`` is below 1.

    >>> import hansa as hs
    >>> pipeline = hs.norm_bound(3.0, exclude=True)
    """
    return NormBound(median_multiple, exclude)
