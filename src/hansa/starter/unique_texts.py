"""Reads a table without examining each cell of its identifiers and free texts.

The parser tries every distinct text as a number, a date and a variant of another text, which takes far longer than
reading the file. A sample can spare that work, because it settles one question for certain: if its cells are neither
numbers nor dates, the column is not one of numbers or dates. All cells are still kept, so every choice that counts values sees
all rows.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np

from hansa.core.table import Column
from hansa.data.dataset import Dataset
from hansa.data.read_context import FOR_QUERY
from hansa.data.readers import column_types
from hansa.data.readers.building import build_dataset
from hansa.data.readers.cells.typed import DateCells, DictionaryCells, NumberCells, are_labels
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.data.sources import is_table_source, load_source, read_table_source
from hansa.errors import DataError

_MIN_ROWS: Final = 5000
"""A shorter table is parsed in full."""
_SAMPLE_ROWS: Final = 500
_MIN_SHARE: Final = 0.9
"""The share of a column's cells that must be texts, and that must differ from each other."""


def read_table(source: Any, options: Mapping[str, Any]) -> tuple[Dataset, dict[str, Column]]:
    """Return a site's data, and its columns of nearly unique texts. The data itself has only blanks for those."""
    if not is_table_source(source, options):
        return load_source(source, options, FOR_QUERY).data, {}

    raw = read_table_source(source, options, FOR_QUERY)
    texts = {}
    if len(raw.tables) == 1 and not raw.test_tables and _reads_cells_as_they_are(raw.options):
        (cells,) = raw.tables
        texts = _find_unique_texts(cells, raw.options)
        if texts:
            blanks = DictionaryCells.of([""], np.zeros(len(cells.origins), np.uint8))
            blanked = replace(cells, columns={**cells.columns, **dict.fromkeys(texts, blanks)})
            dataset = build_dataset(replace(raw, tables=[blanked]), FOR_QUERY).data

            # The reader may leave out rows, such as those without a target. The texts would then no longer line up.
            if len(dataset.raw.get_table()) == len(cells.origins):
                return dataset, texts

    return build_dataset(raw, FOR_QUERY).data, {}


def _reads_cells_as_they_are(options: TableOptions) -> bool:
    """Return whether no option derives anything from a column of texts, or gives it another type."""
    has_roles = options.person or options.ids or options.party or options.tables or options.split_by != "random"
    return not (has_roles or options.columns or options.codebook or options.spelling.date_columns)


def _find_unique_texts(table: RawTable, options: TableOptions) -> dict[str, Column]:
    if len(table.origins) < _MIN_ROWS:
        return {}

    columns = {}
    for name, cells in table.columns.items():
        is_typed = isinstance(cells, NumberCells | DateCells) or are_labels(cells)
        if is_typed or name.casefold() == options.target.casefold():
            continue
        if not _are_unique_texts(name, list(cells[:_SAMPLE_ROWS]), table, options):
            continue

        # The first rows may be unlike the others, so the whole column must confirm them.
        texts = list(cells)
        if not _are_unique_texts(name, texts[:: len(texts) // _SAMPLE_ROWS], table, options):
            continue

        markers = options.spelling.missing_markers(name)
        column = Column.from_strings(texts, np.array([text not in markers for text in texts]))
        if len(column.categories) >= _MIN_SHARE * np.count_nonzero(column.valid):
            columns[name] = column
    return columns


def _are_unique_texts(name: str, sample: Sequence[str], table: RawTable, options: TableOptions) -> bool:
    """Return whether nearly all cells of a sample differ, and are neither numbers nor dates."""
    distinct = dict.fromkeys(sample)
    if len(distinct) < _MIN_SHARE * len(sample) or column_types.are_numbers(sample, frozenset({""})):
        return False

    # A few random keys consist of digits only.
    texts = [text for text in distinct if not column_types.is_numeric_text(text, options.spelling)]
    if len(texts) < _MIN_SHARE * len(sample):
        return False

    try:
        with warnings.catch_warnings(action="ignore"):
            return column_types.read(name, texts, table.origins, options.spelling, False, "").numbers is None
    except DataError:
        return False
