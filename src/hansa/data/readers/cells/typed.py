"""Typed columns of a :class:`~hansa.data.readers.raw_table.RawTable`.

Each class stores NumPy arrays, which the parser and the encoder read directly. It is also a ``Sequence[str]`` of the
cells' text, for error messages and for options that apply to text, such as ``ids`` and ``encode``.

That text can differ from the printed value, as ``007`` does from 7. A column may therefore hold a function
``read_text``, which fetches the source's spelling when it is first needed. :func:`take_cells` and
:func:`concatenate_cells` pass such a function on to their result, so that they read no text themselves.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from graphlib import CycleError, TopologicalSorter
from itertools import accumulate, chain, pairwise
from typing import Final, TypeGuard, final, overload
from unicodedata import normalize

import numpy as np
import numpy.typing as npt

from hansa.core.table.value_labels import LabelledRows
from hansa.core.tensor import Array
from hansa.data.readers.cells.arrow_strings import (
    encode_dictionary,
)
from hansa.data.readers.cells.byte_strings import decode_strings, encode_strings, to_arrow, view_words
from hansa.data.readers.cells.decimals import Decimals, take_numbers

Mask = npt.NDArray[np.bool_]
_CELLS_PER_CHUNK: Final = 1 << 14
"""The number of cells materialized as Python objects at a time."""

_HEAD_ROWS: Final = 1024
"""The first rows usually show all categories of a column, which spares a slow search of the others."""


class TypedCells(Sequence[str]):
    """A column that produces its text on demand."""

    __slots__ = ()

    def _to_text(self, rows: slice) -> Sequence[str]:
        """Return the text of these rows, with an empty string for a missing value."""
        raise NotImplementedError

    def __iter__(self) -> Iterator[str]:
        starts = range(0, len(self), _CELLS_PER_CHUNK)
        return chain.from_iterable(self._to_text(slice(start, start + _CELLS_PER_CHUNK)) for start in starts)

    @overload
    def __getitem__(self, index: int) -> str: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[str]: ...

    def __getitem__(self, index: int | slice) -> str | Sequence[str]:
        if isinstance(index, slice):
            return self._to_text(index)
        row = range(len(self))[index]  # resolves a negative index, and raises IndexError
        return self._to_text(slice(row, row + 1))[0]


@final
class NumberCells(TypedCells):
    """A numeric or boolean column.

    >>> list(NumberCells(np.array([5.0, np.nan, 0.25])))
    ['5', '', '0.25']

    Args:
        values: integers or floats of any width, shape (n,). Missing floats are NaN.
        absent: the missing-value mask of an integer column; None if no value is missing.
        read_text: returns the cells as the source spells them, or None if the source is no longer available.
        is_text: whether the numbers were parsed from text, in the default format and with the default missing values.
        read_head: returns the text of the first rows, so that sampling them does not read the source.
    """

    __slots__ = ("_absent", "_read_head", "_read_text", "_text", "is_text", "labelled", "stored")

    def __init__(
        self,
        values: Array | Decimals,
        absent: Mask | None = None,
        read_text: Callable[[], Sequence[str] | None] | None = None,
        *,
        is_text: bool = False,
        read_head: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self.stored = values
        self._absent = absent
        self._read_text = read_text
        self.is_text = is_text
        self._text: Sequence[str] | None = None  # the result of read_text
        self._read_head = read_head
        self.labelled: LabelledRows | None = None  # see attach_labels

    def __len__(self) -> int:
        return len(self.stored)

    @property
    def values(self) -> Array:
        """The values as an array. Each access decodes those that are ``stored`` as :class:`Decimals`."""
        return np.asarray(self.stored)

    @property
    def absent(self) -> Mask:
        """A new missing-value mask, shape (n,)."""
        if isinstance(self.stored, Decimals):
            return self.stored.find_missing()
        if self.values.dtype.kind == "f":
            return np.isnan(self.values)
        return np.zeros(len(self), bool) if self._absent is None else self._absent.copy()

    @property
    def head(self) -> Sequence[str]:
        """The text of the first rows, if the reader has kept it."""
        return self._read_head()

    @property
    def has_source_text(self) -> bool:
        """Whether the cells' text comes from the source, and not from formatting the values."""
        return self._read_text is not None or self._text is not None

    def read_source_text(self) -> Sequence[str] | None:
        """Return the cells as the source spells them, if it can tell. The source is read at most once."""
        if self._read_text is not None:
            self._text = self._read_text()
            self._read_text = None
        return self._text

    def to_float64(self) -> Array:
        """Return the values with NaN for missing ones. The result may be ``values`` itself, so do not modify it."""
        numbers = self.values.astype(np.float64, copy=False)
        if self._absent is not None:
            numbers[self._absent] = np.nan
        return numbers

    def to_numbers(self) -> Array | Decimals:
        """Do as :meth:`to_float64` does, but leave :class:`Decimals` encoded."""
        return self.stored if isinstance(self.stored, Decimals) else self.to_float64()

    def _to_text(self, rows: slice) -> Sequence[str]:
        """Return the text from the sampled head, else from the source, and else by formatting the values."""
        start, stop, step = rows.indices(len(self))
        if step == 1 and stop <= len(self.head):
            return self.head[start:stop]

        text = self.read_source_text()
        if text is not None:
            return text[rows]

        values = self.stored[rows].tolist()
        if self.stored.dtype.kind == "f":
            # Only NaN differs from itself.
            return [format_cell(value) if value == value else "" for value in values]  # noqa: PLR0124
        if self._absent is None:
            return list(map(str, values))
        return ["" if absent else str(value) for value, absent in zip(values, self._absent[rows].tolist(), strict=True)]


@final
class DateCells(TypedCells):
    """A column of dates or timestamps.

    >>> cells = DateCells(np.array(["1970-01-02T12:00", "NaT"], "datetime64[s]"))
    >>> cells.to_days().tolist(), list(cells)
    ([1.5, nan], ['1970-01-02 12:00:00', ''])

    Args:
        values: ``datetime64`` of any unit, in UTC if the source has a time zone, shape (n,). Whole days may instead
            be given as :meth:`to_days` returns them, which spares a long column its conversion.
        read_text: returns the cells' text, if it differs from that of ``values``, as it does with a time zone.
    """

    __slots__ = ("_read_text", "_stored", "_text")

    def __init__(self, values: Array, read_text: Callable[[], Sequence[str]] | None = None) -> None:
        self._stored = values
        self._read_text = read_text
        self._text: Sequence[str] | None = None

    def __len__(self) -> int:
        return len(self._stored)

    @property
    def values(self) -> Array:
        """The cells as ``datetime64``."""
        if self._stored.dtype.kind == "f":
            self._stored = self._stored.astype("datetime64[D]")
        return self._stored

    @property
    def has_source_text(self) -> bool:
        """Whether the cells' text comes from the source, and not from formatting the values."""
        return self._read_text is not None or self._text is not None

    def to_days(self) -> Array:
        """Return float64 days since 1970-01-01, with NaN for missing values. Do not modify the result."""
        if self._stored.dtype.kind == "f":
            return self._stored

        # The same operations as for a date in text, so that both give the same bits.
        microseconds = self.values.astype("datetime64[us]").view(np.int64)
        return np.where(np.isnat(self.values), np.nan, microseconds / 1e6 / 86400)

    def _to_text(self, rows: slice) -> Sequence[str]:
        if self._read_text is not None:
            self._text = self._read_text()
            self._read_text = None

        if self._text is not None:
            return self._text[rows]

        values = self._stored[rows]
        if values.dtype.kind == "f":
            values = values.astype("datetime64[D]")
        elif values.dtype != "datetime64[D]":
            values = values.astype("datetime64[us]")

        # Formatting is slow, and dates repeat.
        distinct, codes = np.unique(values.view(np.int64), return_inverse=True)
        texts = ["" if value is None else str(value) for value in distinct.view(values.dtype).tolist()]
        return list(map(texts.__getitem__, codes.tolist()))


@final
class DurationCells(TypedCells):
    """A column of durations, or of times of day as the durations since midnight. Both are parsed as hours.

    >>> cells = DurationCells(np.array([1590, "NaT"], "timedelta64[m]"))
    >>> cells.to_hours().tolist(), list(cells)
    ([26.5, nan], ['26:30:00', ''])

    Args:
        values: ``timedelta64`` of any unit from weeks down, shape (n,). They are stored in microseconds.
    """

    __slots__ = ("values",)

    def __init__(self, values: Array) -> None:
        self.values = values.astype("timedelta64[us]", copy=False)

    def __len__(self) -> int:
        return len(self.values)

    def to_hours(self) -> Array:
        """Return float64 hours, with NaN for missing values."""
        # The same operations as for a duration in text, so that both give the same bits.
        microseconds = self.values.view(np.int64)
        hours, rest = np.divmod(np.abs(microseconds), 3_600_000_000)
        minutes, rest = np.divmod(rest, 60_000_000)
        magnitudes = hours + minutes / 60 + rest / 1e6 / 3600
        return np.where(np.isnat(self.values), np.nan, np.sign(microseconds) * magnitudes)

    def _to_text(self, rows: slice) -> Sequence[str]:
        return ["" if value is None else format_duration(value) for value in self.values[rows].tolist()]


@final
class ByteCells(TypedCells):
    """A column of short strings that rarely repeat, such as ids or timestamps.

    >>> list(ByteCells(np.array([b"P-17", b""], "S8")))
    ['P-17', '']

    Args:
        values: the :mod:`byte strings <hansa.data.readers.cells.byte_strings>`, shape (n,).
    """

    __slots__ = ("values",)

    def __init__(self, values: Array) -> None:
        self.values = values

    def __len__(self) -> int:
        return len(self.values)

    def _to_text(self, rows: slice) -> Sequence[str]:
        return decode_strings(self.values[rows])


@final
class DictionaryCells(TypedCells):
    """A dictionary-encoded string column. Build one with :meth:`of` or :meth:`encode`.

    >>> cells = DictionaryCells.of(["b", "unused", "a", "b"], np.array([2, 0, 3]))
    >>> cells.distinct, cells.codes.tolist(), list(cells)
    (['a', 'b'], [0, 1, 1], ['a', 'b', 'b'])

    Args:
        distinct: the strings that occur, in the order of their first rows.
        codes: each row's index into ``distinct``, shape (n,).
        first_rows: the first row of each string.
        order: the categories of an ordered categorical, from lowest to highest; otherwise empty.
        is_typed: whether the strings are labels that the source declares, such as the value labels of an SPSS file.
            They are categories even if they look like numbers or dates, and only the empty string and the user's own
            ``na_values`` are missing.
    """

    __slots__ = ("codes", "distinct", "first_rows", "is_typed", "labelled", "order")

    def __init__(
        self,
        distinct: list[str],
        codes: Array,
        first_rows: Array,
        order: tuple[str, ...] = (),
        *,
        is_typed: bool = False,
    ) -> None:
        self.distinct = distinct
        self.codes = codes
        self.first_rows = first_rows
        self.order = order
        self.is_typed = is_typed
        self.labelled: LabelledRows | None = None  # see attach_labels

    @staticmethod
    def of(
        dictionary: Sequence[str], codes: Array, order: tuple[str, ...] = (), *, is_typed: bool = False
    ) -> DictionaryCells:
        """Build a column from indices into a dictionary, which may hold duplicates and unused strings."""
        # Find the entries that occur, in the order of their first rows. An unused entry sorts last.
        num_rows = len(codes)
        first_rows = np.full(len(dictionary), num_rows)
        head = codes[: max(_HEAD_ROWS, len(codes) // 64)]
        np.minimum.at(first_rows, head, np.arange(len(head)))
        is_unseen = first_rows == num_rows
        if is_unseen.any():
            later_rows = np.flatnonzero(is_unseen.take(codes))
            np.minimum.at(first_rows, codes[later_rows], later_rows)
        num_used = np.count_nonzero(first_rows < num_rows)
        used = np.argsort(first_rows)[:num_used]

        # Number the distinct strings in that order, so that duplicate entries share a new code.
        code_by_text: dict[str, int] = {}
        new_codes = [code_by_text.setdefault(dictionary[code], len(code_by_text)) for code in used.tolist()]
        recode = np.zeros(len(dictionary), np.min_scalar_type(len(used)))  # maps each old code to its new one
        recode[used] = new_codes

        # A string's first row is that of the first of its entries.
        _, first_entries = np.unique(recode[used], return_index=True)
        return DictionaryCells(
            list(code_by_text), recode[codes], first_rows[used[first_entries]], order, is_typed=is_typed
        )

    @staticmethod
    def encode(strings: Sequence[str]) -> DictionaryCells:
        """Dictionary-encode any column."""
        if isinstance(strings, DictionaryCells):
            return strings

        if isinstance(strings, ByteCells):
            distinct, codes = encode_dictionary(to_arrow(strings.values))
            first_rows = np.full(len(distinct), len(codes))
            np.minimum.at(first_rows, codes, np.arange(len(codes)))
            return DictionaryCells(distinct, codes.astype(np.min_scalar_type(len(distinct))), first_rows)

        code_by_text = {text: code for code, text in enumerate(dict.fromkeys(strings))}
        codes = np.fromiter(map(code_by_text.__getitem__, strings), np.int32, len(strings))
        return DictionaryCells.of(list(code_by_text), codes)

    def __len__(self) -> int:
        return len(self.codes)

    def _to_text(self, rows: slice) -> Sequence[str]:
        return list(map(self.distinct.__getitem__, self.codes[rows].tolist()))


class SkippedCellNeeded(Exception):
    """The file must be read again with all its columns, for example to tell whether its last row holds totals."""


@final
class SampledCells(TypedCells):
    """The first cells and the last ones of a CSV column that nobody reads. They suffice to see that a file is tidy."""

    def __init__(self, head: Sequence[str], tail: Sequence[str], size: int) -> None:
        self._head = head
        self._tail = tail
        self._size = size

    def __len__(self) -> int:
        return self._size

    def _to_text(self, rows: slice) -> Sequence[str]:
        start, stop, _ = rows.indices(self._size)
        tail_start = self._size - len(self._tail)
        if stop <= len(self._head):
            return self._head[start:stop]
        if start >= tail_start:
            return self._tail[start - tail_start : stop - tail_start]
        raise SkippedCellNeeded

    def pad(self) -> DictionaryCells:
        """Return the column with blanks after its first cells, which may settle the format of another column."""
        head = DictionaryCells.encode([*self._head, ""][: self._size])
        codes = np.full(self._size, head.codes[-1])
        codes[: len(head)] = head.codes
        return DictionaryCells(head.distinct, codes, head.first_rows)


def are_labels(cells: Sequence[str]) -> TypeGuard[DictionaryCells]:
    """Return whether a column holds typed labels, which no rule for text may reinterpret."""
    return isinstance(cells, DictionaryCells) and cells.is_typed


def get_labels(cells: Sequence[str]) -> LabelledRows | None:
    """Return each row's code and label, if the source has value labels for a column."""
    return cells.labelled if isinstance(cells, NumberCells | DictionaryCells) else None


def attach_labels(cells: Sequence[str], labelled: LabelledRows | None) -> Sequence[str]:
    """Return a column of codes or of labels that also knows the other of the two."""
    if labelled is None:
        return cells

    attached = copy.copy(cells if isinstance(cells, NumberCells) else DictionaryCells.encode(cells))
    attached.labelled = labelled
    return attached


def to_duration(value: time | timedelta) -> timedelta:
    """Return a time of day as the duration since midnight on its own clock, and a duration unchanged."""
    if isinstance(value, timedelta):
        return value
    return timedelta(hours=value.hour, minutes=value.minute, seconds=value.second, microseconds=value.microsecond)


def format_duration(duration: timedelta) -> str:
    """Return a duration as a spreadsheet shows it, with the days counted among the hours.

    >>> format_duration(timedelta(days=1, minutes=150)), format_duration(timedelta(seconds=-1.5))
    ('26:30:00', '-00:00:01.500000')
    """
    sign = "-" if duration < timedelta(0) else ""
    hours, rest = divmod(abs(duration), timedelta(hours=1))
    minutes, seconds = divmod(rest.seconds, 60)
    fraction = f".{rest.microseconds:06}" if rest.microseconds else ""
    return f"{sign}{hours:02}:{minutes:02}:{seconds:02}{fraction}"


def format_cell(value: object) -> str:
    """Return the text of a typed value.

    >>> format_cell(True), format_cell(5.0), format_cell(" a ")
    ('1', '5', 'a')
    """
    # pandas casts integer columns with missing values to float, but an id or category 5.0 must match 5 elsewhere.
    if isinstance(value, bool | np.bool_) or (isinstance(value, float) and value.is_integer() and abs(value) < 2**53):
        return str(int(value))
    if isinstance(value, time | timedelta):
        return format_duration(to_duration(value))
    return normalize("NFC", str(value).strip())


def convert_objects(dictionary: Sequence[object], codes: Array, *, ordered: bool = False) -> Sequence[str]:
    """Convert dictionary-encoded Python values, with the code -1 for a missing one.

    Raises:
        TypeError: a value is not a number, string, date or duration; the message is its type.
    """
    kinds = set(map(type, dictionary))
    for kind in kinds:
        if not issubclass(
            kind, str | int | float | Decimal | date | time | timedelta | np.integer | np.floating | np.bool_
        ):
            raise TypeError(kind.__name__)

    durations = [to_duration(value) for value in dictionary if isinstance(value, time | timedelta)]
    if durations and len(durations) == len(dictionary):
        return DurationCells(np.array([*durations, "NaT"], "timedelta64[us]")[codes])

    # The code -1 selects the last entry, so each dictionary gets its missing value appended.
    texts = list(map(format_cell, dictionary))
    order = tuple(dict.fromkeys(texts)) if ordered else ()
    cells = DictionaryCells.of([*texts, ""], codes, order)
    are_all_dates = bool(kinds) and all(issubclass(kind, date) for kind in kinds)
    if not are_all_dates:
        return cells

    # The dates' text stays available as the source spells it.
    moments = np.array([*map(_to_utc, dictionary), "NaT"], "datetime64[us]")
    return DateCells(moments[codes], read_text=partial(_ConcatenatedCells, [cells]))


def _to_utc(moment: object) -> object:
    """Convert a timestamp with a time zone to a naive one in UTC, which NumPy requires; return any other unchanged."""
    if not isinstance(moment, datetime):
        return moment

    offset = moment.utcoffset()
    if offset is None:
        return moment
    return moment.replace(tzinfo=None) - offset


def count_cells(cells: Sequence[str]) -> dict[str, int]:
    """Return the number of rows of each distinct cell, in the order of their first rows."""
    if isinstance(cells, DictionaryCells | ByteCells):
        encoded = DictionaryCells.encode(cells)
        return dict(zip(encoded.distinct, np.bincount(encoded.codes).tolist(), strict=True))
    return Counter(cells)


def match_cells(cells: Sequence[str], texts: frozenset[str]) -> Mask:
    """Return the mask of the cells that are among ``texts``."""
    if isinstance(cells, DictionaryCells):
        return match_cells(cells.distinct, texts).take(cells.codes)
    if isinstance(cells, ByteCells):
        return _match_byte_strings(cells.values, texts)
    return np.fromiter(map(texts.__contains__, cells), bool, len(cells))


def _match_byte_strings(strings: Array, texts: frozenset[str]) -> Mask:
    """Return the mask of the byte strings that are among ``texts``. Only those that begin like one are decoded."""
    beginnings = np.array([text.encode(errors="replace") for text in texts], "S8").view(np.uint64)
    matches = np.isin(view_words(strings)[:, 0], beginnings, kind="sort")
    candidates = np.flatnonzero(matches)
    matches[candidates] = match_cells(DictionaryCells.encode(ByteCells(strings[candidates])), texts)
    return matches


def to_byte_strings(cells: Sequence[str]) -> Array | None:
    """Return a column's text as byte strings, or None if it cannot be stored in that way. Do not modify the result."""
    if isinstance(cells, NumberCells):
        cells = cells.read_source_text() or cells

    if isinstance(cells, ByteCells):
        return cells.values
    if isinstance(cells, DictionaryCells):
        distinct = encode_strings(cells.distinct)
        return None if distinct is None else distinct.take(cells.codes)
    return encode_strings(list(cells))


def to_string_array(cells: Sequence[str]) -> Array:
    """Return a column as an array of NumPy strings."""
    if isinstance(cells, DictionaryCells):
        return np.asarray(cells.distinct)[cells.codes]
    return np.asarray(list(cells))


def take_cells(cells: Sequence[str], rows: Array) -> Sequence[str]:
    """Select rows by their indices, keeping the column's type."""
    labelled = get_labels(cells)
    return attach_labels(_take_values(cells, rows), None if labelled is None else labelled.take(rows))


def _take_values(cells: Sequence[str], rows: Array) -> Sequence[str]:
    if isinstance(cells, DictionaryCells):
        return DictionaryCells.of(cells.distinct, cells.codes[rows], cells.order, is_typed=cells.is_typed)
    if isinstance(cells, DurationCells):
        return DurationCells(cells.values[rows])
    if isinstance(cells, ByteCells):
        return ByteCells(cells.values[rows])

    if isinstance(cells, NumberCells):
        absent = None if cells.stored.dtype.kind == "f" else cells.absent[rows]
        values = take_numbers(cells.stored, rows)
        return NumberCells(values, absent, partial(_take_text, cells, rows), is_text=cells.is_text)

    if isinstance(cells, DateCells):
        return DateCells(cells.values[rows], partial(_take_text, cells, rows))
    return _take_text(cells, rows)


def blank_cells(cells: Sequence[str], is_blank: Mask) -> Sequence[str]:
    """Return a column in which some cells are empty. Labels keep their type and their order."""
    if isinstance(cells, DictionaryCells):
        codes = np.where(is_blank, -1, cells.codes.astype(np.intp))
        blanked = DictionaryCells.of([*cells.distinct, ""], codes, cells.order, is_typed=cells.is_typed)
        return attach_labels(blanked, cells.labelled)

    texts = ["" if blank else text for text, blank in zip(cells, is_blank.tolist(), strict=True)]
    return attach_labels(texts, get_labels(cells))


def _take_text(cells: Sequence[str], rows: Array) -> list[str]:
    """Return the text of some rows. The whole column is converted first, which is faster than row by row."""
    texts = list(cells)
    return list(map(texts.__getitem__, rows.tolist()))


def concatenate_cells(parts: Sequence[Sequence[str]]) -> Sequence[str]:
    """Concatenate columns, keeping their type if they share one."""
    if len(parts) == 1:
        return parts[0]

    # A part without values has no type of its own.
    nonblank = [part for part in parts if not (isinstance(part, DictionaryCells) and part.distinct == [""])]
    if nonblank and all(isinstance(part, DateCells) for part in nonblank):
        return _concatenate_dates(parts)
    if nonblank and all(isinstance(part, DurationCells) for part in nonblank):
        return _concatenate_durations(parts)

    numbers = [part for part in parts if isinstance(part, NumberCells)]
    if len(numbers) == len(parts):
        return _concatenate_numbers(numbers)

    dictionaries = [part for part in parts if isinstance(part, DictionaryCells)]
    if len(dictionaries) == len(parts) or any(part.order or part.is_typed for part in dictionaries):
        return _concatenate_dictionaries([DictionaryCells.encode(part) for part in parts])

    if all(isinstance(part, ByteCells | DictionaryCells) for part in parts):
        strings = [array for array in map(to_byte_strings, parts) if array is not None]
        if len(strings) == len(parts):
            return ByteCells(np.concatenate(strings))

    return list(chain.from_iterable(parts))


def _concatenate_dates(parts: Sequence[Sequence[str]]) -> DateCells:
    """Concatenate columns that each hold dates or no values at all."""
    moments = []
    for part in parts:
        if isinstance(part, DateCells):
            moments.append(part.values.astype("datetime64[us]"))
        else:
            moments.append(np.full(len(part), "NaT", "datetime64[us]"))

    return DateCells(np.concatenate(moments), partial(_ConcatenatedCells, parts))


def _concatenate_durations(parts: Sequence[Sequence[str]]) -> DurationCells:
    """Concatenate columns that each hold durations or no values at all."""
    durations = []
    for part in parts:
        if isinstance(part, DurationCells):
            durations.append(part.values)
        else:
            durations.append(np.full(len(part), "NaT", "timedelta64[us]"))

    return DurationCells(np.concatenate(durations))


def _concatenate_numbers(parts: Sequence[NumberCells]) -> NumberCells:
    """Concatenate numeric columns. The result holds floats if any part does."""
    values = np.concatenate([part.values for part in parts])
    absent = np.concatenate([part.absent for part in parts])
    read_text = partial(_ConcatenatedCells, parts)
    is_text = any(part.is_text for part in parts)
    if values.dtype.kind != "f":
        return NumberCells(values, absent, read_text, is_text=is_text)

    values[absent] = np.nan  # an integer part marked these only in its mask
    return NumberCells(values, None, read_text, is_text=is_text)


def _concatenate_dictionaries(parts: Sequence[DictionaryCells]) -> DictionaryCells:
    """Concatenate string columns: join their dictionaries, and shift each part's codes to its place in the result."""
    dictionary = [text for part in parts for text in part.distinct]
    starts = np.cumsum([0, *(len(part.distinct) for part in parts)])
    codes = np.concatenate([part.codes + start for part, start in zip(parts, starts, strict=False)])

    # Plain text joins typed labels only if it holds nothing else. It might otherwise hold their codes, or a marker.
    typed = [part for part in parts if part.is_typed]
    labels = {text for part in typed for text in (*part.order, *part.distinct)}
    is_typed = bool(typed) and labels.issuperset(filter(None, dictionary))

    order = _merge_orders([part.order for part in parts])
    return DictionaryCells.of(dictionary, codes, order, is_typed=is_typed)


def _merge_orders(orders: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Return an order of all levels that agrees with each of ``orders``; empty if they contradict each other."""
    graph = TopologicalSorter[str]()
    for order in dict.fromkeys(orders):
        for position, level in enumerate(order):
            graph.add(level, *order[max(position - 1, 0) : position])

    try:
        return tuple(graph.static_order())
    except CycleError:
        return ()


@final
class _ConcatenatedCells(TypedCells):
    """The text of several columns, which is only produced for the rows that are read."""

    def __init__(self, parts: Sequence[Sequence[str]]) -> None:
        self._parts = parts
        self._starts = [0, *accumulate(map(len, parts))]

    def __len__(self) -> int:
        return self._starts[-1]

    def _to_text(self, rows: slice) -> Sequence[str]:
        start, stop, step = rows.indices(len(self))
        if step != 1:
            return list(self)[rows]

        texts: list[str] = []
        for part, (part_start, part_stop) in zip(self._parts, pairwise(self._starts), strict=True):
            if part_start < stop and start < part_stop:
                texts += part[max(start - part_start, 0) : stop - part_start]
        return texts
