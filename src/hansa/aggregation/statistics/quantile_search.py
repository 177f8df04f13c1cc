"""Federated quantiles by 16-ary search, using only sums of counts.

In each round the parties count their values up to 15 thresholds, and the server narrows the interval that contains the
quantile. The search runs over the ordinals of float32 values (their positions in sorted order), so it finds the exact
quantile within nine rounds, whatever the range of the data.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array

_FANOUT: Final = 16
"""The number of subintervals per round, which resolves 4 bits."""
MAX_ROUNDS: Final = 9
"""The number of rounds after which every search has converged to one value."""
_MAX_ORDINAL: Final = int(np.float32(np.finfo(np.float32).max).view(np.int32))


@final
@dataclass(frozen=True, eq=False)
class QuantileSearch:
    """The state of simultaneous searches for several quantiles of several columns.

    >>> search, rows = QuantileSearch.begin(1, 1), [np.array([2.0, 3.0, 5.0, 8.0])]
    >>> while not search.ended():
    ...     search = search.narrowed(search.counts(rows), np.array([[2.0]]))
    >>> search.found.tolist()
    [[3.0]]

    Args:
        low, high: each quantile lies in (low, high], as float32 ordinals; int64 of shape (columns, quantiles).
    """

    low: Array
    high: Array

    @staticmethod
    def begin(columns: int, quantiles: int) -> QuantileSearch:
        """Return the initial state, which covers all finite float32 values."""
        shape = (columns, quantiles)
        return QuantileSearch(low=np.full(shape, -_MAX_ORDINAL - 1), high=np.full(shape, _MAX_ORDINAL))

    @property
    def shape(self) -> tuple[int, int, int]:
        """The shape of :meth:`counts`."""
        columns, quantiles = self.low.shape
        return columns, quantiles, _FANOUT - 1

    @property
    def found(self) -> Array:
        """The quantiles, or upper bounds on them if the search stopped early; float64 of shape (columns, quantiles)."""
        return from_ordinals(self.high)

    @property
    def thresholds(self) -> Array:
        """The values up to which the next round counts, of shape :attr:`shape`."""
        return from_ordinals(self._thresholds)

    def ended(self, max_width: int = 1) -> bool:
        """Return whether every interval contains at most ``max_width`` float32 values."""
        return bool((self.high - self.low <= max_width).all())

    def counts(self, columns: Sequence[Array]) -> Array:
        """Count a party's values that are at most each threshold.

        Args:
            columns: each column's values, sorted and finite.
        """
        thresholds = self.thresholds
        counts = np.empty(self.shape)
        for column, values in enumerate(columns):
            counts[column] = np.searchsorted(values, thresholds[column], side="right")
        return counts

    def narrowed(self, counts: Array, target_ranks: Array) -> QuantileSearch:
        """Return the state after one round.

        Args:
            counts: the counts, summed over all parties.
            target_ranks: each quantile's rank, integers of shape (columns, quantiles).
        """
        edges = np.concatenate([self.low[..., None], self._thresholds, self.high[..., None]], axis=-1)

        # The new interval starts at the last edge whose count is below the target rank.
        n_below = (np.rint(counts) < target_ranks[..., None]).sum(axis=-1, keepdims=True)
        low = np.take_along_axis(edges, n_below, axis=-1)[..., 0]
        high = np.take_along_axis(edges, n_below + 1, axis=-1)[..., 0]
        return QuantileSearch(low, high)

    @property
    def _thresholds(self) -> Array:
        """The ordinals of the thresholds that subdivide each interval."""
        low = self.low[..., None]
        high = self.high[..., None]
        return low + (high - low) * np.arange(1, _FANOUT) // _FANOUT


def from_ordinals(ordinals: Array) -> Array:
    """Convert integer ordinals to float32 values; ordinal 0 is the value 0.

    >>> from_ordinals(np.array([-1, 0, 1, _MAX_ORDINAL])).tolist()
    [-1.401298464324817e-45, 0.0, 1.401298464324817e-45, 3.4028234663852886e+38]
    """
    magnitudes = np.abs(ordinals).astype(np.int32).view(np.float32).astype(np.float64)
    return np.where(ordinals < 0, -magnitudes, magnitudes)
