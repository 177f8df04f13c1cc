"""Where each row of a table comes from: its file and line, its party, and whether it is a central test row."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import final

import numpy as np
import numpy.typing as npt

from hansa.core.tensor import Array
from hansa.data.readers.cells.typed import DictionaryCells, Mask, match_cells
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions

Rows = npt.NDArray[np.intp]


@final
@dataclass(frozen=True, slots=True)
class Provenance:
    """Per-row provenance. All arrays have shape (n,).

    Args:
        origins: the source locations.
        parties: the names of the parties, or of the files if there is no party column.
        owner: each row's index into ``parties``.
        owner_missing: whether the party column is empty.
        is_test: whether the row belongs to the central test set.
    """

    origins: RowOrigins
    parties: Sequence[str]
    owner: Array
    owner_missing: Mask
    is_test: Mask

    @staticmethod
    def of(table: RawTable, options: TableOptions, held_out: int) -> Provenance:
        """Return the provenance of a table whose last ``held_out`` rows are the central test set."""
        size = len(table.origins)
        if options.party:
            owners = DictionaryCells.encode(table.columns[options.party])
            owner_missing = match_cells(owners, options.spelling.missing_markers(options.party, owners))
        else:
            owners = DictionaryCells.of(table.files, table.origins.file)
            owner_missing = np.zeros(size, bool)

        is_test = np.arange(size) >= size - held_out
        return Provenance(
            origins=table.origins,
            parties=owners.distinct,
            owner=owners.codes,
            owner_missing=owner_missing,
            is_test=is_test,
        )

    @property
    def party_names(self) -> Array:
        """A new array of each row's party name."""
        return np.asarray(self.parties)[self.owner]

    def select(self, rows: Rows) -> Provenance:
        """Select rows by their sorted indices."""
        if len(rows) == len(self.origins):
            return self

        origins = self.origins.select(rows)
        return Provenance(
            origins=origins,
            parties=self.parties,
            owner=self.owner[rows],
            owner_missing=self.owner_missing[rows],
            is_test=self.is_test[rows],
        )
