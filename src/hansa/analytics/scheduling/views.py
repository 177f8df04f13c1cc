"""The view of a party's table that a part of a compound query gets: further columns, other weights, and some of the rows.

A compound query runs other queries as its *parts*, such as one for each group or fold. A part may be compound itself, so it is
identified by its *path*, the names of the parts that lead to it. Its view is built by applying each of them in turn.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, TypeAlias, final

from msgspec.structs import replace

from hansa.analytics import row_cache
from hansa.analytics.compound.query import Part
from hansa.analytics.compound.weighted import read_weights
from hansa.analytics.rounds.party import PartyRows
from hansa.analytics.scheduling.parts import PartName, ResolvedPart
from hansa.analytics.table import WEIGHT, Table
from hansa.core.table import StudyOutline
from hansa.core.table import Table as TypedTable
from hansa.core.tensor import Array

PartPath: TypeAlias = tuple[PartName, ...]

_MAX_BYTES: Final = 128 * 2**20
_MIN_VIEWS: Final = 4
"""This many views are kept whatever their size, so that a few large models are as fast together as they are alone."""
_BYTES_PER_ROW: Final = 32
"""An estimate for a view itself, which has the indices of its rows and a derived column or two."""


@final
class ViewCache:
    """The views of one party's running parts, which it keeps from one exchange to the next while there is room.

    What a query remembers, such as its design matrix, is attached to its view; see :mod:`hansa.analytics.row_cache`. So
    the parts do not evict each other's entries, and those of a part go when it ends.
    """

    def __init__(self) -> None:
        # The views are valid only for this table, and for this query, position among the parties and output checker.
        self._table: TypedTable | None = None
        self._context: object = None

        self._views: dict[PartPath, PartyRows] = {}
        self._sizes: dict[PartPath, int] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return ViewCache, ()  # a worker process builds its own views

    def retain(self, query: object, data: PartyRows, paths: Collection[PartPath]) -> None:
        """Drop all views but those of these parts of this query, on this party's current rows."""
        context = (query, data.position, data.shard.output_checker)
        is_current = data.shard.table is self._table and context == self._context
        self._table = data.shard.table
        self._context = context

        self._views = {path: view for path, view in self._views.items() if is_current and path in paths}
        self._sizes = {path: self._sizes[path] for path in self._views}

    @contextmanager
    def open(
        self, data: PartyRows, study: StudyOutline, path: PartPath, parts: Sequence[ResolvedPart]
    ) -> Iterator[PartyRows]:
        """Yield a part's view, from the cache or newly built, and keep it afterwards if there is room.

        Args:
            data: the party's whole data.
            study: the outline of the criteria and variables that have been applied to ``data``.
            path: the part's path, which is its key in the cache.
            parts: the parts along that path, outermost first.
        """
        # The view leaves the cache while it is in use. The query may attach more to it, so it is measured again afterwards.
        self._sizes.pop(path, None)
        view = self._views.pop(path, None)
        if view is None:
            view = data
            for part, setup in parts:
                view = make_view(view, part, study)
                study = setup.study

            # The row cache is keyed by the table object, so even a part that changes nothing needs an object of its own.
            if view.shard.table is not None:
                view = _replace_table(view, copy.copy(view.shard.table))

        yield dataclasses.replace(view, key=data.key)  # a cached view has the footprint key of an earlier exchange

        table = view.shard.table

        # Without a table object, `retain` cannot tell whether the rows have changed.
        if table is None or self._table is None:
            return

        size = row_cache.count_bytes(table) + _BYTES_PER_ROW * len(self._table)
        if len(self._views) < _MIN_VIEWS or sum(self._sizes.values()) + size <= _MAX_BYTES:
            self._views[path] = view
            self._sizes[path] = size


def make_view(data: PartyRows, part: Part, study: StudyOutline) -> PartyRows:
    """Return the data with one part's columns added, its weights applied and its rows selected, in that order.

    ``study`` is the outline of the criteria and variables that have already been applied to ``data``.
    """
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
    """Return what a function computes from the table, and the data with the record of the columns that it has read.

    The site's policy must also allow the columns that only shape a view, so the view carries that record.
    """
    table = Table(data.shard, position=data.position, study=study, site=data.site)
    values = compute(table)
    names_read = data.names_read | table.reading.columns
    return values, dataclasses.replace(data, columns_read=data.list_columns_read(table), names_read=names_read)


def _replace_table(data: PartyRows, table: TypedTable) -> PartyRows:
    return dataclasses.replace(data, shard=replace(data.shard, table=table))
