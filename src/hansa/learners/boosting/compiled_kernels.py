"""The inner loops of tree growing, compiled with Numba. :mod:`hansa.learners.boosting.kernels` says when they are used.

A kernel is compiled on its first use, by one process of the machine. Numba keeps the machine code beside this file or, if that
is read-only, in the user's cache folder. It loads the code as data, so the folder may be mounted ``noexec``. The kernels
start no threads, and are therefore safe in a forked process.

Compiled code checks its indices only with ``boundscheck``. For the other kernels, the callers check them beforehand.
An index that is read from an array is cast to an unsigned type, which saves the test for a negative one.

The kernels share these terms:

- A *code* is the index of the bin into which a value falls. ``codes`` has the shape (features, rows).
- A bin has three sums: the gradient, the Hessian and the count of its rows. A feature's last bin is that of missing values.
- ``histograms`` has the shape (leaves, features, bins, 3). A leaf's *slot* is its index on the first axis.
- A *cell* is one bin of one feature.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, final

import numba
import numpy as np
from llvmlite import ir
from numba import boolean, extending, float64, int32, intp, uint8

from hansa.core.file_locks import lock_file, unlock_file
from hansa.core.tensor import Array
from hansa.learners.boosting.numpy_kernels import Cut

_BLOCK: Final = 4096
"""The number of rows that are processed together, so that their intermediate values stay in the CPU cache."""
_COLUMNS_PER_PASS: Final = 4
"""The number of features that share one read of a row's gradient."""
_CELL: Final = 4
"""The length of a working cell: a bin's three sums, padded to a vector register."""
_LANE: Final = _CELL * (256 + 6)
"""The length of a feature's working cells. It includes a gap, since a CPU confuses addresses a multiple of 4 KiB apart."""
_FANOUT: Final = 16
"""The number of edges with which a value is compared at once."""
_MIN_CHUNK: Final = 1 << 17
"""The number of rows that are sorted by their leaf at a time."""


@final
class Kernel:
    """A function that is compiled for one signature, or loaded from Numba's cache, when it is first needed."""

    def __init__(self, function: Callable[..., Any], argument_types: tuple[Any, ...], boundscheck: bool) -> None:
        self._function = function
        self._argument_types = argument_types
        self._options = {"nogil": True, "error_model": "numpy", "boundscheck": boundscheck}
        self._compiled: Callable[..., Any] | None = None

    def load(self) -> Callable[..., Any] | None:
        """Return the compiled function, or None for as long as another process is compiling it."""
        if self._compiled is not None:
            return self._compiled

        name = self._function.__name__
        try:
            dispatcher = numba.njit(cache=True, **self._options)(self._function)
            if not _load_without_compiler(dispatcher, self._argument_types):
                with _lock_without_waiting(Path(dispatcher.stats.cache_path, f"compiled_kernels.{name}.lock")):
                    dispatcher.compile(self._argument_types)  # it looks into the cache again
            dispatcher.disable_compile()
        except BlockingIOError:
            return None
        except Exception as error:  # no folder is writable, the disk is full, or a cached file is damaged
            logging.getLogger(__name__).warning(
                "every process compiles %s again, because Numba's cache failed (%s);"
                " set NUMBA_CACHE_DIR or XDG_CACHE_HOME to a writable folder,"
                " or delete the damaged files compiled_kernels.*.nb?",
                name,
                error,
            )
            dispatcher = numba.njit(self._argument_types, **self._options)(self._function)

        self._compiled = dispatcher
        return self._compiled


def _load_without_compiler(dispatcher: Any, argument_types: tuple[Any, ...]) -> bool:
    """Load a function from Numba's cache, and return whether that worked.

    Before Numba reads its cache, it imports all that it could compile, SciPy's linear algebra included. That takes twice as long
    as importing Numba itself, and cached code needs only the memory allocator. Skipping it takes Numba's internals, so if those
    have changed, the caller goes the ordinary way.
    """
    try:
        from numba.core.compiler_lock import global_compiler_lock
        from numba.core.runtime import rtsys

        with global_compiler_lock:
            rtsys.initialize(dispatcher.targetctx)
            result = dispatcher._cache._load_overload(argument_types, dispatcher.targetctx)
            if result is not None:
                dispatcher.add_overload(result)
    except ImportError, AttributeError, TypeError, OSError:
        return False
    return result is not None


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


def _subroutine[Function: Callable[..., Any]](function: Function) -> Function:
    """Let kernels call a function, which is compiled with them."""
    return extending.register_jitable(error_model="numpy")(function)


def _intrinsic(function: Callable[..., Any]) -> Any:
    """Let kernels call the LLVM instructions that a function generates."""
    return extending.intrinsic(function)


@_intrinsic
def _count_below(_: Any, edges: Any, position: Any, value: Any) -> Any:
    """Count the entries of ``edges[position : position + 16]`` below a value, with vector instructions and no branch."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        array, offset, bound = arguments
        vector = ir.VectorType(ir.DoubleType(), _FANOUT)
        bounds = ir.Constant(vector, ir.Undefined)
        for lane in range(_FANOUT):
            bounds = builder.insert_element(bounds, bound, ir.IntType(32)(lane))

        first = context.make_array(signature.args[0])(context, builder, array).data
        entries = builder.load(builder.bitcast(builder.gep(first, [offset]), vector.as_pointer()), align=8)
        bits = builder.bitcast(builder.fcmp_ordered("<", entries, bounds), ir.IntType(_FANOUT))
        return builder.zext(builder.ctpop(bits), context.get_value_type(intp))

    return intp(edges, intp, value), generate


@_compile(_input(float64), _input(float64), intp, uint8[::1], boundscheck=True)
def search_edges(edges: Array, values: Array, missing_code: int, codes: Array) -> None:
    """Write to ``codes`` the number of edges below each value, or ``missing_code`` for NaN. There are at most 255 edges.

    A binary search would mispredict half of its branches. This one finds a group of 16 edges, and then the edge in it.
    """
    padded = np.empty(_FANOUT * _FANOUT)
    group_ends = np.empty(_FANOUT)
    for index in range(len(padded)):
        padded[index] = edges[index] if index < min(len(edges), len(padded) - 1) else np.inf
        group_ends[index // _FANOUT] = padded[index]

    for index in range(len(values)):
        value = values[index]
        first = _FANOUT * _count_below(group_ends, 0, value)  # the last group ends with infinity, so it never counts
        codes[index] = missing_code if np.isnan(value) else first + _count_below(padded, first, value)


@_compile(_input(int32), _input(int32))
def select_rows(row_leaves: Array, node_slots: Array) -> tuple[Array, Array]:
    """Return the rows whose leaf has a slot that is not negative, and those slots.

    ``row_leaves`` has each row's leaf, and ``node_slots`` each node's slot. A leaf of -1 becomes the largest unsigned integer,
    and so gets the last entry of ``node_slots``, as it would in NumPy.
    """
    rows = np.empty(len(row_leaves), np.intp)
    slots = np.empty(len(row_leaves), np.int32)
    last_node = np.uint32(len(node_slots) - 1)

    # No CPU can predict which rows are kept, so each row is written, and the next one overwrites it if it is not.
    count = np.uintp(0)
    for row in range(len(row_leaves)):
        slot = node_slots[min(np.uint32(row_leaves[row]), last_node)]
        rows[count] = row
        slots[count] = slot
        count += np.uintp(slot >= 0)
    return rows[:count], slots[:count]


@_intrinsic
def _add_row(_: Any, cells: Any, position: Any, gradient: Any, hessian: Any) -> Any:
    """Add (gradient, Hessian, 1, 0) to ``cells[position : position + 4]`` with one vector instruction, where Numba needs three."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        array, offset, *terms = arguments
        vector = ir.VectorType(ir.DoubleType(), _CELL)
        row = ir.Constant(vector, [0.0, 0.0, 1.0, 0.0])
        for lane, term in enumerate(terms):
            row = builder.insert_element(row, term, ir.IntType(32)(lane))

        first = context.make_array(signature.args[0])(context, builder, array).data
        cell = builder.bitcast(builder.gep(first, [offset]), vector.as_pointer())
        builder.store(builder.fadd(builder.load(cell, align=8), row), cell, align=8)

    return numba.void(cells, position, gradient, hessian), generate


@_subroutine
def _sort_by_slot(rows: Array, slots: Array, grad_hess: Array, n_slots: int) -> tuple[Array, Array, Array]:
    """Do a stable counting sort; return where each slot starts and the last one ends, the rows, and their ``grad_hess``."""
    # Each slot is counted two entries to its right, so the cumulative sum leaves its start in entry ``slot + 1``.
    starts = np.zeros(n_slots + 2, np.uintp)
    for index in range(len(slots)):
        starts[np.uintp(slots[index] + 2)] += np.uintp(1)
    for slot in range(n_slots):
        starts[slot + 2] += starts[slot + 1]

    # Entry ``slot + 1`` begins as the slot's start, and moves on to its end, which is the next slot's start.
    sorted_rows = np.empty(len(rows), np.uintp)
    terms = np.empty((len(rows), 2))
    for index in range(len(rows)):
        row = np.uintp(rows[index])
        cursor = np.uintp(slots[index] + 1)
        position = starts[cursor]
        starts[cursor] = position + np.uintp(1)
        sorted_rows[position] = row
        terms[position, 0] = grad_hess[row, 0]
        terms[position, 1] = grad_hess[row, 1]
    return starts, sorted_rows, terms


@_compile(_input(uint8, 2), _input(intp), _input(intp), _input(int32), _input(float64, 2), float64[:, :, :, ::1])
def accumulate(codes: Array, columns: Array, rows: Array, slots: Array, grad_hess: Array, histograms: Array) -> bool:
    """Overwrite the ``columns`` of the histograms with those of ``codes``; return False if a code has no bin.

    The rows are taken in chunks, and each chunk is sorted by slot. A *pass* then adds the rows of one slot for four features at
    once. Each of those has a *lane* of working cells, which together fit the L1 cache. The lanes are loaded from the histogram
    before the rows are added, and stored back afterwards.

    Consecutive rows of a binary feature often share a bin, so each addition must wait for the one before; the other lanes fill
    that time. A table's binary features tend to be neighbours, so a pass takes features that are far apart: lane ``k`` of pass
    ``p`` has the feature ``p + k * n_passes``.

    Args:
        codes: the bins of some features, for all rows.
        columns: the index of each of those features in ``histograms``.
        rows, slots: the rows to add, and the slot of each.
        grad_hess: the gradient and the Hessian of all rows, shape (rows, 2).
        histograms: the result.
    """
    n_slots, _, bins, _ = histograms.shape
    last_feature = len(codes) - 1
    n_passes = last_feature // _COLUMNS_PER_PASS + 1

    # Aligned cells never straddle two cache lines, so they begin at the next address that is a multiple of a cell's size.
    memory = np.zeros(_COLUMNS_PER_PASS * _LANE + _CELL)
    misalignment = np.intp(memory.ctypes.data) // 8 % _CELL  # in float64 entries
    cells = memory[_CELL - misalignment :]

    # A chunk's codes stay in the cache for all its leaves. It must have enough rows to repay the copying of the cells.
    chunk = max(_MIN_CHUNK, 16 * n_slots * bins)
    for first in range(0, len(rows), chunk):
        end = first + chunk
        starts, sorted_rows, terms = _sort_by_slot(rows[first:end], slots[first:end], grad_hess, n_slots)
        for pass_index in range(n_passes):
            for slot in range(n_slots):
                # The first chunk must overwrite every histogram, even that of a slot without rows.
                if first and starts[slot] == starts[slot + 1]:
                    continue

                # If the features do not divide evenly, the spare lanes repeat the last one, and are not stored.
                for lane in range(_COLUMNS_PER_PASS):
                    column = columns[min(pass_index + lane * n_passes, last_feature)]
                    _load_cells(cells[lane * _LANE :], histograms[slot, column], is_empty=first == 0)

                for index in range(starts[slot], starts[slot + 1]):
                    row = sorted_rows[index]
                    gradient = terms[index, 0]
                    hessian = terms[index, 1]
                    for lane in range(_COLUMNS_PER_PASS):
                        code = codes[np.uintp(min(pass_index + lane * n_passes, last_feature)), row]
                        _add_row(cells, lane * _LANE + _CELL * np.intp(code), gradient, hessian)

                for lane in range(_COLUMNS_PER_PASS):
                    feature = pass_index + lane * n_passes
                    if feature <= last_feature:
                        _store_cells(cells[lane * _LANE :], histograms[slot, columns[feature]])

    # Every uint8 has a working cell, which spares the inner loop a check. Those beyond the bins are never cleared, so a
    # count in one of them, which is its third entry, shows that some code had no bin.
    for lane in range(_COLUMNS_PER_PASS):
        for code in range(bins, 256):
            if cells[lane * _LANE + _CELL * code + 2]:
                return False
    return True


@_subroutine
def _load_cells(cells: Array, histogram: Array, is_empty: bool) -> None:
    """Set a feature's working cells to its histogram so far, of shape (bins, 3)."""
    for position in range(_CELL * min(len(histogram), 256)):
        cells[position] = 0.0
    if not is_empty:
        for code in range(min(len(histogram), 256)):
            for statistic in range(3):
                cells[_CELL * code + statistic] = histogram[code, statistic]


@_subroutine
def _store_cells(cells: Array, histogram: Array) -> None:
    for code in range(len(histogram)):
        for statistic in range(3):
            histogram[code, statistic] = cells[_CELL * code + statistic] if code < 256 else 0.0


@_compile(_input(uint8, 2), _input(int32), _input(int32), _input(boolean, 2), int32[::1])
def descend(codes: Array, column: Array, child: Array, left: Array, nodes: Array) -> None:
    """Move each row from its entry of ``nodes`` down to its leaf; the other arguments are the fields of a tree.

    A node splits on ``column[node]``, which is -1 at a leaf. If ``left[node, code]``, a row goes to ``child[node]``, and
    otherwise to the node after that.
    """
    # With a table of each node's successors, in which a leaf leads to itself, a step has no branch to mispredict.
    n_nodes, bins = left.shape
    successors = np.empty((n_nodes, bins), np.uint32)
    tested_columns = np.empty(n_nodes, np.uint32)
    for node in range(n_nodes):
        tested_columns[node] = max(column[node], 0)
        for code in range(bins):
            successors[node, code] = node if column[node] < 0 else child[node] + 1 - left[node, code]

    last_bin = np.uintp(bins - 1)
    for start in range(0, len(nodes), _BLOCK):
        # The rows descend level by level, because the CPU can overlap the steps of different rows but not of one.
        is_unfinished = True
        while is_unfinished:
            is_unfinished = False
            for row in range(np.uintp(start), np.uintp(min(start + _BLOCK, len(nodes)))):
                current = np.uint32(nodes[row])
                successor = successors[current, min(np.uintp(codes[tested_columns[current], row]), last_bin)]
                nodes[row] = successor
                is_unfinished |= column[successor] >= 0


@_subroutine
def _score_leaf(gradient: float, hessian: float, max_step: float) -> float:
    """Return -(2 G w + H w^2) at the best leaf value w within the bound: G^2 / H if the bound does not bind."""
    if max_step != np.inf and abs(gradient) > max_step * hessian:
        return max_step * (2 * abs(gradient) - max_step * hessian)
    return gradient * gradient / hessian


@_compile(_input(float64, 3), _input(float64), _input(boolean), float64, float64, float64)
def scan_cuts(histogram: Array, total: Array, allowed: Array, min_rows: float, l2: float, max_step: float) -> Cut:
    """Return the best cut of one leaf.

    A cut sends a feature's bins up to some one to the left, and its missing values to either side. Its gain is half the
    children's :func:`_score_leaf` less the parent's.

    Args:
        histogram: the leaf's sums, shape (features, bins, 3).
        total: the gradient, the Hessian and the count of all its rows.
        allowed: whether it may split on each feature.
        min_rows: the minimum number of rows in a child.
        l2: the penalty that is added to each Hessian.
        max_step: the bound on the magnitude of a leaf's value.
    """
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
    """Write each leaf's total and its ``cells`` to ``sums``. Unless ``radix`` is 0, a Hessian and its count share an entry.

    This shortens a party's message. ``cells`` lists the bins to send, each as ``feature * bins + code``. Entry 0 of
    ``sums[leaf]`` is the total, and entry ``1 + i`` is ``cells[i]``. Each holds (gradient, Hessian, count) or, with a radix,
    (gradient, Hessian * radix + count). The sums are integers in fixed point, and the radix exceeds every count.
    """
    n_leaves, columns, bins, _ = histograms.shape
    flat = histograms.reshape(n_leaves, columns * bins, 3)
    for leaf in range(n_leaves):
        gradient = hessian = count = 0.0
        for cell in range(bins):  # each row is in one bin of the first feature
            gradient += flat[leaf, cell, 0]
            hessian += flat[leaf, cell, 1]
            count += flat[leaf, cell, 2]

        for entry in range(1 + len(cells)):
            if entry:  # entry 0 keeps the total from above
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
        column = 0
        for entry in range(1 + len(cells)):
            # With a radix, both indices read the same packed number.
            hessian = sums[leaf, entry, 1]
            count = sums[leaf, entry, -1]
            if radix:
                hessian = np.floor(hessian / radix)
                count -= hessian * radix
            values = (sums[leaf, entry, 0] * units[0], hessian * units[1], count)

            if entry:
                while cells[entry - 1] >= (column + 1) * bins:  # the cells ascend, and a division would be slow
                    column += 1
                code = cells[entry - 1] - column * bins
                for statistic in range(3):
                    histograms[leaf, column, code, statistic] = values[statistic]
                    histograms[leaf, column, -1, statistic] -= values[statistic]
            else:
                # The total comes first. Every feature's last bin starts from it, and each later cell is subtracted there.
                for feature in range(columns):
                    for statistic in range(3):
                        histograms[leaf, feature, -1, statistic] = values[statistic]
