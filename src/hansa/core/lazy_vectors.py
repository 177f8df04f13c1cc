"""Vectors that are computed from others whenever they are read, so that they take no memory of their own.

A lazy :class:`~hansa.core.tensor.Tensor` is a row of a :class:`~hansa.core.tensor.Rows` matrix, so each class here is a
matrix of one row.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator
from typing import Any, final

import numpy as np

from hansa.core.tensor import Array, Dense, Rows, Tensor


class LazyVector(Rows):
    """A matrix of one row, whose other methods all follow from :meth:`row`."""

    count = 1

    @abstractmethod
    def row(self, index: int, scale: float) -> Array:
        """Return ``scale`` times the vector, as a new array."""

    def weighted_sum(self, coefficients: Array) -> Array:
        return self._materialize().weighted_sum(coefficients)

    def norms(self, size: int | None = None) -> Array:
        return np.array([Tensor(self._materialize().matrix).norm(size)])

    def gram(self) -> Array:
        return self._materialize().gram()

    def finite(self) -> Array:
        return self._materialize().finite()

    def _materialize(self) -> Dense:
        return Dense(self.row(0, 1.0)[None])


@final
class StreamedVector(LazyVector):
    """A vector that is computed block by block, which lets a message be written to a file without being held in memory.

    >>> vector = StreamedVector(3, np.dtype("u1"), lambda: iter([np.array([1, 2], "u1"), np.array([3], "u1")]))
    >>> Tensor(None, vector).array.tolist()
    [1, 2, 3]

    Args:
        size, dtype: the vector's total length and element type.
        iterate_blocks: yields its consecutive parts as new arrays, with the same values in every call.
    """

    def __init__(self, size: int, dtype: np.dtype[Any], iterate_blocks: Callable[[], Iterator[Array]]) -> None:
        self.size = size
        self.dtype = dtype
        self.iterate_blocks = iterate_blocks

    def row(self, index: int, scale: float) -> Array:
        values = np.concatenate(list(self.iterate_blocks()))
        values *= self.dtype.type(scale)
        return values


def iterate_stored(tensor: Tensor) -> Iterator[Array]:
    """Yield :attr:`Tensor.stored` in consecutive parts: a streamed vector block by block, and any other tensor at once."""
    rows = tensor.rows
    if isinstance(rows, StreamedVector) and tensor.scale == 1 and tensor.dtype == rows.dtype:
        for block in rows.iterate_blocks():
            yield Tensor(block).stored
    else:
        yield tensor.stored
