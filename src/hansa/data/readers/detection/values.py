"""Detection of one column's format in one file, from all its distinct cells.

A *convention* is a decimal mark or a date order, and a *reading* is the values that the cells have under it. A reading is
accepted if it alone fits every cell. Where two fit and give different values, the file's other columns decide, then the
format that was recorded in training; otherwise the error names both readings and the deciding option.

In a *screened* file, which is read under DP, one row must not decide how the others are read. The file's other columns
then cannot settle a doubt, since a single cell of theirs may be the evidence.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple, TypeVar, final

from hansa.data.readers.detection import dates, numbers
from hansa.data.readers.detection.categories import parse_boolean
from hansa.data.readers.detection.dates import DAY_FIRST, MONTH_FIRST, YEAR_FIRST, DateFields
from hansa.data.readers.detection.evidence import ColumnFormat, Evidence
from hansa.data.readers.detection.numbers import Quantity, find_period_grouped
from hansa.errors import DataError

UNAMBIGUOUS: Final = "unambiguous"
"""The recorded date order of a column whose values do not depend on the order."""
TIME_OF_DAY: Final = "hh:mm"
_MIN_MEASUREMENTS: Final = 6
_STRPTIME_PIVOT: Final = 69
"""Two-digit years below this one are 20xx for ``%y``."""
_DIRECTIVES: Final = {DAY_FIRST: "dmy", MONTH_FIRST: "mdy", YEAR_FIRST: "ymd"}

_Parts = TypeVar("_Parts", Quantity, DateFields)


class Reading(NamedTuple):
    """The value of each distinct cell, and the format that gives it."""

    values: Mapping[str, float]
    format: ColumnFormat


@final
@dataclass(frozen=True, slots=True)
class Cells:
    """The distinct cells of a column in one file.

    Args:
        name: the column's name.
        texts: the cells that are not missing.
        file: the file's index.
        evidence: the table's context.
        locate: quotes a cell with its file and line.
        remedy: tells how to read the column as categorical.
        has_many: whether the column has too many distinct cells to be presumed categorical.
    """

    name: str
    texts: Sequence[str]
    file: int
    evidence: Evidence
    locate: Callable[[str], str]
    remedy: str
    has_many: bool

    @property
    def recorded(self) -> ColumnFormat:
        """The column's format in training."""
        return (self.evidence.recorded or {}).get(self.name, ColumnFormat())

    def reject(self, text: str, problem: str) -> DataError:
        """Return the error for one cell."""
        return DataError(f"column '{self.name}' holds {self.locate(text)}: {problem}{self.remedy}")


def detect_numbers(cells: Cells, marks: Sequence[str]) -> Reading | None:
    """Read a column as numbers with one of the decimal ``marks``; return None if it does not hold numbers.

    Raises:
        DataError: the units or separators are inconsistent, or two readings remain.
    """
    quantities = _split_cells(cells.texts, numbers.split_quantity)
    expects_numbers = cells.has_many or cells.name in cells.evidence.numeric
    if len(quantities) < len(cells.texts):
        _reject_stray_cell(cells, quantities)
        return _detect_other_numbers(cells) if expects_numbers else None
    if not expects_numbers and _are_labels(cells, quantities):
        return None

    unit = _require_one_unit(cells, quantities)
    if unit is None:
        return None

    readings = _list_readings(quantities, marks)
    if not readings:
        if not unit and all(dates.split_date(text) for text in cells.texts):  # such as 31.12.2024
            return None
        if unit and not expects_numbers:
            return None
        raise _explain_separators(cells, quantities, marks)

    example = _find_disagreement(readings)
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


def _split_cells(texts: Sequence[str], split: Callable[[str], _Parts | None]) -> dict[str, _Parts]:
    """Return the parts of each cell that ``split`` recognizes; the other cells are left out."""
    parts_by_text = {}
    for text in texts:
        parts = split(text)
        if parts:
            parts_by_text[text] = parts
    return parts_by_text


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


def detect_dates(cells: Cells, is_required: bool) -> Reading | None:
    """Read a column as dates; return None if it does not hold dates and need not.

    Raises:
        DataError: a cell is not a date like the others, or two readings remain.
    """
    fields = _split_cells(cells.texts, dates.split_date)
    if len(fields) < len(cells.texts):
        are_most_dates = len(fields) > max(len(cells.texts) / 2, 2)
        if not is_required and not are_most_dates:
            return None
        odd = next(text for text in cells.texts if text not in fields)
        serial = " (a serial number's epoch depends on the program, so export dates as text)" if odd.isdigit() else ""
        remedy = "" if is_required else cells.remedy
        raise DataError(
            f"column '{cells.name}': {cells.locate(odd)} is not a date{serial}; correct it, or set na_values= if it "
            f"means a missing value, or date_format=, such as %d/%m/%Y{remedy}"
        )

    readings = _list_readings(fields, (DAY_FIRST, MONTH_FIRST))
    if not readings or _suggests_year_first(fields.values()):
        readings |= _list_readings(fields, (YEAR_FIRST,))
    if not readings:
        raise _explain_invalid_date(cells, fields)

    example = _find_disagreement(readings)
    if example:
        order = _choose_order(cells, example, readings, fields[example])
    else:
        order = next(iter(readings))

    doubtful = _find_doubtful_year(fields, order)
    if doubtful:
        warnings.warn(
            f"column '{cells.name}' has two-digit years; {cells.locate(doubtful)} is read as {_format_days(readings[order][doubtful])}, "
            "as in Excel. Write four-digit years, or set date_format= with %y for years up to 2068",
            stacklevel=2,
        )

    is_decided = bool(example) or len(readings) == 1
    return Reading(readings[order], ColumnFormat(dates=order if is_decided else UNAMBIGUOUS))


def _explain_invalid_date(cells: Cells, fields: Mapping[str, DateFields]) -> DataError:
    """Return the error for a column that no date order fits. It quotes a cell that contradicts the best one."""

    def count_valid(order: str) -> int:
        return sum(date.parse(order) is not None for date in fields.values())

    best = max(_DIRECTIVES, key=count_valid)
    odd = next(text for text, date in fields.items() if date.parse(best) is None)
    expected = "date" if fields[odd].order else f"{best} date"
    return cells.reject(odd, f"it is not a valid {expected}; correct it")


def _find_doubtful_year(fields: Mapping[str, DateFields], order: str) -> str:
    """Return a cell whose two-digit year Excel and ``strptime`` place in different centuries, or an empty string."""
    for text, date in fields.items():
        year = date.get_year(order)
        if len(year) == 2 and dates.CENTURY_PIVOT <= int(year) < _STRPTIME_PIVOT:
            return text
    return ""


def _list_readings(
    parts: Mapping[str, Quantity] | Mapping[str, DateFields], conventions: Sequence[str]
) -> dict[str, dict[str, float]]:
    """Return the values under each convention that fits every cell."""
    readings: dict[str, dict[str, float]] = {}
    for convention in conventions:
        values: dict[str, float] = {}
        for text, part in parts.items():
            value = part.parse(convention)
            if value is None:
                break
            values[text] = value
        else:
            readings[convention] = values

    return readings


def _find_disagreement(readings: Mapping[str, Mapping[str, float]]) -> str:
    """Return a cell to which two readings give different values, or an empty string."""
    first, *others = readings.values()
    for other in others:
        for text, value in first.items():
            if other[text] != value:
                return text
    return ""


def _choose_decimal(cells: Cells, example: str, readings: Mapping[str, Mapping[str, float]], quantity: Quantity) -> str:
    """Choose the decimal mark of a column whose cell ``example``, such as 1.234 or 1,234, has two readings.

    Raises:
        DataError: nothing decides it, and the default, a decimal point, does not apply or is likely to be wrong.
    """
    layout = cells.evidence.get_layout(cells.file)
    proven = cells.evidence.find_conventions(cells.file) & readings.keys()  # by the file's other columns
    has_period = "." in quantity.digits

    # A source without a delimiter is typed, such as a workbook, so its 1.234 may be the text of a float.
    may_be_float = has_period and not layout.delimiter
    trusts_other_columns = not layout.is_screened and not may_be_float

    if has_period and not trusts_other_columns and "," not in proven:
        return "."
    if len(proven) == 1 and trusts_other_columns:
        return next(iter(proven))
    if not proven:
        recalled = _recall_decimal(cells, layout.delimiter)
        if recalled:
            return recalled

    return _default_to_point(cells, example, readings, quantity, has_decimal_commas="," in proven)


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
    if has_decimal_commas or (quantity.unit == "€" and delimiter == ";"):
        raise cells.reject(example, choices)
    if delimiter == ";":
        warnings.warn(
            f"column '{cells.name}' holds {cells.locate(example)}, read as a fraction: {choices}", stacklevel=2
        )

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


def _choose_order(cells: Cells, example: str, readings: Mapping[str, Mapping[str, float]], date: DateFields) -> str:
    """Choose the date order of a column whose cell ``example``, such as 01/02/2024, has several readings.

    Raises:
        DataError: neither the file's other columns nor the training data decide it.
    """
    proven = cells.evidence.find_conventions(cells.file) & readings.keys()
    if len(proven) == 1 and YEAR_FIRST not in readings and not cells.evidence.get_layout(cells.file).is_screened:
        return next(iter(proven))
    if cells.recorded.dates in readings:
        return cells.recorded.dates

    # Nothing decides it, so the error offers each reading with the date_format that selects it.
    separator = next(mark for mark in example if mark in "-/.")
    year_directive = "Y" if len(date.fields[2]) == 4 else "y"
    choices = []
    for order, values in readings.items():
        directives = _DIRECTIVES[order].replace("y", year_directive)
        date_format = separator.join(f"%{letter}" for letter in directives)
        choices.append(f"{_format_days(values[example])} ({order}: set date_format={date_format})")
    raise cells.reject(example, f"it is ambiguous, either {' or '.join(choices)}")


def _suggests_year_first(fields: Collection[DateFields]) -> bool:
    """Return whether, as in 24/01/31, the last field varies like a day and the first like a year."""
    firsts = {date.fields[0] for date in fields if not date.order}
    lasts = {date.fields[2] for date in fields if not date.order}
    return len(lasts) > 2 * len(firsts) + 2


def _format_days(days: float) -> str:
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(days=days)
    return f"{moment.day} {moment:%B %Y}"


def _are_labels(cells: Cells, quantities: Mapping[str, Quantity]) -> bool:
    """Return whether a few distinct cells are labels that resemble numbers: 3a, (1), or the classes 10mg and 20mg."""
    units = {quantity.unit for quantity in quantities.values()} - {""}
    if not units:
        return all(text.startswith("(") and text[1:-1].isdigit() for text in quantities)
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


def _detect_other_numbers(cells: Cells) -> Reading | None:
    """Read times of day as hours, and truth values as 1 and 0."""
    for parse, unit in ((dates.parse_time_of_day, TIME_OF_DAY), (parse_boolean, "")):
        values: dict[str, float] = {}
        for text in cells.texts:
            value = parse(text)
            if value is None:
                break
            values[text] = float(value)
        else:
            return Reading(values, ColumnFormat(unit=unit))
    return None
