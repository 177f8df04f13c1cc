"""The updates of a batch of parties, which stay on the accelerator that trained them until they are summed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, cast, final
from weakref import WeakSet

import numpy as np
import numpy.typing as npt
import torch

from hansa._noise import SecretStream
from hansa.client.torch.noise import MAX_WORDS, read_words
from hansa.core.tensor import MAX_NORM, AcceleratorRows, Array, Dense, Rows, Tensor
from hansa.learners.torch.model.conversion import array_of, tensor_of
from hansa.learners.torch.model.device import supports_float64
from hansa.learners.torch.model.device_memory import get_total_memory

_MEMORY_SHARE: Final = 0.25
"""The share of a device's memory for all updates. A secure sum or a robust rule holds those of a whole cohort."""
_BLOCK_ELEMENTS: Final = 2**25
"""The elements that are converted to float64 at a time."""

_LIVING: Final[WeakSet[DeviceRows]] = WeakSet()
"""The rows that are still in use, and so count towards that share."""


def make_rows(matrix: torch.Tensor) -> Rows:
    """Return updates, float32 or float64 of shape (parties, size), as rows that stay on their device if they fit."""
    device = matrix.device
    if device.type == "cpu" or not supports_float64(device):  # norms need float64
        return Dense(array_of(matrix))

    held_bytes = sum(rows.matrix.nbytes for rows in _LIVING)
    if held_bytes + matrix.nbytes > _MEMORY_SHARE * get_total_memory(device):
        return Dense(_download(matrix))

    rows = DeviceRows(matrix)
    _LIVING.add(rows)
    return rows


@final
class DeviceRows(AcceleratorRows):
    """Rows stored as a tensor of shape (count, size)."""

    def __init__(self, matrix: torch.Tensor) -> None:
        self.matrix = matrix
        self.count, self.size = matrix.shape
        self.dtype = _get_numpy_dtype(matrix)
        self._norms: dict[int, npt.NDArray[np.float64]] = {}

    def weighted_sum(self, coefficients: npt.NDArray[np.float64]) -> Array:
        return self.accumulate(coefficients, total=None).row(0, 1.0)

    def row(self, index: int, scale: float) -> Array:
        if not scale:
            return np.zeros(self.size, self.dtype)
        return _download(self._scale_row(index, scale))

    def norms(self, size: int | None = None) -> npt.NDArray[np.float64]:
        size = self.size if size is None else size
        if size not in self._norms:
            blocks = torch.split(self.matrix[:, :size], max(1, _BLOCK_ELEMENTS // max(size, 1)))
            norms = [torch.linalg.vector_norm(block, dim=1, dtype=torch.float64) for block in blocks]
            self._norms[size] = array_of(torch.cat(norms))
        return self._norms[size]

    def gram(self) -> npt.NDArray[np.float64]:
        gram = self.matrix.new_zeros((self.count, self.count), dtype=torch.float64)
        for block in torch.split(self.matrix, max(1, _BLOCK_ELEMENTS // self.count), dim=1):
            wide = block.double()
            gram.addmm_(wide, wide.T)
        return array_of(gram)

    def finite(self) -> npt.NDArray[np.bool_]:
        return self.norms() <= MAX_NORM

    def read_tail(self, index: int, start: int) -> Array:
        return _download(self.matrix[index, start:])

    def scale_head(self, index: int, scale: float, factor: float, size: int) -> DeviceRows:
        row = self.matrix[index] * scale
        row[:size] *= factor
        return DeviceRows(row[None])

    def accumulate(self, coefficients: npt.NDArray[np.float64], total: AcceleratorRows | None) -> DeviceRows:
        if total is None:
            total = DeviceRows(self.matrix.new_zeros((1, self.size)))

        assert isinstance(total, DeviceRows)
        (vector,) = total.matrix
        for index in np.flatnonzero(coefficients).tolist():
            vector.add_(self.matrix[index], alpha=coefficients.item(index))
        return total

    def stack(self, deltas: Sequence[Tensor]) -> Rows:
        return make_rows(torch.stack([self._read(delta) for delta in deltas]))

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
        total = self.matrix.new_zeros(self.size, dtype=torch.int64 if dtype is np.int64 else torch.int32)
        for delta, factor, seed in zip(deltas, factors, seeds, strict=True):
            values = self._read(delta)[:size]
            stream = SecretStream(seed)

            for start in range(0, size, MAX_WORDS):
                block = (values[start : start + MAX_WORDS] * factor).clamp_(-1.0, 1.0)
                words = read_words(stream, start, len(block), block.device)

                scaled = block.double().mul_(steps)
                scaled.add_(words.view(torch.uint32).double(), alpha=2.0**-32)
                codes = scaled.floor_().to(total.dtype)
                if max_code is not None:
                    codes.clamp_(-max_code, max_code)
                total[start : start + len(block)] += codes

        return _download(total)

    def _scale_row(self, index: int, scale: float) -> torch.Tensor:
        return self.matrix[index] if scale == 1 else self.matrix[index] * scale

    def _read(self, delta: Tensor) -> torch.Tensor:
        """Return any update's values on this device."""
        if isinstance(delta.rows, DeviceRows):
            return delta.rows._scale_row(delta.index, delta.scale)
        return tensor_of(delta.array).to(self.matrix.device)


def _download(tensor: torch.Tensor) -> Array:
    """Return a copy in a new array. NumPy asks for huge pages, which are filled faster than those of ``Tensor.cpu``."""
    array = np.empty(tensor.shape, _get_numpy_dtype(tensor))
    torch.from_numpy(array).copy_(tensor)
    return array


def _get_numpy_dtype(tensor: torch.Tensor) -> np.dtype[np.generic]:
    return cast("np.dtype[np.generic]", np.dtype(str(tensor.dtype).removeprefix("torch.")))
