"""What the output checker judges of a survival analysis's events, entry times and strata.

Strata let a plan choose which rows are compared. If a covariate is constant within the strata except for one row, the
whole result rests on that row, although the covariate varies widely in the table.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from hansa.analytics.disclosure.declarations import read_variables
from hansa.analytics.disclosure.leverage_checks import Leverage
from hansa.analytics.factors.labels import encode_levels
from hansa.analytics.factors.query import Design
from hansa.analytics.formulas.supports import WITHIN_STRATUM
from hansa.analytics.inference import risk_sets
from hansa.analytics.inference.follow_up import FollowUp, FollowUpColumns
from hansa.analytics.table import Table
from hansa.core.disclosure import Cells, Combinations, Subset, Support, Variation
from hansa.core.tensor import Array


class CoveredRows(NamedTuple):
    """The rows that a query covers: their mask in the table, their follow-up, and the covariates that it compares."""

    mask: Array
    follow_up: FollowUp
    x: Array

    def spread(self, values: Array, fill: float) -> Array:
        """Return an array with an entry for each row of the table: ``values`` for these rows, and ``fill`` for the rest."""
        spread = np.full((len(self.mask), *values.shape[1:]), fill, values.dtype)
        spread[self.mask] = values
        return spread


def declare_events(read: Callable[[Table], CoveredRows]) -> Support[Table]:
    """Return the support of the events among the rows that ``read`` returns."""

    def find_events(table: Table) -> Array:
        covered = read(table)
        return covered.spread(covered.follow_up.died, False)

    return Subset("events", find_events, description="rows with the event", is_fixed=True, guards_inference=True)


def declare_follow_up(
    columns: FollowUpColumns, design: Design, labels: Sequence[str], read: Callable[[Table], CoveredRows]
) -> list[Support[Table]]:
    """Return the supports of the entry times and of the strata; none if the query has neither.

    Args:
        columns, design: the query's settings, and the levels of its factors.
        labels: the names of the covariates.
        read: returns the rows that the query covers.
    """
    supports: list[Support[Table]] = []
    if columns.entry is not None:
        # An entry time that only a few rows have would test whether they leave before it.
        names = [columns.entry]
        read_entry = partial(read_variables, names=names)
        supports.append(Variation("entry", names, read_entry, may_be_flags=False, is_fixed=True, guards_inference=True))

    if columns.is_by_site:
        supports += _declare_local_strata(labels, read)
    elif columns.strata:
        supports += _declare_pooled_strata(columns, design, labels, read)
    return supports


def _declare_local_strata(labels: Sequence[str], read: Callable[[Table], CoveredRows]) -> list[Support[Table]]:
    def find_compared_events(table: Table) -> Array:
        covered = read(table)
        _, is_compared_event = risk_sets.find_compared_rows(covered.follow_up)
        return covered.spread(is_compared_event, False)

    def read_deviations(table: Table) -> Array:
        covered = read(table)
        is_compared, _ = risk_sets.find_compared_rows(covered.follow_up)

        # The deviations of a flag are -1, 0 and 1. Adding 1 makes them codes, whose combinations the checker searches.
        deviations = np.full(covered.x.shape, np.nan)
        deviations[is_compared] = 1 + _subtract_medians(covered.x[is_compared], covered.follow_up.stratum[is_compared])
        return covered.spread(deviations, np.nan)

    labels = [label + WITHIN_STRATUM for label in labels]
    return [
        Subset("compared events", find_compared_events, description="events within the strata", is_fixed=True),
        Variation("variation within strata", labels, read_deviations, is_fixed=True, guards_inference=True),
        Combinations("combinations within strata", labels, read_deviations, is_fixed=True, guards_inference=True),
        Leverage("leverage within strata", labels, read_deviations),
    ]


def _subtract_medians(x: Array, strata: Array) -> Array:
    """Subtract each column's lower median in each stratum, which is the common value if nearly all rows share one."""
    _, stratum_of_row, sizes = np.unique(strata, return_inverse=True, return_counts=True)
    middles = sizes.cumsum() - sizes + (sizes - 1) // 2

    deviations = np.empty(x.shape)
    for index, column in enumerate(x.T):
        medians = column[np.lexsort((column, strata))][middles]
        deviations[:, index] = column - medians[stratum_of_row]
    return deviations


def _declare_pooled_strata(
    columns: FollowUpColumns, design: Design, labels: Sequence[str], read: Callable[[Table], CoveredRows]
) -> list[Support[Table]]:
    def find_event_strata(table: Table) -> Array:
        covered = read(table)
        return covered.spread(np.where(covered.follow_up.died, covered.follow_up.stratum, -1), -1)

    def read_with_indicators(table: Table) -> Array:
        covered = read(table)
        blocks = [covered.spread(covered.x, np.nan)]
        for name in columns.strata:
            levels = design.levels[name]
            blocks.append(encode_levels(table, name, levels)[:, None] == np.arange(1, len(levels)))
        return np.hstack(blocks)

    indicator_labels = [name for name in columns.strata for _ in design.levels[name][1:]]
    return [
        Cells(
            "events per stratum",
            (columns.count_pooled_strata(design),),
            find_event_strata,
            are_categories=False,
            is_required=True,
            is_fixed=True,
            guards_inference=True,
        ),
        Combinations(
            "combinations with strata",
            [*labels, *indicator_labels],
            read_with_indicators,
            is_fixed=True,
            guards_inference=True,
        ),
    ]
