"""Detection of a numeric column's decimal mark, thousands separator and unit in one file.

:func:`detect_numbers` splits each cell into digits and a unit, requires one unit, and lists the *readings*: the values
under each decimal mark that fits every cell. If two of them differ, as they do for 1.234, the mark is taken from the
file's other columns, else from training, and else it is a point where that is safe. The terms are those of
:mod:`hansa.data.readers.detection.values`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from hansa.data.readers.detection import dates, durations, numbers
from hansa.data.readers.detection.categories import parse_boolean
from hansa.data.readers.detection.evidence import HOURS, ColumnFormat
from hansa.data.readers.detection.numbers import Quantity, find_period_grouped
from hansa.data.readers.detection.values import Cells, Reading, find_disagreement, list_readings, split_cells
from hansa.errors import DataError

_MIN_MEASUREMENTS: Final = 6
"""From this many distinct cells with a known unit, a column is taken for measurements instead of ordinal levels."""


def detect_numbers(cells: Cells, marks: Sequence[str]) -> Reading | None:
    """Read a column as numbers with one of the decimal ``marks``; return None if it does not hold numbers.

    Raises:
        DataError: the units or separators are inconsistent, or two readings remain.
    """
    expects_numbers = cells.has_many or cells.name in cells.evidence.numeric
    hours = _parse_cells(cells, durations.parse_hours)
    if hours is not None:
        are_labels = cells.name == cells.evidence.target or all(map(durations.may_be_ratio, cells.texts))
        if are_labels and not expects_numbers:
            return None
        _require_one_clock(cells)
        return Reading(hours, ColumnFormat(unit=HOURS))

    quantities = split_cells(cells.texts, numbers.split_quantity)
    if len(quantities) < len(cells.texts):
        _reject_stray_cell(cells, quantities)
        truth_values = _parse_cells(cells, parse_boolean) if expects_numbers else None
        return None if truth_values is None else Reading(truth_values, ColumnFormat())
    if not expects_numbers and _are_labels(cells, quantities):
        return None

    unit = _require_one_unit(cells, quantities)
    if unit is None:
        return None

    readings = list_readings(quantities, marks)
    if not readings:
        are_dates = not unit and all(dates.split_date(text) for text in cells.texts)  # such as 31.12.2024
        may_be_labels = bool(unit) and not expects_numbers
        if are_dates or may_be_labels:
            return None
        raise _explain_separators(cells, quantities, marks)

    example = find_disagreement(readings)
    if example:
        decimal = _choose_decimal(cells, example, readings, quantities[example])
    else:
        decimal = next(iter(readings))
    thousands = numbers.find_thousands_mark(quantities.values(), decimal)

    # The decimal mark is recorded only if it made a difference, and the numbers are not plain ones such as 1.5.
    is_decided = bool(example) or len(readings) == 1
    is_plain = decimal != "," and not thousands
    recorded_decimal = decimal if is_decided and not is_plain else ""
    return Reading(readings[decimal], ColumnFormat(decimal=recorded_decimal, thousands=thousands, unit=unit))


def _require_one_clock(cells: Cells) -> None:
    """Reject 59:30 beside 1:02:10, where it may be minutes and seconds as well as hours and minutes."""
    example_by_fields = {durations.count_fields(text): text for text in reversed(cells.texts)}
    if {2, 3} <= example_by_fields.keys():
        problem = f"beside '{example_by_fields[3]}' it may be hours or minutes; write all values as h:mm:ss"
        raise cells.reject(example_by_fields[2], problem)


def _explain_separators(cells: Cells, quantities: Mapping[str, Quantity], marks: Sequence[str]) -> DataError:
    """Return the error for a column that no decimal mark fits. It quotes a cell that contradicts the best one."""

    def count_valid(mark: str) -> int:
        return sum(quantity.parse(mark) is not None for quantity in quantities.values())

    best = max(marks, key=count_valid)
    odd = next(text for text, quantity in quantities.items() if quantity.parse(best) is None)
    if len(marks) == 1:
        problem = f"it does not fit the option decimal={best}"
    else:
        problem = "its numbers use inconsistent separators"
    return cells.reject(odd, f"{problem}; use one format")


def _choose_decimal(cells: Cells, example: str, readings: Mapping[str, Mapping[str, float]], quantity: Quantity) -> str:
    """Choose the decimal mark of a column whose cell ``example``, such as 1.234 or 1,234, has two readings.

    Raises:
        DataError: nothing decides it, and the default, a decimal point, does not apply or is likely to be wrong.
    """
    layout = cells.evidence.get_layout(cells.file)
    other_columns_marks = cells.evidence.find_conventions(cells.file) & readings.keys()  # by the file's other columns
    has_period = "." in quantity.digits

    # A source without a delimiter is typed, such as a workbook, so its 1.234 may be the text of a float.
    may_be_float = has_period and not layout.delimiter
    trusts_other_columns = not layout.is_screened and not may_be_float

    if has_period and not trusts_other_columns and "," not in other_columns_marks:
        return "."
    if len(other_columns_marks) == 1 and trusts_other_columns:
        return next(iter(other_columns_marks))
    if not other_columns_marks:
        recalled = _recall_decimal(cells, layout.delimiter)
        if recalled:
            return recalled

    return _default_to_point(cells, example, readings, quantity, has_decimal_commas="," in other_columns_marks)


def _default_to_point(
    cells: Cells,
    example: str,
    readings: Mapping[str, Mapping[str, float]],
    quantity: Quantity,
    has_decimal_commas: bool,
) -> str:
    """Return the decimal point for a column that no evidence decides, or raise where that default is not safe.

    ``has_decimal_commas`` tells whether another column of the file has them.
    """
    delimiter = cells.evidence.get_layout(cells.file).delimiter
    with_point = f"{readings['.'][example]:.15g}"
    with_comma = f"{readings[','][example]:.15g}"
    if "." not in quantity.digits:
        raise cells.reject(
            example, f"it is ambiguous, either {with_point} (set thousands=,) or {with_comma} (set decimal=,)"
        )

    # A period is a decimal point by default, unless the file looks European.
    choices = (
        f"it is ambiguous, either {with_comma} (set thousands=. and decimal=,) or "
        f"{with_point} (set decimal=. and thousands=,)"
    )
    if has_decimal_commas or delimiter == ";":
        raise cells.reject(example, choices)

    return "."


def _recall_decimal(cells: Cells, delimiter: str) -> str:
    """Return the decimal mark of the training data, unless the new file's delimiter speaks against it."""
    if cells.evidence.recorded is None:
        return ""
    if cells.recorded.thousands and cells.recorded.decimal:
        return cells.recorded.decimal

    # Without a mark of its own, the column takes the one on which the other columns agreed.
    if cells.recorded.decimal:
        marks = {cells.recorded.decimal}
    else:
        marks = {column.decimal for column in cells.evidence.recorded.values() if column.decimal}
    if len(marks) > 1:
        return ""

    if marks == {","}:
        looks_like_decimal_points = delimiter == "," and find_period_grouped(cells.texts)
        return "." if looks_like_decimal_points else ","

    may_be_decimal_commas = delimiter == ";" and not find_period_grouped(cells.texts)
    return "" if may_be_decimal_commas else "."


def _are_labels(cells: Cells, quantities: Mapping[str, Quantity]) -> bool:
    """Return whether a few distinct cells are labels that resemble numbers: 3a, or the classes 10mg and 20mg."""
    units = {quantity.unit for quantity in quantities.values()} - {""}
    if not units:
        return False
    is_duration = len(units) > 1 and units <= numbers.TIME_UNITS  # terms such as 6 months and 1 year
    has_unknown_unit = not all(numbers.is_known_unit(unit) for unit in units)
    return is_duration or cells.name == cells.evidence.target or has_unknown_unit


def _require_one_unit(cells: Cells, quantities: Mapping[str, Quantity]) -> str | None:
    """Return the column's unit, or None if its suffixes are part of codes. Zero and money may omit the unit."""
    # A bare zero is not counted. Stripping zeros and separators leaves nothing of it.
    units = Counter(quantity.unit for quantity in quantities.values() if quantity.unit or quantity.digits.strip("0.,"))
    if any(map(numbers.is_currency, units)):
        del units[""]

    if len(units) < 2:
        return next(iter(units), "")

    # Several suffixes are an error if they are units or factors such as k and M. Otherwise the cells are codes.
    has_known_unit = any(numbers.is_known_unit(unit) for unit in units)
    are_all_scaling = all(unit[-1:] in numbers.SCALING_UNITS for unit in units if unit)
    if not has_known_unit and not are_all_scaling:
        return None

    (common, _), (rare, _) = units.most_common(2)
    odd = next(text for text, quantity in quantities.items() if quantity.unit == rare)
    if common == "%" or (rare == "%" and not common):
        bare = next(text for text, quantity in quantities.items() if quantity.unit != "%")
        raise DataError(
            f"column '{cells.name}' holds percentages, but {cells.locate(bare)} has no % sign; use one format"
        )

    usual = f"are in {common}" if common else "have no unit"
    raise cells.reject(odd, f"other values {usual}; convert the column to one unit")


def _reject_stray_cell(cells: Cells, quantities: Mapping[str, Quantity]) -> None:
    """Reject a column of many measurements with a few other cells, which would otherwise become categories."""
    units = [quantity.unit for quantity in quantities.values() if numbers.is_known_unit(quantity.unit)]

    # A few measurements, or durations beside a label such as "10+ years", are the levels of an ordinal scale.
    if not cells.has_many and (len(units) < _MIN_MEASUREMENTS or set(units) <= numbers.TIME_UNITS):
        return

    are_most_measurements = len(units) > len(cells.texts) / 2
    if are_most_measurements and not cells.evidence.get_layout(cells.file).is_screened:
        odd = next(text for text in cells.texts if text not in quantities)
        raise cells.reject(odd, f"other values are numbers with a unit; correct it, or set na_values={odd[:60]}")


def _parse_cells(cells: Cells, parse: Callable[[str], float | None]) -> dict[str, float] | None:
    """Return the value of each cell, or None as soon as ``parse`` does not recognize one."""
    values = {}
    for text in cells.texts:
        value = parse(text)
        if value is None:
            return None
        values[text] = float(value)
    return values
