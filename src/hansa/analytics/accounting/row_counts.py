"""The counts of the rows that were read, excluded and used: how a site takes them, and which of them may be shown.

The counts form one vector, in the order of a flow diagram::

    read | one per criterion | a missing or zero weight | one per filter of the query | used

If the rows that are used are a small cell, the last steps are withheld too, because the first count is the sum of the
others. A small step is not withheld, but merged; see :mod:`.merged_steps`.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple, final

import numpy as np

from hansa.analytics.row_selection import RowSelection
from hansa.analytics.table import Table
from hansa.core.disclosure import Criteria
from hansa.core.disclosure.tallies import count_people
from hansa.core.tensor import Array
from hansa.errors import DataError

READ: Final = 0
USED: Final = -1
"""The positions of the two totals among the counts."""
ZERO_WEIGHT: Final = "a missing or zero weight"


class RowCounts(NamedTuple):
    """The counts of one site, or their sums over sites.

    Args:
        rows: the rows of each step.
        people: the people among them, by whose number a count is judged.
    """

    rows: Array
    people: Array


@final
@dataclass(frozen=True)
class RowFlow:
    """The steps from the rows that a site reads to those that a query uses.

    Args:
        criteria: the names of the plan's criteria.
        selection: the query's own steps.
        applies_weights: whether the query leaves out the rows whose weight is zero.
        selections: the number of criteria at the end that are the query's own, such as its ``where`` or its group.
    """

    criteria: tuple[str, ...]
    selection: RowSelection
    applies_weights: bool = True
    selections: int = 0

    @property
    def reasons(self) -> list[str]:
        """The reasons for which the query leaves rows out."""
        return [ZERO_WEIGHT, *(row_filter.reason for row_filter in self.selection.filters)]

    @cached_property
    def size(self) -> int:
        """The number of counts."""
        return 2 + len(self.criteria) + len(self.reasons)

    @property
    def criteria_positions(self) -> slice:
        """The positions of the criteria's counts."""
        return slice(1, 1 + len(self.criteria))

    @property
    def reason_positions(self) -> slice:
        """The positions of the counts of :attr:`reasons`."""
        return slice(1 + len(self.criteria), USED)

    def count(self, table: Table) -> RowCounts:
        """Count a site's rows at each step.

        Raises:
            DataError: the table was selected by other criteria than the plan's.
        """
        attrition = table.attrition
        applied_criteria = () if attrition is None else attrition.criteria
        if applied_criteria != self.criteria:
            raise DataError(
                f"the rows were selected by the criteria {applied_criteria}, but the plan has {self.criteria}"
            )

        # Each step is a table, and the mask of its rows that the step counts.
        source = table.before_criteria()
        steps = [(source, np.ones(len(source), bool))]
        if attrition is not None:
            steps += [(source, attrition.excluded_by == index) for index in range(len(self.criteria))]

        weights = table.weights if self.applies_weights else None
        has_zero_weight = np.zeros(len(table), bool) if weights is None else weights == 0
        steps.append((table, has_zero_weight))

        is_used = ~has_zero_weight
        for row_filter in self.selection.filters:
            passes = row_filter.keeps(table)
            steps.append((table, is_used & ~passes))
            is_used = is_used & passes
        steps.append((table, is_used))

        rows = [int(np.count_nonzero(mask)) for _, mask in steps]
        people = rows
        if source.persons is not None:
            people = [count_people(step_table.persons, mask) for step_table, mask in steps]

        return RowCounts(np.array(rows, float), np.array(people, float))

    def find_withheld(self, counts: RowCounts, rules: Criteria) -> Array:
        """Return the mask of the counts that may not be shown under the output checker's ``rules``."""
        is_few = counts.people < rules.min_rows
        withheld = np.zeros(self.size, bool)

        if is_few[USED] and (counts.people[USED] > 0 or rules.hide_empty_cells):
            # The rows that remain after a step are few as well, unless a later step excludes many.
            last_large_step = np.flatnonzero(~is_few).max(initial=READ)
            withheld[last_large_step:] = True

        return withheld
