"""Merges the rows or the columns of a two-way table that have suppressed cells, so that a whole table remains to be tested.

Complementary suppression assumes that the margins are known. The merged line follows from them, and so reveals nothing more.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress
from typing import NamedTuple, final

import numpy as np

from hansa.analytics.table import Table
from hansa.analytics.vectors import snap_to_integers
from hansa.core.disclosure import Cells, Criteria, Support
from hansa.core.disclosure.tallies import CELL_TALLIES, find_dominated
from hansa.core.tensor import Array


@final
@dataclass(frozen=True)
class MergedLines(Support[Table]):
    """The sums of the lines that lose a cell, which the sites' own sums no longer give.

    The finding is the merged row, followed by the merged column. Either is NaN if it may not be shown.
    """

    cells: Cells[Table]

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (CELL_TALLIES + 2, *self.cells.shape)

    def tally(self, source: Table) -> Array:
        """Return the cells' tallies, their counts as the answer has them, and zeros in place of the flag of :meth:`censor`."""
        tallies = self.cells.tally(source)
        count = np.bincount(self.cells.members(source) + 1, source.weights, tallies[0].size + 1)[1:]
        return np.array([*tallies, count.reshape(self.cells.shape), np.zeros(self.cells.shape)])

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        if (tally[-1] > 0.5).any():
            return self.pass_all()

        hidden = self.cells.assess(tally[:CELL_TALLIES], criteria)
        return np.append(_sum_rows(tally, hidden, criteria), _sum_rows(tally.swapaxes(1, 2), hidden.T, criteria))

    def pass_all(self) -> Array:
        return np.full(sum(self.cells.shape), np.nan)

    def censor(self, tally: Array, finding: Array) -> Array:
        """Return only a flag, because the pooled margins are unknown if a site shows no small count."""
        flag = np.zeros(self.tally_shape)
        flag[-1] = 1
        return flag


def _sum_rows(tally: Array, hidden: Array, criteria: Criteria) -> Array:
    """Return the sum of the rows that have a hidden cell; NaN if those are all rows, or if it has a small cell itself."""
    is_merged = hidden.any(axis=1)
    people, weight, squares, count, _ = tally[:, is_merged].sum(axis=1)
    if not np.allclose(people, count):  # one person may be in several cells
        people = tally[0, is_merged].max(axis=0)

    is_unsafe = (np.rint(people) < criteria.min_rows) | (find_dominated(weight, squares) & criteria.check_dominance)
    return np.where(is_merged.all() or is_unsafe.any(), np.nan, snap_to_integers(count))


class MergedTable(NamedTuple):
    """A table whose last line along ``axis`` is the sum of the lines that ``is_merged`` marks in the original."""

    counts: Array
    axis: int
    is_merged: Array

    def label_lines(self, levels: Sequence[str]) -> list[str]:
        """Return the labels along that axis, given those of the original."""
        return [*compress(levels, ~self.is_merged), " or ".join(compress(levels, self.is_merged))]


def merge_lines(count: Array, finding: Array | None) -> MergedTable | None:
    """Return the whole table that merges the fewest people, given the finding of :class:`MergedLines`; None if there is none."""
    if finding is None or np.isnan(finding).all():
        return None

    lines = np.split(finding, [count.shape[1]])
    axis = int(np.nanargmin([line.sum() for line in lines]))
    is_merged = np.asarray(np.isnan(count).any(axis=1 - axis))
    whole_lines = np.compress(~is_merged, count, axis)
    return MergedTable(np.append(whole_lines, np.expand_dims(lines[axis], axis), axis), axis, is_merged)
