"""The graph's value of each tensor, through views and in-place writes.

ONNX values are immutable, whereas PyTorch's tensors share and change their storage. Values are therefore kept by storage.
Any view is then a function of its shape, strides and offset, and no view operator needs a translation of its own.

A storage that is not tracked depends on none of the graph's inputs, so its content is a constant.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, final

import numpy as np
import torch

from hansa.client.torch_internals import get_storage_address
from hansa.fleet.device_graphs.builder import GraphBuilder
from hansa.learners.torch.model.module import array_of


class _View(NamedTuple):
    """The elements of a storage that a tensor reads."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    @staticmethod
    def of(tensor: torch.Tensor) -> _View:
        # The stride of an axis of length 1 is arbitrary, and would make equal views differ.
        strides = [stride if length > 1 else 0 for length, stride in zip(tensor.shape, tensor.stride(), strict=True)]
        return _View(tuple(tensor.shape), tuple(strides), int(tensor.storage_offset()))

    def list_stored_axes(self) -> list[int]:
        """Return the axes that are not broadcast, in the order of memory."""
        axes = [axis for axis, stride in enumerate(self.strides) if stride]
        return sorted(axes, key=lambda axis: -self.strides[axis])


@dataclass
class _Storage:
    """The content of a tracked storage.

    Writes to a part of it are applied only when a read needs more than one of them. PyTorch's recurrent cells write each
    gate into a shared tensor and read it back, which then costs nothing.

    Args:
        content: a value with the storage's elements in the order of memory, in any shape.
        writes: the pending partial writes, each with its value.
        last_writers: for each element, the index of the last pending write to it, or -1. None without pending writes.
    """

    content: str
    writes: list[tuple[_View, str]] = field(default_factory=list)
    last_writers: torch.Tensor | None = None


def name_dtype(dtype: torch.dtype) -> str:
    """Return the NumPy dtype in which a graph holds tensors of ``dtype``. Every runtime supports these three."""
    if dtype == torch.bool:
        return "bool"
    return "float32" if dtype.is_floating_point else "int64"


def identify_storage(tensor: torch.Tensor) -> int:
    """Return a number that all views of a storage share while it is alive."""
    return int(get_storage_address(tensor.untyped_storage()))


@final
class Memory:
    """Reads and writes tensors as values of ``graph``. The caller keeps the tracked tensors alive."""

    def __init__(self, graph: GraphBuilder) -> None:
        self._graph = graph
        self._storages: dict[int, _Storage] = {}

    def is_tracked(self, tensor: torch.Tensor) -> bool:
        """Return whether a tensor's values may depend on the graph's inputs."""
        return tensor.layout == torch.strided and tensor.numel() > 0 and identify_storage(tensor) in self._storages

    def read(self, tensor: torch.Tensor) -> str:
        """Return the value that a tensor has now."""
        if not self.is_tracked(tensor):
            return self._read_constant(tensor)

        storage = self._storages[identify_storage(tensor)]
        view = _View.of(tensor)
        if storage.last_writers is not None:
            first, last = (int(bound) for bound in storage.last_writers.as_strided(*view).aminmax())
            if first == last >= 0 and storage.writes[last][0] == view:
                return storage.writes[last][1]
            if last >= 0:
                self._apply_writes(storage)

        return self._read_view(storage.content, _count_stored(tensor), view)

    def write(self, tensor: torch.Tensor, value: str) -> None:
        """Record that a tensor now has ``value``, which has its shape."""
        if not tensor.numel():
            return

        view = _View.of(tensor)
        size = _count_stored(tensor)
        key = identify_storage(tensor)
        self._graph.declare_shape(value, view.shape)

        if tensor.numel() == size:
            axes = view.list_stored_axes()
            if axes != sorted(axes):
                unit_axes = [axis for axis in range(tensor.ndim) if axis not in axes]
                value = self._graph.transpose(value, [*unit_axes, *axes])
            self._storages[key] = _Storage(value)
            return

        if key not in self._storages:
            # The elements that are overwritten hold results of the traced batch, which must not become constants.
            content = tensor.detach().as_strided((size,), (1,), 0).clone()
            content.as_strided(*view).zero_()
            self._storages[key] = _Storage(self._read_constant(content))

        storage = self._storages[key]
        if storage.last_writers is None:
            storage.last_writers = torch.full((size,), -1, dtype=torch.int32)
        storage.last_writers.as_strided(*view).fill_(len(storage.writes))
        storage.writes.append((view, value))

    def forget(self, storage: int) -> None:
        """Stop tracking a storage, which may then be freed."""
        self._storages.pop(storage, None)

    def _apply_writes(self, storage: _Storage) -> None:
        graph = self._graph
        content = graph.reshape(storage.content, (-1,))
        for view, value in storage.writes:
            positions = graph.reshape(self._compute_positions(view), (-1,))
            content = graph.add("ScatterElements", content, positions, graph.reshape(value, (-1,)))

        storage.content = content
        storage.writes = []
        storage.last_writers = None

    def _read_constant(self, tensor: torch.Tensor) -> str:
        """Return a constant of only the tensor's own elements, in the order of memory, which its transposes share."""
        dtype = name_dtype(tensor.dtype)
        if not tensor.numel():
            return self._graph.constant(np.zeros(tensor.shape), dtype)

        view = _View.of(tensor)
        axes = view.list_stored_axes()
        lengths = [view.shape[axis] for axis in axes]
        stored = array_of(tensor.detach().as_strided(lengths, [view.strides[axis] for axis in axes]))
        if stored.size > 1 and (stored == stored.flat[0]).all():
            return self._graph.expand(self._graph.constant(stored.flat[0], dtype), view.shape)
        return self._arrange(self._graph.constant(stored, dtype), view)

    def _read_view(self, content: str, size: int, view: _View) -> str:
        graph = self._graph
        box = _find_box(size, view)
        if box is None:
            return graph.add("Gather", graph.reshape(content, (size,)), self._compute_positions(view))

        container, starts, stops = box
        if math.prod(stop - start for start, stop in zip(starts, stops, strict=True)) < size:
            content = graph.slice(graph.reshape(content, container), starts, stops)
        return self._arrange(content, view)

    def _arrange(self, elements: str, view: _View) -> str:
        """Return a view from its distinct elements in the order of memory."""
        graph = self._graph
        axes = view.list_stored_axes()
        if axes != sorted(axes):
            elements = graph.reshape(elements, [view.shape[axis] for axis in axes])
            elements = graph.transpose(elements, [axes.index(axis) for axis in sorted(axes)])
            graph.declare_shape(elements, [view.shape[axis] for axis in sorted(axes)])

        stored_shape = tuple(length if axis in axes else 1 for axis, length in enumerate(view.shape))
        elements = graph.reshape(elements, stored_shape)
        return elements if stored_shape == view.shape else graph.expand(elements, view.shape)

    def _compute_positions(self, view: _View) -> str:
        """Return the position of each of a view's elements in its storage. As a constant it would enlarge the file."""
        graph = self._graph
        positions = graph.integers(view.offset)
        for length, stride in zip(view.shape, view.strides, strict=True):
            indices = graph.add("Range", graph.integers(0), graph.integers(length), graph.integers(1))
            steps = graph.add("Mul", indices, graph.integers(stride))
            positions = graph.add("Add", graph.add("Unsqueeze", positions, graph.integers([-1])), steps)
        return positions


def _count_stored(tensor: torch.Tensor) -> int:
    """Return the number of elements of a tensor's storage."""
    return tensor.untyped_storage().nbytes() // tensor.element_size()


def _find_box(size: int, view: _View) -> tuple[Sequence[int], Sequence[int], Sequence[int]] | None:
    """Return a shape for the storage in which a view is a box, and the box's starts and stops; None if there is none.

    >>> _find_box(24, _View.of(torch.zeros(2, 3, 4)[:, 1]))
    ([2, 12], [0, 4], [2, 8])
    """
    steps = [(view.strides[axis], view.shape[axis]) for axis in view.list_stored_axes()]
    if not steps or steps[-1][0] != 1:
        steps.append((1, 1))

    container = []
    starts = []
    stops = []
    outer_stride = size
    offset = view.offset
    for stride, length in steps:
        extent, remainder = divmod(outer_stride, stride)
        start, offset = divmod(offset, stride)
        if remainder or start + length > extent:
            return None

        container.append(extent)
        starts.append(start)
        stops.append(start + length)
        outer_stride = stride

    return container, starts, stops
