"""Declarations of supports that several queries share; see :meth:`hansa.analytics.Query.supports`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, final

import numpy as np

from hansa.analytics.disclosure.leverage_checks import Leverage
from hansa.analytics.query import Query, Sums, get_suppressed
from hansa.analytics.table import Table
from hansa.core.disclosure import Cells, Combinations, Steps, Subset, Support, Variation
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.tensor import Array

_MAX_COMPARED_MEANS: Final = 200
"""The Gram matrix grows with the square of the columns, so wider tables of means go without it."""


def read_variables(table: Table, names: Sequence[str], complete: bool = False) -> Array:
    """Return columns with NaN wherever a query leaves a row out.

    It does so for a missing value or a weight of zero, and with ``complete`` in all columns of a row that lacks a value.
    """
    values = table.columns(names)
    weights = table.weights
    if weights is not None:
        values[weights == 0] = np.nan
    if complete:
        values[np.isnan(values).any(axis=1)] = np.nan
    return values


def find_counted_values(table: Table, names: Sequence[str]) -> Array:
    """Return the mask of the values that are not missing, in rows with a positive weight; shape (rows, len(names))."""
    has_number = table.find_numbers(names)
    weights = table.weights
    if weights is None:
        return has_number

    is_counted: Array = has_number & (weights > 0)[:, None]
    return is_counted


def find_complete_rows(table: Table, names: Sequence[str]) -> Array:
    """Return the mask of the rows with a positive weight and a value in every named column."""
    return np.asarray(find_counted_values(table, names).all(axis=1))


def declare_values(name: str, columns: Sequence[str], covers: tuple[str, ...]) -> Support[Table]:
    """Return the support of sums over each column's non-missing values; ``name`` is the sum that counts them."""
    return Cells[Table](
        name,
        (len(columns),),
        partial(find_counted_values, names=columns),
        covers=covers,
        are_categories=False,
        is_fixed=True,
    )


def declare_complete_rows(columns: Sequence[str], *, parameters: int, min_local_rows: int = 1) -> Support[Table]:
    """Return the support of sums over the complete rows. The other arguments are those of a ``Subset``."""
    rows = partial(find_complete_rows, names=columns)
    return Subset("rows", rows, parameters=parameters, min_local_rows=min_local_rows, is_fixed=True)


def declare_products(
    labels: Sequence[str],
    values: Callable[[Table], Array],
    *,
    design: slice = slice(None),
    has_only_means: bool = False,
) -> list[Support[Table]]:
    """Return the supports of sums that relate variables to each other, such as covariances.

    Neither one variable nor a combination of them may single out a few rows, whose other values the sums would reveal.
    Hat values find one person in any columns, and the counts find up to ``min_rows - 1`` people in flags and codes.

    Args:
        labels, values, has_only_means: as in :class:`~hansa.analytics.disclosure.leverage_checks.Leverage`.
        design: the variables whose leverages are checked, which are all but a model's outcome.
    """
    supports: list[Support[Table]] = [
        Variation("variation", labels, values, is_fixed=True),
        Combinations("combinations", labels, values, is_fixed=True),
    ]
    if labels[design]:
        supports.append(
            Leverage("leverage", labels[design], lambda table: values(table)[:, design], has_only_means=has_only_means)
        )
    return supports


def declare_means(labels: Sequence[str], values: Callable[[Table], Array], screen: str = "") -> list[Support[Table]]:
    """Return the supports of the means of several variables, whose differences must not be one person's value.

    ``screen`` names the query's own ``Variation`` of these variables, if it has one.
    """
    if not 2 <= len(labels) <= _MAX_COMPARED_MEANS:
        return []

    leverage = Leverage("leverage", labels, values, has_only_means=True, screen=screen or "rare means")
    if screen:
        return [leverage]

    rare = Variation(leverage.screen, labels, values, is_required=False, guards_inference=True)
    return [rare, leverage]


def declare_clustered_rows(
    columns: Sequence[str], *, parameters: int, has_only_means: bool = False
) -> list[Support[Table]]:
    """Return the supports of a clustering of the complete rows, other than its clusters."""
    values = partial(read_variables, names=columns, complete=True)
    supports = [
        declare_complete_rows(columns, parameters=parameters),
        *declare_products(columns, values, has_only_means=has_only_means),
    ]
    return [replace(support, guards_inference=True) for support in supports]


def list_indicators(query: Query) -> list[str]:
    """Return the column names of a query that have the form ``COLUMN=CATEGORY``."""
    return [name for name in get_query_facts(query).analysed_columns if "=" in name]


def declare_indicators(names: Sequence[str]) -> list[Support[Table]]:
    """Return the support of the indicators ``COLUMN=CATEGORY`` that a query names; none if it names none.

    An indicator is a subset that the plan chooses, whatever the query then does with it. So every query gets this support
    in addition to its own, and none can forget it.
    """

    def read_indicators(table: Table) -> Array:
        values = np.full((len(table), len(names)), np.nan)
        for index, name in enumerate(names):
            if table.read_column(name).kind != "string":  # the name of a stored column may contain "=" too
                values[:, index] = read_variables(table, [name])[:, 0]
        return values

    if not names:
        return []
    return [Variation("indicators", names, read_indicators, is_fixed=True, guards_inference=True)]


@final
@dataclass(frozen=True)
class QuantileSpacing:
    """The rule that nodes apply to quantiles: ``min_rows`` people lie between any two, and above each.

    A quantile is one row's value, so a dense list of quantiles would be the sorted column.

    Args:
        levels: the quantile levels, in the query's order.
        quantiles: the quantiles that the search found, shape (columns, levels).
    """

    levels: Sequence[float]
    quantiles: Array

    def declare(self, values: Callable[[Table], Array]) -> list[Support[Table]]:
        """Return the supports, given a function that reads the columns on the quantiles' scale."""
        n_columns, n_levels = self.quantiles.shape
        increasing = self.quantiles[:, self._order]

        def find_intervals(table: Table) -> Array:
            columns = []
            for index, column in enumerate(values(table).T):
                intervals = np.searchsorted(increasing[index], column)  # NaN sorts after every quantile
                columns.append(np.where(intervals < n_levels, index * n_levels + intervals, -1))
            return np.column_stack(columns)

        def find_upper_tails(table: Table) -> Array:
            if table.persons is None:  # the query itself counts the rows, with far less memory
                return np.full(len(table), -1)
            is_above: Array = values(table)[:, :, None] >= self.quantiles
            return is_above.reshape(len(table), self.quantiles.size)

        return [
            Steps("intervals", (n_columns, n_levels), find_intervals, keeps_empty=True, guards_inference=True),
            Cells("upper tails", (n_columns, n_levels), find_upper_tails, are_categories=False, guards_inference=True),
        ]

    def find_suppressed(self, total: Sums) -> Array:
        """Return the mask of the quantiles that the rule suppresses, shape (columns, levels)."""
        is_too_close = np.empty(self.quantiles.shape, bool)
        is_too_close[:, self._order] = get_suppressed(total, "intervals", self.quantiles.shape)
        is_suppressed: Array = is_too_close | get_suppressed(total, "upper tails", self.quantiles.shape)
        return is_suppressed

    def describe(self, total: Sums, is_visible: Array) -> list[str]:
        """Return a remark if the rule suppresses a quantile that ``is_visible`` otherwise."""
        if (self.find_suppressed(total) & is_visible).any():
            return ["Only quantiles that are at least min_rows rows apart are shown."]
        return []

    @property
    def _order(self) -> Array:
        return np.argsort(self.levels, kind="stable")
