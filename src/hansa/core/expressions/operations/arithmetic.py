"""Arithmetic and mathematical functions.

Whether a column is integer or real depends on its other rows, and must not change a row's result. All arithmetic is
therefore in float64. Only ``%`` and ``//`` of integers stay in int64, where they agree with float64 up to 2^53.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from hansa.core.expressions.operations import dates
from hansa.core.expressions.operations.conversions import align_units, convert
from hansa.core.expressions.operations.problems import is_constant_text, report_rows, report_serial_dates
from hansa.core.expressions.operations.vectors import Unit, Vector, both, look_up, make_null, make_numbers
from hansa.core.expressions.scalars import DAY, MAX_EXACT_INTEGER, parse_instant
from hansa.core.tensor import Array

_JUST_BELOW_HALF: Final = 0.49999999999999994
"""Adding 0.5 itself would round this very number up to 1."""


def add(left: Vector, right: Vector) -> Vector:
    """Add numbers, or a number of days or an interval to a date."""
    if "null" in (left.kind, right.kind):
        return make_null()
    if _is_date(left, right):
        return dates.shift(convert(left, "date"), convert(right, "number"), 1)
    if _is_date(right, left):
        return dates.shift(convert(right, "date"), convert(left, "number"), 1)
    return _combine(np.add, left, right)


def subtract(left: Vector, right: Vector) -> Vector:
    """Subtract numbers, an offset from a date, or two dates, whose difference is a number of days."""
    if "null" in (left.kind, right.kind):
        return make_null()
    if _is_date(right, left) or (left.kind == "date" and right.kind == "text" and not right.is_constant):
        end = convert(left, "date")
        start = convert(right, "date")
        return Vector("number", (end.values - start.values) / DAY, both(end.valid, start.valid), unit="days")
    if _is_date(left, right):
        report_serial_dates(right)
        return dates.shift(convert(left, "date"), convert(right, "number"), -1)
    return _combine(np.subtract, left, right)


def _is_date(term: Vector, other: Vector) -> bool:
    """Return whether a term of a sum is a date, or is something else that has to be read as one."""
    if other.unit == "months":
        return term.unit != "months"
    if is_constant_text(term):
        return parse_instant(term.categories[term.values[0]]) is not None
    return term.kind == "date" or (term.kind == "text" and other.unit == "interval")


def _combine(function: Callable[[Array, Array], Array], left: Vector, right: Vector) -> Vector:
    left, right = align_units([convert(left, "number"), convert(right, "number")])
    values = function(left.floats, right.floats)
    return make_numbers(
        values, both(left.valid, right.valid), unit=left.unit, is_whole=left.is_whole and right.is_whole
    )


def _scale_unit(vector: Vector) -> Unit:
    """Return the unit of a multiple. Days are scaled to convert them, as in ``(b - a) / 365.25``, so they lose theirs."""
    return "" if vector.unit == "days" else vector.unit


def multiply(left: Vector, right: Vector) -> Vector:
    """Multiply numbers. A multiple of a duration is a duration."""
    unit = _scale_unit(left) or _scale_unit(right)
    if "months" in (left.unit, right.unit):
        unit = "months"
    elif _scale_unit(left) and _scale_unit(right):
        unit = ""

    is_whole = left.is_whole and right.is_whole
    return make_numbers(left.floats * right.floats, both(left.valid, right.valid), unit=unit, is_whole=is_whole)


def divide(left: Vector, right: Vector) -> Vector:
    """Divide numbers without truncation. The ratio of two durations is a plain number."""
    unit = _scale_unit(left)
    if right.unit:
        left, right = align_units([left, right])
        unit = ""
    return make_numbers(left.floats / right.floats, _check_divisor(left, right), unit=unit)


def take_remainder(left: Vector, right: Vector) -> Vector:
    """Return the remainder of a division, which has the sign of the dividend."""
    if right.unit:
        left, right = align_units([left, right])
    values = np.fmod(left.values, right.values)
    return make_numbers(values, _check_divisor(left, right), unit=left.unit, is_whole=left.is_whole and right.is_whole)


def divide_whole(left: Vector, right: Vector) -> Vector:
    """Divide numbers, and truncate the quotient towards zero."""
    if right.unit:
        left, right = align_units([left, right])

    valid = _check_divisor(left, right)
    if left.values.dtype.kind == "f" or right.values.dtype.kind == "f":
        return make_numbers(np.trunc(left.floats / right.floats), valid, is_whole=True)

    overflows = (left.values == np.iinfo(np.int64).min) & (right.values == -1)
    multiple = left.values - np.fmod(left.values, right.values)
    return make_numbers(multiple // right.values, both(valid, ~overflows))


def _check_divisor(dividend: Vector, divisor: Vector) -> Array:
    """Return the rows in which a division is defined."""
    is_nonzero = divisor.values != 0
    if divisor.origin is not None:
        report_rows(divisor, both(dividend.valid, ~is_nonzero), "is a divisor of zero", "NULLIF(x, 0) says so")
    return both(both(dividend.valid, divisor.valid), is_nonzero)


def round_half_away(number: Vector, digits: Vector | None = None) -> Vector:
    """Round to a number of decimals, which may be negative. Ties go away from zero."""
    if digits is None:
        return _round_with(_round_ties_away, number)

    places = np.clip(np.rint(digits.floats), -308, 308)
    scale = 10.0 ** np.abs(places)
    rounded = _round_decimals(number.floats, scale)
    if (places < 0).any():
        rounded = np.where(places >= 0, rounded, _round_ties_away(number.floats / scale) * scale)

    is_whole = digits.is_constant and bool(places[0] <= 0)
    return make_numbers(rounded, both(number.valid, digits.valid), unit=number.unit, is_whole=is_whole)


def _round_decimals(values: Array, scale: Array) -> Array:
    """Round to multiples of 1 / scale. The float64 2.55 lies just below 2.55, though ten times it comes out as 25.5."""
    scaled = values * scale
    rounded = _round_ties_away(scaled)

    ties = np.flatnonzero(np.abs(rounded - scaled) == 0.5)
    signs = np.sign(scaled[ties])
    errors = _find_product_error(look_up(values, ties), look_up(scale, ties))
    rounded[ties] -= signs * (errors * signs < 0)

    # From 2^53 on, a number has no digits left to round.
    return np.where(np.abs(scaled) < MAX_EXACT_INTEGER, rounded / scale, values)


def _find_product_error(left: Array, right: Array) -> Array:
    """Return the exact product minus the rounded one, by Dekker's splitting of each factor into two halves (1971)."""
    halves = []
    for factor in (left, right):
        spread = factor * (2**27 + 1)
        high = spread - (spread - factor)
        halves.append((high, factor - high))

    (left_high, left_low), (right_high, right_low) = halves
    error: Array = left_high * right_high - left * right + left_high * right_low + left_low * right_high
    return error + left_low * right_low


def _round_ties_away(values: Array) -> Array:
    rounded: Array = np.trunc(values + np.copysign(_JUST_BELOW_HALF, values))
    return rounded


def _round_with(function: Callable[[Array], Array], number: Vector) -> Vector:
    if number.is_whole:
        return number
    # Adding zero turns -0.0 into 0.0.
    return Vector("number", function(number.floats) + 0.0, number.valid, unit=number.unit, is_whole=True)


def _change_sign(function: Callable[[Array], Array], number: Vector) -> Vector:
    return replace(number, values=function(number.floats), labelled=None)


def _take_sign(number: Vector) -> Vector:
    return Vector("number", np.sign(number.floats), number.valid, is_whole=True)


def _apply(function: Callable[..., Array], *numbers: Vector) -> Vector:
    """Apply a function that gives NaN or an infinity outside its domain."""
    valid = both(numbers[0].valid, numbers[-1].valid)
    result = make_numbers(function(*(number.floats for number in numbers)), valid)
    if numbers[0].origin is not None:
        report_rows(numbers[0], both(valid, ~result.valid), "is outside its function's range", "exclude it in a CASE")
    return result


def _take_logarithm(base: Array, number: Array) -> Array:
    return np.where(base > 0, np.log10(number) / np.log10(base), np.nan)


def _raise_to_power(base: Array, exponent: Array) -> Array:
    # NumPy takes shortcuts for a single exponent, which round differently. Selecting them per row keeps a row's result
    # the same in a table of one row.
    if len(exponent) == 1 and exponent[0] == 2:
        return base * base
    base, exponent = (np.array(array) for array in np.broadcast_arrays(base, exponent))
    powers = np.where(exponent == 2, base * base, np.power(base, exponent))
    powers = np.where(exponent == -1, 1 / base, powers)
    return np.where(exponent == 0.5, np.sqrt(base), powers)


OPERATIONS: Final[dict[str, Callable[..., Vector]]] = {
    "+": add,
    "-": subtract,
    "*": multiply,
    "/": divide,
    "//": divide_whole,
    "%": take_remainder,
    "NEGATE": partial(_change_sign, np.negative),
    "ABS": partial(_change_sign, np.abs),
    "SIGN": _take_sign,
    "ROUND": round_half_away,
    "FLOOR": partial(_round_with, np.floor),
    "CEIL": partial(_round_with, np.ceil),
    "TRUNC": partial(_round_with, np.trunc),
    "SQRT": partial(_apply, np.sqrt),
    "EXP": partial(_apply, np.exp),
    "LN": partial(_apply, np.log),
    "LOG10": partial(_apply, np.log10),
    "LOG2": partial(_apply, np.log2),
    "LOG": partial(_apply, _take_logarithm),
    "POWER": partial(_apply, _raise_to_power),
}
