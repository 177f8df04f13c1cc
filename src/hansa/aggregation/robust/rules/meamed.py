"""Mean around the median (MeaMed): in each coordinate, average the n - f values closest to the median.

Source: Xie, Koyejo and Gupta, "Generalized Byzantine-Tolerant SGD", 2018, arXiv:1802.10116.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar, final

from hansa.aggregation.robust.byzantine_count import Byzantine
from hansa.aggregation.robust.compressed_updates import warn_of_sparsity
from hansa.aggregation.robust.order_statistics import compute_mean_around_median
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Tolerant, U
from hansa.aggregation.robust.vectors import Vectors
from hansa.core.capabilities import StageFacts
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update


@final
@dataclass(frozen=True)
class Meamed(Tolerant[U]):
    """The coordinate-wise mean around the median (MeaMed). See :func:`meamed`."""

    called: ClassVar[str] = "meamed"
    effect: ClassVar[str] = (
        "averages the n - f values closest to the median in each coordinate (byzantine = {byzantine})" + PLAINTEXT_NOTE
    )

    warn_after = warn_of_sparsity

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        return Combined(compute_mean_around_median(vectors, vectors.count - context.n_byzantine))

    def facts(self) -> StageFacts:
        return replace(super().facts(), warn_after=self.warn_after)


def meamed(byzantine: Byzantine) -> Aggregation[U, Mean[Update]]:
    """Aggregate with MeaMed: in each coordinate, average the ``n - byzantine`` values closest to the median.

    *Guarantees*: with at most ``byzantine`` Byzantine contributors, no averaged value is farther from the median than
    the farthest honest value. A round with fewer than ``2 * byzantine + 1`` updates is rejected.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up).

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.meamed(2)
    """
    return Meamed(byzantine)
