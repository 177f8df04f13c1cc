"""Small-cell suppression, as in statistical disclosure control.

A *cell* is a sum that counts rows, such as one bin of a histogram. It is small if it covers at least one row but fewer
than ``min_rows``. Primary suppression hides the small cells. If they could be recovered by subtracting the others from a
total, complementary suppression hides a further cell.
"""

from __future__ import annotations

import numpy as np

from hansa.core.tensor import Array


def find_small_cells(counts: Array, min_rows: int) -> Array:
    """Return a mask of the counts that cover 1 to ``min_rows - 1`` rows."""
    is_small: Array = (counts > 0) & (counts < min_rows)
    return is_small


def find_suppressed(counts: Array, min_rows: int, partitioned: bool) -> Array:
    """Return a mask of the counts to suppress.

    If ``partitioned``, the counts along the last axis add up to a total, and the next smallest is suppressed too
    wherever the total would reveal a small sum.
    """
    suppressed = find_small_cells(counts, min_rows)
    if not partitioned:
        return suppressed

    for index in np.ndindex(counts.shape[:-1]):
        row = counts[index]
        row_mask = suppressed[index]  # a view, through which the mask is updated
        if 0 < row[row_mask].sum() < min_rows:
            next_smallest = np.where(row >= min_rows, row, np.inf).argmin()
            row_mask[next_smallest] = True

    return suppressed
