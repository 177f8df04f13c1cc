"""Conversions between kinds of values. What cannot be converted becomes NULL, as in TRY_CAST."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from hansa.core.expressions import scalars
from hansa.core.expressions.operations import value_labels
from hansa.core.expressions.operations.problems import report_rows
from hansa.core.expressions.operations.vectors import (
    ALL,
    Kind,
    Vector,
    both,
    keep_source,
    look_up,
    make_dates,
    make_null,
    make_numbers,
)
from hansa.core.expressions.signatures import INTEGER_BITS
from hansa.core.table.column import Mask
from hansa.core.tensor import Array


def convert(vector: Vector, kind: Kind) -> Vector:
    """Convert a vector to a kind. The kind "null" leaves it as it is."""
    if kind in (vector.kind, "null"):
        return vector
    if vector.kind == "null":
        return keep_source(make_null(kind), vector)

    converters = {"number": _to_numbers, "boolean": _to_booleans, "text": _to_strings, "date": _to_dates}
    return keep_source(converters[kind](vector), vector)


def to_flags(vector: Vector) -> Vector:
    """Convert a vector to numbers, where words such as yes and no are 1 and 0."""
    if vector.kind != "text":
        return convert(vector, "number")
    if vector.labelled is not None:
        return value_labels.to_flags(vector)

    values, valid = parse_strings(
        vector, scalars.parse_flag, "is not a truth value", "compare it with a string instead"
    )
    return keep_source(make_numbers(values, valid), vector)


def to_durations(vector: Vector) -> Vector:
    """Convert a string such as 08:30 to hours."""
    values, valid = parse_strings(vector, scalars.parse_time, "is not a time such as 08:30", "convert it first")
    return keep_source(make_numbers(values / scalars.HOUR, valid, unit="hours"), vector)


def parse_strings(
    vector: Vector, parse: Callable[[str], float | None], fault: str, remedy: str, dtype: type = np.float64
) -> tuple[Array, Mask]:
    """Parse each category of a string once, and return each row's number and whether it has one."""
    numbers = [parse(text) for text in vector.categories]
    is_parsed = look_up(np.array([number is not None for number in numbers], bool), vector.values)
    report_rows(vector, ~is_parsed, fault, remedy)

    table: Array = np.array([number or 0 for number in numbers], dtype)
    return look_up(table, vector.values), both(vector.valid, is_parsed)


def align_units(numbers: Sequence[Vector]) -> list[Vector]:
    """Give numbers one unit, so that they can be compared or added. A plain number takes the unit of the others."""
    units = {vector.unit for vector in numbers}
    if len(units) == 1:
        return list(numbers)
    if len(units - {""}) == 1 and "interval" not in units:
        return [replace(vector, unit=max(units)) for vector in numbers]

    aligned = []
    for vector in numbers:
        if vector.unit == "days":
            hours = make_numbers(np.rint(vector.floats * scalars.DAY) / scalars.HOUR, vector.valid)
            vector = keep_source(hours, vector)
        elif vector.unit == "" and "interval" in units:
            remedy = "write both sides as plain numbers, or turn Excel's serial numbers into dates with DATE '1899-12-30' + COLUMN"
            report_rows(vector, ALL, "has no unit but meets an INTERVAL", remedy)
            vector = keep_source(make_null("number"), vector)
        aligned.append(replace(vector, unit="hours" if "hours" in units else "interval"))
    return aligned


def encode_distinct(vector: Vector) -> tuple[Array, list[float]]:
    """Return each row's index into the distinct numbers or instants of a vector, and those."""
    distinct, codes = np.unique(np.where(vector.valid, vector.values, 0), return_inverse=True)
    return codes, distinct.tolist()


def cast(vector: Vector, target: Vector) -> Vector:
    """Compute CAST(vector AS target)."""
    type_name = target.categories[0]
    if type_name in INTEGER_BITS:
        return _to_integers(vector, INTEGER_BITS[type_name])
    if type_name == "DOUBLE":
        numbers = convert(vector, "number")
        return make_numbers(numbers.floats, numbers.valid)
    if type_name == "BOOLEAN":
        return convert(vector, "boolean")
    if type_name == "VARCHAR":
        return convert(vector, "text")
    if type_name == "TIME":
        return _to_time_of_day(vector)

    dates = convert(vector, "date")
    if type_name == "DATE":
        return Vector("date", np.floor(dates.values / scalars.DAY) * scalars.DAY, dates.valid)
    return dates


def _to_numbers(vector: Vector) -> Vector:
    if vector.kind == "boolean":
        return make_numbers(vector.values, vector.valid)
    if vector.kind == "text" and vector.labelled is not None:
        return value_labels.to_numbers(vector)
    if vector.kind == "text":
        return make_numbers(
            *parse_strings(vector, scalars.parse_number, "is not a number", "handle such cells in a CASE")
        )

    report_rows(vector, ALL, "is a date but is used as a number", "write dates as DATE '2024-01-31', or use YEAR()")
    return make_null("number")


def _to_booleans(vector: Vector) -> Vector:
    numbers = to_flags(vector)
    return Vector("boolean", numbers.values != 0, numbers.valid)


def _to_strings(vector: Vector) -> Vector:
    if vector.kind == "boolean":
        return Vector("text", vector.values.astype(np.intp), vector.valid, ("false", "true"))

    codes, distinct = encode_distinct(vector)
    write = scalars.format_instant if vector.kind == "date" else scalars.format_number
    return Vector("text", codes, vector.valid, [write(value) for value in distinct])


def _to_dates(vector: Vector) -> Vector:
    if vector.kind == "text":
        fault = "is not a date such as 2024-01-31"
        return make_dates(*parse_strings(vector, scalars.parse_instant, fault, "use that form, or STRPTIME"))

    remedy = "write DATE '2024-01-31'"
    if not vector.is_constant:
        remedy = "read digits such as 20240131 with STRPTIME, or Excel's serial numbers with DATE '1899-12-30' + COLUMN"
    report_rows(vector, ALL, "is a number but is used as a date", remedy)
    return make_null("date")


def _to_integers(vector: Vector, bits: int) -> Vector:
    """Round half to even, and give NULL beyond the range of a signed integer of ``bits`` bits."""
    if vector.kind == "text" and vector.labelled is None:
        # Identifiers of more than 15 digits would not survive float64.
        values, valid = parse_strings(
            vector, _parse_integer, "is not a number", "handle such cells in a CASE", np.int64
        )
    else:
        numbers = convert(vector, "number")
        values = np.rint(numbers.values) if numbers.values.dtype.kind == "f" else numbers.values
        valid = numbers.valid

    limit = 2 ** (bits - 1)
    fits = (values >= -limit) & (values < limit)
    report_rows(vector, both(valid, ~fits), f"does not fit {bits} bits", "use BIGINT or ROUND")
    return make_numbers(values.astype(np.int64), both(valid, fits))


def _parse_integer(text: str) -> int | None:
    number = scalars.parse_number(text)
    if number is None or abs(number) > scalars.MAX_INTEGER:
        return None
    return round(number)


def _to_time_of_day(vector: Vector) -> Vector:
    if vector.kind == "text":
        return to_durations(vector)
    if vector.kind == "date":
        return make_numbers(vector.values % scalars.DAY / scalars.HOUR, vector.valid, unit="hours")

    numbers = convert(vector, "number")
    return make_numbers(numbers.floats * (24 if numbers.unit == "days" else 1), numbers.valid, unit="hours")
