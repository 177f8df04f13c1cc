"""The federated search for a column's bin edges, by adaptive refinement of a histogram.

The server divides the float64 axis into cells, and the clients count their values up to each cell's upper end. In the
next round it subdivides the cells that hold several rows and more than a quarter of a bin. The final cells are grouped
into bins as :mod:`hansa.learners.boosting.binning` groups distinct values, so neither a column's offset nor its unit
limits the resolution.

A cell that holds a single repeated value would take 64 bits of refinement. Each round therefore also tests the cell's
shortest decimal and its float32 rounding. A continuous column takes two to four rounds, and a column of codes or
decimals four to seven; repeated values with 17 digits take about 14.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.learners.boosting.binning import (
    choose_cuts,
    compute_bin_mass,
    place_edges,
    stress_tails,
    to_float32,
    to_rounding_boundary,
)

_MAX: Final = float(np.finfo(np.float64).max)
_MAX_FANOUT: Final = 256
_THRESHOLDS_PER_BIN: Final = 16
"""A round's budget of thresholds for a column, per bin."""
INDICATOR_THRESHOLDS: Final = np.array([np.nextafter(0.0, -1.0), 0.0, np.nextafter(1.0, 0.0), 1.0, _MAX])
"""They isolate 0 and 1. Most features of a table with categories hold nothing else, and then need no search."""


def make_first_thresholds() -> Array:
    """Return the thresholds of the first round: the powers of 2 in float32's range, both sides of 0, and the maximum."""
    powers = np.ldexp(1.0, np.arange(-64, 65))
    boundaries = to_rounding_boundary(np.concatenate([-powers, [-1e-45, 0.0], powers]))
    return np.sort(np.append(boundaries, [np.nextafter(0.0, -1.0), 0.0, _MAX]))


@final
@dataclass(frozen=True, eq=False)
class ValueGrid:
    """The non-empty cells (low, high] of one column, in ascending order.

    Args:
        low, high: the ends of each cell.
        before: the pooled row count and weight below each cell, shape (cells, 2).
        totals: the pooled row count and weight in each cell, shape (cells, 2).
    """

    low: Array
    high: Array
    before: Array
    totals: Array

    @staticmethod
    def begin(thresholds: Array, cumulative: Array) -> ValueGrid:
        """Return the grid from the row count and weight up to each threshold, shape (thresholds, 2)."""
        low = np.append(-np.inf, thresholds[:-1])
        before = np.concatenate([np.zeros((1, 2)), cumulative[:-1]])
        filled = cumulative[:, 0] > before[:, 0]
        return ValueGrid(low[filled], thresholds[filled], before[filled], (cumulative - before)[filled])

    @property
    def masses(self) -> Array:
        """The weight of each cell, positive even if it was rounded to 0."""
        return np.maximum(self.totals[:, 1], 0.5)

    @property
    def is_indicator(self) -> bool:
        """Whether a grid of :data:`INDICATOR_THRESHOLDS` is final: all values are 0 or 1, and each is repeated."""
        return bool(np.isin(self.high, (0.0, 1.0)).all() and (self.totals[:, 0] > 1).all())

    def refine(self, thresholds: Array, cumulative: Array) -> ValueGrid:
        """Return the grid with further thresholds, given as in :meth:`begin`."""
        # The counts up to both ends of the present cells are already known.
        all_thresholds = np.concatenate([self.low, self.high, thresholds])
        all_cumulative = np.concatenate([self.before, self.before + self.totals, cumulative])
        ends, first_indices = np.unique(all_thresholds, return_index=True)
        return ValueGrid.begin(ends, all_cumulative[first_indices])

    def _weigh_cells(self, bins: int, tail_rows: int) -> Array:
        if not tail_rows or not len(self.totals):
            return self.masses
        return stress_tails(self.masses, self.totals[:, 0], bins, tail_rows)

    def propose_thresholds(self, bins: int, *, tail_rows: int = 0) -> Array:
        """Return the next round's thresholds for :meth:`choose_edges`; none if the grid is fine enough."""
        masses = self._weigh_cells(bins, tail_rows)
        bin_mass = compute_bin_mass(masses, bins)

        with np.errstate(over="ignore", invalid="ignore"):
            gaps = self.low[1:] - self.high[:-1]
            nearest_gap = np.minimum(np.append(np.inf, gaps), np.append(gaps, np.inf))
            # A light cell far from its neighbours is most likely one value, and would share a bin anyway.
            isolated = 16 * (self.high - self.low) < nearest_gap

        heavy = (masses > bin_mass) | ((masses > bin_mass / 4) & ~isolated)
        has_several_rows = self.totals[:, 0] > 1
        return self._subdivide(heavy & has_several_rows, budget=_THRESHOLDS_PER_BIN * max(bins, 32))

    def propose_median_thresholds(self, tolerance: float) -> Array:
        """Return the thresholds that narrow the median's cell; none if it is at most ``tolerance`` wide."""
        return self._subdivide(self._is_median & (self.high - tolerance > self.low), _MAX_FANOUT)

    @property
    def median(self) -> float:
        """The upper end of the cell that holds the weighted median."""
        return float(self.high[self._is_median][0])

    def choose_edges(self, bins: int, *, tail_rows: int = 0) -> Array:
        """Return the edges of at most ``bins`` bins. Unless ``tail_rows`` is 0, the outer ones narrow down to that size."""
        cuts = choose_cuts(self._weigh_cells(bins, tail_rows), bins)
        return place_edges(self.high[cuts], np.nextafter(self.low[cuts + 1], np.inf))

    def count_rows(self, edges: Array) -> Array:
        """Return the number of rows in each of the bins with these edges."""
        return np.bincount(np.searchsorted(edges, self.high), self.totals[:, 0], len(edges) + 1)

    @property
    def _is_median(self) -> Array:
        cumulative = self.masses.cumsum()
        is_median: Array = np.arange(len(cumulative)) == np.searchsorted(cumulative, cumulative[-1] / 2)
        return is_median

    def _subdivide(self, selected: Array, budget: int) -> Array:
        """Return about ``budget`` thresholds inside the selected cells, evenly spaced over the float64 ordinals."""
        is_divisible = np.nextafter(self.low, np.inf) < self.high
        selected = selected & is_divisible
        if not selected.any():
            return np.zeros(0)

        low = self.low[selected, None]
        high = self.high[selected, None]
        fanout = min(max(budget // len(low), 4), _MAX_FANOUT)
        first = _to_ordinals(low)
        last = _to_ordinals(high)
        fractions = np.arange(1, fanout) / fanout
        even = _from_ordinals(first + np.ceil((last - first) * fractions).astype(np.int64))

        # Prefer float32 rounding boundaries, so that an edge treats a value and its float32 rounding alike.
        boundaries = to_rounding_boundary(even)
        lowest_boundary = to_rounding_boundary(np.nextafter(low, np.inf))
        has_boundary = (lowest_boundary < high) & np.isfinite(boundaries)
        boundaries_in_cell = np.where(boundaries < high, boundaries, lowest_boundary)
        even = np.where(has_boundary, boundaries_in_cell, even)

        thresholds = np.concatenate([even, _probe_repeated_values(low, high)], axis=1)

        return np.unique(thresholds[(low < thresholds) & (thresholds < high)])


def _probe_repeated_values(low: Array, high: Array) -> Array:
    """Return thresholds that isolate each cell's shortest decimal and its float32 rounding, shape (cells, 6)."""
    with np.errstate(all="ignore"):
        # Round the cell's middle to the decimal place of the cell's width.
        middle = low / 2 + high / 2
        digits = np.floor(-np.log10(high - low))
        power = 10.0 ** np.abs(digits)
        decimal = np.where(digits >= 0, np.rint(middle * power) / power, np.rint(middle / power) * power)

        # A cell without a float32 rounding boundary inside can hold only one float32 value.
        is_narrow = to_rounding_boundary(np.nextafter(low, np.inf)) >= high
        single = to_float32(np.where(is_narrow, high, decimal))
        boundaries = [to_rounding_boundary(values) for values in (single, np.nextafter(single, np.float32(-np.inf)))]

        # A value is isolated by thresholds at it and just below it.
        candidates = np.concatenate([decimal, single], axis=1)

        return np.concatenate([candidates, np.nextafter(candidates, -np.inf), *boundaries], axis=1)


def _to_ordinals(values: Array) -> Array:
    """Map neighbouring float64 values to consecutive integers, by reading the bits of their magnitude as one."""
    return np.where(values < 0, -1, 1) * np.abs(values).view(np.int64)


def _from_ordinals(ordinals: Array) -> Array:
    """Invert :func:`_to_ordinals`."""
    values: Array = np.where(ordinals < 0, -1, 1) * np.abs(ordinals).view(np.float64)
    return values
