"""Median stopping rule: a tracker that prunes underperforming trials.

Source: Golovin et al., "Google Vizier: A service for black-box optimization", KDD 2017, section 3.2.2. Here the median
is taken over the completed trials' values at the same round, not over their running averages.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, final

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.search.settings import Search

_MIN_TRIALS: Final = 4
"""The minimum number of completed trials needed for pruning."""
_WARMUP_ROUNDS: Final = 2
"""No trial is pruned up to and including this round."""


@final
class MedianPruner:
    """Prunes a trial whose best value so far is worse than the median of the completed trials at the same round.

    Args:
        search: supplies the metric and whether pruning is enabled.
        curves: the learning curves (metric by round) of the completed trials.

    Attributes:
        pruned: whether the trial was pruned.
        last: the metric's latest value.
    """

    def __init__(self, search: Search, curves: Sequence[Mapping[int, float]]) -> None:
        self._search = search
        self._curves = curves
        self._sign = -1.0 if search.minimizes else 1.0  # larger signed values are better
        self._best = -math.inf
        self.pruned = False
        self.last: float | None = None

    def begin(self, info: RunInfo) -> None:
        """Do nothing."""

    def round(self, record: RoundRecord) -> None:
        """Compare the trial with the others at this round."""
        value = record.metrics.get(self._search.metric)
        if value is None or not math.isfinite(value):
            return

        self.last = value
        self._best = max(self._best, self._sign * value)
        if not self._search.prune or record.round <= _WARMUP_ROUNDS:
            return

        peer_values = [self._sign * curve[record.round] for curve in self._curves if record.round in curve]
        if len(peer_values) >= _MIN_TRIALS and self._best < median(peer_values):
            self.pruned = True
            raise KeyboardInterrupt  # triggers a graceful stop

    def end(self, end: RunEnd) -> None:
        """Do nothing."""
