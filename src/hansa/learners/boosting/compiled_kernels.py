"""The inner loops of tree growing, compiled with Numba. :mod:`hansa.learners.boosting.kernels` says when they are used.

A kernel is compiled on its first use, by one process of the machine. Numba keeps the machine code beside this file or, if that
is read-only, in the user's cache folder. It loads the code as data, so the folder may be mounted ``noexec``. The kernels
start no threads, and are therefore safe in a forked process.

Compiled code checks its indices only with ``boundscheck``. For the other kernels, the callers check them beforehand.
An index that is read from an array is cast to an unsigned type, which saves the test for a negative one.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, final

import numba
import numpy as np
from numba import boolean, float64, int32, intp, uint8
from numba.extending import register_jitable

from hansa.core.file_locks import lock_file, unlock_file
from hansa.core.tensor import Array
from hansa.learners.boosting.numpy_kernels import Cut

_BLOCK: Final = 4096
"""The number of rows that are processed together, so that their intermediate values stay in the CPU cache."""
_COLUMNS_PER_PASS: Final = 4
"""The number of features that share one read of a row's gradient."""


@final
class Kernel:
    """A function that is compiled for one signature, or loaded from Numba's cache, when it is first needed."""

    def __init__(self, function: Callable[..., Any], argument_types: tuple[Any, ...], boundscheck: bool) -> None:
        self._function = function
        self._argument_types = argument_types
        self._options = {"nogil": True, "error_model": "numpy", "boundscheck": boundscheck}
        self._compiled: Callable[..., Any] | None = None

    def load(self) -> Callable[..., Any] | None:
        """Return the compiled function, or None for as long as another process is compiling or loading it."""
        if self._compiled is not None:
            return self._compiled

        name = self._function.__name__
        try:
            dispatcher = numba.njit(cache=True, **self._options)(self._function)
            with _lock_without_waiting(Path(dispatcher.stats.cache_path, f"compiled_kernels.{name}.lock")):
                dispatcher.compile(self._argument_types)
            dispatcher.disable_compile()
        except BlockingIOError:
            return None
        except Exception as error:  # no folder is writable, the disk is full, or a cached file is damaged
            logging.getLogger(__name__).warning(
                "every process compiles %s again, because Numba's cache failed (%s);"
                " set XDG_CACHE_HOME to a writable folder, or delete the damaged files compiled_kernels.*.nb?",
                name,
                error,
            )
            dispatcher = numba.njit(self._argument_types, **self._options)(self._function)

        self._compiled = dispatcher
        return self._compiled


@contextlib.contextmanager
def _lock_without_waiting(path: Path) -> Iterator[None]:
    """Hold the lock on a file, if the file system has locks.

    Raises:
        BlockingIOError: another process or thread holds it.
    """
    with contextlib.ExitStack() as stack:
        try:
            file = stack.enter_context(path.open("ab"))
            lock_file(file, wait=False)
            stack.callback(unlock_file, file)  # closing is not enough if a child was forked meanwhile
        except BlockingIOError:
            raise
        except OSError:
            pass  # Numba replaces its files atomically, so without a lock the work is merely repeated
        yield


def _input(dtype: Any, ndim: int = 1) -> Any:
    """Return the type of a contiguous array that may be read-only, as those of a message are."""
    return numba.types.Array(dtype, ndim, "C", readonly=True)


def _compile(*argument_types: Any, boundscheck: bool = False) -> Callable[[Callable[..., Any]], Kernel]:
    """Return a decorator that makes a function a :class:`Kernel`."""
    return lambda function: Kernel(function, argument_types, boundscheck)


@_compile(_input(uint8, 2), _input(intp), _input(int32), _input(float64, 2), float64[:, :, :, ::1])
def accumulate(codes: Array, rows: Array, slots: Array, grad_hess: Array, histograms: Array) -> None:
    """Add the gradient, the Hessian and a count of 1 of each ``rows[i]`` to ``histograms[slots[i]]``."""
    _, columns, bins, _ = histograms.shape
    last_bin = np.uintp(bins - 1)
    for start in range(0, len(rows), _BLOCK):
        block_rows = rows[start : start + _BLOCK]
        block_slots = slots[start : start + _BLOCK]
        for first_column in range(0, columns, _COLUMNS_PER_PASS):
            for index in range(len(block_rows)):
                row = np.uintp(block_rows[index])
                slot = np.uint32(block_slots[index])
                gradient = grad_hess[row, 0]
                hessian = grad_hess[row, 1]
                for offset in range(_COLUMNS_PER_PASS):
                    if first_column + offset < columns:
                        column = np.uintp(first_column + offset)
                        code = min(np.uintp(codes[column, row]), last_bin)
                        histograms[slot, column, code, 0] += gradient
                        histograms[slot, column, code, 1] += hessian
                        histograms[slot, column, code, 2] += 1.0


@_compile(_input(uint8, 2), _input(int32), _input(int32), _input(boolean, 2), int32[::1])
def descend(codes: Array, column: Array, child: Array, left: Array, nodes: Array) -> None:
    """Move each row from its entry of ``nodes`` down to its leaf; the other arguments are the fields of a tree."""
    last_bin = np.uintp(left.shape[1] - 1)
    for start in range(0, len(nodes), _BLOCK):
        # The rows descend level by level, because the CPU can overlap the steps of different rows but not of one.
        is_unfinished = True
        while is_unfinished:
            is_unfinished = False
            for row in range(np.uintp(start), np.uintp(min(start + _BLOCK, len(nodes)))):
                node = np.uint32(nodes[row])
                if column[node] >= 0:
                    code = min(np.uintp(codes[np.uint32(column[node]), row]), last_bin)
                    node = np.uint32(child[node] + 1 - left[node, code])
                    nodes[row] = node
                    is_unfinished |= column[node] >= 0


@register_jitable(error_model="numpy")
def _score_leaf(gradient: float, hessian: float, max_step: float) -> float:
    """Return -(2 G w + H w^2) at the best leaf value w within the bound: G^2 / H if the bound does not bind."""
    if max_step != np.inf and abs(gradient) > max_step * hessian:
        return max_step * (2 * abs(gradient) - max_step * hessian)
    return gradient * gradient / hessian


@_compile(_input(float64, 3), _input(float64), _input(boolean), float64, float64, float64)
def scan_cuts(histogram: Array, total: Array, allowed: Array, min_rows: float, l2: float, max_step: float) -> Cut:
    """Return the best cut of one leaf."""
    best = (-np.inf, 0, 0, 0, (0.0, 0.0, 0.0))
    parent_score = _score_leaf(total[0], total[1] + l2, max_step)
    for column in range(len(histogram)):
        if not allowed[column]:
            continue

        bins = histogram[column]
        has_missing = bins[-1, 0] != 0 or bins[-1, 1] != 0 or bins[-1, 2] != 0
        for missing_goes_left in range(2 if has_missing else 1):
            gradient_below = hessian_below = rows_below = -0.0  # unlike 0.0, it keeps the sign of an added zero
            for cut in range(len(bins) - 1):
                gradient_below += bins[cut, 0]
                hessian_below += bins[cut, 1]
                rows_below += bins[cut, 2]
                if cut and bins[cut, 2] == 0 and bins[cut, 1] == 0 and bins[cut, 0] == 0:
                    continue  # a cut after an empty bin repeats the one before it

                gradient = gradient_below + bins[-1, 0] * missing_goes_left
                hessian = hessian_below + bins[-1, 1] * missing_goes_left
                rows = rows_below + bins[-1, 2] * missing_goes_left
                if rows < min_rows or total[2] - rows < min_rows or hessian <= 0 or total[1] - hessian <= 0:
                    continue

                left_score = _score_leaf(gradient, hessian + l2, max_step)
                right_score = _score_leaf(total[0] - gradient, total[1] - hessian + l2, max_step)
                gain = 0.5 * (left_score + right_score - parent_score)
                if gain > best[0]:
                    best = (gain, column, cut, missing_goes_left, (gradient, hessian, rows))

    return best


@_compile(_input(float64, 4), _input(intp), float64, float64[:, :, ::1], boundscheck=True)
def pack_cells(histograms: Array, cells: Array, radix: float, sums: Array) -> None:
    """Write each leaf's total and its ``cells`` to ``sums``. Unless ``radix`` is 0, a Hessian and its count share an entry."""
    n_leaves, columns, bins, _ = histograms.shape
    flat = histograms.reshape(n_leaves, columns * bins, 3)
    for leaf in range(n_leaves):
        gradient = hessian = count = 0.0
        for cell in range(bins):  # each row is in one bin of the first feature
            gradient += flat[leaf, cell, 0]
            hessian += flat[leaf, cell, 1]
            count += flat[leaf, cell, 2]

        for entry in range(1 + len(cells)):
            if entry:
                cell = cells[entry - 1]
                gradient = flat[leaf, cell, 0]
                hessian = flat[leaf, cell, 1]
                count = flat[leaf, cell, 2]

            sums[leaf, entry, 0] = gradient
            if radix:
                sums[leaf, entry, 1] = hessian * radix + count
            else:
                sums[leaf, entry, 1] = hessian
                sums[leaf, entry, 2] = count


@_compile(_input(float64, 3), _input(intp), float64, _input(float64), float64[:, :, :, ::1], boundscheck=True)
def unpack_cells(sums: Array, cells: Array, radix: float, units: Array, histograms: Array) -> None:
    """Invert :func:`pack_cells`, and multiply by ``units``. A feature's last bin gets the rest of the leaf's total."""
    n_leaves, columns, bins, _ = histograms.shape
    for leaf in range(n_leaves):
        for entry in range(1 + len(cells)):
            hessian, count = sums[leaf, entry, 1], sums[leaf, entry, -1]
            if radix:
                hessian = np.floor(hessian / radix)
                count -= hessian * radix
            values = (sums[leaf, entry, 0] * units[0], hessian * units[1], count)

            if entry:
                column, code = divmod(cells[entry - 1], bins)
                for statistic in range(3):
                    histograms[leaf, column, code, statistic] = values[statistic]
                    histograms[leaf, column, -1, statistic] -= values[statistic]
            else:
                for column in range(columns):
                    for statistic in range(3):
                        histograms[leaf, column, -1, statistic] = values[statistic]
