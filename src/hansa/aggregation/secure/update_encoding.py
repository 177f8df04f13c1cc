"""The conversion between model-sized vectors and fixed-point codes, block by block, so that only the result is allocated."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np

from hansa.aggregation.clipping import read_slice
from hansa.aggregation.secure.fixed_point import BLOCK, FixedPoint
from hansa.core.tensor import AcceleratorRows, Array, Dense, Tensor, all_finite, is_half
from hansa.crypto.primitives.prg import Keystreams
from hansa.errors import NonFinite

_TILE: Final = 4 * BLOCK
"""Elements that :func:`sum_encoded_updates` encodes at a time. Its buffers serve all clients, so they can be larger."""
_MIN_GATHERED_ROWS: Final = 16
"""From this many updates in a tile on, one more copy of them is cheaper than NumPy calls for each."""


def encode_update(delta: Tensor, factor: float, statistics: int, encoding: FixedPoint, seed: bytes) -> Array:
    """Encode ``factor * delta`` in fixed point, with zeros for its last ``statistics`` elements.

    Raises:
        NonFinite: ``factor`` or an element is NaN or infinite.
    """
    return encoding.encode_blocks(_scale_blocks(delta, factor, statistics), delta.shape[0], seed)


def stream_update(
    delta: Tensor, factor: float, statistics: int, encoding: FixedPoint, seed: bytes
) -> Callable[[], Iterator[Array]]:
    """Return a function that yields the codes of :func:`encode_update` block by block, in new arrays.

    Raises:
        NonFinite: ``factor`` or an element is NaN or infinite.
    """
    # The error must come now, and not while the message is being sent.
    for _ in _scale_blocks(delta, factor, statistics):
        pass

    def iterate_codes() -> Iterator[Array]:
        for rounded in encoding.round_blocks(_scale_blocks(delta, factor, statistics), delta.shape[0], seed):
            yield rounded.astype(encoding.signed_dtype).view(encoding.dtype)

    return iterate_codes


def _scale_blocks(delta: Tensor, factor: float, statistics: int) -> Iterator[Array]:
    """Yield the values that :func:`encode_update` encodes, block by block in one reused buffer."""
    size = delta.shape[0]
    dtype = np.float32 if is_half(delta.dtype) else np.result_type(delta.dtype, 1.0)
    buffer = np.empty(min(size, BLOCK), dtype)
    first_statistic = size - statistics

    for start in range(0, size, BLOCK):
        block = read_slice(delta, start, buffer[: size - start])
        if not (all_finite(block) and np.isfinite(factor)):
            raise NonFinite("the update contains NaN or infinity", remedy="lower the learning rate or check the data")
        block[max(first_statistic - start, 0) :] = 0
        block *= factor
        yield block


def sum_encoded_updates(
    deltas: Sequence[Tensor],
    factors: Sequence[float],
    seeds: Sequence[bytes],
    statistics: int,
    encoding: FixedPoint,
    max_code: int | None = None,
) -> Array:
    """Return the modular sum of :func:`encode_update` over several clients, with codes clamped to ``max_code`` if given.

    It works on tiles of at most :data:`_TILE` elements: a part of one long update, or
    several short ones, for each of which the fixed cost of a NumPy call would exceed its work.

    Raises:
        NonFinite: an element is NaN or infinite.
    """
    size = deltas[0].shape[0]
    first_statistic = size - statistics
    total = np.zeros(size, encoding.signed_dtype)
    if not size:
        return total.view(encoding.dtype)

    # An update is scaled in its own precision, so only updates of one dtype can share a tile.
    has_one_dtype = len({delta.dtype for delta in deltas}) == 1
    clients_per_tile = max(1, _TILE // size) if has_one_dtype else 1

    rows = deltas[0].rows
    if isinstance(rows, AcceleratorRows) and has_one_dtype and _suits_accelerator(deltas, factors):
        codes = rows.sum_rounded(
            deltas, factors, seeds, first_statistic, encoding.steps, max_code, encoding.signed_dtype
        )
        return codes.view(encoding.dtype)

    buffers = np.empty((2, _TILE))
    code_buffer = np.empty(_TILE, total.dtype)
    for first in range(0, len(deltas), clients_per_tile):
        clients = slice(first, first + clients_per_tile)
        vectors = _read_updates(deltas[clients])
        keystreams = Keystreams(seeds[clients], min(size, _TILE))

        for start in range(0, size, _TILE):
            tile = _scale_tile(vectors, factors[clients], start)
            tile[:, max(first_statistic - start, 0) :] = 0
            _clamp_to_unit_range(tile)

            n_clients, width = tile.shape
            codes = code_buffer[: tile.size]
            codes[:] = encoding.round_block(tile.ravel(), keystreams.read_words(width), buffers)
            if max_code is not None:
                codes.clip(-max_code, max_code, out=codes)

            if n_clients > 1:
                codes = codes.reshape(tile.shape).sum(axis=0, dtype=total.dtype)
            total[start : start + width] += codes

    return total.view(encoding.dtype)


def _suits_accelerator(deltas: Sequence[Tensor], factors: Sequence[float]) -> bool:
    """Return whether an accelerator would round as a client does, and no update needs an error."""
    has_plain_types = not is_half(deltas[0].dtype) and set(map(type, factors)) == {float}
    return has_plain_types and all(delta.finite() for delta in deltas)


def _read_updates(deltas: Sequence[Tensor]) -> Array | list[Array]:
    """Return the values of updates of one dtype: as a matrix if many are rows of one dense batch, and else one by one."""
    rows = deltas[0].rows
    is_one_batch = {id(delta.rows) for delta in deltas} == {id(rows)}
    can_gather = is_one_batch and len(deltas) >= _MIN_GATHERED_ROWS and not is_half(deltas[0].dtype)
    if not (can_gather and isinstance(rows, Dense)):
        return [_read_once(delta) for delta in deltas]

    matrix: Array = rows.matrix[[delta.index for delta in deltas]]
    matrix *= np.array([delta.scale for delta in deltas], matrix.dtype)[:, None]
    return matrix


def _read_once(delta: Tensor) -> Array:
    """Return an update's values. Unlike ``delta.array``, this does not keep a row of a batch in memory."""
    if delta.rows is None or is_half(delta.dtype):
        return delta.array
    return delta.rows.row(delta.index, delta.scale)


def _scale_tile(vectors: Array | list[Array], factors: Sequence[float], start: int) -> Array:
    """Return the block of each vector from ``start`` on, times its factor, as the rows of a matrix."""
    width = min(vectors[0].size - start, _TILE)

    # A Python float is rounded to the vector's dtype before the product, whereas a NumPy scalar keeps its precision.
    if isinstance(vectors, np.ndarray) and set(map(type, factors)) == {float}:
        scaled: Array = vectors[:, start : start + width] * np.array(factors, vectors.dtype)[:, None]
        return scaled

    tile = np.empty((len(vectors), width), np.result_type(vectors[0].dtype, 1.0))
    for row, vector, factor in zip(tile, vectors, factors, strict=True):
        np.multiply(vector[start : start + width], factor, out=row)
    return tile


def _clamp_to_unit_range(tile: Array) -> None:
    """Clamp values to [-1, 1] in place. Clipped updates rarely need it, and checking is cheaper than clamping."""
    with np.errstate(over="ignore", invalid="ignore"):
        squared_norm = np.vdot(tile, tile)

    # A sum of squares is at least its largest term, also after rounding. It takes one pass, and the extremes take two.
    if squared_norm < 1 or (tile.min() >= -1 and tile.max() <= 1):
        return
    if not all_finite(tile):
        raise NonFinite("the update contains NaN or infinity", remedy="lower the learning rate or check the data")
    tile.clip(-1.0, 1.0, out=tile)


def decode_sums(sums: Sequence[tuple[Array, FixedPoint | None]], factor: float, dtype: str) -> Array:
    """Return ``factor`` times the total of the groups' sums, computed in float64 and rounded once to ``dtype``.

    Args:
        sums: each group's codes with their encoding, or its decoded values with None.
        factor: the clip norm divided by the total weight.
        dtype: the dtype of the result.
    """
    first_vector, _ = sums[0]
    size = first_vector.size
    delta = np.empty(size, dtype)
    buffers = np.empty((2, min(size, BLOCK)))
    for start in range(0, size, BLOCK):
        total, decoded = buffers[:, : size - start]
        total[:] = 0
        for vector, encoding in sums:
            block = vector[start : start + BLOCK]
            total += block if encoding is None else encoding.decode(block, out=decoded)
        total *= factor
        delta[start : start + BLOCK] = total

    return delta
