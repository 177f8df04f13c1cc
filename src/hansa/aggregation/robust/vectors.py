"""Blockwise linear algebra on one round's updates: Gram matrix, distances and linear combinations.

Most robust rules compute weights from the Gram matrix alone and return one weighted sum. The updates are therefore
read twice, and no rule needs a second copy of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, Final, TypeAlias, final

import numpy as np
import numpy.typing as npt

from hansa.core.tensor import Array, Tensor

Floats: TypeAlias = npt.NDArray[np.float64]

BLOCK: Final = 16_384
"""Coordinates per block, chosen so that one block of all vectors fits in the CPU cache."""
_CANCELLATION_RATIO: Final = 1e-3
"""In float32, a squared distance below this fraction of the squared norms suffers catastrophic cancellation."""
_MIN_SQUARED_NORM: Final = 1e-25
"""A squared norm below this may have underflowed in float32."""
_MAX_SQUARED_NORM_RATIO: Final = 1e4
"""A squared norm above this multiple of the median swamps the other vectors in float32."""


@final
class Vectors:
    """A set of ``count`` vectors: either arrays, or lazy linear combinations of the vectors of ``origin``.

    >>> vectors = Vectors([np.array([3.0, 4.0]), np.array([3.0, 0.0])])
    >>> vectors.squared_distances.tolist(), vectors.weighted_sum(np.array([0.5, 0.5])).tolist()
    ([[0.0, 16.0], [16.0, 0.0]], [3.0, 2.0])

    Args:
        arrays: finite arrays of shape (size,), with norms of at most :data:`~hansa.core.tensor.MAX_NORM`.
        trained: the number of leading coordinates that enter inner products and distances; None for all.
    """

    def __init__(self, arrays: Sequence[Array], trained: int | None = None) -> None:
        self._origin_arrays = arrays
        self.count = len(arrays)
        self.size = arrays[0].size
        self.trained = self.size if trained is None else trained
        self.dtype = np.result_type(*{array.dtype for array in arrays})

        # `mix` sets these on a set of linear combinations: its vectors are `mixing @ origin`.
        self.origin = self
        self.mixing: Floats | None = None

    @cached_property
    def arrays(self) -> Sequence[Array]:
        """The ``count`` vectors, each of shape (size,). After mixing, they are computed here, which copies the updates."""
        if self.mixing is None:
            return self._origin_arrays
        return list(self.mixing.astype(self.dtype) @ np.stack(self._origin_arrays))

    def mix(self, mixing: Floats) -> Vectors:
        """Return ``mixing @ self`` without materializing it.

        Args:
            mixing: the mixing matrix, shape (n_outputs, count).
        """
        result = Vectors(self._origin_arrays, self.trained)
        result.origin = self.origin
        result.count = len(mixing)
        result.mixing = mixing if self.mixing is None else mixing @ self.mixing
        return result

    def select(self, places: Sequence[int]) -> Vectors:
        """Return the vectors at the indices ``places``."""
        if self.mixing is None:
            return Vectors([self._origin_arrays[index] for index in places], self.trained)
        return self.mix(np.eye(self.count)[places])

    def products(self, point: Array) -> Floats:
        """Return the inner product of each vector and ``point``, shape (count,)."""
        products = np.zeros(len(self._origin_arrays))
        for start, block in _iter_blocks(self._origin_arrays, self.trained, self.dtype):
            products += block @ point[start : start + block.shape[1]]
        return products if self.mixing is None else self.mixing @ products

    def coordinates(self, places: npt.NDArray[np.int64]) -> Array:
        """Return the coordinates ``places`` of every vector, shape (count, len(places))."""
        columns = np.stack([array[places] for array in self._origin_arrays])
        return columns if self.mixing is None else self.mixing @ columns

    @property
    def compared(self) -> bool:
        """Whether the origin's Gram matrix is already cached."""
        return "gram" in vars(self.origin)

    @cached_property
    def norms(self) -> Floats:
        """The L2 norm of each vector, shape (count,)."""
        if self.mixing is not None or self.compared:
            return np.sqrt(np.maximum(self.gram.diagonal(), 0))
        return np.array([Tensor(array).norm(self.trained) for array in self._origin_arrays])

    @cached_property
    def gram(self) -> Floats:
        """The Gram matrix, shape (count, count). Ill-conditioned entries are recomputed in float64."""
        if self.mixing is not None:
            return self.mixing @ self.origin.gram @ self.mixing.T

        gram = _compute_gram(self._origin_arrays, self.trained, self.dtype)
        if self.dtype == np.float64:
            return gram

        imprecise = _find_imprecise(gram)
        if len(imprecise):
            exact = _compute_gram(
                [self._origin_arrays[index] for index in imprecise], self.trained, np.dtype(np.float64)
            )
            gram[np.ix_(imprecise, imprecise)] = exact

        return gram

    @cached_property
    def squared_distances(self) -> Floats:
        """Pairwise squared L2 distances, shape (count, count)."""
        return _gram_to_squared_distances(self.gram)

    @property
    def cosines(self) -> Floats:
        """Pairwise cosine similarities, shape (count, count); 0 for a zero vector."""
        norms = np.sqrt(np.maximum(self.gram.diagonal(), 0))
        norms = np.where(norms, norms, np.inf)  # Dividing by infinity gives a zero vector the cosine 0.
        return self.gram / norms / norms[:, None]

    def on_origin(self, weights: Floats) -> Floats:
        """Return the weights of the origin's vectors in ``weights @ self``."""
        return weights if self.mixing is None else weights @ self.mixing

    def weighted_sum(self, weights: Floats) -> Array:
        """Return ``weights @ self``, shape (size,); arrays with weight zero are not read."""
        coefficients = self.on_origin(weights)
        used = np.flatnonzero(coefficients).tolist()
        total = np.zeros(self.size, self.dtype)
        nonzero = coefficients[used].astype(self.dtype)
        for start, block in _iter_blocks([self._origin_arrays[index] for index in used], self.size, self.dtype):
            np.matmul(nonzero, block, out=total[start : start + BLOCK])

        return total

    def distances_to(self, point: Array) -> Floats:
        """Return the distance of each vector of the origin to ``point``, shape (origin.count,)."""
        squares = np.zeros(len(self._origin_arrays))
        with np.errstate(over="ignore"):
            for start, block in _iter_blocks(self._origin_arrays, self.trained, self.dtype):
                block -= point[start : start + block.shape[1]]
                squares += np.einsum("ij,ij->i", block, block)

        return np.sqrt(squares)

    def distances_from(self, weights: Floats) -> Floats:
        """Return the distance of each vector of the origin to ``weights @ self``, using only the Gram matrix."""
        gram = self.origin.gram
        coefficients = self.on_origin(weights)
        products = gram @ coefficients
        return np.sqrt(np.maximum(gram.diagonal() - 2 * products + coefficients @ products, 0.0))

    def blocks(self) -> Iterator[tuple[int, Array]]:
        """Yield (offset, block), with blocks of shape (count, at most :data:`BLOCK`). The buffer is reused."""
        mixing = None if self.mixing is None else self.mixing.astype(self.dtype)
        for start, block in _iter_blocks(self._origin_arrays, self.size, self.dtype):
            mixed_block = block if mixing is None else mixing @ block
            yield start, mixed_block


def _iter_blocks(arrays: Sequence[Array], size: int, dtype: np.dtype[Any]) -> Iterator[tuple[int, Array]]:
    """Yield (offset, block) for the first ``size`` coordinates, with one row of the block per array.

    All blocks are copies in one buffer, so the caller may modify a block but must not keep it.
    """
    if not arrays:
        return

    buffer = np.empty((len(arrays), min(BLOCK, size)), dtype)
    for start in range(0, size, BLOCK):
        block = buffer[:, : size - start]
        for row, array in zip(block, arrays, strict=True):
            row[:] = array[start : start + len(row)]
        yield start, block


def _compute_gram(arrays: Sequence[Array], size: int, dtype: np.dtype[Any]) -> Floats:
    """Return the Gram matrix of the first ``size`` coordinates. Blocks are multiplied in ``dtype`` and added in float64."""
    total = np.zeros((len(arrays), len(arrays)))
    for _, block in _iter_blocks(arrays, size, dtype):
        total += block @ block.T
    return total


def _gram_to_squared_distances(gram: Floats) -> Floats:
    """Return ||x_i - x_j||^2 = G_ii + G_jj - 2 G_ij for all pairs, clamped at 0 against rounding."""
    squares = gram.diagonal()
    squared_distances: Floats = np.maximum(squares[:, None] + squares - 2 * gram, 0.0)
    np.fill_diagonal(squared_distances, 0.0)
    return squared_distances


def _find_imprecise(gram: Floats) -> npt.NDArray[np.intp]:
    """Return the indices of the vectors whose pairwise distances are inaccurate in float32."""
    squares = gram.diagonal()
    if squares.max() > _MAX_SQUARED_NORM_RATIO * np.median(squares) or (squares < _MIN_SQUARED_NORM).any():
        return np.arange(len(gram))

    cancelled = _gram_to_squared_distances(gram) < _CANCELLATION_RATIO * (squares[:, None] + squares)
    np.fill_diagonal(cancelled, False)
    return np.flatnonzero(cancelled.any(axis=0))
