"""A digest of the tables that a source reads, and a fixed order for their columns.

A node must know whether a table is the one that its owner approved. Hashing the file would leave a gap, because the file
can be replaced between hashing and parsing. The digest is therefore taken of the cells in memory, from which the dataset is
then built. It does not depend on the delimiter, quoting or compression, on the order of the columns, or on the columns in
``drop``. It does depend on the order of the rows, which decides the train/test split.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from itertools import islice
from typing import Final

import numpy as np

from hansa.core.table.spelling import INDEX_COLUMN
from hansa.core.tensor import Array
from hansa.data.readers.cells.typed import ByteCells, DictionaryCells, DurationCells, NumberCells
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions

_CELLS_PER_CHUNK: Final = 1 << 14
_BYTES_PER_BLOCK: Final = 1 << 24


def order_and_digest(
    table: RawTable, options: TableOptions, held_out: int, order: Sequence[str]
) -> tuple[RawTable, tuple[str, ...], str]:
    """Put the columns of a table with ``held_out`` test rows in ``order``; any others follow them.

    Returns:
        The ordered table, those of its columns that the source stores, and their digest with those of the linked tables.
    """
    names = sort_columns(list(table.columns), order)
    ordered = replace(table, columns={name: table.columns[name] for name in names})

    # The data's version must not depend on the plan.
    absent = table.absent_columns
    stored = {name: table.columns[name] for name in names if name not in absent}
    linked = sorted(f" {source.name}={source.digest}" for source in options.tables)
    digest = digest_table(replace(table, columns=stored), options, held_out) + "".join(linked)
    return ordered, tuple(stored), digest


def sort_columns(names: Sequence[str], order: Sequence[str]) -> list[str]:
    """Return the names that ``order`` lists in its order, ignoring case, and then the others.

    >>> sort_columns(["chol", "new", "Age"], ["age", "sex", "chol"])
    ['Age', 'chol', 'new']
    """
    exact = {name: position for position, name in enumerate(order)}
    folded = {name.lower(): position for position, name in enumerate(order)}
    return sorted(names, key=lambda name: exact.get(name, folded.get(name.lower(), len(order))))


def digest_table(table: RawTable, options: TableOptions, held_out: int) -> str:
    """Return the digest of the columns that a run can read, and of the way in which the rows are divided among files."""
    columns = {}
    dropped = set(options.drop)
    for name, cells in table.columns.items():
        is_unread = name in dropped or (INDEX_COLUMN.fullmatch(name) and name not in options.encoded)
        if not is_unread or name == options.person:
            columns[name] = _digest_cells(cells)

    # Each of several files can be a party, and a row of units is no cell.
    rows_per_file = np.bincount(table.origins.file).tolist()
    units = [dict(layout.units) for layout in table.layouts]
    return sha256(json.dumps([columns, rows_per_file, held_out, units], sort_keys=True).encode()).hexdigest()


def _digest_cells(cells: Sequence[str]) -> str:
    """Return the digest of one column. Typed columns are hashed as arrays, since formatting their cells would be slow."""
    if isinstance(cells, NumberCells):
        absent = cells.absent
        return digest_array(np.where(absent, 0, cells.values)) + digest_array(absent)
    if isinstance(cells, DurationCells):
        return digest_array(cells.values)

    # Which of the two forms the CSV reader chooses may depend on the delimiter, so both must have the same digest.
    if isinstance(cells, ByteCells):
        cells = DictionaryCells.encode(cells)
    if isinstance(cells, DictionaryCells):
        kind = "labels" if cells.is_typed else ""
        dictionary = _digest_texts(cells.distinct) + _digest_texts(cells.order)
        return kind + dictionary + digest_array(cells.codes.astype(np.int64))
    return _digest_texts(cells)


def _digest_texts(texts: Sequence[str]) -> str:
    digest = sha256()
    remaining = iter(texts)
    while chunk := list(islice(remaining, _CELLS_PER_CHUNK)):
        digest.update(json.dumps(chunk).encode())
    return digest.hexdigest()


def digest_array(array: Array) -> str:
    """Return the digest of an array's type, shape and values. It is read in blocks, because it may be memory-mapped."""
    if array.dtype.kind in "OSTU":  # the bytes of these types hold pointers or padding
        return _digest_texts([str(array.shape), *map(str, array.ravel().tolist())])

    digest = sha256(f"{array.dtype.str} {array.shape}".encode())
    rows_per_block = max(1, _BYTES_PER_BLOCK * len(array) // max(1, array.nbytes))
    for start in range(0, len(array), rows_per_block):
        digest.update(array[start : start + rows_per_block].tobytes())
    return digest.hexdigest()
