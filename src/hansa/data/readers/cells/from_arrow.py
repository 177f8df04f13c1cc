"""Conversion of Arrow columns to typed cells."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from hansa.data.readers.cells.typed import (
    DateCells,
    DictionaryCells,
    DurationCells,
    NumberCells,
    convert_objects,
    format_cell,
)


def convert_arrow_column(column: Any) -> Sequence[str]:
    """Convert a ``ChunkedArray``. The result shares no mutable memory with it.

    Raises:
        TypeError: its type is not numeric, string, date or duration; the message is the type.
    """
    import pyarrow as pa
    from pyarrow import types

    kind = column.type
    if types.is_dictionary(kind) and not _is_string(kind.value_type):
        return convert_arrow_column(column.cast(kind.value_type))
    if types.is_null(kind):
        return DictionaryCells.of([""], np.zeros(len(column), np.uint8))
    if types.is_floating(kind):
        return NumberCells(np.array(column.to_numpy()))

    if types.is_integer(kind) or types.is_boolean(kind):
        integers = column.cast(pa.uint8()) if types.is_boolean(kind) else column
        absent = np.array(column.is_null().to_numpy()) if column.null_count else None
        return NumberCells(np.array(integers.fill_null(0).to_numpy()), absent)

    if types.is_decimal(kind):
        return _convert_decimals(column)
    if types.is_date(kind):
        return DateCells(column.to_numpy().astype("datetime64[D]"))
    if types.is_timestamp(kind):
        read_text = partial(_format_cells, column) if kind.tz else None
        return DateCells(np.array(column.to_numpy()), read_text)
    if types.is_time(kind):
        since_midnight = column.cast(pa.time64("ns")).cast(pa.int64())
        return convert_arrow_column(since_midnight.cast(pa.duration("ns")))
    if types.is_duration(kind):
        return DurationCells(np.array(column.to_numpy()))

    if _is_string(kind):
        column = column.cast(pa.large_string()).dictionary_encode()
    elif not types.is_dictionary(kind):
        raise TypeError(str(kind))

    # Only strings remain, and they are dictionary-encoded by now.
    encoded = column.combine_chunks()
    dictionary = ["" if text is None else text for text in encoded.dictionary.to_pylist()]
    codes = encoded.indices.cast(pa.int64()).fill_null(-1).to_numpy()
    return convert_objects(dictionary, codes, ordered=encoded.type.ordered)


def _is_string(kind: Any) -> bool:
    """Return whether an Arrow type is one of the string types."""
    return str(kind) in ("string", "large_string", "string_view")


def _convert_decimals(column: Any) -> NumberCells:
    """Convert decimals to int64 if they are integers that fit, and otherwise to float64. Their exact text is kept."""
    import pyarrow as pa

    read_text = partial(_format_cells, column)
    if column.type.scale <= 0:
        try:
            integers = column.cast(pa.int64())
            return NumberCells(integers.fill_null(0).to_numpy(), column.is_null().to_numpy(), read_text)
        except pa.ArrowInvalid:
            pass  # a value exceeds int64

    # Arrow's direct cast from decimal to float64 is not correctly rounded.
    return NumberCells(column.cast(pa.string()).cast(pa.float64()).to_numpy(), None, read_text)


def _format_cells(column: Any) -> list[str]:
    """Return the text of each value; a null becomes an empty string."""
    return ["" if value is None else format_cell(value) for value in column.to_pylist()]
