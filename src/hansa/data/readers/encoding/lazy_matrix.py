"""A feature matrix that computes only the part that is indexed.

Boosted trees read the features one at a time, and keep a byte per value. A float64 matrix with an indicator for each
category would be many times as large as those bytes and the table together.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, cast, final

import numpy as np
import numpy.typing as npt
from numpy.lib.mixins import NDArrayOperatorsMixin

from hansa.core.tensor import Array
from hansa.data.readers import limits
from hansa.data.readers.encoding.columns import EncodedColumn
from hansa.data.readers.encoding.matrix import build_matrix


def may_be_lazy(blocks: Sequence[EncodedColumn]) -> bool:
    """Return whether these columns suit a :class:`LazyMatrix`: they are long, and need no imputation or scaling."""
    are_plain = all(block.fills is None and block.scale == (0.0, 1.0) and not block.clips for block in blocks)
    return bool(blocks) and len(blocks[0].values) >= limits.LONG_TABLE_ROWS and are_plain


@final
class LazyMatrix(NDArrayOperatorsMixin):
    """The result of :func:`build_matrix`, of which ``x[rows]`` and ``x[rows, features]`` compute only a part.

    A user's own protocol may treat it as any array. NumPy's functions, operators and methods then build all of it.

    Raises:
        DataError: one-hot encoding exceeds a limit, even at a byte per value.
    """

    ndim: Final = 2

    def __init__(self, blocks: Sequence[EncodedColumn], dtype: npt.DTypeLike) -> None:
        self.blocks = blocks
        self.dtype = np.dtype(dtype)

        # Each feature has its block, and its place from that block's end, since only leading categories may lack one.
        self._features = [(block, place) for block in blocks for place in range(-len(block.features), 0)]
        self.shape = (len(blocks[0].values), len(self._features))
        limits.check_one_hot_size(len(self), {block.column: len(block.features) for block in blocks}, itemsize=1)

    def __len__(self) -> int:
        return self.shape[0]

    def __array__(self, dtype: npt.DTypeLike | None = None, copy: bool | None = None) -> Array:
        return np.asarray(build_matrix(self.blocks, self.dtype), dtype)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, /, *inputs: Any, **options: Any) -> Any:
        if any(output is self for output in options.get("out", ())):  # there is no array to write to
            return NotImplemented

        arrays = [np.asarray(operand) if operand is self else operand for operand in inputs]
        return getattr(ufunc, method)(*arrays, **options)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(name)
        return getattr(np.asarray(self), name)

    def __getitem__(self, index: Any) -> Any:
        match index:
            case int() | np.integer():
                return self[np.array([index])][0]
            case slice() | np.ndarray(ndim=1):
                return build_matrix([replace(block, values=block.values[index]) for block in self.blocks], self.dtype)
            case (slice() | np.ndarray(ndim=1) as rows, int() | np.integer() as feature):
                return self._read_feature(rows, int(feature))
            case (slice() as rows, slice() as features):
                columns = [self._read_feature(rows, feature) for feature in range(self.shape[1])[features]]
                return np.array(columns).T if columns else self[rows][:, :0]
            case _:
                return np.asarray(self)[index]

    def _read_feature(self, rows: slice | Array, feature: int) -> Array:
        block, place = self._features[feature]
        values = block.values[rows]
        if block.one_hot:
            values = values == len(block.categories) + place
        return values.astype(self.dtype, copy=False)

    def as_features(self) -> Array:
        """Return this matrix under the type that datasets and examples declare for their features."""
        return cast("Array", self)
