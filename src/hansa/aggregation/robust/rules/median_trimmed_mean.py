"""Coordinate-wise median and trimmed mean.

With x_(1) <= ... <= x_(n) the sorted values of one coordinate, the trimmed mean is

    (x_(f+1) + ... + x_(n-f)) / (n - 2 f)

The median is the case f = floor((n - 1) / 2).

Source: Yin, Chen, Ramchandran and Bartlett, "Byzantine-Robust Distributed Learning: Towards Optimal Statistical
Rates", ICML 2018.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar, final

from hansa.aggregation.robust.byzantine_count import Byzantine
from hansa.aggregation.robust.compressed_updates import warn_of_sparsity
from hansa.aggregation.robust.order_statistics import compute_trimmed_mean
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Rule, Tolerant, U
from hansa.aggregation.robust.vectors import Vectors
from hansa.core.capabilities import StageFacts
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update


@final
@dataclass(frozen=True)
class Median(Rule[U]):
    """The coordinate-wise median. See :func:`median`."""

    called: ClassVar[str] = "median"
    effect: ClassVar[str] = (
        "takes the coordinate-wise median, which a Byzantine minority cannot move outside the range of honest values"
        + PLAINTEXT_NOTE
    )

    warn_after = warn_of_sparsity

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        return Combined(compute_trimmed_mean(vectors, (vectors.count - 1) // 2))

    def facts(self) -> StageFacts:
        return replace(super().facts(), warn_after=self.warn_after)


def median() -> Aggregation[U, Mean[Update]]:
    """Aggregate by the coordinate-wise median.

    *Guarantees*: if fewer than half of the contributors are Byzantine, each coordinate of the result lies within the
    range of the honest values.

    >>> import hansa as hs
    >>> pipeline = hs.clip(10.0) | hs.median()
    """
    return Median()


@final
@dataclass(frozen=True)
class TrimmedMean(Tolerant[U]):
    """The coordinate-wise trimmed mean. See :func:`trimmed_mean`."""

    called: ClassVar[str] = "trimmed_mean"
    effect: ClassVar[str] = (
        "averages each coordinate without its f smallest and f largest values (byzantine = {byzantine})"
        + PLAINTEXT_NOTE
    )

    warn_after = warn_of_sparsity

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        return Combined(compute_trimmed_mean(vectors, context.n_byzantine))

    def facts(self) -> StageFacts:
        return replace(super().facts(), warn_after=self.warn_after)


def trimmed_mean(byzantine: Byzantine) -> Aggregation[U, Mean[Update]]:
    """Aggregate by the coordinate-wise trimmed mean, dropping ``byzantine`` values at each end.

    *Guarantees*: with at most ``byzantine`` Byzantine contributors, each coordinate of the result lies within the range
    of the honest values. A round with fewer than ``2 * byzantine + 1`` updates is rejected.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up).

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> plan = hs.Plan(hs.FedAvg(rounds=5, cohort=10), hs.learners.Softmax(), hs.trimmed_mean(2))
    """
    return TrimmedMean(byzantine)
