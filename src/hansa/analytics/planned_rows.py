"""The rows that a query will use, found before it runs, so that a node can compare them with those of earlier queries."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator

import numpy as np
from msgspec.structs import replace

from hansa.analytics.compound.groups import ByGroup
from hansa.analytics.compound.query import CompoundQuery
from hansa.analytics.compound.selected import Selected
from hansa.analytics.compound.weighted import Weighted, read_weights
from hansa.analytics.factors.labels import encode_levels
from hansa.analytics.factors.query import FactorQuery
from hansa.analytics.multilevel.meta_analysis import MetaAnalysis
from hansa.analytics.multilevel.site_covariates import CovariateSurvey, omit_covariates
from hansa.analytics.query import Query, get_weights
from hansa.analytics.row_selection import RowSelection
from hansa.analytics.studies.study import Study
from hansa.analytics.table import Label, Table
from hansa.core.disclosure.row_sets import RowSet
from hansa.core.examples import Shard
from hansa.core.tensor import Array
from hansa.errors import HansaError


def list_row_sets(query: Query, shard: Shard, by: tuple[str, ...] = (), weights: str = "") -> Iterator[RowSet]:
    """Yield the rows of each plain query in ``query``, given the groups and weights of the queries around it."""
    query = query.resolve()
    if not isinstance(query, CompoundQuery):
        # A part that fails here either fails in the run too, or reads the predictions of a model that is listed itself.
        with contextlib.suppress(HansaError):
            yield _find_row_set(query, shard, by, weights)
        return

    if isinstance(query, Selected):
        yield from _list_selected_row_sets(query, shard, by, weights)
        return

    if isinstance(query, ByGroup):
        by = (*by, query.column)
    elif isinstance(query, Weighted):
        weights = query.column
    elif isinstance(query, MetaAnalysis):
        with contextlib.suppress(HansaError):
            yield from _list_second_fit(query, shard, by, weights)
    elif isinstance(query, Study):
        shard = replace(shard, table=query.add_placeholders(Table(shard)).to_typed())

    for stage in query.list_stages():
        for part in stage:
            yield from list_row_sets(part, shard, by, weights)


def _list_selected_row_sets(query: Selected, shard: Shard, by: tuple[str, ...], weights: str) -> Iterator[RowSet]:
    """Yield the row sets of a query with ``where``, which are subsets of a narrower cohort."""
    table = Table(shard)
    is_selected = query.find_rows(table)
    narrowed = replace(shard, table=table.to_typed().narrow_cohort(query.criterion.name, is_selected))

    for row_set in list_row_sets(query.query, narrowed, by, weights):
        yield dataclasses.replace(row_set, criteria=((query.criterion.expression.text, is_selected), *row_set.criteria))


def _list_second_fit(query: MetaAnalysis, shard: Shard, by: tuple[str, ...], weights: str) -> Iterator[RowSet]:
    """Yield the rows of this site's model without the covariates that it lacks, if it lacks any."""
    table = Table(shard)
    survey = CovariateSurvey.of(query.site_model)
    omitted = survey.list_lacking(table)
    model = omit_covariates(query.site_model, omitted)
    if omitted and model is not None:
        yield from list_row_sets(model, shard, by, weights)


def _find_row_set(query: Query, shard: Shard, by: tuple[str, ...], weights: str) -> RowSet:
    table = Table(shard)
    empty = table.without_rows()
    query.check(empty)
    columns = frozenset(empty.reading.columns) - {table.to_typed().weight}

    has_weight = (read_weights(table, weights) if weights else get_weights(table)) > 0
    is_used, factors = _apply_filters(query, table)
    rows = is_used & has_weight
    for name in by:
        rows &= table.read_column(name).valid

    # A complete row with listed levels that is still not used lies outside the domain of a formula.
    is_complete = np.all([table.read_column(name).valid for name in columns], axis=0)
    selected = has_weight & _find_listed(query, table, is_used) & (is_used | ~is_complete)
    return RowSet(columns, rows, selected, (*by, *factors), weights)


def _apply_filters(query: Query, table: Table) -> tuple[Array, tuple[str, ...]]:
    """Return the mask of the rows that a query keeps, and its categorical columns."""
    if isinstance(query, FactorQuery):
        return query.preview_rows(table)

    selection = query.select_rows(query.first()) or RowSelection()
    return selection.apply_filters(table), ()


def _find_listed(query: Query, table: Table, is_used: Array) -> Array:
    """Return the mask of the rows that are not left out for a level which the plan does not list."""
    labels: dict[str, list[Label]] = {}
    for name, label in query.list_labels():
        labels.setdefault(name, []).append(label)

    is_listed = np.ones(len(table), bool)
    for name, levels in labels.items():
        is_other = table.read_column(name).valid & (encode_levels(table, name, list(dict.fromkeys(levels))) < 0)
        if not (is_other & is_used).any():  # other labels, such as that of an event, select no rows
            is_listed &= ~is_other
    return is_listed
