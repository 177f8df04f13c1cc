"""Small tables from Python lists, and the result of an expression on them."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

import numpy as np

from hansa.core.expressions import Expression, evaluate, parse_expression
from hansa.core.table import Column, Table

EPOCH = datetime(1970, 1, 1)


def make_column(cells: Sequence[Any] | Column) -> Column:
    """Build a column whose kind follows from its cells. Missing rows hold junk, as they may in a reader's columns."""
    if isinstance(cells, Column):
        return cells

    valid = np.array([cell is not None for cell in cells], bool)
    types = {type(cell) for cell in cells if cell is not None}
    if types == {str}:
        column = Column.from_strings([cell or "" for cell in cells], valid)
        return Column("string", np.where(valid, column.values, 99).astype(np.int32), valid, column.categories)
    if types == {datetime}:
        days = [np.nan if cell is None else (cell - EPOCH) / timedelta(days=1) for cell in cells]
        return Column("date", np.array(days), valid)
    if types == {timedelta}:
        hours = [np.nan if cell is None else cell / timedelta(hours=1) for cell in cells]
        return Column("real", np.array(hours), valid, is_duration=True)
    if float in types:
        return Column("real", np.array([np.nan if cell is None else cell for cell in cells], float), valid)
    return Column("integer", np.array([-7 if cell is None else cell for cell in cells], np.int64), valid)


def make_table(**columns: Sequence[Any] | Column) -> Table:
    size = len(next(iter(columns.values()), [0]))
    return Table({name: make_column(cells) for name, cells in columns.items()}, size)


def list_cells(column: Column) -> list[Any]:
    """Return a column's cells, with dates as datetimes."""
    cells: list[Any] = column.to_list()
    if column.kind != "date":
        return cells
    return [None if days is None else EPOCH + timedelta(milliseconds=round(days * 86_400_000)) for days in cells]


def compute_column(expression: str | Expression, table: Table) -> Column:
    if isinstance(expression, str):
        expression = parse_expression(expression)
    return evaluate(expression, table.__getitem__, len(table))


def compute(expression: str | Expression, **columns: Sequence[Any] | Column) -> list[Any]:
    """Return the cells of an expression's result."""
    return list_cells(compute_column(expression, make_table(**columns)))
