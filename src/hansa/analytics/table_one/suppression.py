"""The joint suppression of a Table 1, as supports of the output checker.

Each variable has a table of counts. Its lines are the variable's *categories*: the levels and "any other value", or for a
continuous variable just "has a value", and last "missing". Its column 0 is that of all rows, and the groups follow. The group
sizes and the numbers of missing values are published, so both margins of the other lines are known unless they are suppressed.

The finding has a line for each category of each variable, followed by one for the moments of each continuous variable.
:mod:`hansa.analytics.table_one.summaries` then withholds whatever else depends on a suppressed number.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise
from typing import Final, NamedTuple, final

import numpy as np

from hansa.analytics.query import Sums
from hansa.analytics.table import Table
from hansa.core.disclosure import Criteria, Support, tallies
from hansa.core.disclosure.suppression import add_complementary_cells, find_small_cells
from hansa.core.tensor import Array

MISSING: Final = -1
"""The index of a variable's category of missing values."""
OTHER: Final = -1
"""The index of the rare and unlisted values among a variable's categories of values."""


class Rows(NamedTuple):
    """A party's rows as a Table 1 reads them.

    Attributes:
        is_used: the mask of the rows that belong to a group and have a positive weight. The other arrays hold only those.
        groups: each row's group, from 0.
        categories: each row's category in each variable, numbered across all variables; shape (rows, variables).
        values: the continuous variables, with NaN for a missing value; shape (rows, continuous variables).
        weights: the sample weights; 1 if there are none.
    """

    is_used: Array
    groups: Array
    categories: Array
    values: Array
    weights: Array

    def list_cells(self, n_columns: int) -> Array:
        """Return each row's cells in the flattened table of counts: for each variable, those of all rows and of its group."""
        in_first_column = self.categories * n_columns
        return np.hstack([in_first_column, in_first_column + 1 + self.groups[:, None]])

    def list_masks(self, n_columns: int) -> list[Array]:
        """Return the mask of each column's rows."""
        return [np.ones(len(self.groups), bool), *(self.groups == group for group in range(n_columns - 1))]


@final
@dataclass(frozen=True)
class Layout:
    """The lines and columns of the counts.

    Args:
        sizes: each variable's number of categories.
        continuous: the indices of the continuous variables.
        n_columns: one more than the number of groups.
        ordered: the indices of the variables whose levels begin with a number, such as stages or age bands.
    """

    sizes: Sequence[int]
    continuous: Sequence[int]
    n_columns: int
    ordered: Sequence[int]

    @property
    def n_categories(self) -> int:
        """The number of categories of all variables."""
        return sum(self.sizes)

    @property
    def lines(self) -> list[slice]:
        """Each variable's categories."""
        return [slice(start, end) for start, end in pairwise(np.cumsum([0, *self.sizes]).tolist())]


@final
@dataclass(frozen=True)
class JointCells(Support[Table]):
    """The counts and moments of all variables, which are the sums ``counts`` and ``moments``.

    Args:
        layout: their lines and columns.
        read_rows: returns a party's rows.
    """

    layout: Layout
    read_rows: Callable[[Table], Rows]

    @property
    def _part_shapes(self) -> list[tuple[int, ...]]:
        """The shapes of the tallies of the cells, of the continuous variables' variation, and of all pairs of categories."""
        layout = self.layout
        return [
            (tallies.CELL_TALLIES, layout.n_categories, layout.n_columns),
            (len(layout.continuous), layout.n_columns, tallies.VARIATION_TALLIES),
            (layout.n_categories, layout.n_categories),
        ]

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (sum(map(math.prod, self._part_shapes)),)

    def tally(self, source: Table) -> Array:
        layout = self.layout
        rows = self.read_rows(source)
        persons = None if source.persons is None else source.persons[rows.is_used]
        weights = None if source.weights is None else rows.weights

        n_cells = layout.n_categories * layout.n_columns
        cells = tallies.tally_cells(rows.list_cells(layout.n_columns), n_cells, persons, weights)

        masks = rows.list_masks(layout.n_columns)
        variation = [
            tallies.tally_variation(np.where(mask, column, np.nan), persons)
            for column in rows.values.T
            for mask in masks
        ]

        indicators = np.zeros((len(rows.groups), layout.n_categories))
        np.put_along_axis(indicators, rows.categories, 1.0, axis=1)
        return np.concatenate([cells.ravel(), np.ravel(variation), (indicators.T @ indicators).ravel()])

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        shapes = self._part_shapes
        parts = np.split(tally, np.cumsum([math.prod(shape) for shape in shapes[:-1]]))
        cells, variation, pairs = (part.reshape(shape) for part, shape in zip(parts, shapes, strict=True))

        # Several small cells may hold the same people, so their sum must not pass for a large one.
        has_repeated_people = (np.diag(pairs) > cells[0, :, 0] + 0.5).any()
        if has_repeated_people:
            cells = cells.copy()
            cells[0][find_small_cells(np.rint(cells[0]), criteria.min_rows)] = 1

        lines = self.layout.lines
        counts = [self._suppress_variable(index, cells[:, line], criteria) for index, line in enumerate(lines)]
        _suppress_linked_variables(counts, lines, criteria, occur_together=pairs > 0.5, has_people=cells[0] > 0.5)

        moments = []
        for index, spread in zip(self.layout.continuous, variation, strict=True):
            moments.append(_suppress_moments(cells[:, lines[index].start], tallies.read_spread(spread.T), criteria))
        return np.vstack([*counts, *moments])

    def _suppress_variable(self, index: int, cells: Array, criteria: Criteria) -> Array:
        """Return the mask of one variable's suppressed counts, given their tallies of shape (3, categories, columns)."""
        hidden = np.zeros(cells.shape[1:], bool)
        if index not in self.layout.continuous:
            values = slice(MISSING)
            hidden[values] = _suppress_counts(cells[:, values], criteria, is_ordered=index in self.layout.ordered)

        # A group's size less its missing values counts the rows that have one, so neither may be few.
        with_and_without = np.stack([cells[:, :MISSING].sum(axis=1), cells[:, MISSING]], axis=1)
        if _find_unsafe(with_and_without, criteria).any():
            hidden[MISSING] = True
        return hidden

    def pass_all(self) -> Array:
        return np.zeros((self.layout.n_categories + len(self.layout.continuous), self.layout.n_columns), bool)

    def withhold(self, sums: Sums, finding: Array) -> Sums:
        hidden_counts, hidden_moments = np.split(finding, [self.layout.n_categories])
        return {
            "counts": np.where(hidden_counts[..., None], 0.0, sums["counts"]),
            "moments": np.where(hidden_moments[..., None, None], 0.0, sums["moments"]),
        }


@final
@dataclass(frozen=True)
class RelatedVariables(Support[Table]):
    """Variables that differ in a few people, whose groups their counts would tell. The finding marks those to round.

    Args:
        layout: the table's lines and columns.
        variables: for each column of ``values``, the index of its variable.
        values: returns the continuous variables and the indicators of levels, with NaN in the rows that are left out.
    """

    layout: Layout
    variables: Sequence[int]
    values: Callable[[Table], Array]

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (len(self.variables) + 2, len(self.variables) + 1)

    def tally(self, source: Table) -> Array:
        return tallies.tally_products(self.values(source), source.persons)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        variables = np.array(self.variables)
        gives_way = self.pass_all()
        tally = tally.copy()
        is_ignored = tally[-1, 1:]  # a view of the flags of the columns that the search skips

        while columns := tallies.find_isolating_columns(tally, criteria.min_rows):
            related = np.unique(variables[columns]).tolist()
            if len(related) == 1:  # a rare first level, which is a small cell of that variable
                is_ignored[columns[0]] = 1
                continue

            coarsest = min(reversed(related), key=lambda index: self.layout.sizes[index])
            gives_way[coarsest] = True
            is_ignored[variables == coarsest] = 1
        return gives_way

    def pass_all(self) -> Array:
        return np.zeros(len(self.layout.sizes), bool)


def _find_unsafe(cells: Array, criteria: Criteria) -> Array:
    """Return the mask of the cells that are small, or that one person's weight dominates, given their tallies."""
    people, weight, squares = cells
    is_dominated = tallies.find_dominated(weight, squares) & criteria.check_dominance
    return np.asarray(find_small_cells(np.rint(people), criteria.min_rows) | is_dominated)


def _suppress_counts(cells: Array, criteria: Criteria, *, is_ordered: bool) -> Array:
    """Return the mask of the suppressed counts of a variable's levels and other values, given their tallies.

    It may show that no row has another value, or that a group has no value at all. Neither names a value, and treating those
    zeros as small cells would suppress most of an ordinary table.
    """
    hidden = np.zeros(cells.shape[1:], bool)
    has_values = (cells[0, :OTHER].sum(axis=0) > 0.5) | _find_unsafe(cells[:, OTHER], criteria)
    groups = 1 + np.flatnonzero(has_values[1:])
    if not groups.size:
        return hidden

    # A reader can subtract the groups without values from the totals. A person may have rows in several groups.
    totals = cells[:, :, groups].sum(axis=2)
    totals[0] = np.minimum(totals[0], cells[0, :, 0])
    is_unsafe_total = _find_unsafe(totals, criteria) | _find_unsafe(cells[:, :, 0], criteria)
    hidden_totals = _suppress_totals(np.rint(totals[0]), is_unsafe_total, criteria)
    hidden[np.ix_(hidden_totals, np.append(0, groups))] = True
    if len(groups) == 1:
        return hidden

    # A line with a visible total of zero can neither be suppressed nor protect another.
    categories = np.flatnonzero(~hidden_totals & (totals[0] > 0.5))
    inner = cells[:, categories][:, :, groups]
    is_level = categories < len(hidden) - 1

    # The sum of the wholly suppressed lines follows from the others, so it is protected like one more level.
    if hidden_totals.any():
        suppressed_sum = cells[:, hidden_totals][:, :, groups].sum(axis=1, keepdims=True)
        inner = np.concatenate([inner, suppressed_sum], axis=1)
        is_level = np.append(is_level, True)

    # Among visible zeros, the position of a suppressed cell would tell the value of its rows.
    people = np.rint(inner[0])
    primary = _find_unsafe(inner, criteria)
    if primary.any() or hidden_totals.any() or criteria.hides_zeros(are_inner=True):
        primary |= (people == 0) & is_level[:, None]

    if is_ordered and not hidden_totals.any():
        _suppress_neighbour(people[is_level], primary)

    with_complements = add_complementary_cells(people, primary, "both", criteria.min_rows)
    hidden[np.ix_(categories, groups)] = with_complements[: len(categories)]
    return hidden


def _suppress_neighbour(people: Array, hidden: Array) -> None:
    """If only one level has hidden cells, hide those of its smaller neighbour, so that their merged line is a range."""
    (lines,) = np.nonzero(hidden.any(axis=1))
    if len(lines) != 1 or lines[0] >= len(people):
        return

    neighbours = [line for line in (lines[0] - 1, lines[0] + 1) if 0 <= line < len(people)]
    if neighbours:
        hidden[min(neighbours, key=lambda line: people[line].sum())] = hidden[lines[0]]


def _suppress_totals(people: Array, is_unsafe: Array, criteria: Criteria) -> Array:
    """Return the mask of the categories that are suppressed in every column, including that of all rows."""
    hidden = is_unsafe.copy()
    if hidden.any() or criteria.hide_empty_cells:
        hidden[:OTHER] |= people[:OTHER] == 0

    candidates = slice(None) if people[OTHER] else slice(OTHER)
    hidden[candidates] = add_complementary_cells(people[candidates], hidden[candidates], "rows", criteria.min_rows)
    return hidden


def _suppress_linked_variables(
    hidden: Sequence[Array], lines: Sequence[slice], criteria: Criteria, *, occur_together: Array, has_people: Array
) -> None:
    """Suppress counts of a variable if they would reveal a sum of another's suppressed counts.

    Two variables are *linked* if some categories of one hold exactly the rows of some categories of the other: one merges
    levels of the other, or is missing for some of its levels. Such a *block* has the same total in both tables. That is news
    only if a table has suppressed cells in several blocks, and then the variable with fewer categories gives way.

    If its missing values make the link, it loses only their line. The answer then rounds its other counts, which would give
    that line by subtraction. Otherwise, and under ``check_implied_counts``, it loses all counts.

    Args:
        hidden: each variable's mask, which this function updates.
        lines: each variable's categories.
        criteria: the rules.
        occur_together: for each pair of categories, whether some row has both.
        has_people: the mask of the cells that are not empty, shape (categories, columns).
    """
    finest_first = sorted(range(len(lines)), key=lambda index: -len(hidden[index]))
    is_withheld = [False] * len(lines)
    for finer, coarser in combinations(finest_first, 2):
        if is_withheld[finer] or is_withheld[coarser]:
            continue

        overlaps = occur_together[lines[finer], lines[coarser]]
        if not _reveal_each_other(hidden[finer], hidden[coarser], overlaps):
            continue

        is_filled = has_people[lines[coarser]]
        if criteria.check_implied_counts or _is_linked_by_values(hidden[finer], hidden[coarser], overlaps, is_filled):
            # That no value is missing stays visible, as it is for other variables.
            has_missing_values = overlaps[:, MISSING].any()
            hidden[coarser][: None if has_missing_values else MISSING] = True
            is_withheld[coarser] = True
        else:
            hidden[coarser][MISSING] = True


def _is_linked_by_values(finer: Array, coarser: Array, overlaps: Array, is_filled: Array) -> bool:
    """Return whether two variables reveal each other even without the coarser one's line of missing values.

    Args:
        finer, coarser: the masks of their suppressed cells.
        overlaps: for each category of the finer one and each of the coarser one, whether some row has both.
        is_filled: the mask of the coarser one's cells that are not empty.
    """
    has_rows = is_filled[:MISSING].any(axis=1)
    has_zero = not is_filled[:MISSING][has_rows].all()

    # Rounding covers the rows without a value. But it leaves a zero exact, and skips a variable with suppressed counts.
    if not has_zero and not coarser[:MISSING].any():
        has_only_missing = overlaps[:, MISSING] & ~overlaps[:, :MISSING].any(axis=1)
        finer = finer & ~has_only_missing[:, None]
    return _reveal_each_other(finer, coarser[:MISSING], overlaps[:, :MISSING])


def _reveal_each_other(first: Array, second: Array, overlaps: Array) -> bool:
    """Return whether one of two variables gives a sum of the other's suppressed counts, given their masks."""
    return _spans_blocks(first, overlaps) or _spans_blocks(second, overlaps.T)


def _spans_blocks(hidden: Array, overlaps: Array) -> bool:
    """Return whether a variable's suppressed cells lie in several blocks, given which categories of another each overlaps."""
    is_suppressed = hidden.any(axis=1)
    has_rows = overlaps.any(axis=1)
    if not (is_suppressed & has_rows).any():
        return False

    in_block = np.arange(len(hidden)) == (is_suppressed & has_rows).argmax()
    for _ in range(len(hidden)):
        in_block = overlaps[:, overlaps[in_block].any(axis=0)].any(axis=1)

    # A category without rows is in no block, but a reader may know that it belongs to another, if there is another.
    has_other_block = (has_rows & ~in_block).any()
    return bool(has_other_block and (is_suppressed & ~in_block).any())


def _suppress_moments(cells: Array, spread: tallies.Spread, criteria: Criteria) -> Array:
    """Return the mask of the columns in which a continuous variable's moments and quartiles are suppressed.

    Args:
        cells: the tallies of the rows that have a value, shape (3, columns).
        spread: how the values vary in each column. The mean of a nearly constant variable would count the few other rows.
        criteria: the rules.
    """
    hidden = _find_unsafe(cells, criteria) | find_small_cells(spread.minority, criteria.min_rows)
    if criteria.hides_zeros(are_inner=not hidden.any() and not spread.is_constant_flag[0]):
        hidden |= spread.is_constant_flag

    people = np.rint(cells[0])
    if hidden[0]:
        return np.asarray(people > 0)

    # The moments of all rows, less those of the visible groups, are those of the suppressed groups together. So further
    # groups are suppressed, smallest first, until one of them varies enough and no weight dominates their union.
    has_cover = not hidden.any()
    for column in 1 + np.argsort(people[1:], kind="stable"):
        if has_cover and not _find_unsafe(cells[:, hidden].sum(axis=1), criteria):
            break
        if people[column] and not hidden[column]:
            hidden[column] = True
            has_cover = has_cover or spread.minority[column] >= criteria.min_rows
    return np.asarray(hidden)
