"""The key of each row of a study table, by which :mod:`hansa.core.row_keys` decides whether the row is held out.

The first of these that the table has gives the key: the plan's group column, the owner's ``person`` column, the column that
the plan's ``split_key`` names, and the row's content. The content is the row's features and its target as they were parsed,
so it does not depend on the file's format, on the order of its columns, or on columns that the plan does not read.
A table does not know whose it is, so :func:`hansa.data.dataset.bind_keys_to_site` adds the site's name later.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import numpy as np

from hansa.core.rng import mix_bits
from hansa.core.row_keys import SITE_AND_CONTENT
from hansa.core.table import Column, Table
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.dataset import Dataset
from hansa.data.readers.cells.typed import DictionaryCells, NumberCells, take_cells
from hansa.data.readers.persons import hash_identifiers, list_markers, normalize_identifier
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.data.row_hash import hash_names
from hansa.data.train_test_split import get_split_column

_BY_CONTENT: Final = "auto"


def find_key_column(split_key: str, offered: Table, options: TableOptions) -> str:
    """Return the table's spelling of the column that ``split_key`` names; empty if the content must serve instead."""
    if split_key in (_BY_CONTENT, SITE_AND_CONTENT) or options.person:
        return ""

    # The key only compares the values, so it may be an identifier that no plan can read.
    for column in (*options.ids, *offered.names):
        if fold(column) == fold(split_key) and column not in offered.variables:
            return column

    warnings.warn(
        f"the plan's split_key names '{split_key}', which this table does not offer, so each row's content decides"
        " whether it is held out",
        stacklevel=2,
    )
    return ""


def compute_row_keys(
    dataset: Dataset,
    source: RawTable,
    rows: Array,
    options: TableOptions,
    *,
    key_column: str,
    parsed_columns: Sequence[str],
    embedded_columns: Sequence[str],
) -> Array | None:
    """Return the key of each row of a dataset; None if time or a column of flags decides its split.

    Args:
        dataset: the encoded study table.
        source, rows: the table from which it was taken, and the row of that table for each of the dataset's.
        options: the options of the source.
        key_column: the result of :func:`find_key_column`.
        parsed_columns: the features and the target, apart from the embedded ones.
        embedded_columns: the columns of paths or texts. The cells are hashed, because embeddings vary by machine.
    """
    kind, _, _ = dataset.split_by.partition(":")
    if kind == "group":
        return hash_identifiers(dataset.columns[get_split_column(dataset.split_by)])
    if kind != "random":
        return None
    if dataset.raw.person_hashes is not None:
        return dataset.raw.person_hashes

    identifiers = np.zeros(len(rows), np.uint64)
    is_identified = np.zeros(len(rows), np.bool_)
    if key_column:
        markers = list_markers(options, key_column)
        identifiers, is_identified = _hash_key_column(take_cells(source.columns[key_column], rows), markers)
    if is_identified.all():
        return identifiers

    embedded = {name: take_cells(source.columns[name], rows) for name in embedded_columns}
    contents = _number_duplicates(_hash_contents(dataset, parsed_columns, embedded), dataset)
    return np.where(is_identified, identifiers, contents)


def _hash_key_column(cells: Sequence[str], markers: frozenset[str]) -> tuple[Array, Array]:
    """Return the hash of each row's identifier, and the mask of the rows that have one."""
    if isinstance(cells, NumberCells):  # spelling out millions of numbers would take longer than reading the table
        numbers = cells.to_float64()
        is_identified = ~np.isnan(numbers) & ~np.isin(numbers, _parse_numbers(list(markers)))
        if (np.abs(numbers[is_identified]) < 2**53).all():
            return _hash_numbers(numbers), is_identified

    encoded = DictionaryCells.encode(cells)
    hashes = _hash_texts([normalize_identifier(text) for text in encoded.distinct], np.float64)
    is_identifier = np.array([text not in markers for text in encoded.distinct])
    return hashes[encoded.codes], is_identifier[encoded.codes]


def _hash_contents(dataset: Dataset, parsed_columns: Sequence[str], embedded: Mapping[str, Sequence[str]]) -> Array:
    """Return for each row the sum modulo 2⁶⁴ of a hash of each cell and its column's name.

    A sum does not depend on the order of the columns. An empty cell adds nothing, like an absent column.
    """
    table = dataset.raw.get_table()
    contents = np.zeros(len(table), np.uint64)
    for name in parsed_columns:
        column = table.read_once(name)
        contents += hash_cells(column, name)

    if dataset.raw.kept is not None:
        contents = contents[dataset.raw.kept]

    for name, cells in embedded.items():
        encoded = DictionaryCells.encode(cells)
        contents += _bind_to_name(hash_names(b"cell", encoded.distinct), name)[encoded.codes]
    return contents


def hash_cells(column: Column, name: str) -> Array:
    """Return each cell's term of the hash of its row's content."""
    terms: Array = _bind_to_name(_hash_values(column), name) * column.valid
    return terms


def _bind_to_name(hashes: Array, column: str) -> Array:
    (name_hash,) = hash_names(b"column", [fold(column)])
    return mix_bits(hashes ^ name_hash)


def _hash_values(column: Column) -> Array:
    """Return a hash of each value. Numbers count with the precision of float32, which every file format preserves."""
    if column.kind != "string":
        with np.errstate(over="ignore"):
            return _hash_numbers(column.values.astype(np.float32))
    if not column.categories:
        return np.zeros(len(column.values), np.uint64)

    hashes: Array = _hash_texts([fold(text) for text in column.categories], np.float32)
    return hashes.take(column.values, mode="clip")  # the code of an empty cell is arbitrary


def _hash_texts(texts: Sequence[str], precision: type[np.floating]) -> Array:
    """Return a hash of each text. One that spells a number gets that number's, since a column's type can change as it grows."""
    numbers = _parse_numbers(texts)
    is_number = np.abs(numbers) < 2**53
    rounded = np.where(is_number, numbers, 0.0).astype(precision)
    return np.where(is_number, _hash_numbers(rounded), hash_names(b"cell", texts))


def _parse_numbers(texts: Sequence[str]) -> Array:
    """Return the number that each text spells, or NaN."""
    numbers = np.full(len(texts), np.nan)
    for index, text in enumerate(texts):
        with suppress(ValueError):
            numbers[index] = float(text)
    return numbers


def _hash_numbers(numbers: Array) -> Array:
    without_negative_zero = numbers.astype(np.float64) + 0.0
    return mix_bits(without_negative_zero.view(np.uint64))


def _number_duplicates(contents: Array, dataset: Dataset) -> Array:
    """Return keys that tell a site's equal rows apart, since a table of a few categories consists of little else.

    The k-th row with some content gets a hash of that content and of k. Equal rows are interchangeable, so the split does
    not depend on their order, and a further one leaves the parts of the others as they are.
    """
    owners = dataset.columns[dataset.party] if dataset.party else None
    return mix_bits(contents + mix_bits(_count_earlier_duplicates(contents, owners)))


def _count_earlier_duplicates(contents: Array, owners: Array | None) -> Array:
    """Return for each row the number of earlier rows with the same content and owner."""
    order = np.argsort(contents, kind="stable") if owners is None else np.lexsort((contents, owners))

    # In this order, a site's equal rows form a run.
    starts_run = np.ones(len(order), np.bool_)
    starts_run[1:] = np.diff(contents[order]) != 0
    if owners is not None:
        starts_run[1:] |= owners[order[1:]] != owners[order[:-1]]

    positions = np.arange(len(order))
    positions -= np.maximum.accumulate(positions * starts_run)  # now within its run

    counts = np.empty(len(order), np.uint64)
    counts[order] = positions
    return counts
