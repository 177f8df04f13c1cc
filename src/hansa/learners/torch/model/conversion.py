"""Conversion between NumPy arrays and tensors."""

from __future__ import annotations

import torch

from hansa.core.tensor import Array
from hansa.errors import ConfigError


def tensor_of(array: Array) -> torch.Tensor:
    """Return ``array`` as a tensor that shares its memory where possible."""
    if not array.flags.writeable or any(stride < 0 for stride in array.strides):
        array = array.copy()
    try:
        return torch.from_numpy(array)
    except TypeError as error:
        raise ConfigError(f"examples must be numeric, not {array.dtype}") from error


def array_of(tensor: torch.Tensor) -> Array:
    """Return ``tensor`` as an array in memory, 16-bit floats as float32."""
    tensor = tensor.detach().cpu()
    half = tensor.dtype.itemsize == 2 and tensor.is_floating_point()
    return (tensor.float() if half else tensor).numpy()


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """Return the bytes of a tensor of any dtype and on any device, in row-major order, for a digest or a checksum."""
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data
