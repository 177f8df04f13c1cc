"""The values of a node for all rows, and their conversion from and to a table's columns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal, NamedTuple, TypeAlias, final

import numpy as np

from hansa.core.escaping import printable
from hansa.core.expressions.rendering import render
from hansa.core.expressions.scalars import DAY, MAX_EXACT_INTEGER
from hansa.core.expressions.tree import Node
from hansa.core.table.column import Column, Mask
from hansa.core.table.value_labels import LabelledRows
from hansa.core.tensor import Array

Kind: TypeAlias = Literal["null", "boolean", "number", "text", "date"]
Unit: TypeAlias = Literal["", "days", "hours", "interval", "months"]
"""What a number measures: "days" a difference of dates, "hours" a column of durations, "months" a calendar interval.

An "interval" is in hours too, but its author wrote another unit, so it cannot be compared with a plain number.
"""

ALL: Final[Mask] = np.ones(1, bool)
NONE: Final[Mask] = np.zeros(1, bool)

_SAMPLE_ROWS: Final = 1_000
"""All categories usually occur among this many first rows, which saves looking at the others."""
_FIRST_INSTANT: Final = -719_162 * DAY
_END_OF_TIME: Final = 2_932_897 * DAY
"""Dates lie in the years 1 to 9999."""


FaultKind: TypeAlias = Literal["unconverted", "never equal", "ambiguous"]
"""A value that gives NULL, a number or date that is tested against a word, or a guess between a label and a code."""


class Fault(NamedTuple):
    """The rows in which a part of an expression may not do what its author meant. Unlike a sentence, it quotes no cell."""

    kind: FaultKind
    node: Node
    rows: Mask


@final
@dataclass(frozen=True, slots=True, eq=False)
class Origin:
    """Where a vector comes from, for the sentences of ``find_problems``.

    Args:
        node: the part of the expression.
        rows: the rows whose result depends on that part. A CASE that guards against a value excludes its rows.
        problems, faults: the lists to which sentences and faults are added.
    """

    node: Node
    rows: Mask
    problems: list[str]
    faults: list[Fault]

    def record(self, kind: FaultKind, rows: Mask) -> None:
        """Add a fault in those of these rows whose result depends on the part of the expression."""
        self.faults.append(Fault(kind, self.node, spread(both(rows, self.rows), len(self.rows))))

    def report(self, predicate: str) -> None:
        """Add a sentence whose subject is the part of the expression."""
        self.problems.append(f"{printable(render(self.node), 100)} {predicate}")


@final
@dataclass(frozen=True, slots=True, eq=False)
class Vector:
    """One value or NULL per row. Either array may have a single element, which then holds for all rows.

    Args:
        kind: the type. "null" is that of the literal NULL and of a column without values, and converts to any other.
        values: bools; int64 or float64 numbers; float64 milliseconds since 1970; or indices into ``categories``.
            They are finite where ``valid`` is true, and arbitrary elsewhere.
        valid: false for NULL.
        categories: the strings, in any order and possibly repeated.
        order: the levels of a string from lowest to highest, if it has declared ones.
        unit: what a number measures.
        is_whole: whether the operations guarantee whole numbers, so that the result is an integer column.
        is_constant: whether the node reads no column.
        labelled: each row's code and label, for a column with value labels.
        origin: None unless problems are being collected.
    """

    kind: Kind
    values: Array
    valid: Mask
    categories: Sequence[str] = ()
    order: tuple[str, ...] = field(default=(), kw_only=True)
    unit: Unit = field(default="", kw_only=True)
    is_whole: bool = field(default=False, kw_only=True)
    is_constant: bool = field(default=False, kw_only=True)
    labelled: LabelledRows | None = field(default=None, kw_only=True)
    origin: Origin | None = field(default=None, kw_only=True)

    @property
    def floats(self) -> Array:
        """The values as float64."""
        return self.values.astype(np.float64, copy=False)

    @property
    def is_true(self) -> Mask:
        """The rows in which a boolean is true, and not NULL."""
        return both(self.values, self.valid)

    @property
    def is_false(self) -> Mask:
        """The rows in which a boolean is false, and not NULL."""
        return both(~self.values, self.valid)


def both(left: Mask, right: Mask) -> Mask:
    """Return the conjunction of two masks. NumPy is slow to broadcast a single bool, so that case is separate."""
    if len(left) == 1:
        return right if left[0] else left
    if len(right) == 1:
        return left if right[0] else right
    return left & right


def either(left: Mask, right: Mask) -> Mask:
    """Return the disjunction of two masks."""
    if len(left) == 1:
        return left if left[0] else right
    if len(right) == 1:
        return right if right[0] else left
    return left | right


def look_up(table: Array, indices: Array) -> Array:
    """Return the table's entries. The indices of NULL rows may be out of range, and the table may be empty."""
    if len(table) == 0:
        return np.zeros(len(indices), table.dtype)
    return table.take(indices, mode="clip")


def make_null(kind: Kind = "null") -> Vector:
    """Return a vector of one kind that is NULL in every row."""
    dtype = {"boolean": np.bool_, "date": np.float64}.get(kind, np.int64)
    return Vector(kind, np.zeros(1, dtype), NONE, is_whole=True)


def make_numbers(values: Array, valid: Mask, *, unit: Unit = "", is_whole: bool = False) -> Vector:
    """Return numbers, with NULL in place of infinities and NaN."""
    if values.dtype.kind == "f":
        return Vector("number", values, both(valid, np.isfinite(values)), unit=unit, is_whole=is_whole)
    return Vector("number", values.astype(np.int64, copy=False), valid, unit=unit, is_whole=True)


def make_dates(milliseconds: Array, valid: Mask) -> Vector:
    """Return instants, rounded to milliseconds, with NULL for those outside the years 1 to 9999."""
    rounded = np.rint(milliseconds.astype(np.float64, copy=False))
    return Vector("date", rounded, both(valid, (rounded >= _FIRST_INSTANT) & (rounded < _END_OF_TIME)))


def from_scalar(value: bool | float | str | None) -> Vector:
    """Return the vector of a literal."""
    if value is None:
        return make_null()
    if isinstance(value, str):
        return Vector("text", np.zeros(1, np.intp), ALL, (value,))
    if isinstance(value, bool):
        return Vector("boolean", np.array([value]), ALL)
    return make_numbers(np.array([value]), ALL)


def from_column(column: Column, block: slice) -> Vector:
    """Return the vector of a block of a column's rows."""
    vector = _from_values(column, block)
    return vector if column.labelled is None else replace(vector, labelled=column.labelled.take(block))


def _from_values(column: Column, block: slice) -> Vector:
    values = column.values[block]
    valid = ALL if column.valid[block].all() else column.valid[block]
    if column.kind == "string":
        return Vector("text", values.astype(np.intp, copy=False), valid, column.categories, order=column.order)
    if column.kind == "date":
        return make_dates(values.astype(np.float64, copy=False) * DAY, valid)

    if values.dtype == np.float32:
        values = _widen(values)
    return make_numbers(values, valid, unit="hours" if column.is_duration else "")


def to_column(vector: Vector, size: int) -> Column:
    """Return a vector as a column of ``size`` rows."""
    column = _to_values(vector, size)
    if vector.labelled is None:
        return column
    return replace(column, labelled=LabelledRows(vector.labelled.dictionary, spread(vector.labelled.entries, size)))


def _to_values(vector: Vector, size: int) -> Column:
    valid = spread(vector.valid, size)
    values = spread(vector.values, size)
    if vector.kind == "text":
        return _to_string_column(vector, values, valid)
    if vector.kind == "date":
        return Column("date", np.where(valid, values / DAY, 0.0), valid)

    is_duration = vector.unit in ("hours", "interval")
    if values.dtype.kind != "f":
        return Column("integer", values.astype(np.int64, copy=False), valid, is_duration=is_duration)

    if not valid.all():
        values = np.where(valid, values, 0.0)
    if vector.is_whole and max(values.max(initial=0), -values.min(initial=0)) <= MAX_EXACT_INTEGER:
        return Column("integer", values.astype(np.int64), valid, is_duration=is_duration)
    return Column("real", values, valid, is_duration=is_duration)


def spread(array: Array, size: int) -> Array:
    """Repeat an array of one element for all rows."""
    return array if len(array) == size else np.full(size, array[0])


def _to_string_column(vector: Vector, codes: Array, valid: Mask) -> Column:
    """Return a string column with only the categories that occur, so that it does not list those that were replaced."""
    occurs = np.zeros(len(vector.categories), bool)
    for rows in (slice(_SAMPLE_ROWS), slice(None)):
        if not occurs.all():
            occurs[codes[rows][valid[rows]]] = True
    categories = sorted({vector.categories[code] for code in np.flatnonzero(occurs).tolist()})

    new_codes = {text: code for code, text in enumerate(categories)}
    table = np.array([new_codes.get(text, 0) for text in vector.categories], np.int32)
    return Column("string", look_up(table, codes), valid, tuple(categories), order=vector.order)


def _widen(narrow: Array) -> Array:
    """Convert each float32 to the shortest decimal that identifies it, so that a stored 0.1 equals the literal 0.1.

    Whole numbers keep their exact value, which they would also have in an integer column.
    """
    wide = narrow.astype(np.float64)
    pending = np.flatnonzero(np.isfinite(wide) & ((wide != np.rint(wide)) | (np.abs(wide) > MAX_EXACT_INTEGER)))
    exponents = np.floor(np.log10(np.abs(wide[pending]))).astype(np.intp)

    # Scaling by a power of ten is only exact up to 1e22. The few numbers that would need more go through text.
    is_extreme = (exponents < -13) | (exponents > 7)
    wide[pending[is_extreme]] = narrow[pending[is_extreme]].astype(str).astype(np.float64)
    pending = pending[~is_extreme]
    exponents = exponents[~is_extreme]

    powers = np.array([float(10**exponent) for exponent in range(23)])
    for digits in (6, 7, 8, 9):
        scales = look_up(powers, digits - 1 - exponents)
        candidates = np.rint(wide[pending] * scales) / scales
        fits = candidates.astype(np.float32) == narrow[pending]
        wide[pending[fits]] = candidates[fits]
        pending = pending[~fits]
        exponents = exponents[~fits]
    return wide


def keep_source(converted: Vector, source: Vector) -> Vector:
    """Return a converted vector with what is known about its source."""
    return replace(converted, is_constant=source.is_constant, origin=source.origin)
