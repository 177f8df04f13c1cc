"""Gives a table an empty column for each of the plan's ``optional_columns`` that it lacks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.table.spelling import fold
from hansa.data.readers.cells.typed import DictionaryCells
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions

_DESCRIPTIVE_OPTIONS: Final = ("target", "encode", "parse_dates", "codebook", "na_values")
"""The options that may name an absent column, because they only say how it would be read."""


def add_absent_columns(table: RawTable, options: TableOptions) -> RawTable:
    """Return one file's table with all optional columns of the study. Its layout records those that were added."""
    # A misspelled drop= or person= is an error that protects the intended column, so no plan may supply that name.
    reserved = [column for option, column in options.named_columns if option not in _DESCRIPTIVE_OPTIONS]
    taken = set(map(fold, [*table.columns, *reserved]))
    absent = [name for name in options.study.optional_columns if fold(name) not in taken]
    return add_empty_columns(table, absent)


def add_empty_columns(table: RawTable, absent: Sequence[str]) -> RawTable:
    """Return a table with these further columns, which are missing in every row."""
    empty_cells = DictionaryCells.of([""], np.zeros(len(table.origins), np.intp))
    layouts = [replace(layout, absent_columns=frozenset(map(fold, absent))) for layout in table.layouts]
    return replace(table, columns={**table.columns, **dict.fromkeys(absent, empty_cells)}, layouts=layouts)
