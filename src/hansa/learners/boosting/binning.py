"""Quantile binning of features. Histogram-based boosting reads only the bin indices.

Each distinct value gets its own bin if there are enough. Otherwise a value with at least a bin's share of the rows gets
one, and the other bins divide the remaining rows equally. The bins depend only on the order of the values.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import DataError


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
        float32: whether values are rounded to float32 before binning, as in models trained by 0.2.0 or earlier.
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
                edges.append(np.sort(values[np.argsort(-masses, kind="stable")[: count - 1]]))
            else:
                cuts = choose_cuts(masses, count - 1)
                edges.append(place_edges(values[cuts], values[cuts + 1]))

        return Bins(count, tuple(edges), categorical)

    @property
    def is_categorical(self) -> Array:
        """Whether each feature is categorical, bool of shape (columns,)."""
        return np.isin(np.arange(len(self.edges)), self.categorical)

    def codes(self, x: Array) -> Array:
        """Return the bin index of each value, uint8 of shape (columns, rows).

        Raises:
            DataError: ``x`` has the wrong number of columns.
        """
        if x.ndim != 2 or x.shape[1] != len(self.edges):
            raise DataError(
                f"feature count mismatch: got shape {x.shape}, but the model was trained on {len(self.edges)} columns"
            )

        x = to_float32(x) if self.float32 else x
        binned = np.empty((len(self.edges), len(x)), np.uint8)
        for index, (column, exact) in enumerate(zip(x.astype(np.float64).T, self.edges, strict=True)):
            edges = to_float32(exact) if index in self.categorical and x.dtype == np.float32 else exact
            codes = np.searchsorted(edges, column)
            missing = np.isnan(column)
            if index in self.categorical:
                missing |= np.append(edges, np.nan)[codes] != column
            binned[index] = np.where(missing, self.count - 1, codes)

        return binned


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
    remaining = np.cumsum(np.sort(masses), dtype=np.float64)[::-1][:bins]  # without the 0, 1, ... heaviest values
    return float((remaining / np.arange(bins, 0, -1)).min())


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

    # Relative masses are rounded so that ties do not depend on the scale of the weights.
    masses = np.maximum(np.rint(masses / compute_bin_mass(masses, bins) * 2.0**30), 1.0) / 2.0**30
    heavy = np.flatnonzero(masses >= 1)
    bounds = {0, len(masses)}
    for index in heavy[np.argsort(-masses[heavy], kind="stable")].tolist():
        isolated = bounds | {index, index + 1}
        if len(isolated) <= bins + 1:
            bounds = isolated

    cumulative = np.append(0.0, np.minimum(masses, 1.0).cumsum())
    ends = np.array(sorted(bounds))
    shares = np.ones(len(ends) - 1, np.int64)
    spans = np.diff(cumulative[ends])
    widths = np.diff(ends)
    for _ in range(bins - len(shares)):  # apportion the other bins to the runs of lighter values
        shares[np.where(shares < widths, spans / (shares + 0.5), -1.0).argmax()] += 1

    for (first, last), share in zip(pairwise(ends.tolist()), shares.tolist(), strict=True):
        targets = np.linspace(cumulative[first], cumulative[last], share + 1)[1:-1]
        above = np.searchsorted(cumulative, targets)
        bounds.update((above - (targets - cumulative[above - 1] <= cumulative[above] - targets)).tolist())

    return np.array(sorted(bounds)[1:-1], np.intp) - 1


def place_edges(below: Array, above: Array) -> Array:
    """Return an edge e with ``below <= e < above`` for each pair of adjacent values, near their midpoint.

    Where float32 separates the pair, e is a rounding boundary, so that every x and its float32 rounding share a bin.
    """
    below, above = (np.nan_to_num(values) for values in (below, above))
    middle = np.maximum(np.minimum(below / 2 + above / 2, np.nextafter(above, -np.inf)), below)
    boundary = to_rounding_boundary(middle)
    first = to_rounding_boundary(below)

    # The export takes an edge that is a float32 to be exact, so one that float32 cannot resolve must not be one.
    nudged = np.nextafter(middle, np.inf)
    inexact = np.where((to_float32(middle) == middle) & (nudged < above), nudged, middle)
    return np.where(boundary < above, boundary, np.where(first < above, first, inexact))


def to_float32(values: Array) -> Array:
    """Round to float32; values beyond its range become infinite."""
    with np.errstate(over="ignore"):
        return values.astype(np.float32)


def to_rounding_boundary(values: Array) -> Array:
    """Return the largest float64 that rounds to the same float32 as each value; infinity beyond float32's range."""
    rounded = to_float32(values)
    with np.errstate(over="ignore"):
        tie = (rounded.astype(np.float64) + np.nextafter(rounded, np.float32(np.inf))) / 2
    return np.where(np.isfinite(tie), np.where(to_float32(tie) == rounded, tie, np.nextafter(tie, -np.inf)), np.inf)
