"""The inner loops of tree growing, and the choice between their two implementations.

Those of :mod:`~hansa.learners.boosting.compiled_kernels` are several times faster than those of
:mod:`~hansa.learners.boosting.numpy_kernels`. But Numba needs about half a second to load them, and several seconds to compile
them the first time. A process therefore starts with NumPy, and changes over once it meets a large table, or has done so much
work on small ones that the compiler would have paid for itself. It also uses NumPy while another process compiles a kernel.

Both implementations give the same bits, so the choice affects no result, and the parties of a run need not agree on it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

from hansa.core.tensor import Array
from hansa.learners.boosting import numpy_kernels
from hansa.learners.boosting.numpy_kernels import Cut

_LARGE_TABLE_ROWS: Final = 10_000
_LARGE_TABLE_VALUES: Final = 1 << 18
"""On a table with so many rows and values, a hundred trees repay the loading of the compiled kernels."""
_WORK_BEFORE_COMPILING: Final = 500_000_000
"""The work that NumPy does in about the time that compiling takes. Its unit is the adding of one value to a histogram."""
_WORK_PER_ROUTED_ROW: Final = 2
_WORK_PER_SCANNED_BIN: Final = 3

_work_done = 0
"""The work of this process so far. An update that is lost between threads only delays the change."""


def expect_table(rows: int, columns: int) -> None:
    """Announce that trees will be grown in plaintext on a table of this shape.

    SecureBoost does not call this, because its cryptography takes so much longer that the kernels would save it little.
    """
    if rows >= _LARGE_TABLE_ROWS and rows * columns >= _LARGE_TABLE_VALUES:
        _count_work(_WORK_BEFORE_COMPILING)


def _count_work(work: int) -> None:
    global _work_done  # noqa: PLW0603 - the kernels are loaded once for the whole process
    _work_done += work


def _choose_compiled(name: str, work: int = 0) -> Callable[..., Any] | None:
    """Count a call's work, and return the compiled kernel ``name`` if the call should use it."""
    _count_work(work)
    if _work_done < _WORK_BEFORE_COMPILING:
        return None

    from hansa.learners.boosting import compiled_kernels

    kernel: compiled_kernels.Kernel = getattr(compiled_kernels, name)
    return kernel.load()


def search_edges(edges: Array, values: Array, missing_code: int, codes: Array) -> None:
    """Write to ``codes``, which is uint8, the number of sorted edges below each float64 value, or ``missing_code`` for NaN."""
    # Predictions bin their rows too, and must not load Numba, so this counts as no work.
    compiled = _choose_compiled("search_edges") if len(edges) < 256 else None
    kernel = compiled or numpy_kernels.search_edges
    kernel(np.ascontiguousarray(edges, np.float64), values, missing_code, codes)


def select_rows(row_leaves: Array, node_slots: Array) -> tuple[Array, Array]:
    """Return the rows whose leaf has a slot that is not negative, and those slots. A leaf of -1 has the last slot."""
    kernel = _choose_compiled("select_rows", len(row_leaves)) or numpy_kernels.select_rows
    return kernel(row_leaves, node_slots)


def accumulate(codes: Array, columns: Array, rows: Array, slots: Array, grad_hess: Array, histograms: Array) -> None:
    """Overwrite the ``columns`` of the histograms with those of ``codes``, which has a line for each of them.

    Histogram ``slots[i]`` gets the gradient, the Hessian and a count of 1 of ``rows[i]``. A code beyond the last bin counts as that.

    Raises:
        IndexError: a row or its histogram does not exist.
    """
    if not len(rows) or not len(codes):
        histograms[:] = 0.0
        return

    n_rows = min(codes.shape[1], len(grad_hess))
    n_slots, n_columns, bins, _ = histograms.shape
    are_paired = len(slots) == len(rows) and len(columns) == len(codes)
    if not (are_paired and _are_below(rows, n_rows) and _are_below(slots, n_slots) and _are_below(columns, n_columns)):
        raise IndexError("a row or its histogram does not exist")

    kernel = _choose_compiled("accumulate", len(rows) * len(codes)) or numpy_kernels.accumulate
    if not kernel(codes, columns, rows, slots, grad_hess, histograms):
        # An error would tell a server that names too few bins whether any row lies beyond them.
        kernel(np.minimum(codes, bins - 1), columns, rows, slots, grad_hess, histograms)


def _are_below(indices: Array, end: int) -> bool:
    """Return whether all indices lie in ``range(end)``. As an unsigned integer, a negative one is too large."""
    return bool(indices.view(f"u{indices.itemsize}").max() < end)


def descend(codes: Array, column: Array, child: Array, left: Array, nodes: Array) -> None:
    """Move each row from its entry of ``nodes`` down to its leaf; the other arguments are the fields of a tree."""
    kernel = _choose_compiled("descend", _WORK_PER_ROUTED_ROW * len(nodes)) or numpy_kernels.descend
    kernel(codes, column, child, left, nodes)


def scan_cuts(
    histograms: Sequence[Array], totals: Array, allowed: Array, min_rows: float, l2: float, max_step: float
) -> list[Cut]:
    """Return the best cut of each leaf, given its histogram, its total and whether it may split on each feature.

    The gain is -inf if no cut of an ``allowed`` feature leaves ``min_rows`` rows and a positive Hessian on each side.
    """
    columns, bins, _ = histograms[0].shape
    kernel = _choose_compiled("scan_cuts", _WORK_PER_SCANNED_BIN * len(histograms) * columns * bins)
    if kernel is None:
        return numpy_kernels.scan_cuts(histograms, totals, allowed, min_rows, l2, max_step)

    return [
        kernel(np.ascontiguousarray(histogram, np.float64), total, is_allowed, min_rows, l2, max_step)
        for histogram, total, is_allowed in zip(histograms, totals, allowed, strict=True)
    ]


def pack_cells(histograms: Array, cells: Array, radix: float, sums: Array) -> None:
    """Write each leaf's total and its ``cells`` to ``sums``. Unless ``radix`` is 0, a Hessian and its count share an entry."""
    kernel = _choose_compiled("pack_cells", len(histograms) * len(cells)) or numpy_kernels.pack_cells
    kernel(histograms, cells, radix, sums)


def unpack_cells(sums: Array, cells: Array, radix: float, units: Array, histograms: Array) -> None:
    """Invert :func:`pack_cells` into zeroed histograms, and multiply by ``units``.

    A feature's last bin gets the rest of the leaf's total.
    """
    kernel = _choose_compiled("unpack_cells", len(histograms) * len(cells)) or numpy_kernels.unpack_cells
    kernel(sums, cells, radix, units, histograms)
