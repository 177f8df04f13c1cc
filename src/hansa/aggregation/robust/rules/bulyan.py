"""Bulyan: iterated Krum selection, followed by a coordinate-wise mean around the median.

1. Select theta = n - 2 f updates by repeatedly running Krum and removing its winner.
2. In each coordinate, average the beta = theta - 2 f selected values closest to their median.

Source: El Mhamdi, Guerraoui and Rouault, "The Hidden Vulnerability of Distributed Learning in Byzantium", ICML 2018.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar, final

import numpy as np

from hansa.aggregation.robust.byzantine_count import Byzantine
from hansa.aggregation.robust.compressed_updates import warn_of_sparsity
from hansa.aggregation.robust.order_statistics import compute_mean_around_median
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Tolerant, U
from hansa.aggregation.robust.rules.krum import krum_scores
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.core.capabilities import StageFacts
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update


def select_by_iterated_krum(squared_distances: Floats, byzantine: int, count: int) -> list[int]:
    """Return the indices of ``count`` vectors, each the Krum winner among those not yet selected."""
    remaining = list(range(len(squared_distances)))
    selection = []
    for _ in range(count):
        scores = krum_scores(squared_distances[np.ix_(remaining, remaining)], byzantine)
        selection.append(remaining.pop(int(scores.argmin())))

    return selection


@final
@dataclass(frozen=True)
class Bulyan(Tolerant[U]):
    """Bulyan: iterated Krum, then a coordinate-wise mean around the median. See :func:`bulyan`."""

    called: ClassVar[str] = "bulyan"
    excludes_by_distance: ClassVar[bool] = True
    effect: ClassVar[str] = (
        "selects n - 2f updates by iterated Krum and takes their coordinate-wise mean around the median"
        " (byzantine = {byzantine})" + PLAINTEXT_NOTE
    )

    warn_after = warn_of_sparsity

    def count_min_updates(self, n_byzantine: int) -> int:
        """Return the minimum number of updates that the rule needs."""
        return 4 * n_byzantine + 3

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        theta = vectors.count - 2 * context.n_byzantine
        chosen = select_by_iterated_krum(vectors.squared_distances, context.n_byzantine, theta)
        weights = np.zeros(vectors.count)
        weights[chosen] = 1 / len(chosen)

        beta = len(chosen) - 2 * context.n_byzantine
        delta = compute_mean_around_median(vectors.select(sorted(chosen)), beta)
        return Combined(delta, weights, exact=False)

    def facts(self) -> StageFacts:
        return replace(super().facts(), warn_after=self.warn_after)


def bulyan(byzantine: Byzantine) -> Aggregation[U, Mean[Update]]:
    """Aggregate with Bulyan: select updates by iterated Krum, then average each coordinate around its median.

    Krum alone can accept an update that deviates strongly in a single coordinate. Bulyan's second step takes the median
    of each coordinate over a set with an honest majority.

    *Guarantees*: a round with fewer than ``4 * byzantine + 3`` updates is rejected.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, a fraction below 0.25 (rounded
            up), or ``"auto"`` for a fifth.

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.bulyan(1)
    """
    return Bulyan(byzantine)
