"""Takes a raw table apart into a description, which MessagePack can encode, and arrays; and puts it together again."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TypeAlias

import msgspec

from hansa.core.table.value_labels import LabelledRows, ValueLabels
from hansa.core.tensor import Array
from hansa.data.readers.cells.decimals import Decimals
from hansa.data.readers.cells.typed import (
    ByteCells,
    DateCells,
    DictionaryCells,
    DurationCells,
    NumberCells,
    attach_labels,
    get_labels,
)
from hansa.data.readers.raw_table import FileLayout, RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.string_column import StringColumn

ReadText: TypeAlias = Callable[[], Sequence[str] | None]
"""The argument ``read_text`` of :class:`NumberCells`."""


class _Numbers(msgspec.Struct, tag=True):
    has_mask: bool
    has_source_text: bool
    is_text: bool
    head: list[str] | _Bytes
    places: int | None


class _Dates(msgspec.Struct, tag=True):
    text: list[str] | None


class _Durations(msgspec.Struct, tag=True):
    pass


class _Dictionary(msgspec.Struct, tag=True):
    distinct: list[str]
    order: tuple[str, ...]
    is_typed: bool


class _Bytes(msgspec.Struct, tag=True):
    width: int


class _Chunks(msgspec.Struct, tag=True):
    chunks: list[str]


class _Strings(msgspec.Struct, tag=True):
    strings: list[str]


PackedCells: TypeAlias = _Numbers | _Dates | _Durations | _Dictionary | _Bytes | _Chunks | _Strings


class PackedTable(msgspec.Struct):
    """A :class:`RawTable` without its arrays."""

    columns: dict[str, PackedCells]
    origin_files: tuple[str, ...]
    files: tuple[str, ...]
    layouts: tuple[FileLayout, ...]
    value_labels: dict[str, ValueLabels]


def pack_table(table: RawTable, arrays: list[Array]) -> PackedTable:
    """Return the description of a table, and append its arrays to ``arrays`` without copying them."""
    arrays += [table.origins.file, table.origins.number]
    columns = {name: pack_cells(cells, arrays) for name, cells in table.columns.items()}

    value_labels = {}
    for name, cells in table.columns.items():
        labelled = get_labels(cells)
        if labelled is not None:
            value_labels[name] = labelled.dictionary
            arrays.append(labelled.entries)

    return PackedTable(columns, table.origins.files, tuple(table.files), tuple(table.layouts), value_labels)


def unpack_table(packed: PackedTable, arrays: Iterator[Array], find_text: Callable[[str], ReadText]) -> RawTable:
    """Invert :func:`pack_table`, taking the table's arrays from ``arrays``.

    Few runs need to know how a source spells its numbers, and reading that is slow. It is therefore not packed, and
    ``find_text`` returns the function that reads it for a column.
    """
    origins = RowOrigins(packed.origin_files, file=next(arrays), number=next(arrays))

    columns = {}
    for name, cells in packed.columns.items():
        has_source_text = isinstance(cells, _Numbers) and cells.has_source_text
        columns[name] = unpack_cells(cells, arrays, find_text(name) if has_source_text else None)

    for name, dictionary in packed.value_labels.items():
        columns[name] = attach_labels(columns[name], LabelledRows(dictionary, next(arrays)))

    return RawTable(columns, origins, packed.files, packed.layouts)


def pack_cells(cells: Sequence[str], arrays: list[Array]) -> PackedCells:
    """Like :func:`pack_table`, for one column."""
    if isinstance(cells, NumberCells):
        stored = cells.stored
        array, places = (stored.codes, stored.places) if isinstance(stored, Decimals) else (stored, None)
        arrays.append(array)
        has_mask = stored.dtype.kind != "f" and bool(cells.absent.any())
        if has_mask:
            arrays.append(cells.absent)
        head = _pack_bytes(cells.head, arrays) if isinstance(cells.head, ByteCells) else list(cells.head)
        return _Numbers(has_mask, cells.has_source_text, cells.is_text, head, places)

    if isinstance(cells, DateCells):
        arrays.append(cells.values)
        return _Dates(list(cells) if cells.has_source_text else None)

    if isinstance(cells, DurationCells):
        arrays.append(cells.values)
        return _Durations()

    if isinstance(cells, DictionaryCells):
        arrays += [cells.codes, cells.first_rows]
        return _Dictionary(cells.distinct, cells.order, cells.is_typed)

    if isinstance(cells, ByteCells):
        return _pack_bytes(cells, arrays)

    if isinstance(cells, StringColumn):
        return _Chunks(cells.chunks)
    return _Strings(list(cells))


def _pack_bytes(cells: ByteCells, arrays: list[Array]) -> _Bytes:
    arrays.append(cells.values.view("u1"))
    return _Bytes(cells.values.itemsize)


def unpack_cells(packed: PackedCells, arrays: Iterator[Array], read_text: ReadText | None = None) -> Sequence[str]:
    """Invert :func:`pack_cells`."""
    match packed:
        case _Numbers():
            values = next(arrays) if packed.places is None else Decimals(next(arrays), packed.places)
            absent = next(arrays) if packed.has_mask else None
            head = unpack_cells(packed.head, arrays) if isinstance(packed.head, _Bytes) else packed.head
            return NumberCells(values, absent, read_text, is_text=packed.is_text, read_head=partial(_get_head, head))
        case _Dates():
            return DateCells(next(arrays), None if packed.text is None else packed.text.copy)
        case _Durations():
            return DurationCells(next(arrays))
        case _Dictionary():
            codes = next(arrays)
            first_rows = next(arrays)
            return DictionaryCells(packed.distinct, codes, first_rows, packed.order, is_typed=packed.is_typed)
        case _Bytes():
            return ByteCells(next(arrays).view(f"S{packed.width}"))
        case _Chunks():
            return StringColumn.from_chunks(packed.chunks)
        case _Strings():
            return packed.strings


def _get_head(head: Sequence[str]) -> Sequence[str]:
    """Return its argument. Unlike a lambda, a partial of this function can be pickled with its column."""
    return head
