"""Computes the variables of :mod:`hansa.core.study.links`.

A result depends only on its main row and on that person's linked rows, whatever their order, so differential privacy per
person covers it. Its type and every error depend on whole columns, and never on the rows that a plan selects.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Final, NamedTuple

import numpy as np

from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.expressions import Expression, evaluate, evaluate_condition, find_problems
from hansa.core.study.definitions import Definition
from hansa.core.study.links import Link
from hansa.core.table import Column, ColumnError, Table
from hansa.core.tensor import Array
from hansa.errors import nearest

_DECIMALS: Final = 9
"""Differences of times are rounded, so that the age 1.1 lies within 0.1 of the age 1."""


class _Events(NamedTuple):
    """Rows of a linked table: their indices among the selected rows, their persons, and their times if a link has any."""

    rows: Array
    persons: Array
    times: Array | None

    def select(self, mask: Array) -> _Events:
        if mask.all():
            return self
        indices = np.flatnonzero(mask)
        return _Events(self.rows[indices], self.persons[indices], None if self.times is None else self.times[indices])


def read_linked_tables(variables: Sequence[Definition], table: Table) -> None:
    """Read each linked table once, with the columns that any of the variables needs.

    Raises:
        ColumnError: the site does not offer a table or a column.
    """
    links = {variable.name: variable.link for variable in variables if variable.link}
    for name, link in links.items():
        if link.table not in table.linked:
            hint = nearest(link.table, table.linked) if table.linked else "bind it under tables, beside person"
            raise ColumnError(
                f"the variable '{name}' reads the table '{link.table}', which the site does not link", hint
            )

        needed = [column for other in links.values() if other.table == link.table for column in other.columns]
        rows = table.linked[link.table].read(needed)
        for column in link.columns:
            if rows.resolve(column) not in rows:
                raise ColumnError(
                    f"the variable '{name}' reads the column '{column}', which the table '{link.table}' does not offer",
                    (link.where and link.where.suggest_quotes(column)) or nearest(column, rows.names),
                )


def evaluate_link(name: str, link: Link, table: Table, around: Column | None) -> Column:
    """Return a linked variable for all rows of the main table's source, given the values of its ``around``.

    Raises:
        DataError: a column has the wrong type, or the linked table cannot be used.
    """
    # A review and a run apply the same study several times.
    results = table.linked[link.table].results
    key = (link, None if around is None else (around.kind, sha256(around.to_float64().tobytes()).digest()))
    if key not in results:
        with np.errstate(all="ignore"):
            results[key] = _compute(name, link, table, around)
    return results[key]


def find_link_problems(link: Link, table: Table) -> list[str]:
    """Do as :func:`~hansa.core.expressions.find_problems` does, for the expressions that read the linked table."""
    rows = table.linked[link.table].read(link.columns)
    selected = select_linked_rows(link, rows)

    problems = []
    if link.where:
        problems += find_problems(link.where, lambda name: rows[rows.resolve(name)], is_condition=True)
    if not len(selected):
        return problems or [f"no row of '{link.table}' meets {link.where}"]

    for expression in filter(None, (link.value, link.time)):
        problems += find_problems(expression, lambda name: selected[selected.resolve(name)])
    return problems


def _compute(name: str, link: Link, table: Table, around: Column | None) -> Column:
    linked = table.linked[link.table]
    rows = linked.read(link.columns)
    selected = select_linked_rows(link, rows)
    value = _evaluate(link.value, selected, as_number=link.take == "mean")
    time = _evaluate(link.time, selected, as_number=True)
    if around is not None:
        around = around.to_codes()

    untyped = table.absent | table.untyped
    is_untyped = link.around is not None and not untyped.isdisjoint(map(table.resolve, link.around.columns))
    _check_types(name, link, value, time, None if is_untyped or not len(rows) else around)

    persons = linked.require_single_rows() if link.take == "only" else selected.persons
    assert persons is not None
    is_usable = persons != UNIDENTIFIED
    for column in (value, time):
        if column is not None:
            is_usable &= column.valid
    events = _Events(
        np.arange(len(selected)), persons, None if time is None else np.asarray(time.values, float)
    ).select(is_usable)

    main_persons = linked.main_persons
    is_defined = main_persons != UNIDENTIFIED
    if around is None:
        by_person = _summarize(link, events, int(main_persons.max()) + 1, value, distances=None)
        return _make_column(link, by_person[main_persons], is_defined, value)

    is_defined &= around.valid
    origins = around.to_float64()
    summaries = np.full(len(main_persons), np.nan)
    for main_rows, paired in _pair_with_main_rows(events, main_persons, is_defined):
        in_window, distances = _apply_window(link, paired, origins[main_rows], are_dates=around.kind == "date")
        summaries[main_rows] = _summarize(link, in_window, len(main_rows), value, distances)
    return _make_column(link, summaries, is_defined, value)


def select_linked_rows(link: Link, rows: Table) -> Table:
    """Return the rows of a linked table that meet a link's ``where``."""
    if link.where is None:
        return rows
    return rows.take(np.flatnonzero(evaluate_condition(link.where, lambda name: rows[rows.resolve(name)], len(rows))))


def _evaluate(expression: Expression | None, selected: Table, *, as_number: bool) -> Column | None:
    if expression is None:
        return None

    # A column keeps its type even if none of the selected rows has a value.
    all_rows = selected.take_all()
    typed = [name for name in expression.columns if all_rows[all_rows.resolve(name)].valid.any()]
    column = evaluate(expression, lambda name: selected[selected.resolve(name)], len(selected), variables=typed)
    return column.to_codes() if as_number else column


def _check_types(name: str, link: Link, value: Column | None, time: Column | None, around: Column | None) -> None:
    subject = f"the variable '{name}' of the table '{link.table}'"
    remedy = "convert it with CAST, or in the site's column mapping"

    for setting, column in (("value", value if link.take == "mean" else None), ("time", time), ("around", around)):
        if column is not None and column.kind == "string":
            raise ColumnError(
                f"{subject} needs dates or numbers as {setting}, but {getattr(link, setting)} is text", remedy
            )

    if time is None or around is None:
        return
    if (time.kind == "date") != (around.kind == "date"):
        raise ColumnError(
            f"{subject} compares {link.time} with {link.around}, but only one of them holds dates", remedy
        )
    if time.kind == "date" and link.window and (np.floor(link.window) != link.window).any():
        raise ColumnError(f"{subject} has a window of calendar days", "write its bounds as whole numbers")


def _pair_with_main_rows(events: _Events, main_persons: Array, is_defined: Array) -> Iterator[tuple[Array, _Events]]:
    """Yield everyone's first main row, then their second and so on, with the events whose persons index those rows.

    A join would hold all pairs of a person's main rows and events in memory at once.
    """
    rows = np.flatnonzero(is_defined)
    rows = rows[np.argsort(main_persons[rows], kind="stable")]
    counts = np.bincount(main_persons[rows], minlength=main_persons.max() + 1)
    starts = np.cumsum(counts) - counts

    for rank in range(counts.max()):
        remains = counts > rank
        positions = np.where(remains, np.cumsum(remains) - 1, -1).take(events.persons)
        events = events._replace(persons=positions).select(positions >= 0)
        counts = counts[remains]
        starts = starts[remains]
        yield rows[starts + rank], events


def _apply_window(link: Link, events: _Events, origins: Array, *, are_dates: bool) -> tuple[_Events, Array | None]:
    """Return the events in the window around each person's origin, and their distances if the nearest one is taken."""

    def subtract(events: _Events, *, in_days: bool) -> Array:
        assert events.times is not None
        if in_days:
            return np.asarray(np.floor(events.times) - np.floor(origins).take(events.persons))
        return np.asarray(np.round(events.times - origins[events.persons], _DECIMALS))

    if link.window is not None:
        low, high = link.window
        offsets = subtract(events, in_days=are_dates)
        events = events.select((low <= offsets) & (offsets <= high))
    if link.take != "nearest":
        return events, None

    offsets = subtract(events, in_days=False)
    if are_dates:  # a date stands for its whole day, and not for midnight
        assert events.times is not None
        has_date = (np.floor(events.times) == events.times) | (np.floor(origins) == origins)[events.persons]
        offsets = np.where(has_date, subtract(events, in_days=True), offsets)
    return events, np.abs(offsets)


def _summarize(link: Link, events: _Events, size: int, value: Column | None, distances: Array | None) -> Array:
    """Return for each of ``size`` persons the count, the mean, or the index of the row that is taken; NaN for none."""
    if value is None or link.take in ("count", "exists"):
        counts = np.bincount(events.persons, minlength=size)
        return np.minimum(counts, 1) if link.take == "exists" else counts

    values = value.to_codes().values[events.rows]  # labels must not break ties in another order than their codes
    if link.take == "mean":
        order = np.argsort(values)  # a floating-point sum depends on the order of its terms
        sums = np.bincount(events.persons[order], values[order], size)
        return np.asarray(sums / np.bincount(events.persons, minlength=size))

    # Each key breaks the ties that the previous ones leave.
    times = -events.times if events.times is not None and link.take == "last" else events.times
    candidates = np.arange(len(values))
    for key in (distances, times, values):
        if key is not None:
            candidates = candidates[_is_smallest(key[candidates], events.persons[candidates], size)]

    taken = np.full(size, np.nan)
    taken[events.persons[candidates]] = events.rows[candidates]
    return taken


def _is_smallest(keys: Array, persons: Array, size: int) -> Array:
    smallest = np.full(size, np.fmax.reduce(keys, initial=0), keys.dtype)
    np.minimum.at(smallest, persons, keys)
    return np.asarray(keys == smallest[persons])


def _make_column(link: Link, summaries: Array, is_defined: Array, value: Column | None) -> Column:
    valid = is_defined & np.isfinite(summaries)
    summaries = np.where(valid, summaries, 0)
    if value is None or link.take in ("count", "exists"):
        return Column("integer", summaries.astype(np.int64), valid)
    if link.take == "mean":
        return replace(
            value, kind="date" if value.kind == "date" else "real", values=summaries, valid=valid, labelled=None
        )

    if not len(value):
        return replace(value, values=np.zeros(len(valid), value.values.dtype), valid=valid, labelled=None)
    return replace(value.take(summaries.astype(np.intp)), valid=valid)
