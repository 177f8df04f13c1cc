"""The view of a party's table that a part of a compound query gets: further columns, other weights, and some of the rows."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from hansa.analytics.compound.query import Part
from hansa.analytics.compound.weighted import read_weights
from hansa.analytics.rounds.party import PartyRows
from hansa.analytics.table import WEIGHT, Table
from hansa.core.table import StudyOutline
from hansa.core.table import Table as TypedTable
from hansa.core.tensor import Array


def make_view(data: PartyRows, part: Part, study: StudyOutline) -> PartyRows:
    """Return the data as a part sees it. ``study`` is the outline that holds for ``data``."""
    for name, compute in part.columns.items():
        values, data = _read(data, compute, study)
        data = _replace_table(data, Table(data.shard).to_typed().with_derived_column(name, values))

    if part.weights is not None:
        weights, data = _read(data, partial(read_weights, name=part.weights), study)
        data = _replace_table(data, Table(data.shard).to_typed().with_weights(WEIGHT, weights))

    if part.rows is not None:
        is_selected, data = _read(data, part.rows, study)
        data = _replace_table(data, Table(data.shard).to_typed().narrow_cohort(part.rows_label, is_selected))

    return data


def _read(data: PartyRows, compute: Callable[[Table], Array], study: StudyOutline) -> tuple[Array, PartyRows]:
    """Return what a function computes from the table, and the data with the record of the columns that it has read."""
    table = Table(data.shard, position=data.position, study=study, site=data.site)
    values = compute(table)
    names_read = data.names_read | table.reading.columns
    return values, dataclasses.replace(data, columns_read=data.list_columns_read(table), names_read=names_read)


def _replace_table(data: PartyRows, table: TypedTable) -> PartyRows:
    return dataclasses.replace(data, shard=replace(data.shard, table=table))
