"""The attrition table of a plan's cohort: the rows that remain after each criterion."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.accounting.count_cells import set_counts
from hansa.analytics.accounting.merged_steps import Diagram
from hansa.analytics.noise import Noise, add_uncertainty
from hansa.analytics.options import Groupable
from hansa.analytics.query import Answer, State, Sums
from hansa.analytics.row_selection import RowSelection
from hansa.analytics.table import SITE, Table
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Counts, Support
from hansa.errors import RunError

_ALL_ROWS: Final = "all records"
_TOTAL: Final = "total"


@final
@dataclass(frozen=True)
class Attrition(Groupable):
    """The attrition table: the rows that the sites read, and those that remain after each criterion of the plan's cohort.

    It has no sums of its own. :class:`~hansa.analytics.Analysis` counts the rows as it does for every query, and this one shows
    the counts as a table. Sample weights play no part. A criterion that excludes fewer than ``min_rows`` people, in any
    column, shares a line with its neighbour.

    Args:
        by_site: whether to add a column for each site. Every site's policy must then set ``per_site_output = true``.
    """

    by_site: bool = False

    supports_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of the counts to one row, which is either in the cohort or excluded by one criterion."""
        return 1.0

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {}

    def supports(self, state: State) -> Sequence[Support[Table]]:
        return [Counts("attrition")]

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection()

    def sums(self, table: Table, state: State) -> Sums:
        if self.by_site:
            table.read_column(SITE)  # this makes the party check its permission
        return {}

    def next(self, state: State, total: Sums) -> Answer:
        """Raise, because :class:`~hansa.analytics.Analysis` calls :meth:`tabulate` instead."""
        raise RunError("Attrition has no sums of its own", remedy="run it in an Analysis")

    def tabulate(self, diagram: Diagram, sites: Sequence[str], noise: Noise | None = None) -> Answer:
        """Return the attrition table.

        Args:
            diagram: the counts.
            sites: the names of the sites that answered. With ``by_site``, each has a slot.
            noise: the DP noise on each count, if any.
        """
        steps = [step for step in diagram.steps if step.criteria]
        labels = [_ALL_ROWS, *(" and ".join(step.criteria) for step in steps)]

        # The rows before the first step and after each, with NaN from a withheld count on; shape (lines, slots).
        by_slot = diagram.read - np.cumsum([np.zeros(len(diagram.read)), *(step.rows for step in steps)], axis=0)

        columns = {}
        if self.by_site:
            columns = {name: by_slot[:, slot].tolist() for slot, name in enumerate(sites)}

        total_name = f"{_TOTAL} of all sites" if _TOTAL in columns else _TOTAL
        columns[total_name] = by_slot.sum(axis=1).tolist()
        answer = Answer.of(labels, columns, kind="attrition")
        if diagram.is_read_approximate:
            read = {(0, name): int(column[0]) for name, column in columns.items() if not np.isnan(column[0])}
            answer = set_counts(answer, read)
        if noise is None:
            return answer

        # The rows that remain are the sum of the noisy counts of the cohort and of each later criterion.
        terms = np.arange(len(answer.rows), 0, -1)
        estimates = {name: noise.estimate_counts(np.array(remaining), terms) for name, remaining in columns.items()}
        estimates[total_name] = noise.estimate_counts(np.array(columns[total_name]), terms * len(diagram.read))
        return add_uncertainty(answer, estimates)
