"""The unparsed table that a dataset with ids keeps, so that a trained model's preprocessor can be applied to it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from hansa.core.tensor import Array
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions


@final
@dataclass(frozen=True, slots=True, eq=False)
class SourceTable:
    """A table as it was read, with its source's options.

    Args:
        table: all rows, without the id columns.
        options: the source's options.
        ids: the ids of all rows if ``missing=drop`` or a cohort removed some from the dataset; otherwise None.
        cohort: the rows that meet the plan's criteria; None for all.
    """

    table: RawTable
    options: TableOptions
    ids: Array | None = None
    cohort: Array | None = None
