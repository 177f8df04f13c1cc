"""The parts into which a training has divided a party's aligned rows, read from the alignment's masks."""

from typing import NamedTuple

import numpy as np


class RowParts(NamedTuple):
    """Indices into the party's table, each in the shared order."""

    fitted: np.ndarray
    validation: np.ndarray
    test: np.ndarray

    @property
    def training(self):
        """The rows that are not test rows, in the order in which a protocol holds them."""
        return np.concatenate([self.fitted, self.validation])


def divide_rows(alignment):
    rows = alignment.rows.array
    is_test = alignment.is_test.array
    is_validation = alignment.is_validation.array if alignment.is_validation else np.zeros(len(rows), bool)
    return RowParts(rows[~is_test & ~is_validation], rows[is_validation], rows[is_test])
