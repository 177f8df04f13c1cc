"""Computes the variables that are parts of a date, such as those of a starter plan, inside an ONNX graph.

A date is the number of days since 1970. ONNX has no calendar, so the parts come from arithmetic in float64, which is
exact for these integers and keeps a missing date NaN. Years are counted from March, so that a leap day comes last.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.core.expressions.scalars import DAY, HOUR
from hansa.core.expressions.tree import Call, Name, Node
from hansa.data.readers.derived.variables import get_recorded_study, list_categorical_inputs
from hansa.data.readers.inference_rows import parse_options
from hansa.data.signature.affine import list_columns, list_features
from hansa.export.onnx_graph import GraphPart, Value

_DATE_FUNCTIONS: Final = ("YEAR", "MONTH", "ISODOW")
_CLOCK_FUNCTIONS: Final = ("DAY", "HOUR")
"""These also apply to a duration or a time of day, which the graph would take in another unit."""

_DAYS_BEFORE_1970: Final = 719_468
"""The days from 1 March of the year 0 to 1 January 1970."""
_DAYS_IN_400_YEARS: Final = 146_097
_DAYS_IN_4_YEARS: Final = 1461
_DAYS_IN_5_MONTHS: Final = 153
"""From March on, the lengths of the months repeat as 31, 30, 31, 30, 31."""


class DatePart(NamedTuple):
    """An SQL function of one column of dates, or of the date in three columns for the year, the month and the day."""

    function: str
    columns: tuple[str, ...]


def find_date_parts(recipe: Mapping[str, Any]) -> dict[str, DatePart]:
    """Return the features of a recipe that a graph can compute from numeric inputs, by name."""
    study = get_recorded_study(recipe)
    if not study.variables:
        return {}

    categorical = {column.name for column in list_columns(recipe) if column.categories}
    categorical.update(list_categorical_inputs(recipe))
    numeric_inputs = {name for name in study.columns if name not in categorical and study.find_variable(name) is None}

    parts = {}
    for variable in study.variables:
        part = _match_date_part(variable.expression.tree, numeric_inputs)
        if part is not None and variable.name in recipe["columns"] and variable.name not in categorical:
            parts[variable.name] = part

    dates = {part.columns for part in parts.values() if part.function in _DATE_FUNCTIONS or len(part.columns) == 3}
    dates.update((name,) for name in parse_options(recipe).spelling.parse_dates)
    return {name: part for name, part in parts.items() if part.columns in dates}


def _match_date_part(expression: Node, inputs: Collection[str]) -> DatePart | None:
    """Recognize ``FUNCTION(input)`` and ``FUNCTION(MAKE_DATE(input, input, input))``."""
    if not isinstance(expression, Call) or expression.operation not in (*_DATE_FUNCTIONS, *_CLOCK_FUNCTIONS):
        return None

    (date,) = expression.operands
    operands = date.operands if isinstance(date, Call) and date.operation == "MAKE_DATE" else (date,)
    columns = tuple(operand.name for operand in operands if isinstance(operand, Name) and operand.name in inputs)
    return DatePart(expression.operation, columns) if len(columns) == len(operands) else None


def prepend_date_parts(model: Any, recipe: Mapping[str, Any], date_parts: Mapping[str, DatePart]) -> list[str]:
    """Let a graph with a float64 input compute these features, and return the names of its new input columns."""
    features = list_features(recipe)
    inputs = [name for name in features if name not in date_parts]
    for date_part in date_parts.values():
        inputs += [name for name in date_part.columns if name not in inputs]

    part = GraphPart("calendar")
    table = Value(part, "table")
    computed = []
    for function, columns in date_parts.values():
        operands = [_select(table, inputs, [name]) for name in columns]
        date = operands[0] if len(operands) == 1 else _make_date(*operands)
        computed.append(_extract(function, date))

    extended = part.apply("Concat", table, *computed, axis=1)
    part.prepend_to(model, table, _select(extended, [*inputs, *date_parts], features))
    model.graph.input[0].type.tensor_type.shape.dim[1].dim_value = len(inputs)
    return inputs


def _select(table: Value, columns: Sequence[str], selected: Sequence[str]) -> Value:
    indices = np.array([columns.index(name) for name in selected], np.int64)
    return table.part.apply("Gather", table, indices, axis=1)


def _extract(function: str, date: Value) -> Value:
    # A full hour is no exact fraction of a day, so the time is rounded to milliseconds, as in an SQL expression.
    milliseconds = date.part.apply("Round", date * DAY)
    if function == "HOUR":
        return milliseconds // HOUR % 24

    days = milliseconds // DAY
    if function == "ISODOW":
        return (days + 3) % 7 + 1  # 1970 began on a Thursday

    year, month, day = _split_date(days)
    return {"YEAR": year, "MONTH": month, "DAY": day}[function]


def _split_date(days: Value) -> tuple[Value, Value, Value]:
    """Return the year, the month and the day of the month."""
    # The mean lengths of a century and of a year in it are whole numbers of quarter days.
    quarter_days = (days + _DAYS_BEFORE_1970) * 4 + 3
    century = quarter_days // _DAYS_IN_400_YEARS
    day_of_century = quarter_days % _DAYS_IN_400_YEARS // 4

    quarter_days = day_of_century * 4 + 3
    march_year = century * 100 + quarter_days // _DAYS_IN_4_YEARS
    days_since_march = quarter_days % _DAYS_IN_4_YEARS // 4

    months_since_march = (days_since_march * 5 + 2) // _DAYS_IN_5_MONTHS
    day = days_since_march - _count_days_before(months_since_march) + 1
    months_since_january = months_since_march + 2
    return march_year + months_since_january // 12, months_since_january % 12 + 1, day


def _count_days_before(months_since_march: Value) -> Value:
    return (months_since_march * _DAYS_IN_5_MONTHS + 2) // 5


def _make_date(year: Value, month: Value, day: Value) -> Value:
    """Return the days since 1970, or NaN for a date that does not exist in the years 1 to 9999."""
    part = year.part
    march_year = part.apply("Clip", year, 1, 9999) + (month - 3) // 12
    leap_days = march_year // 4 - march_year // 100 + march_year // 400
    days_since_march = _count_days_before((month - 3) % 12) + day - 1
    days = part.apply("Floor", march_year * 365 + leap_days + days_since_march - _DAYS_BEFORE_1970)

    # A date such as 31 April has overflowed into another, which does not split into the same three numbers.
    for actual, stated in zip(_split_date(days), (year, month, day), strict=True):
        days = part.apply("Where", part.apply("Equal", actual, stated), days, np.nan)
    return days
