"""Gives a table of labels the persons of its images, so that they are split and counted as in class folders."""

from __future__ import annotations

import os
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Final

from hansa.core.table.spelling import fold
from hansa.data.images.listing import find_listed_persons
from hansa.data.readers.cells.typed import DictionaryCells
from hansa.data.readers.raw_source import RawSource, RowFolders
from hansa.data.readers.raw_table import RawTable

_PERSON: Final = "person of the image"


def add_image_persons(raw: RawSource, *, is_private: bool) -> RawSource:
    """Return the source with a column of persons, if its images name them and neither the owner nor the plan does."""
    study = raw.options.study
    split_by = str(dict(study.options).get("split_by", raw.options.split_by))
    if raw.are_class_folders or raw.options.person or split_by.startswith("group:"):
        return raw

    tables = [*raw.tables, *raw.test_tables]
    folders = raw.folders or [Path()] * len(tables)
    for column, _ in study.embeddings:
        paths = [_resolve_column(table, column, folder) for table, folder in zip(tables, folders, strict=True)]
        persons = [
            find_listed_persons(table_paths, folder, is_private=is_private)
            for table_paths, folder in zip(paths, folders, strict=True)
        ]
        if _are_enough([person for table_persons in persons for person in table_persons], is_private=is_private):
            extended = list(map(_add_column, tables, persons, paths, folders, strict=True))
            n_training = len(raw.tables)
            options = replace(raw.options, person=_PERSON)
            return replace(raw, tables=extended[:n_training], test_tables=extended[n_training:], options=options)

    return raw


def _resolve_column(table: RawTable, column: str, folder: Path) -> list[str]:
    """Return the file of each row; an empty string if the cell is empty, or the table lacks the column."""
    n_rows = len(table.origins)
    cells = next((cells for name, cells in table.columns.items() if fold(name) == fold(column)), [""] * n_rows)
    return RowFolders([folder] * n_rows).resolve(cells)


def _are_enough(persons: list[str], *, is_private: bool) -> bool:
    """Return whether to use the persons. Under DP, most rows must have one, since the majority also decides a column's type."""
    n_known = sum(map(bool, persons))
    if not is_private or not n_known:
        return n_known > 0

    if 2 * n_known <= len(persons):
        warnings.warn(
            "only some images name their patient, so differential privacy protects each image by itself; add a column"
            " with the patients to the table, and name it in the source's person",
            stacklevel=2,
        )
    return 2 * n_known > len(persons)


def _add_column(table: RawTable, persons: list[str], paths: list[str], folder: Path) -> RawTable:
    # An image without a person stands for itself. The table's folder differs between machines, and must not change the split.
    own_names = [path.removeprefix(os.path.join(folder, "")) for path in paths]
    cells = DictionaryCells.encode([person or name for person, name in zip(persons, own_names, strict=True)])
    typed = DictionaryCells.of(cells.distinct, cells.codes, is_typed=True)
    return replace(table, columns={**table.columns, _PERSON: typed})
