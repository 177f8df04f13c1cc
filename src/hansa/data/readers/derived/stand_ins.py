"""A study table as a private setup reads it, before the columns that the codebook lacks have an encoding.

A site must already check its table and report its shape, and neither may depend on the values of those columns. So they get
fixed entries, and their labels are replaced by a constant. Only the survey of :mod:`hansa.privacy.setup` sees the real cells.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.codebook import CodebookEntry
from hansa.data.dataset import Dataset
from hansa.data.read_context import ReadContext
from hansa.data.readers.categorical_columns import canonicalize
from hansa.data.readers.encoding.columns import MISSING_CATEGORY, parse_column
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.value_format import BLANKS
from hansa.errors import DataError, join_names

_NUMBER: Final = CodebookEntry(fill=0.0)
_CATEGORY: Final = CodebookEntry((MISSING_CATEGORY,))
_CLASSES: Final = CodebookEntry(("0", "1"))


def list_undeclared(
    features: Sequence[str], options: TableOptions, source_options: TableOptions, context: ReadContext
) -> list[str]:
    """Return the features and the target that the setup must learn.

    Raises:
        DataError: the source has a codebook of its own, which would replace the learned one.
    """
    has_known_classes = bool(context.classes) or options.threshold is not None
    names = features if has_known_classes or not options.target else [*features, options.target]
    undeclared = [name for name in names if name not in options.codebook]

    has_own_codebook = source_options.codebook and source_options.codebook_mismatch != "adjust"
    if undeclared and has_own_codebook:
        raise DataError(
            f"the source's own codebook lacks {join_names(undeclared)}, and replaces the one that the run would learn;"
            " complete it, or remove it"
        )
    return undeclared


def add_entries(options: TableOptions, names: Sequence[str]) -> TableOptions:
    """Return the options with a fixed entry for each of these columns, which fails on no value."""
    entries = {}
    for name in names:
        if not options.is_categorical(name):
            entries[name] = _NUMBER
        else:
            entries[name] = _CLASSES if name == options.target else _CATEGORY

    if not entries:
        return options
    return replace(options, codebook={**options.codebook, **entries}, codebook_mismatch="adjust")


def take_cells_out(table: RawTable, options: TableOptions, names: Sequence[str]) -> tuple[RawTable, dict[str, Array]]:
    """Return the table without the labels of these columns, and their cells as floats or as labels."""
    columns = dict(table.columns)
    cells = {}
    for name in names:
        if options.is_categorical(name):
            cells[name] = _read_labels(name, table, options)
            columns[name] = [options.codebook[name].categories[0]] * len(table.origins)
        else:
            cells[name] = np.asarray(parse_column(name, table, options).numbers, np.float64)

    return replace(table, columns=columns), cells


def _read_labels(name: str, table: RawTable, options: TableOptions) -> Array:
    """Return each cell's level, which depends on that cell alone. A gap is a level of a feature, but it is no class."""
    texts = table.columns[name]
    labels = {text: canonicalize(text, options.spelling) for text in set(texts)}

    markers = options.spelling.missing_markers(name, texts)
    if name == options.target:
        labels |= dict.fromkeys(markers | (BLANKS & options.spelling.placeholders), "")
    else:
        labels |= dict.fromkeys(markers, MISSING_CATEGORY)

    return np.array([labels[text] for text in texts], object)


def blank(cells: Array) -> Array:
    """Return cells without any value, for the row that stands in for an empty cohort."""
    return np.full_like(cells, "" if cells.dtype == object else np.nan)


def attach_cells(dataset: Dataset, cells: dict[str, Array]) -> Dataset:
    """Return the dataset with the cells of those rows that the encoder has kept."""
    kept = dataset.raw.kept
    if kept is not None:
        cells = {name: values[kept] for name, values in cells.items()}
    return replace(dataset, raw=replace(dataset.raw, undeclared=cells))
