"""Pooled ranks and quantiles from a histogram that is refined in rounds.

A column's values are divided into *bins*, which are intervals of sort keys (:func:`~hansa.analytics.value_keys.to_sort_keys`).
In each round the parties count their rows by bin and group. The server splits each *open* bin, and merges neighbours whose
common edge tells nothing. A bin is open if the order of its rows still matters, or if it holds a wanted quantile. Once
none is open, the last round's counts give every row's midrank and each quantile.

A *point* is a bin of one key, so all its rows are tied. Reaching one takes up to 64 bits of splitting, but most ties are
among round numbers. Each split therefore also makes a point of the bin's shortest decimal, and data with a few digits
is resolved in about five rounds.

All parties see the public state, so it holds only the edges and no count. Every round counts all bins again.

With ``min_rows > 1``, a bin with fewer than ``2 * min_rows`` rows is split only to find a quantile, and a bin with fewer
than ``min_rows`` joins a neighbour where it can. The rows of such a bin are treated as tied, and
:mod:`hansa.analytics.ranks.statistics` bounds the error that this causes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, final

import numpy as np

from hansa.analytics.query import State, Sums
from hansa.analytics.table import Table
from hansa.analytics.value_keys import from_sort_keys, to_sort_keys
from hansa.core.disclosure import Counts, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array

THREAT_MODEL: Final = ThreatModel(
    "The server sees the pooled number of rows per bin and group, even one, and all parties see the edges of the bins. With"
    " ``min_rows = 1`` the bins are split until they order the rows, which locates every value. Otherwise a bin with fewer"
    " than ``2 * min_rows`` rows is split only to find a quantile, and none into more than about 16 parts."
)

Order: TypeAlias = Literal["none", "between groups", "all"]
"""The pairs of rows whose order is needed. The AUC compares rows of different groups, and a correction for ties all rows."""

MAX_ROUNDS: Final = 24
"""The maximum number of rounds. Each split narrows a bin by at least 3 of its 64 bits."""

_BIN_ROWS: Final = "bin rows"
_BIN_WEIGHTS: Final = "bin weights"
_WEIGHT_UNIT: Final = "bin weight unit"
_EDGES: Final = "bin edges"
_EDGE_COUNTS: Final = "edges per column"

_MIN_PARTS: Final = 8
_MAX_PARTS: Final = 256
_MAX_PARTS_WITH_SUPPRESSION: Final = 16
_NEW_CELLS: Final = 1024
"""The counts that a round may add per column, unless there are so many open bins that each gets only ``_MIN_PARTS``."""
_RESOLUTION: Final = 10_000
_RESOLUTION_WITH_SUPPRESSION: Final = 1_000
"""A bin with less than the fraction 1 / resolution of the rows is not split for their order, which bounds the messages."""
_FLOAT32_SPACING: Final = 2**29
"""The number of sort keys between two neighbouring float32 values."""
_MAX_DECIMAL_DIGITS: Final = 17


@final
@dataclass(frozen=True)
class Bins:
    """The pooled histogram of one column.

    Args:
        edges: increasing sort keys; bin b holds those from ``edges[b]`` up to, but without, ``edges[b + 1]``.
        counts: the rows per bin and group, shape (bins, groups).
        weights: the sums of their sample weights, or else the counts. The rows decide which bins are split, and the weights
            give the ranks.
    """

    edges: Array
    counts: Array
    weights: Array

    @property
    def rows(self) -> Array:
        """The rows per bin."""
        rows: Array = self.counts.sum(axis=1)
        return rows

    @property
    def is_point(self) -> Array:
        """The mask of the bins that hold a single value."""
        is_point: Array = np.diff(self.edges) == 1
        return is_point

    @property
    def is_resolved(self) -> Array:
        """The mask of the bins that are known to hold no two different values."""
        return self.is_point | (self.rows <= 1)

    def select_group(self, group: int) -> Bins:
        """Return the histogram of one group."""
        return Bins(self.edges, self.counts[:, [group]], self.weights[:, [group]])

    def get_values(self, indices: Array) -> Array:
        """Return the values of the bins with these indices, which must be points."""
        return from_sort_keys(self.edges[indices])

    def locate(self, ranks: Array) -> Array:
        """Return the bins in which the cumulative weight reaches ``ranks``, up to rounding."""
        return np.searchsorted(np.cumsum(self.weights.sum(axis=1)), ranks * (1 - 1e-12))

    def refine(self, order: Order, min_rows: int, quantile_bins: Sequence[int] = ()) -> Array | None:
        """Return the edges for the next round; None if no bin is open.

        Args:
            order: the pairs of rows whose order is needed.
            min_rows: the plan's minimum cell size.
            quantile_bins: the indices of the bins that hold a wanted quantile.
        """
        resolution = _RESOLUTION if min_rows == 1 else _RESOLUTION_WITH_SUPPRESSION
        rows_to_split = max(2 * min_rows, self.rows.sum() / resolution)

        # Under suppression no edge may depend on the groups, or the parties would see which bins hold a single one.
        ignores_pure_bins = order == "between groups" and min_rows == 1
        is_pure = (np.count_nonzero(self.counts, axis=1) == 1) & ignores_pure_bins

        is_needed = (self.rows >= rows_to_split) & ~is_pure & (order != "none")
        is_needed[list(quantile_bins)] = True
        is_open = is_needed & ~self.is_point
        if not is_open.any():
            return None

        if order == "none":
            starts_bin = is_needed | np.append(True, is_needed[:-1])
        else:
            is_tie = self.is_point & (self.rows >= max(2, min_rows)) & ~is_pure
            starts_bin = self._merge(is_needed | is_tie, min_rows, rows_to_split, ignores_pure_bins)

        parts = _choose_parts(int(is_open.sum()) * self.counts.shape[1], min_rows)
        cuts = _split(self.edges[:-1][is_open], self.edges[1:][is_open], parts)

        remaining_edges = self.edges[np.append(starts_bin, True)]
        return np.union1d(remaining_edges, cuts)

    def _merge(self, is_protected: Array, min_rows: int, rows_to_split: float, merges_pure_bins: bool) -> Array:
        """Return the mask of the bins that do not join the one before. No merged bin will be open again."""
        only_groups = np.where(np.count_nonzero(self.counts, axis=1) == 1, self.counts.argmax(axis=1), -1)

        starts_bin = []
        run_rows = 0.0  # the *run* is the merged bin that ends before the current one
        run_group = -1
        is_run_protected = True
        for rows, group, protected in zip(self.rows.tolist(), only_groups.tolist(), is_protected.tolist(), strict=True):
            has_same_group = group == run_group or not rows or not run_rows
            stays_pure = merges_pure_bins and has_same_group and max(group, run_group) >= 0
            absorbs_small_bin = min(rows, run_rows) < min_rows and rows + run_rows < rows_to_split
            joins = (stays_pure or absorbs_small_bin) and not protected and not is_run_protected
            starts_bin.append(not joins)

            if not joins or not run_rows:
                run_group = group
            elif not has_same_group:
                run_group = -1
            run_rows = run_rows + rows if joins else rows
            is_run_protected = protected

        return np.array(starts_bin)


def start(columns: int, weight_unit: float | None = None) -> State:
    """Return the first state: for each column, a point at zero, and bins between the powers of two of common magnitudes.

    Args:
        columns: the number of columns.
        weight_unit: about the mean sample weight, by which the parties divide theirs so that the sums suit the range of
            secure aggregation; None if there are no weights.
    """
    powers = 2.0 ** np.arange(-8, 17)
    keys = to_sort_keys(np.concatenate([[-np.inf], -powers[::-1], [0.0], powers, [np.inf]]))
    above_zero = to_sort_keys(np.zeros(1)) + np.uint64(1)
    return _to_state([np.union1d(keys, above_zero)] * columns, weight_unit)


def advance(state: State, refined_edges: Sequence[Array | None]) -> State | None:
    """Return the next state from each column's result of :meth:`Bins.refine`; None if the search has ended."""
    if all(edges is None for edges in refined_edges):
        return None

    pairs = zip(_read_edges(state), refined_edges, strict=True)
    return _to_state([edges if refined is None else refined for edges, refined in pairs], state.get(_WEIGHT_UNIT))


def is_running(state: State) -> bool:
    """Return whether a query's state includes that of a search."""
    return _EDGES in state


def list_shapes(state: State, groups: int) -> Mapping[str, tuple[int, ...]]:
    """Return the shape of a round's counts."""
    n_bins = len(state[_EDGES]) - len(state[_EDGE_COUNTS])
    names = (_BIN_ROWS, _BIN_WEIGHTS) if _WEIGHT_UNIT in state else (_BIN_ROWS,)
    return dict.fromkeys(names, (n_bins, groups))


def declare_counts() -> Support[Table]:
    """Return the support of the counts. A query that sends them must set ``searches``."""
    return Counts("bins", covers=(_BIN_ROWS, _BIN_WEIGHTS))


def count_rows(state: State, values: Array, codes: Array, groups: int, weights: Array) -> Sums:
    """Count a party's rows by bin and group.

    Args:
        state: the public state.
        values: finite numbers of shape (rows, columns), with NaN where a row is left out.
        codes: each row's group, from 0.
        groups: the number of groups.
        weights: each row's sample weight, which is summed only if the search was started with a unit.
    """
    counts = []
    weight_sums = []
    for column, edges in zip(values.T, _read_edges(state), strict=True):
        has_value = ~np.isnan(column)
        indices = np.searchsorted(edges, to_sort_keys(column[has_value]), side="right") - 1
        cells = indices * groups + codes[has_value]
        n_cells = (len(edges) - 1) * groups
        counts.append(np.bincount(cells, minlength=n_cells))
        weight_sums.append(np.bincount(cells, weights[has_value], n_cells))

    sums: dict[str, Array] = {_BIN_ROWS: np.concatenate(counts).reshape(-1, groups)}
    if _WEIGHT_UNIT in state:
        sums[_BIN_WEIGHTS] = np.concatenate(weight_sums).reshape(-1, groups) / state[_WEIGHT_UNIT]
    return sums


def read_histograms(state: State, total: Sums) -> list[Bins]:
    """Return each column's pooled histogram."""
    counts = np.rint(total[_BIN_ROWS])
    weights = total[_BIN_WEIGHTS] * state[_WEIGHT_UNIT] if _WEIGHT_UNIT in state else counts

    starts = np.cumsum(state[_EDGE_COUNTS] - 1)[:-1]
    return list(map(Bins, _read_edges(state), np.split(counts, starts), np.split(weights, starts), strict=True))


def _to_state(edges: Sequence[Array], weight_unit: Array | float | None) -> State:
    state = {_EDGES: np.concatenate(edges), _EDGE_COUNTS: np.array([len(column) for column in edges])}
    if weight_unit is not None:
        state[_WEIGHT_UNIT] = np.array(weight_unit)
    return state


def _read_edges(state: State) -> list[Array]:
    return np.split(state[_EDGES], np.cumsum(state[_EDGE_COUNTS])[:-1])


def _choose_parts(open_cells: int, min_rows: int) -> int:
    """Return the power of two into which each open bin is split. With few open bins, a finer split saves rounds."""
    max_parts = _MAX_PARTS if min_rows == 1 else _MAX_PARTS_WITH_SUPPRESSION
    parts = _MIN_PARTS
    while parts < max_parts and 2 * parts * open_cells <= _NEW_CELLS:
        parts *= 2
    return parts


def _split(lows: Array, highs: Array, parts: int) -> Array:
    """Return the edges that split the bins from the keys ``lows`` to ``highs``: regular grids, and the points of likely ties."""
    grid: list[int] = []
    for low, high in zip(lows.tolist(), highs.tolist(), strict=True):
        step = 1 << ((high - low - 1) // parts).bit_length()
        grid += range(low - low % step + step, high, step)

    smallest = from_sort_keys(lows)
    largest = from_sort_keys(highs - np.uint64(1))
    decimals = np.array(list(map(_find_shortest_decimal, smallest.tolist(), largest.tolist(), strict=True)))

    is_narrow = (highs - lows <= _FLOAT32_SPACING) & (np.abs(largest) < np.finfo(np.float32).max)
    singles = decimals.copy()
    singles[is_narrow] = (smallest[is_narrow] / 2 + largest[is_narrow] / 2).astype(np.float32)

    keys = to_sort_keys(np.array([decimals, singles]))
    points = keys[(lows <= keys) & (keys < highs)]
    return np.concatenate([np.array(grid, np.uint64), points, points + np.uint64(1)])


def _find_shortest_decimal(smallest: float, largest: float) -> float:
    """Return a number of the closed interval that has the fewest significant digits.

    >>> _find_shortest_decimal(2.25, 2.375)
    2.3
    """
    middle = smallest / 2 + largest / 2
    for digits in range(1, _MAX_DECIMAL_DIGITS):
        rounded = float(f"{middle:.{digits}g}")
        if smallest <= rounded <= largest:
            return rounded
    return middle
