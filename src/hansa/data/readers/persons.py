"""The ``person`` column of a table, which tells disclosure control whose rows belong together.

The identifiers are replaced by numbers as soon as the table is read, and the column itself is dropped. Counting one person
as two would let a result pass that rests on too few, so every doubt is resolved by merging: spellings that may be one
identifier are one person, and so are all rows without an identifier.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.rng import mix_bits
from hansa.core.tensor import Array
from hansa.data.readers.cells.typed import DictionaryCells, NumberCells
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.value_format import ABSENT_WORDS, MISSING
from hansa.data.row_hash import hash_names
from hansa.errors import DataError

_WHOLE_NUMBER: Final = re.compile(r"'?0*(\d+?)(?:[.,]0*)?")
"""A number with what spreadsheets add to it or take from it: an apostrophe, leading zeros, and zero decimals."""


def number_persons(table: RawTable, options: TableOptions) -> Array:
    """Return the number of each row's person: :data:`UNIDENTIFIED` for a missing identifier, and otherwise a larger one.

    Raises:
        DataError: no row has an identifier.
    """
    column = table.columns[options.person]
    markers = list_markers(options)
    if _are_distinct_integers(column, markers):
        return UNIDENTIFIED + 1 + np.arange(len(column), dtype=np.int64)

    cells = DictionaryCells.encode(column)
    number_by_identifier: dict[str, int] = {}
    numbers = []
    for text in cells.distinct:
        if text in markers:
            numbers.append(UNIDENTIFIED)
        else:
            next_number = UNIDENTIFIED + 1 + len(number_by_identifier)
            numbers.append(number_by_identifier.setdefault(normalize_identifier(text), next_number))

    if numbers and not number_by_identifier:
        raise DataError(f"column '{options.person}' for person is empty in every row; name the column of identifiers")
    return np.array(numbers, np.int64)[cells.codes]


def _are_distinct_integers(cells: Sequence[str], markers: frozenset[str]) -> bool:
    """Return whether each row has an integer of its own, so that no identifier needs to be spelled out."""
    if not isinstance(cells, NumberCells) or any(map(str.isdigit, "".join(markers - MISSING))):
        return False

    numbers = np.sort(cells.to_float64())
    return bool(np.isfinite(numbers).all() and (numbers == np.floor(numbers)).all() and np.diff(numbers).all())


def hash_persons(table: RawTable, options: TableOptions) -> Array:
    """Return a hash of each row's identifier; :data:`UNIDENTIFIED` if it has none.

    Unlike a person's number, it depends on no other row. A split by it is therefore stable under DP, and the same at all sites.
    """
    cells = DictionaryCells.encode(table.columns[options.person])
    markers = list_markers(options)
    is_missing = [text in markers for text in cells.distinct]
    hashes: Array = np.where(is_missing, UNIDENTIFIED, hash_names(b"person", map(normalize_identifier, cells.distinct)))
    return hashes[cells.codes]


def list_markers(options: TableOptions, column: str = "") -> frozenset[str]:
    """Return the cells that mean a missing identifier in a column, by default in that of the persons."""
    return options.spelling.missing_markers(column or options.person) | ABSENT_WORDS | {""}


def hash_identifiers(identifiers: Array) -> Array:
    """Return a hash of each identifier that is the same for its other spellings. A composite one has several columns."""
    hashes = np.zeros(len(identifiers), np.uint64)
    for column in np.atleast_2d(identifiers.T):
        distinct, codes = np.unique(column, return_inverse=True)
        spellings = [normalize_identifier(str(identifier)) for identifier in distinct.tolist()]
        hashes = mix_bits(hashes ^ hash_names(b"identifier", spellings)[codes])
    return hashes


def normalize_identifier(identifier: str) -> str:
    """Return one spelling for the variants of an identifier.

    >>> [normalize_identifier(text) for text in ("00170", "170.0", "'170", "Ab-7")]
    ['170', '170', '170', 'ab-7']
    """
    if identifier.isdecimal():
        return identifier.lstrip("0") or "0"

    number = _WHOLE_NUMBER.fullmatch(identifier)
    return fold(identifier) if number is None else number[1]
