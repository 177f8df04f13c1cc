"""Message tensors, and lazily evaluated batches of updates.

A simulator that trains a hundred clients at once holds their updates as one object: a matrix or its factors, possibly
in another process. :class:`Rows` computes on that object without materializing individual rows. A :class:`Tensor` is
either an array or one row of such a batch, materialized when its values are read.

A tensor has two dtypes. Its *wire dtype* is the one that it is sent in, and may be a 16-bit float. Arithmetic always uses
at least float32, so :attr:`Tensor.array` widens such values, and :attr:`Tensor.stored` narrows them again. In this module
an update is called *finite* if its norm is at most :data:`MAX_NORM`, which also rules out NaN and infinity.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol, final, runtime_checkable

import numpy as np
import numpy.typing as npt

Array = npt.NDArray[Any]
"""A NumPy array of any shape and dtype."""

BFLOAT16: Final = np.dtype([("bfloat16", "<u2")])
"""The upper half of a float32, a type that NumPy lacks; a structured dtype prevents arithmetic on its 16-bit words."""
HALF_DTYPES: Final[Mapping[str, np.dtype[Any]]] = {"float16": np.dtype(np.float16), "bfloat16": BFLOAT16}
"""The 16-bit floats by name; arithmetic on their values uses float32."""

MAX_NORM: Final = 1e19
"""The maximum L2 norm of an update. Sums of larger ones overflow float32, and no real training moves a model so far."""

_BLOCK_SIZE = 16_384
"""Elements upcast at a time, chosen to fit in the CPU cache."""
_BFLOAT16_NAN: Final = 0x7FC0
_UNDER_HALF_A_PLACE: Final = 0x7FFF
"""Among a float32's bits, the largest value below half of a bfloat16's last place."""


class Rows(ABC):
    """An implicit matrix of ``count`` vectors of length ``size``.

    *Invariants*, for the matrix ``M`` that it represents: ``weighted_sum(c) == c @ M``, ``gram() == M @ M.T`` and
    ``norms() == sqrt(diag(gram()))``, up to rounding in ``dtype``.
    """

    count: int
    size: int
    dtype: np.dtype[Any]

    @abstractmethod
    def weighted_sum(self, coefficients: npt.NDArray[np.float64]) -> Array:
        """Return ``sum(coefficients[i] * row[i])``, shape (size,); rows with coefficient zero are not read."""

    def row(self, index: int, scale: float) -> Array:
        """Return ``scale * row[index]``, shape (size,), as :meth:`weighted_sum` does."""
        one_hot = np.zeros(self.count)
        one_hot[index] = scale
        return self.weighted_sum(one_hot)

    @abstractmethod
    def norms(self, size: int | None = None) -> npt.NDArray[np.float64]:
        """Return the L2 norm of each row's first ``size`` elements, shape (count,); None takes all elements."""

    @abstractmethod
    def gram(self) -> npt.NDArray[np.float64]:
        """Return all inner products, shape (count, count)."""

    @abstractmethod
    def finite(self) -> npt.NDArray[np.bool_]:
        """Return whether each row's norm is at most :data:`MAX_NORM`, shape (count,); usually faster than :meth:`norms`."""


class AcceleratorRows(Rows):
    """Rows in the memory of an accelerator. These methods do there what would otherwise bring whole rows to the host."""

    @abstractmethod
    def read_tail(self, index: int, start: int) -> Array:
        """Return ``row[index][start:]``, such as the running statistics."""

    @abstractmethod
    def scale_head(self, index: int, scale: float, factor: float, size: int) -> AcceleratorRows:
        """Return ``scale * row[index]`` with its first ``size`` elements times ``factor``, as a single row."""

    @abstractmethod
    def accumulate(self, coefficients: npt.NDArray[np.float64], total: AcceleratorRows | None) -> AcceleratorRows:
        """Add :meth:`weighted_sum` to the single row ``total`` in place, or to a new row of zeros, and return that."""

    @abstractmethod
    def stack(self, deltas: Sequence[Tensor]) -> Rows:
        """Return vectors of this size and dtype, wherever they are, as the rows of one matrix."""

    @abstractmethod
    def sum_rounded(
        self,
        deltas: Sequence[Tensor],
        factors: Sequence[float],
        seeds: Sequence[bytes],
        size: int,
        steps: int,
        max_code: int | None,
        dtype: type[np.signedinteger],
    ) -> Array:
        """Return the modular sum of the fixed-point codes ``floor(clamp(factor * delta, -1, 1) * steps + u)``.

        Args:
            deltas: finite vectors of this size and dtype, wherever they are.
            factors, seeds: one for each vector. Its u in [0, 1) come from the 32-bit words of its seed's keystream.
            size: the elements to encode. The codes of the others are 0.
            steps: the code of 1.
            max_code: the magnitude to which the codes are clamped; None for no limit.
            dtype: the type of the codes.
        """


@runtime_checkable
class SupportsAsyncSum(Protocol):
    """Rows whose sums another process computes asynchronously."""

    def begin_sum(self, coefficients: npt.NDArray[np.float64]) -> Callable[[], Array]:
        """Start :meth:`Rows.weighted_sum`, and return a function that waits for the result."""
        ...


@final
class Dense(Rows):
    """Rows stored as a matrix of shape (count, size): the reference implementation.

    >>> Dense(np.eye(3, dtype=np.float32)).weighted_sum(np.array([1.0, 0.0, 2.0])).tolist()
    [1.0, 0.0, 2.0]
    """

    def __init__(self, matrix: Array) -> None:
        self.matrix = matrix
        self.count, self.size = matrix.shape
        self.dtype = matrix.dtype
        self._norms: dict[int, npt.NDArray[np.float64]] = {}
        self._finite: npt.NDArray[np.bool_] | None = None

    def weighted_sum(self, coefficients: npt.NDArray[np.float64]) -> Array:
        used = np.flatnonzero(coefficients)
        if len(used) == 1:
            return self.matrix[used[0]] * self.dtype.type(coefficients[used[0]])
        if len(used) == self.count:
            return coefficients.astype(self.dtype) @ self.matrix
        return coefficients[used].astype(self.dtype) @ self.matrix[used]

    def row(self, index: int, scale: float) -> Array:
        # Personalized algorithms request rows one at a time.
        if scale == 1:
            row: Array = self.matrix[index].copy()
            return row
        if scale:
            return self.matrix[index] * self.dtype.type(scale)
        return np.zeros(self.size, self.dtype)

    def norms(self, size: int | None = None) -> npt.NDArray[np.float64]:
        size = self.size if size is None else size

        # Callers ask for the norm of every row of a batch, one by one.
        if size not in self._norms:
            self._norms[size] = np.sqrt(self._compute_squared_norms(size))
        return self._norms[size]

    def _compute_squared_norms(self, size: int) -> npt.NDArray[np.float64]:
        """Sum the squares in float64, converting only as much at a time as fits in the CPU cache."""
        matrix = self.matrix[:, :size]
        if size > _BLOCK_SIZE:
            return np.array([_sum_squares(row) for row in matrix])
        if not self.count:
            return np.zeros(0)

        rows_per_block = max(1, 2 * _BLOCK_SIZE // max(1, size))
        blocks = [matrix[start : start + rows_per_block] for start in range(0, self.count, rows_per_block)]
        return np.concatenate([_sum_squares_per_row(block.astype(np.float64)) for block in blocks])

    def gram(self) -> npt.NDArray[np.float64]:
        wide = self.matrix.astype(np.float64)
        return wide @ wide.T

    def finite(self) -> npt.NDArray[np.bool_]:
        if self._finite is not None:
            return self._finite

        # Cached norms answer at no cost. Without them, one dot product for the whole matrix, or for each long row, is cheaper.
        has_norms = self.size in self._norms
        if not has_norms and self.matrix.flags.c_contiguous and _is_far_below_limit(self.matrix):
            self._finite = np.ones(self.count, np.bool_)
        elif not has_norms and self.size > _BLOCK_SIZE:
            self._finite = np.array([_is_finite(row) for row in self.matrix])
        else:
            self._finite = self.norms() <= MAX_NORM
        return self._finite


@final
class Tensor:
    """A tensor in a message: an array, or one scaled row of a batch, materialized on demand.

    Args:
        array: the values, of any shape; None for a row.
        rows, index, scale: for a row, its batch, its index in the batch and its scale factor.
        dtype: a 16-bit float type to round the values to and send them in; None to keep their own dtype.
    """

    __slots__ = ("_array", "_dtype", "index", "rows", "scale")

    def __init__(
        self,
        array: Array | None,
        rows: Rows | None = None,
        index: int = 0,
        scale: float = 1.0,
        dtype: np.dtype[Any] | None = None,
    ) -> None:
        # `_array` caches the values: reading `array` materializes a row into it, and widens a received 16-bit array.
        self._array = array
        # The wire dtype if it is a 16-bit float that `_array` is not stored in, and otherwise None.
        self._dtype = dtype
        self.rows = rows
        self.index = index
        self.scale = scale

    @property
    def array(self) -> Array:
        """The values for arithmetic, with 16-bit floats as float32. A row is materialized and cached on first access."""
        array = self._array
        if array is None:
            assert self.rows is not None
            array = self.rows.row(self.index, self.scale)
            if self._dtype is not None:
                array = rounded(array, self._dtype)
            self._array = array
        elif array.itemsize == 2 and is_half(array.dtype):  # the first test saves a call on nearly every access
            # Remember the wire dtype, and keep a received tensor read-only.
            self._dtype = array.dtype
            writeable = array.flags.writeable
            array = upcast(array)
            array.flags.writeable = writeable
            self._array = array

        return array

    @property
    def stored(self) -> Array:
        """The values in wire format: little-endian, C order, bfloat16 as 16-bit words."""
        array = self.array if self._array is None else self._array
        if self._dtype is not None:
            array = downcast(array, self._dtype)
        if array.dtype == BFLOAT16:
            array = array["bfloat16"]

        return np.ascontiguousarray(array, dtype=array.dtype.newbyteorder("<"))

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape, available without materializing the tensor."""
        if self.rows is not None:
            return (self.rows.size,)
        assert self._array is not None
        return self._array.shape

    @property
    def dtype(self) -> np.dtype[Any]:
        """The wire dtype, available without materializing the tensor."""
        if self._dtype is not None:
            return self._dtype
        if self.rows is not None:
            return self.rows.dtype
        assert self._array is not None
        return self._array.dtype

    @property
    def nbytes(self) -> int:
        """The size of the values on the wire, in bytes."""
        if self._dtype is not None:
            return math.prod(self.shape) * self._dtype.itemsize
        if self.rows is not None:
            return self.rows.size * self.rows.dtype.itemsize
        assert self._array is not None
        return self._array.nbytes

    def norm(self, size: int | None = None) -> float:
        """Return the L2 norm over the first ``size`` elements, all for None, in float64."""
        if self.rows is not None:
            return abs(self.scale) * self.rows.norms(size).item(self.index)
        return math.sqrt(_sum_squares(self.array.ravel()[:size]))

    def finite(self) -> bool:
        """Return whether :meth:`norm` is at most :data:`MAX_NORM`; usually faster than computing the norm."""
        if self.rows is not None:
            return self.rows.finite().item(self.index)
        return _is_finite(self.array.ravel())

    def read_tail(self, start: int) -> Array:
        """Return ``array[start:]``, without bringing the rest of a row from an accelerator."""
        if self._array is None and self._dtype is None and isinstance(self.rows, AcceleratorRows):
            return self.rows.read_tail(self.index, start) * self.rows.dtype.type(self.scale)
        return self.array[start:]

    def scaled(self, factor: float, size: int | None = None) -> Tensor:
        """Multiply the first ``size`` elements, or all for None, by ``factor``. A fully scaled row stays lazy."""
        if size is not None and size < math.prod(self.shape):
            if isinstance(self.rows, AcceleratorRows) and self._dtype is None:
                return Tensor(None, self.rows.scale_head(self.index, self.scale, factor, size))

            array = self.array.copy()
            array[:size] *= array.dtype.type(factor)
            return Tensor(array).cast(self.dtype)

        if self.rows is not None:
            return Tensor(array=None, rows=self.rows, index=self.index, scale=self.scale * factor, dtype=self._dtype)
        return Tensor(self.array * self.array.dtype.type(factor)).cast(self.dtype)

    def cast(self, dtype: np.dtype[Any]) -> Tensor:
        """Return this tensor with the wire dtype ``dtype``. For a 16-bit float it is rounded, and a row stays lazy."""
        if dtype == self.dtype:
            return self
        if not is_half(dtype):
            return Tensor(self.array.astype(dtype))
        if self.rows is not None:
            return Tensor(None, self.rows, self.index, self.scale, dtype)
        return Tensor(rounded(self.array, dtype), dtype=dtype)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Tensor):
            return NotImplemented
        # Byte order belongs to the machine, not to the value: a received message equals the sent one.
        has_same_dtype = self.dtype.newbyteorder("=") == other.dtype.newbyteorder("=")
        return has_same_dtype and np.array_equal(self.array, other.array)

    def __hash__(self) -> int:
        return hash((self.dtype.newbyteorder("=").str, self.shape))

    def __repr__(self) -> str:
        return f"Tensor({self.dtype}, shape={self.shape})"


def dtype_of(name: str) -> np.dtype[Any]:
    """Return the dtype of this name, ``"bfloat16"`` included."""
    return HALF_DTYPES[name] if name in HALF_DTYPES else np.dtype(name)


def is_half(dtype: np.dtype[Any]) -> bool:
    """Return whether ``dtype`` is one of the two 16-bit floats.

    >>> is_half(BFLOAT16), is_half(np.dtype(np.float16)), is_half(np.dtype(np.int16))
    (True, True, False)
    """
    return dtype.itemsize == 2 and dtype.kind in "fV"  # "V" is the kind of a structured dtype, such as BFLOAT16


def upcast(array: Array) -> Array:
    """Return an array of 16-bit floats as float32, exactly."""
    if array.dtype != BFLOAT16:
        return array.astype(np.float32)
    words: Array = np.ascontiguousarray(array["bfloat16"]).astype(np.uint32)
    return np.left_shift(words, 16, out=words).view(np.float32).reshape(array.shape)


def downcast(array: Array, dtype: np.dtype[Any]) -> Array:
    """Return an array of numbers as 16-bit floats ``dtype``, rounded to nearest, ties to even.

    >>> upcast(downcast(np.array([1.0, 1.00390625, np.inf]), BFLOAT16)).tolist()
    [1.0, 1.0, inf]
    """
    with np.errstate(over="ignore", under="ignore", invalid="ignore"):
        if dtype != BFLOAT16:
            return array.astype(dtype)

        # A bfloat16 is the upper half of a float32. Adding just under half of its last place rounds to nearest, and adding
        # its last bit too sends a tie to the even neighbour.
        single: Array = np.ascontiguousarray(array, dtype=np.float32)
        bits = single.view(np.uint32)
        nearest = (bits + (_UNDER_HALF_A_PLACE + ((bits >> 16) & 1))) >> 16

    nearest[np.isnan(single)] = _BFLOAT16_NAN  # rounding up could turn a NaN into an infinity
    return nearest.astype("<u2").view(BFLOAT16).reshape(array.shape)


def rounded(array: Array, dtype: np.dtype[Any]) -> Array:
    """Round to the 16-bit float type ``dtype``, and return the result as float32."""
    return upcast(downcast(array, dtype))


def sigmoid(logits: Array) -> Array:
    """Return the probability of each logit, without overflow.

    >>> sigmoid(np.array([0.0, -1000.0])).tolist()
    [0.5, 0.0]
    """
    probabilities: Array = np.exp(-np.logaddexp(0.0, -logits))
    return probabilities


def softmax(logits: Array) -> Array:
    """Return the class probabilities, float64 of shape (n, classes).

    >>> softmax(np.array([[0.0, 0.0], [1000.0, 0.0]])).tolist()
    [[0.5, 0.5], [1.0, 0.0]]
    """
    wide = logits.astype(np.float64)
    wide -= wide.max(axis=1, keepdims=True)
    np.exp(wide, out=wide)
    wide /= wide.sum(axis=1, keepdims=True)
    return wide


def stacked(rows: Sequence[Array]) -> Array:
    """Stack vectors into a matrix. If they are already the rows of one matrix, in order, return it without copying.

    >>> matrix = np.eye(3)
    >>> stacked([*matrix]) is matrix, stacked([matrix[1], matrix[0]]) is matrix
    (True, False)
    """
    matrix: Array | None = rows[0].base
    if matrix is not None and _are_rows_of(matrix, rows):
        return matrix
    return np.stack(rows)


def _are_rows_of(matrix: Array, rows: Sequence[Array]) -> bool:
    """Return whether ``rows`` are views of all rows of ``matrix``, in order."""
    if matrix.shape != (len(rows), *rows[0].shape) or matrix.dtype != rows[0].dtype:
        return False
    if not all(row.base is matrix and row.strides == matrix.strides[1:] for row in rows):
        return False

    first_address = matrix.__array_interface__["data"][0]
    expected = [first_address + matrix.strides[0] * index for index in range(len(rows))]
    return [row.__array_interface__["data"][0] for row in rows] == expected


def all_finite(array: Array) -> bool:
    """Return whether no element is NaN or infinite, usually with one dot product and no mask.

    >>> all_finite(np.array([1e38, -1e38], np.float32)), all_finite(np.array([0.0, np.inf]))
    (True, False)
    """
    flat = array.ravel()
    with np.errstate(over="ignore", invalid="ignore"):
        if math.isfinite(np.dot(flat, flat)):
            return True

    # The dot product also overflows for large finite values, so look at the elements.
    return all(np.isfinite(flat[start : start + _BLOCK_SIZE]).all() for start in range(0, flat.size, _BLOCK_SIZE))


def _is_far_below_limit(matrix: Array) -> bool:
    """Return whether the Frobenius norm is so far below :data:`MAX_NORM` that, despite rounding, no row exceeds it."""
    flat = matrix.ravel()
    with np.errstate(over="ignore", invalid="ignore"):
        # The squared norm is compared with the limit itself, so the norm is at most the limit's square root.
        return flat.dtype.kind == "f" and float(np.dot(flat, flat)) <= MAX_NORM


@np.errstate(over="ignore", invalid="ignore")  # as a decorator it costs less, which matters for short vectors
def _is_finite(flat: Array) -> bool:
    """Return whether a vector's L2 norm is at most :data:`MAX_NORM`."""
    # Fast path: a small sum of squares in the vector's own dtype is conclusive. Otherwise recompute in float64.
    return bool(flat.dot(flat) <= MAX_NORM**2) or math.sqrt(_sum_squares(flat)) <= MAX_NORM


def _sum_squares(flat: Array) -> float:
    """Return the sum of squares, in float64."""
    if flat.dtype == np.float64:
        with np.errstate(over="ignore", invalid="ignore"):
            return float(np.dot(flat, flat))

    wide = np.empty(min(flat.size, _BLOCK_SIZE))
    total = 0.0
    for start in range(0, flat.size, _BLOCK_SIZE):
        part = flat[start : start + _BLOCK_SIZE]
        block = wide[: part.size]
        np.copyto(block, part)
        total += float(np.dot(block, block))

    return total


def _sum_squares_per_row(matrix: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """Return each row's sum of squares, computed independently of the other rows."""
    with np.errstate(over="ignore", invalid="ignore"):
        return (matrix[:, None, :] @ matrix[:, :, None])[:, 0, 0]  # one dot product per row
