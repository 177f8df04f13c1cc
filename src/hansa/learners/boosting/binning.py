"""Quantile binning of features. Histogram-based boosting reads only the bin indices.

Each distinct value gets its own bin if there are enough. Otherwise a value with at least a bin's share of the rows gets
one, and the other bins divide the remaining rows equally. The bins depend only on the order of the values.

The *mass* of a distinct value is its number of rows, or their total sample weight. A value is *heavy* if it has at
least a bin's mass.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import DataError
from hansa.learners.boosting import kernels

_BLOCK_ROWS: Final = 8192
"""The number of rows that are binned together, so that a large table is never copied as a whole."""
_MASS_RESOLUTION: Final = 2.0**30
"""The number of levels to which the mass of one bin is resolved."""


@final
@dataclass(frozen=True, eq=False)
class Bins:
    """The bins of each feature of a table.

    A numeric value falls into the bin of the first edge that is at least as large. Each category has its own bin. The
    last bin holds missing values: NaN, unseen categories, and the rarest categories if there are more than bins.

    >>> bins = Bins.of(np.array([[1.0, 7.0], [2.0, 9.0], [4.0, 7.0], [np.nan, 7.0]]), count=4, categorical=(1,))
    >>> bins.codes(np.array([[1.4, 9.0], [99.0, 8.0]])).tolist()
    [[0, 2], [1, 3]]

    Args:
        count: the number of bins per feature, including the one for missing values.
        edges: for a numeric feature, the upper edges of all its bins but the last; for a categorical one, the sorted
            categories.
        categorical: the indices of the categorical features.
        float32: whether values are rounded to float32 before binning, which a stored model's layout may ask for.
    """

    count: int
    edges: tuple[Array, ...]
    categorical: tuple[int, ...] = ()
    float32: bool = False

    @staticmethod
    def of(x: Array, count: int, categorical: tuple[int, ...] = (), *, weights: Array | None = None) -> Bins:
        """Fit quantile bins to ``x``, shape (rows, columns), optionally with sample weights.

        Raises:
            DataError: ``x`` is not a numeric matrix, or an index in ``categorical`` is out of range.
        """
        if x.ndim != 2 or x.dtype.kind not in "biuf":
            raise DataError(f"boosting needs a table of numbers, rows by columns, not {x.dtype} of shape {x.shape}")
        if categorical and not 0 <= min(categorical) <= max(categorical) < x.shape[1]:
            raise DataError(f"categorical={categorical} names a column that is not among the {x.shape[1]} from 0")

        edges = list[Array]()
        for index, column in enumerate(x.T):
            values, masses = _count_distinct(column.astype(np.float64), weights)
            if index in categorical:
                most_frequent = np.argsort(-masses, kind="stable")[: count - 1]
                edges.append(np.sort(values[most_frequent]))
            else:
                cuts = choose_cuts(masses, count - 1)
                edges.append(place_edges(values[cuts], values[cuts + 1]))

        return Bins(count, tuple(edges), categorical)

    @property
    def is_categorical(self) -> Array:
        """Whether each feature is categorical, bool of shape (columns,)."""
        return np.isin(np.arange(len(self.edges)), self.categorical)

    def codes(self, x: Array, *, rows: Array | None = None) -> Array:
        """Return the bin index of each value of ``x``, or of ``x[rows]``, as uint8 of shape (columns, rows).

        Raises:
            DataError: ``x`` has the wrong number of columns.
        """
        if x.ndim != 2 or x.shape[1] != len(self.edges):
            raise DataError(
                f"feature count mismatch: got shape {x.shape}, but the model was trained on {len(self.edges)} columns"
            )

        binned = np.empty((len(self.edges), len(x if rows is None else rows)), np.uint8)
        for number, block in enumerate(iterate_blocks(x, rows)):
            binned[:, number * _BLOCK_ROWS : (number + 1) * _BLOCK_ROWS] = self._bin_block(block)
        return binned

    @cached_property
    def _padded_edges(self) -> Array:
        """The edges of all features, padded with infinity, shape (columns, edges)."""
        padded = np.full((len(self.edges), max(map(len, self.edges), default=0)), np.inf)
        for row, edges in zip(padded, self.edges, strict=True):
            row[: len(edges)] = edges
        return padded

    def _bin_block(self, x: Array) -> Array:
        x = to_float32(x) if self.float32 else x
        if len(x) == 1 and not self.categorical:  # One comparison with all edges is cheaper than a search per column.
            cells = x.T.astype(np.float64)
            edges_below = (self._padded_edges < cells).sum(axis=1, keepdims=True)
            return np.where(np.isnan(cells), self.count - 1, edges_below).astype(np.uint8)

        binned = np.empty((len(self.edges), len(x)), np.uint8)
        for index, (column, edges) in enumerate(zip(x.T, self.edges, strict=True)):
            values = column.astype(np.float64)
            if index not in self.categorical:
                kernels.search_edges(edges, values, self.count - 1, binned[index])
                continue

            if x.dtype == np.float32:  # categories are matched by equality
                edges = to_float32(edges)
            codes = np.searchsorted(edges, values)
            is_unseen = np.append(edges, np.nan)[codes] != values  # NaN equals nothing, so it counts as unseen
            binned[index] = np.where(is_unseen, self.count - 1, codes)

        return binned


def iterate_blocks(x: Array, rows: Array | None) -> Iterator[Array]:
    """Yield consecutive parts of ``x[rows]``, or of ``x`` if ``rows`` is None."""
    for start in range(0, len(x if rows is None else rows), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        if rows is None:
            yield x[block]
        elif isinstance(x, np.ndarray) and x.flags.c_contiguous:
            # ``take`` is faster than indexing, but would first copy any other table, or build all of a lazy one.
            yield x.take(rows[block], axis=0)
        else:
            yield x[rows[block]]


def _count_distinct(column: Array, weights: Array | None) -> tuple[Array, Array]:
    """Return the distinct values with a positive weight, sorted and without NaN, and the total weight of each."""
    if weights is None:
        return np.unique(column[~np.isnan(column)], return_counts=True)
    present = ~np.isnan(column) & (weights > 0)
    values, inverse = np.unique(column[present], return_inverse=True)
    return values, np.bincount(inverse, weights[present])


def compute_bin_mass(masses: Array, bins: int) -> float:
    """Return the mass m with ``sum(min(masses, m)) = bins * m``: that of a bin, once heavier values have their own.

    It is 0 if there is a bin for every value.

    >>> compute_bin_mass(np.array([1, 1, 1, 1, 96]), 3)
    2.0
    """
    if len(masses) <= bins:
        return 0.0

    # If the k heaviest values get their own bins, the rest share the other bins. The least such share is the solution.
    remaining_mass = np.cumsum(np.sort(masses), dtype=np.float64)[::-1][:bins]  # for k = 0, 1, ...
    remaining_bins = np.arange(bins, 0, -1)
    return float((remaining_mass / remaining_bins).min())


def stress_tails(masses: Array, rows: Array, bins: int, min_rows: int) -> Array:
    """Return masses with which bins of equal mass become narrower towards both ends, down to about ``min_rows`` rows.

    Equal bins would put the largest 2% of a skewed amount into one, although they can hold most of its variance. Each value
    therefore also gets mass in proportion to the growth of log(1 + r / min_rows), where r is the number of rows up to the
    nearer end. The outer bins then double in size from one to the next, unless that would take over half of all bins.

    Args:
        masses, rows: the weight and the number of rows of each distinct value, in ascending order.
        bins: the number of bins.
        min_rows: the intended size of the outermost bins.
    """
    rows_below = np.append(0.0, rows.cumsum())
    rows_above = rows_below[-1] - rows_below
    tail_masses = np.diff(np.log1p(rows_below / min_rows) - np.log1p(rows_above / min_rows))

    doublings = tail_masses.sum() / np.log(2)
    tail_share = min(doublings / bins, 0.5)
    stressed: Array = (1 - tail_share) * masses / masses.sum() + tail_share * tail_masses / tail_masses.sum()
    return stressed


def choose_cuts(masses: Array, bins: int) -> Array:
    """Group ordered values into at most ``bins`` bins; return the index of the last value in each bin but the last.

    >>> choose_cuts(np.array([1, 1, 1, 1, 96, 1, 1]), 4).tolist()
    [1, 3, 4]

    Args:
        masses: the positive row count or weight of each distinct value.
        bins: the number of bins.
    """
    if len(masses) <= bins:
        return np.arange(len(masses) - 1)

    # From here on, a full bin has the mass 1. Rounding keeps ties from depending on the scale of the weights.
    levels = np.rint(masses / compute_bin_mass(masses, bins) * _MASS_RESOLUTION)
    masses = np.maximum(levels, 1.0) / _MASS_RESOLUTION

    # Bound i lies just before value i. The heavy values' bounds cut the values into runs, which share the bins.
    bounds = _isolate_heavy_values(masses, bins)
    cumulative = np.append(0.0, np.minimum(masses, 1.0).cumsum())
    ends = np.array(sorted(bounds))
    bins_per_run = _apportion_bins(np.diff(cumulative[ends]), np.diff(ends), bins)
    for (first, last), run_bins in zip(pairwise(ends.tolist()), bins_per_run.tolist(), strict=True):
        bounds.update(_divide_run(cumulative, first, last, run_bins))

    inner_bounds = sorted(bounds)[1:-1]
    return np.array(inner_bounds, np.intp) - 1


def _divide_run(cumulative: Array, first: int, last: int, bins: int) -> list[int]:
    """Return the bounds that divide the run from bound ``first`` to ``last`` into bins of nearly equal mass.

    ``cumulative`` holds the mass before each bound.
    """
    targets = np.linspace(cumulative[first], cumulative[last], bins + 1)[1:-1]
    above = np.searchsorted(cumulative, targets)
    is_below_nearer = targets - cumulative[above - 1] <= cumulative[above] - targets
    nearest_bounds: list[int] = np.where(is_below_nearer, above - 1, above).tolist()
    return nearest_bounds


def _isolate_heavy_values(masses: Array, bins: int) -> set[int]:
    """Return bin boundaries that give each value of relative mass 1 or more its own bin, heaviest first, while bins last."""
    heavy = np.flatnonzero(masses >= 1)
    bounds = {0, len(masses)}
    for index in heavy[np.argsort(-masses[heavy], kind="stable")].tolist():
        isolated = bounds | {index, index + 1}
        if len(isolated) <= bins + 1:
            bounds = isolated
    return bounds


def _apportion_bins(run_masses: Array, run_lengths: Array, bins: int) -> Array:
    """Divide bins among runs by their masses (Sainte-Laguë method); each gets at least one, and at most one per value."""
    if len(run_masses) == 1:
        return np.array([bins])

    bins_per_run = np.ones(len(run_masses), np.int64)
    for _ in range(bins - len(bins_per_run)):
        priority = np.where(bins_per_run < run_lengths, run_masses / (bins_per_run + 0.5), -1.0)
        bins_per_run[priority.argmax()] += 1
    return bins_per_run


def place_edges(below: Array, above: Array) -> Array:
    """Return an edge e with ``below <= e < above`` for each pair of adjacent values, near their midpoint.

    Where float32 separates the pair, e is a rounding boundary, so that every x and its float32 rounding share a bin.
    """
    below = np.nan_to_num(below)  # infinities become the extreme finite values
    above = np.nan_to_num(above)
    middle = np.minimum(below / 2 + above / 2, np.nextafter(above, -np.inf))
    middle = np.maximum(middle, below)

    # The export takes an edge that is a float32 to be exact, so one that float32 cannot resolve must not be one.
    nudged = np.nextafter(middle, np.inf)
    unresolved = np.where((to_float32(middle) == middle) & (nudged < above), nudged, middle)

    # The rounding boundary at the midpoint is preferred, and then the first one after the lower value.
    middle_boundary = to_rounding_boundary(middle)
    first_boundary = to_rounding_boundary(below)
    fallback = np.where(first_boundary < above, first_boundary, unresolved)
    return np.where(middle_boundary < above, middle_boundary, fallback)


def to_float32(values: Array) -> Array:
    """Round to float32; values beyond its range become infinite."""
    with np.errstate(over="ignore"):
        return values.astype(np.float32)


def to_rounding_boundary(values: Array) -> Array:
    """Return the largest float64 that rounds to the same float32 as each value; infinity beyond float32's range."""
    rounded = to_float32(values)
    with np.errstate(over="ignore"):
        tie = (rounded.astype(np.float64) + np.nextafter(rounded, np.float32(np.inf))) / 2

    # The value halfway to the next float32 rounds to even, so it may or may not belong to this one.
    boundary = np.where(to_float32(tie) == rounded, tie, np.nextafter(tie, -np.inf))
    return np.where(np.isfinite(tie), boundary, np.inf)
