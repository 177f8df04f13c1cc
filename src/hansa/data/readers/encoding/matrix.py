"""Assembly of encoded columns into a feature matrix of the final dtype.

Each encoded column is a *block* of adjacent features: one for a number or an ordinal code, several for a one-hot encoding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from hansa.core.tensor import Array
from hansa.data.readers import limits
from hansa.data.readers.encoding.columns import EncodedColumn
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import DataError

_ROWS_PER_TILE: Final = 1 << 12
_COLUMNS_PER_TILE: Final = 64
"""Columns are transposed in tiles that fit in the CPU cache; writing whole columns would miss it at every cell."""
_MAX_CELLS_PER_TILE: Final = 1 << 22
_MIN_ROWS_PER_TILE: Final = 64
_FLOAT32_MAX: Final = float(np.finfo(np.float32).max)


def build_matrix(blocks: Sequence[EncodedColumn], dtype: npt.DTypeLike) -> Array:
    """Return the features, shape (n, d). Values beyond the range of ``dtype`` become infinite.

    Raises:
        DataError: one-hot encoding exceeds a limit.
    """
    n_rows = len(blocks[0].values)
    widths = [len(block.features) for block in blocks]
    limits.check_one_hot_size(n_rows, {block.column: len(block.features) for block in blocks}, np.dtype(dtype).itemsize)

    x = np.empty((n_rows, sum(widths)), dtype)
    starts = np.cumsum([0, *widths]).tolist()
    with np.errstate(over="ignore"):
        for first in range(0, len(blocks), _COLUMNS_PER_TILE):
            last = min(first + _COLUMNS_PER_TILE, len(blocks))
            _write_columns(blocks[first:last], x[:, starts[first] : starts[last]])

        # Imputed values are kept apart from a column's own values, and overwrite its missing rows here.
        for block, start in zip(blocks, starts, strict=False):
            if block.fills is not None:
                rows, fills = block.fills
                x[rows, start] = _scale(block, fills)

    return x


def _write_columns(blocks: Sequence[EncodedColumn], out: Array) -> None:
    """Write the blocks' features to ``out``, one tile of rows at a time, through a buffer with one row per feature."""
    rows_that_fit = _MAX_CELLS_PER_TILE // max(out.shape[1], 1)
    height = min(len(out), _ROWS_PER_TILE, max(_MIN_ROWS_PER_TILE, rows_that_fit))
    buffer = np.empty((out.shape[1], height + 16), out.dtype)  # the padding avoids cache-set conflicts

    for start in range(0, len(out), max(height, 1)):
        rows = slice(start, start + height)
        feature = 0
        tile = buffer[:, : len(out[rows])]
        for block in blocks:
            width = len(block.features)
            if block.one_hot:
                # If there are fewer features than categories, the first categories are those without a feature.
                codes = np.arange(len(block.categories) - width, len(block.categories), dtype=block.values.dtype)
                tile[feature : feature + width] = codes[:, None] == block.values[rows]
            else:
                tile[feature] = _scale(block, block.values[rows])
            feature += width

        out[rows] = tile.T


def _scale(block: EncodedColumn, values: Array) -> Array:
    """Return ``values`` standardized by the block's mean and standard deviation."""
    mean, deviation = block.scale
    if block.scale != (0.0, 1.0):
        values = (values.astype(np.float64, copy=False) - mean) / deviation
    return np.clip(values, -_FLOAT32_MAX, _FLOAT32_MAX) if block.clips else values


def require_finite(
    x: Array, blocks: Sequence[EncodedColumn], origins: RowOrigins, *, allow_nan: bool, standardized: bool
) -> None:
    """Reject infinite features, and those beyond the range of float32 unless they will be standardized.

    In that case, a float32 ``x`` is saturated in place, and standardization reads the float64 features instead.
    """
    if not x.size:
        return

    # In the usual case, two passes over the matrix show that all is well. fmin and fmax ignore NaN.
    minimum = np.fmin if allow_nan else np.minimum
    maximum = np.fmax if allow_nan else np.maximum
    if max(-minimum.reduce(x, axis=None), maximum.reduce(x, axis=None)) <= _FLOAT32_MAX:
        return

    # Otherwise, encode each numeric column again in float64, to find the value or to saturate the column.
    start = 0
    for block in blocks:
        if not block.categories:
            exact = build_matrix([block], np.float64)[:, 0]
            _require_finite_column(block.column, exact, origins, allow_nan=allow_nan, standardized=standardized)
            if x.dtype == np.float32:
                x[:, start] = np.clip(exact, -_FLOAT32_MAX, _FLOAT32_MAX)
        start += len(block.features)


def _require_finite_column(
    name: str, values: Array, origins: RowOrigins, *, allow_nan: bool, standardized: bool
) -> None:
    """Name the first of a column's float64 ``values`` that :func:`require_finite` rejects, if there is one."""
    invalid = np.isinf(values) if standardized else np.abs(values) > _FLOAT32_MAX
    if not allow_nan:
        invalid |= np.isnan(values)
    if not invalid.any():
        return

    row = int(invalid.argmax())
    value = values[row]
    hint = ", or set standardize=, because it exceeds the range of float32" if np.isfinite(value) else ""
    raise DataError(f"feature '{name}' is {value} ({origins[row]}); correct or drop it{hint}")
