"""The context that decides how an ambiguous number or date in a table is read.

``1,234`` may be a little over one or over a thousand, and ``03/04/2024`` a day in March or in April. Which it is depends on
the file's *convention*: its decimal mark, or its order of day and month. If a column's own cells leave that open,
:mod:`.number_format` and :mod:`.date_format` ask the table's :class:`Evidence`, which knows the file's other columns, the
options, and at inference the formats of the training data. :mod:`hansa.data.readers.table_evidence` builds it.

A column *proves* a convention if some of its cells are valid under that convention alone, and none contradicts it::

    dose     weight    admitted      discharged
    1,234    72,5      03/04/2024    31/05/2024

Here ``weight`` proves the decimal comma, which settles ``dose``. ``discharged`` proves that the day comes first, which settles
``admitted``. A table may consist of several files with different conventions, so each file is examined by itself. The
argument ``file`` is always a file's index in its table.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import filterfalse, islice, pairwise
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.cells.typed import DurationCells, NumberCells, are_labels
from hansa.data.readers.detection.dates import DAY_FIRST, MONTH_FIRST, split_date
from hansa.data.readers.detection.numbers import DECIMAL_MARKS, is_known_unit, split_quantity
from hansa.data.readers.raw_table import FileLayout, RawTable
from hansa.data.readers.row_origins import RowOrigins

MIN_LEAD: Final = 3
"""Under DP, the number of rows by which a reading must lead, so that one row cannot turn it into another reading.

It is also the fewest distinct cells that then prove a convention.
"""
HOURS: Final = "hh:mm"
"""The recorded unit of a column of durations or times of day, which are read as hours."""
_SAMPLE_ROWS: Final = 2000
"""Only this many rows at the start of each file are examined."""
_MAX_PARSED_EXAMPLES: Final = 100
_UNPROVEN: Final = ""

_FITS_BOTH_MARKS: Final = re.compile(r"-?[1-9]\d{0,2}[.,]\d{3}|-?\d+", re.ASCII)  # 1,234 or 1.234 or 1234
_FITS_ONLY_COMMA: Final = re.compile(r"-?\d+,\d+", re.ASCII)  # 72,5
_FITS_ONLY_POINT: Final = re.compile(r"-?\d+\.\d+", re.ASCII)  # 72.5
_SIMPLE_NUMBERS: Final = (_FITS_BOTH_MARKS, _FITS_ONLY_COMMA, _FITS_ONLY_POINT)
"""The kinds of plain numbers. The order matters, because the last two patterns also match some numbers of the first kind."""


@final
@dataclass(frozen=True, slots=True)
class ColumnFormat:
    """The detected format of a column in one file. An empty field is unknown or does not apply.

    Args:
        decimal, thousands: the separators.
        unit: the currency or unit that was stripped; :data:`HOURS` for durations and times of day.
        dates: ``day-first``, ``month-first``, or ``unambiguous`` if the spelling needs no order.
    """

    decimal: str = ""
    thousands: str = ""
    unit: str = ""
    dates: str = ""


@final
@dataclass(slots=True, eq=False)
class Evidence:
    """The context in which the columns of one table are read.

    Args:
        table: the table, whose other columns may settle an ambiguity; None before it is read, and once it is released.
        layouts: each file's layout.
        target: the column of class labels, if any.
        numeric: the columns that the options or the recipe require to be numeric.
        declared: each column's categories, if a codebook or the recipe lists them.
        unread: the columns that are not read as numbers or dates.
        recorded: at inference, each column's format in training; otherwise None.
        unitless: at inference, the numeric columns that may have been dates or durations in training; see
            :mod:`hansa.data.readers.time_units`.
        reads_fractions: at inference, whether the recipe divides a cell with a percent sign by 100.
    """

    table: RawTable | None = None
    layouts: Sequence[FileLayout] = ()
    target: str = ""
    numeric: Collection[str] = ()
    declared: Mapping[str, Sequence[str]] = field(default_factory=dict)
    unread: Collection[str] = ()
    recorded: Mapping[str, ColumnFormat] | None = None
    unitless: Collection[str] = field(default=(), kw_only=True)
    reads_fractions: bool = field(default=False, kw_only=True)

    # The results of find_conventions and may_have_decimal_commas, cached by file.
    _conventions: dict[int, frozenset[str]] = field(default_factory=dict)
    _has_commas: dict[int, bool] = field(default_factory=dict)

    def get_layout(self, file: int) -> FileLayout:
        """Return a file's layout; a source that is not text has the default one."""
        return self.layouts[file] if file < len(self.layouts) else FileLayout()

    def find_conventions(self, file: int) -> frozenset[str]:
        """Return the decimal marks and date orders that the first rows of a file's columns prove.

        A column that proves nothing contributes an empty string, so intersect the result with the candidates.
        """
        if file not in self._conventions and self.table is not None:
            self._conventions[file] = _collect_conventions(self.table, file, self.get_layout(file), self.unread)
        return self._conventions.get(file, frozenset())

    def may_have_decimal_commas(self, file: int) -> bool:
        """Return whether anything suggests that a file has decimal commas, so that 1.234 could be over a thousand."""
        if file not in self._has_commas:
            self._has_commas[file] = self._find_sign_of_commas(file)
        return self._has_commas[file]

    def _find_sign_of_commas(self, file: int) -> bool:
        # Spreadsheets write semicolons between the fields where the comma is the decimal mark.
        if self.get_layout(file).delimiter == ";":
            return True

        training_formats = self.recorded or {}
        if any(column.decimal == "," for column in training_formats.values()):
            return True

        return self.table is not None and _has_comma_in_sample(self.table, file)

    def release_table(self) -> None:
        """Drop the reference to the cells, which would otherwise live as long as the dataset."""
        self.table = None


def split_by_file(origins: RowOrigins) -> list[slice]:
    """Return the range of each file's rows in a table, which holds its files one after another."""
    n_files = len(origins.files)
    if n_files == 1:
        return [slice(0, len(origins))]

    file_indices = np.arange(n_files, dtype=origins.file.dtype)
    ends = np.searchsorted(origins.file, file_indices, side="right").tolist()
    return [slice(start, end) for start, end in pairwise([0, *ends])]


def _select_sample(table: RawTable, file: int) -> slice:
    """Return the first rows of one file."""
    rows = split_by_file(table.origins)[file]
    return slice(rows.start, min(rows.stop, rows.start + _SAMPLE_ROWS))


def _has_comma_in_sample(table: RawTable, file: int) -> bool:
    """Return whether any text in the first rows of a file contains a comma."""
    sample = _select_sample(table, file)
    text_columns = (cells for cells in table.columns.values() if not isinstance(cells, NumberCells))
    return any("," in "".join(cells[sample]) for cells in text_columns)


def _collect_conventions(table: RawTable, file: int, layout: FileLayout, unread: Collection[str]) -> frozenset[str]:
    """Return what each column proves about one file. ``unread`` is :attr:`Evidence.unread`."""
    sample = _select_sample(table, file)
    min_cells = MIN_LEAD if layout.is_screened else 1  # a screened file is one that is read under DP

    conventions = set()
    for name, cells in table.columns.items():
        # A cell such as 1,2 in a column that is not read as numbers is probably a list. Only in a file with semicolons,
        # where decimal commas are usual, does such a column count.
        if name in unread and layout.delimiter != ";":
            continue

        texts = _sample_texts(cells, sample)
        conventions.add(_prove_convention(texts, min_cells))

    # A source without a delimiter, such as a workbook, stores typed floats. Their text has a point in any locale.
    if not layout.delimiter:
        conventions.discard(".")

    return frozenset(conventions)


def _sample_texts(cells: Sequence[str], rows: slice) -> set[str]:
    """Return the distinct cells among a column's ``rows`` that may prove a convention."""
    if are_labels(cells) or isinstance(cells, DurationCells):
        return set()

    if isinstance(cells, NumberCells):
        # The column is parsed already. Reading its text again is slow, and needless if the values prove the decimal point.
        decimals = _select_certain_decimals(cells, rows)
        if len(decimals) >= MIN_LEAD or not cells.is_text:
            return {f"{value:f}" for value in decimals[:_MAX_PARSED_EXAMPLES].tolist()}

    return set(cells[rows])


def _select_certain_decimals(cells: NumberCells, rows: slice) -> Array:
    """Return the parsed values whose period must be a decimal point.

    A period that separates thousands, as in 12.345, would have given a value from 1 up to 1000 with at most three decimals.
    """
    values = cells.stored[rows].astype(np.float64)
    values = values[np.isfinite(values)]

    magnitudes = np.abs(values)
    may_be_thousands = (magnitudes >= 1) & (magnitudes < 1000) & (values == values.round(3))
    has_fraction = values % 1 != 0

    decimals: Array = values[has_fraction & ~may_be_thousands]
    return decimals


def _prove_convention(texts: Collection[str], min_cells: int) -> str:
    """Return the decimal mark or date order that a column's distinct cells prove; empty if they prove none.

    A cell that is valid under only one convention votes for it. A proof needs ``min_cells`` votes, and none for another.

    >>> _prove_convention({"1,234", "72,5"}, min_cells=1)
    ','
    >>> _prove_convention({"1,234", "5,678"}, min_cells=1)
    ''
    """
    votes = Counter[str]()
    for text in _drop_redundant_numbers(texts, min_cells):
        has_digit = any(map(str.isdigit, text))
        if text.isdigit() or not has_digit:  # plain integers and words say nothing
            continue

        fitting = _list_fitting_conventions(text)
        if not fitting:  # the column holds something other than numbers or dates, such as codes
            return _UNPROVEN
        if len(fitting) == 1:
            votes[fitting[0]] += 1

    if len(votes) != 1:
        return _UNPROVEN

    (convention,) = votes
    return convention if votes[convention] >= min_cells else _UNPROVEN


def _drop_redundant_numbers(texts: Collection[str], min_cells: int) -> list[str]:
    """Keep only ``min_cells`` plain numbers of each kind, and all other texts.

    This only saves time: the dropped numbers would vote as the kept ones do, and parsing them all is slow.
    """
    examples: list[str] = []
    remaining = list(texts)
    for pattern in _SIMPLE_NUMBERS:
        unmatched = list(filterfalse(pattern.fullmatch, remaining))
        if len(unmatched) < len(remaining):
            matched = filter(pattern.fullmatch, remaining)
            examples.extend(islice(matched, min_cells))
        remaining = unmatched

    return examples + remaining


def _list_fitting_conventions(text: str) -> list[str]:
    """Return the date orders or decimal marks under which a cell is valid; empty if it is no date and no number."""
    date = split_date(text)
    if date:
        return [order for order in (DAY_FIRST, MONTH_FIRST) if date.parse(order) is not None]

    quantity = split_quantity(text)
    if quantity and (not quantity.unit or is_known_unit(quantity.unit)):
        return [mark for mark in DECIMAL_MARKS if quantity.parse(mark) is not None]
    return []
