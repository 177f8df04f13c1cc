"""Turn nested and binary columns into the flat columns that a table holds.

==================================  ==========================================
a struct ``lab``                    ``lab.sodium``, ``lab.potassium``, ...
lists ``vector`` of one length      ``vector.0``, ``vector.1``, ...
binary values that are UTF-8 text   text; Impala and MySQL store strings so
==================================  ==========================================

Any other column is passed on unchanged, so that its reader accepts or rejects it.

:func:`flatten_column` does this for an Arrow column. :func:`flatten_objects` first converts Python values to one, and
:func:`flatten_values` applies that to a whole table.

A column's rows may disagree: some lists have another length, or some binary values are no text. Such a column is normally
unusable. Under DP no single row may cause an error, so the majority decides, and the other rows' values are missing.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final
from uuid import UUID

import numpy as np

from hansa.data.read_context import ReadContext
from hansa.data.readers import limits
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError

_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")
"""Short binary values are often valid UTF-8 by chance, but then they have control characters."""
_LIST_TYPE: Final = re.compile(r"(?:large_|fixed_size_)?list")
_BINARY_TYPE: Final = re.compile(r"(?:large_|fixed_size_)?binary")
_TRANSPARENT_EXTENSIONS: Final = ("arrow.fixed_shape_tensor", "arrow.json", "arrow.bool8")
"""The extension types that are read as the ordinary type in which Arrow stores them."""
_NESTED_OR_BINARY: Final = frozenset({list, tuple, np.ndarray, dict, bytes})


def flatten_column(
    name: str, column: Any, drop: Collection[str], where: str, context: ReadContext
) -> Iterator[tuple[str, Any]]:
    """Yield the flat columns of an Arrow ``ChunkedArray``, each with its name.

    Args:
        name, column: the column.
        drop: names that are not expanded, so that ``drop=lab`` excludes a whole struct.
        where: the table's name in errors.
        context: says whether the run has DP.

    Raises:
        DataError: the column's lists differ in length.
    """
    import pyarrow as pa
    from pyarrow import types

    if name in drop:
        yield name, column
        return

    arrow_type = column.type
    value_type = arrow_type.value_type if types.is_dictionary(arrow_type) else arrow_type
    extension = arrow_type.extension_name if isinstance(arrow_type, pa.BaseExtensionType) else ""

    if types.is_struct(arrow_type):
        for field, child in zip(arrow_type, column.flatten(), strict=True):
            yield from flatten_column(f"{name}.{field.name}", child, drop, where, context)
    elif _LIST_TYPE.match(str(arrow_type)):
        for element_name, elements in _split_lists(name, column, where, context):
            yield from flatten_column(element_name, elements, drop, where, context)
    elif _BINARY_TYPE.match(str(value_type)):
        yield name, _decode_text(column, context)
    elif extension == "arrow.uuid":
        yield name, _format_uuids(column)
    elif extension in _TRANSPARENT_EXTENSIONS:
        yield from flatten_column(name, _get_storage(column), drop, where, context)
    else:
        yield name, column


def flatten_objects(
    name: str, values: Sequence[Any], drop: Collection[str], where: str, context: ReadContext
) -> dict[str, Any] | None:
    """Like :func:`flatten_column` for Python values, such as those of JSON or a database.

    Returns:
        The flat Arrow columns by name. None if the values are flat already, or have no flat form.
    """
    if name in drop or _NESTED_OR_BINARY.isdisjoint(map(type, values)):
        return None

    try:
        import pyarrow as pa
    except ImportError:  # a pandas frame is read without it
        return None

    try:
        column = pa.chunked_array([pa.array(values, from_pandas=True)])
    except pa.ArrowException, ValueError, TypeError, OverflowError:  # the values have no common type
        return None

    columns = dict(flatten_column(name, column, drop, where, context))
    is_still_binary = any(pa.types.is_binary(flat.type) for key, flat in columns.items() if key not in drop)
    return None if is_still_binary else columns


def flatten_values(
    columns: Iterable[tuple[str, Any]], drop: Collection[str], where: str, context: ReadContext
) -> tuple[list[str], list[Any]]:
    """Apply :func:`flatten_objects` to each list among a table's columns, and return the new names and columns."""
    names: list[str] = []
    flat_columns: list[Any] = []
    for name, values in columns:
        flattened = flatten_objects(name, values, drop, where, context) if isinstance(values, list) else None
        if flattened is None:
            flattened = {name: values}
        names += flattened.keys()
        flat_columns += flattened.values()
    return names, flat_columns


def drop_unmapped(options: TableOptions, names: Iterable[str]) -> TableOptions:
    """Return options that drop those of a table's columns which its column mapping does not read, if it has one.

    Nothing else sees such a column, so one without a flat form must not make the table unreadable.
    """
    if not options.inputs or options.keeps_other_columns:
        return options

    # The input lab.sodium is part of the column lab.
    needed: set[str] = set()
    for name in options.inputs:
        parts = fold(name).split(".")
        needed.update(".".join(parts[:end]) for end in range(1, len(parts) + 1))

    unmapped = [name for name in names if fold(name) not in needed]
    return replace(options, drop=(*options.drop, *unmapped))


def _get_storage(column: Any) -> Any:
    """Return the values of a column with an extension type, in their ordinary Arrow type."""
    import pyarrow as pa

    return pa.chunked_array([chunk.storage for chunk in column.chunks], column.type.storage_type)


def _format_uuids(column: Any) -> Any:
    """Return a column of UUIDs as text."""
    import pyarrow as pa

    texts = [None if value is None else str(UUID(bytes=value)) for value in _get_storage(column).to_pylist()]
    return pa.chunked_array([texts], pa.string())


def _enough_rows_agree(agreeing_rows: int, rows: int, context: ReadContext) -> bool:
    """Return whether a reading applies to a column: it must suit all rows that have a value, or under DP most of them."""
    is_majority = 2 * agreeing_rows > rows
    return agreeing_rows == rows or (context.is_private and is_majority)


def _split_lists(name: str, column: Any, where: str, context: ReadContext) -> Iterator[tuple[str, Any]]:
    """Yield one column for each position of the lists. A row with a null or an empty list is missing in all of them."""
    import pyarrow as pa
    from pyarrow import compute

    lengths = compute.list_value_length(column).fill_null(0).to_numpy().astype(np.int64)
    distinct, counts = np.unique(lengths[lengths > 0], return_counts=True)
    if not len(distinct):
        yield name, pa.chunked_array([pa.nulls(len(column))])
        return

    common_length = int(distinct[counts.argmax()])
    if not _enough_rows_agree(int(counts.max()), int(counts.sum()), context):
        raise DataError(
            f"{where}: column '{name}' holds lists of different lengths ({distinct[0]} to {distinct[-1]}), so its values "
            f"do not form columns; exclude it with drop={name}, or expand it into numeric columns"
        )

    limits.check_columns(where, common_length)
    elements = compute.list_flatten(column)
    if elements.num_chunks > 1:
        elements = pa.chunked_array([elements.combine_chunks()])  # take() would do this once for each position

    # The elements of all rows form one array, in which each row begins where the one before it ends.
    starts = np.cumsum(lengths) - lengths
    is_missing = lengths != common_length
    for position in range(common_length):
        indices = pa.array(starts + position, mask=is_missing)
        yield f"{name}.{position}", elements.take(indices)


def _decode_text(column: Any, context: ReadContext) -> Any:
    """Return a binary column as strings if its values are text, and otherwise unchanged."""
    import pyarrow as pa

    # With a dictionary, each distinct value is decoded only once.
    encoded = column if pa.types.is_dictionary(column.type) else column.cast(pa.large_binary()).dictionary_encode()
    encoded = encoded.combine_chunks()
    texts = [_decode_value(value or b"") for value in encoded.dictionary.to_pylist()]

    entry_is_text = np.array([text is not None for text in texts], bool)
    row_is_text = entry_is_text[encoded.indices.drop_null().to_numpy()]
    if not _enough_rows_agree(int(row_is_text.sum()), len(row_is_text), context):
        return column

    dictionary = pa.array([text or "" for text in texts], pa.large_string())
    return pa.chunked_array([pa.DictionaryArray.from_arrays(encoded.indices, dictionary)])


def _decode_value(value: bytes) -> str | None:
    """Return the text in a binary value, or None if it holds none."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return None if _CONTROL_CHARACTER.search(text) else text
