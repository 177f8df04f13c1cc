"""The sums from which the server builds an answer's accounting. They accompany the query's own sums in one round.

The counts are released numbers, so they follow the scopes of the output checker. With the pooled scope, a site adds its counts
to the secure sum, and the server judges the totals, as it judges tallies. If a site's sums must be safe on their own, the site
judges its counts itself. It then sends zeros for those that fail, and flags them, so that the server withholds their totals
and reports no number that is too low.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Final, final

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from hansa.analytics.accounting.absent_labels import PlanLabel, flag_absent_labels, list_absent_labels, match_labels
from hansa.analytics.accounting.coding_doubts import CodingCheck
from hansa.analytics.accounting.merged_steps import Diagram, Step, merge_small_steps
from hansa.analytics.accounting.row_counts import READ, USED, ZERO_WEIGHT, RowCounts, RowFlow
from hansa.analytics.disclosure.absent_people import AT_ABSENT_SITE, read_absent_people
from hansa.analytics.query import Sums
from hansa.analytics.row_selection import RowSelection
from hansa.analytics.table import Table
from hansa.analytics.vectors import Shapes
from hansa.core.disclosure import Criteria
from hansa.core.tensor import Array
from hansa.presentation.accounting import Accounting, Exclusion

_ROWS: Final = "@rows"
_PEOPLE: Final = "@people"
_WITHHELD: Final = "@withheld"
_CONTRIBUTES: Final = "@contributes"
_ABSENT_LABELS: Final = "@absent labels"


@final
@dataclass(frozen=True)
class Census:
    """One count of all sites' rows and labels.

    Args:
        flow: the steps at which rows are counted.
        labels: the plan's labels.
        coding: the check of how the sites code their columns.
        slots: 1 to add up the sites' counts, or the number of sites to keep them apart.
        is_noisy: whether DP noise is added. Only the rows of each step are then sent, to which one row adds at most 1.
    """

    flow: RowFlow
    labels: list[PlanLabel]
    coding: CodingCheck
    slots: int = 1
    is_noisy: bool = False

    @cached_property
    def shapes(self) -> Shapes:
        """The shapes of the sums."""
        by_step = (self.slots, self.flow.size)
        if self.is_noisy:
            return {_ROWS: by_step}
        return {
            _ROWS: by_step,
            _PEOPLE: by_step,
            _WITHHELD: by_step,
            _CONTRIBUTES: (),
            _ABSENT_LABELS: (len(self.labels),),
            **self.coding.shapes,
        }

    def make_empty_sums(self) -> dict[str, Array]:
        """Return the sums of a site that tells nothing."""
        return {name: np.zeros(shape) for name, shape in self.shapes.items()}

    def compute_sums(
        self, table: Table, rules: Criteria, *, judges_locally: bool, names_read: frozenset[str]
    ) -> dict[str, Array]:
        """Return a site's sums, as they may leave it.

        Args:
            table: the site's cohort, which the query has already read.
            rules: those of the site's output checker.
            judges_locally: whether the site's counts must be safe on their own.
            names_read: the columns and variables whose labels are checked.
        """
        counts = self.flow.count(table)
        if self.is_noisy:
            counts.rows[READ] = 0  # the rows read would double the sensitivity, and follow from the rest
            return {_ROWS: self._place_in_slot(counts.rows, table.position)}

        withheld = self.flow.find_withheld(counts, rules) if judges_locally else np.zeros(self.flow.size, bool)

        # If empty cells are hidden, a site with one usable row must look like a site with none.
        min_people = rules.min_rows if rules.hide_empty_cells else 1
        if table.checker is not None and table.checker.is_small_site(table) and not judges_locally:
            # The site has joined the sum, and must neither look absent nor tell whether its few rows are usable.
            min_people = 0

        label_rows = match_labels(self.labels, table, names_read)
        is_absent = flag_absent_labels(self.labels, label_rows, table, rules.min_rows)
        coding_sums = self.coding.compute_sums(table, label_rows, is_absent, rules.min_rows, names_read)

        is_shown = ~withheld
        return {
            _ROWS: self._place_in_slot(counts.rows * is_shown, table.position),
            _PEOPLE: self._place_in_slot(counts.people * is_shown, table.position),
            _WITHHELD: self._place_in_slot(withheld.astype(np.float64), table.position),
            _CONTRIBUTES: np.array(float(counts.people[USED] >= min_people)),
            _ABSENT_LABELS: is_absent,
            **coding_sums,
        }

    def count_until_cohort(self, table: Table) -> dict[str, Array]:
        """Return the sums of a small site that stays out: the rows that it has read, and those that each criterion excludes."""
        counts = RowFlow(self.flow.criteria, RowSelection(), applies_weights=False).count(table)
        steps = self.flow.criteria_positions.stop

        rows = np.zeros(self.flow.size)
        rows[:steps] = counts.rows[:steps]
        return {_ROWS: self._place_in_slot(rows, table.position)}

    def _place_in_slot(self, counts: Array, position: int) -> Array:
        """Return the counts of the site at ``position`` in its row of a matrix with a row for each slot."""
        if self.slots == 1:
            return counts[None]

        by_slot = np.zeros((self.slots, len(counts)))
        by_slot[position] = counts
        return by_slot

    def read_diagram(self, total: Sums, rules: Criteria) -> Diagram:
        """Return the counts that may be shown, with small steps merged, and with NaN for what is withheld."""
        rows = self._read_rows(total, rules)
        people = rows if self.is_noisy else np.rint(total[_PEOPLE])

        steps = []
        for position, name in enumerate(self.flow.criteria, start=self.flow.criteria_positions.start):
            steps.append(Step((name,), (), rows[:, position], people[:, position]))

        absent = read_absent_people(total)
        if absent.sites and self.slots == 1:
            # Beside few used rows, the count would tell a cohort of one person from an empty one.
            absent_rows = np.where(np.isnan(rows[:, USED]), np.nan, absent.rows)
            steps.append(Step((), (AT_ABSENT_SITE,), absent_rows, np.array([absent.people])))

        for position, reason in enumerate(self.flow.reasons, start=self.flow.reason_positions.start):
            if reason != ZERO_WEIGHT or rows[:, position].any():  # most tables have no weights, and so no such step
                steps.append(Step((), (reason,), rows[:, position], people[:, position]))

        diagram = Diagram(rows[:, READ], steps, rows[:, USED])
        if self.is_noisy:
            return diagram

        n_shared = len(self.flow.criteria) - self.flow.selections
        has_repeated_people = bool((people < rows).any())
        return merge_small_steps(diagram, n_shared, rules.min_rows, has_repeated_people=has_repeated_people)

    def _read_rows(self, total: Sums, rules: Criteria) -> Array:
        """Return the rows of each step, with NaN where they would reveal a small cohort; shape (slots, steps)."""
        rows = np.rint(total[_ROWS])
        if self.is_noisy:
            # No query with a noisy census leaves rows out, so these counts are pure noise.
            rows[:, self.flow.reason_positions] = 0
            rows[:, READ] = rows[:, 1:].sum(axis=1)
            return rows

        for slot in range(self.slots):
            counts = RowCounts(rows[slot], np.rint(total[_PEOPLE][slot]))
            withheld_by_sites = total[_WITHHELD][slot] > 0.5
            rows[slot, withheld_by_sites | self.flow.find_withheld(counts, rules)] = np.nan
        return rows

    def build_accounting(self, total: Sums, rules: Criteria, sites: int) -> Accounting:
        """Return the accounting, from the sums of this many sites. It has the people even if it withholds the rows."""
        diagram = self.read_diagram(total, rules)

        excluded = []
        left_out = []
        for step in diagram.steps:
            rows = _add_slots(step.rows)
            if step.criteria and (rows != 0 or rules.min_rows <= 1):
                excluded.append(Exclusion(step.criteria[0], rows, step.criteria[1:], step.reasons))
            elif rows != 0:
                left_out.append(Exclusion(step.reasons[0], rows, further_reasons=step.reasons[1:]))

        people = round(total[_PEOPLE][:, USED].sum())
        has_repeated_people = people < round(total[_ROWS][:, USED].sum())
        return Accounting(
            rows_read=_add_slots(diagram.read),
            excluded=excluded,
            left_out=left_out,
            rows_used=_add_slots(diagram.used),
            people_used=people if has_repeated_people else UNSET,
            sites=sites,
            contributing_sites=round(total[_CONTRIBUTES].item()),
            absent_labels=list_absent_labels(self.labels, total[_ABSENT_LABELS]),
            coding_doubts=self.coding.list_doubts(total),
            approximate="read" if diagram.is_read_approximate else "",
        )


def _add_slots(counts: Array) -> int | None:
    """Return the total of a count; None if a slot withholds it."""
    total = counts.sum()
    return None if np.isnan(total) else int(total)


def withhold_totals(accounting: Accounting) -> Accounting:
    """Return the accounting without the rows used, and without the rows read, from which they would follow."""
    return replace(accounting, rows_read=None, rows_used=None)


def withhold_counts(accounting: Accounting) -> Accounting:
    """Return the accounting without any count. If a site withheld sums, the counts describe other rows than the answer."""
    excluded = [replace(step, rows=None) for step in accounting.excluded]
    return replace(withhold_totals(accounting), excluded=excluded, left_out=[], contributing_sites=None)
