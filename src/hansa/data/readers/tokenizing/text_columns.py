"""Storage for the text columns of a large CSV file.

A column is stored in the most compact form that needs no Python object for each cell:

- Categories, and dates that repeat, are dictionary-encoded.
- Other short text, such as ids, timestamps and formatted numbers, stays in an array of byte strings.
- Other long text is joined into large strings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, final

from hansa.data.readers.cells.arrow_strings import (
    ArrowStrings,
    compute,
    concatenate_strings,
    encode_dictionary,
    measure_longest,
    strip_strings,
)
from hansa.data.readers.cells.byte_strings import MAX_BYTES, from_arrow
from hansa.data.readers.cells.typed import ByteCells, DictionaryCells, concatenate_cells
from hansa.data.readers.string_column import StringColumn

_ROWS_PER_PART: Final = 1 << 15
"""The rows that are encoded together: enough that each category is decoded rarely, and few enough for the CPU cache."""
_SAMPLE_ROWS: Final = 1024
_MAX_SAMPLED_CATEGORIES: Final = 256
"""A column is taken for categories if its sample has at most this many distinct cells."""


def copy_cells(fields: ArrowStrings) -> Sequence[str]:
    """Return fields as a column of stripped text, which does not keep their block in memory."""
    stripped = strip_strings(fields)
    if measure_longest(stripped) <= MAX_BYTES:
        return ByteCells(from_arrow(stripped))

    column = StringColumn()
    column.extend(stripped.to_pylist())
    return column


def _may_be_repeating_dates(fields: ArrowStrings) -> bool:
    return measure_longest(fields) == len("2024-12-31") and 2 * len(compute("unique", fields)) < len(fields)


@final
class TextColumnBuilder:
    """Collects the fields of one column, block by block, and strips their white space."""

    def __init__(self) -> None:
        self._parts: list[Sequence[str]] = []
        self._pending: list[ArrowStrings] = []  # the fields of the blocks after the last part
        self._pending_rows = 0
        self._has_long_text = False
        self._date_parts: list[Any] = []  # Arrow's dictionary arrays, which a column of dates has instead of parts

    def extend(self, fields: ArrowStrings) -> None:
        """Append a block's fields."""
        if self._pending_rows >= _ROWS_PER_PART and len(fields):
            self._store_pending()
        self._pending.append(fields)
        self._pending_rows += len(fields)

    def _store_pending(self) -> None:
        fields = concatenate_strings(self._pending)
        self._pending = []
        self._pending_rows = 0

        self._has_long_text |= measure_longest(fields) > MAX_BYTES
        if self._date_parts or (not self._parts and _may_be_repeating_dates(fields)):
            self._date_parts.append(compute("dictionary_encode", fields))
        elif len(compute("unique", fields[:_SAMPLE_ROWS])) <= _MAX_SAMPLED_CATEGORIES:
            self._store_dictionary(fields)
        else:
            self._parts.append(copy_cells(fields))

    def _store_dictionary(self, fields: Any) -> None:
        distinct, codes = encode_dictionary(fields)
        self._parts.append(DictionaryCells.of(list(map(str.strip, distinct)), codes))

    def finish(self) -> Sequence[str]:
        """Return the column. Call this once."""
        self._store_pending()
        if self._date_parts:  # they have too many distinct cells to be decoded part by part
            self._store_dictionary(concatenate_strings(self._date_parts))
            self._date_parts.clear()

        if not self._has_long_text:
            return concatenate_cells(self._parts)

        column = StringColumn()
        while self._parts:  # each part is freed as it is copied
            column.extend(self._parts.pop(0))

        are_categories = len(set(column[:_SAMPLE_ROWS])) <= _MAX_SAMPLED_CATEGORIES
        return DictionaryCells.encode(column) if are_categories else column
