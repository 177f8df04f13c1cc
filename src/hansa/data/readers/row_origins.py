"""Source locations of a table's rows, stored as integers because a string per row would outweigh the table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np
import numpy.typing as npt

_INDEX_DTYPE: Final = np.uint32


@final
@dataclass(frozen=True, slots=True, eq=False)
class RowOrigins:
    """The file and line of each row, for error messages.

    >>> origins = RowOrigins.of("north.csv, line", [2, 3, 5])
    >>> len(origins), origins[2], origins.select(np.array([1]))[0]
    (3, 'north.csv, line 5', 'north.csv, line 3')

    Args:
        files: for each file, the prefix shown before a line number.
        file: each row's file index, shape (n,).
        number: each row's line or row number within its file, shape (n,).
    """

    files: tuple[str, ...]
    file: npt.NDArray[np.unsignedinteger]
    number: npt.NDArray[np.unsignedinteger]

    @staticmethod
    def of(file: str, numbers: Sequence[int] | npt.NDArray[np.integer]) -> RowOrigins:
        """Build the locations of one file's rows."""
        if isinstance(numbers, range):
            numbers = np.arange(numbers.start, numbers.stop, numbers.step, dtype=_INDEX_DTYPE)
        return RowOrigins((file,), np.zeros(len(numbers), _INDEX_DTYPE), np.asarray(numbers, _INDEX_DTYPE))

    @staticmethod
    def concatenate(parts: Sequence[RowOrigins]) -> RowOrigins:
        """Concatenate the locations of several tables."""
        files: list[str] = []
        file_indices = []
        for part in parts:
            file_indices.append(part.file + _INDEX_DTYPE(len(files)))
            files += part.files

        numbers = np.concatenate([part.number for part in parts])
        return RowOrigins(tuple(files), np.concatenate(file_indices), numbers)

    def __len__(self) -> int:
        return len(self.number)

    def __getitem__(self, row: int) -> str:
        return f"{self.files[self.file[row]]} {self.number[row]}"

    def select(self, rows: npt.NDArray[np.intp]) -> RowOrigins:
        """Select the locations of ``rows``."""
        return RowOrigins(self.files, self.file[rows], self.number[rows])
