"""Model parameters as one flat buffer with a layout.

Averaging, clipping, encoding and checkpointing work on the vector. A learner works on named tensors, which are views
into it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, final

import numpy as np

from hansa.core.tensor import HALF_DTYPES, Array, Tensor, rounded
from hansa.errors import join_names, nearest

_MAX_REPR_TENSORS: Final = 6
"""The maximum number of tensors listed in a ``repr``."""
_ENCODED_DTYPES: Final = frozenset(np.dtype(code).name for code in "?bhiqBHIQefd")
"""The keys of ``Layout.groups`` that list encoded tensors."""
_BASE_MARK: Final = b"base is omitted."
_BASE_MARK_BYTES: Final = slice(7, 135, 8)
"""Where a fingerprint holds the mark: the lowest byte of each float64 of its sketch. Sketches are compared up to
rounding, so the mark does not change a comparison."""


def mark_base_omitted(fingerprint: bytes) -> bytes:
    """Return a fingerprint of frozen parameters for which :attr:`Layout.omits_base` holds."""
    marked = bytearray(fingerprint)
    marked[_BASE_MARK_BYTES] = _BASE_MARK
    return bytes(marked)


@dataclass(frozen=True)
class Layout:
    """The names and shapes of the tensors in a flat buffer: trainable tensors first, then running statistics.

    Attributes:
        trained: the number of trainable elements. The running statistics after them are averaged, but neither
            optimized nor clipped.
        encoded: the dtype of each buffer whose values are not finite floats; see :mod:`hansa.core.encoded_tensors`.

    Args:
        names: the unique name of each tensor.
        shapes: each tensor's shape.
        dtype: ``"float64"``, ``"float32"``, ``"float16"`` or ``"bfloat16"``. For the last two the buffer is float32, so
            that NumPy can compute with it, but its values are exactly representable in 16 bits and are sent as such.
        buffers: the names of the non-trainable tensors (running statistics), which come last.
        frozen: the learner's fingerprint of the model's frozen parts, which are not in the buffer. A party uses it to
            rebuild and verify them. Empty if there are none.
        groups: the tensors of layers that the run's algorithm needs, such as ``"head"``, as the learner declared them;
            see :mod:`hansa.core.model.layers`. A dtype's name lists the encoded tensors of that dtype. Groups take no part
            in comparisons.
        scaling: the model's serialized :class:`~hansa.core.model.scaling.Scaling`; empty if it takes features as they are.
        bends: the indices of the features whose bends follow them as inputs; see :mod:`hansa.core.model.bends`.
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    dtype: str = "float32"
    buffers: frozenset[str] = frozenset()
    frozen: bytes = b""
    groups: Mapping[str, tuple[str, ...]] = field(default_factory=dict, compare=False, repr=False, kw_only=True)
    scaling: bytes = field(default=b"", repr=False, kw_only=True)
    bends: tuple[int, ...] = field(default=(), repr=False, kw_only=True)
    offsets: tuple[int, ...] = field(init=False, compare=False)
    trained: int = field(init=False, compare=False)
    encoded: Mapping[str, str] = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        if self.scaling and len(self.scaling) % 32 != 16:
            raise ValueError("a scaling has two float64 values for the target, and four for each feature")
        if not all(type(index) is int and index >= 0 for index in self.bends):
            raise ValueError("bends are the indices of features")

        offsets = [0]
        for shape in self.shapes:
            offsets.append(offsets[-1] + math.prod(shape))
        object.__setattr__(self, "offsets", tuple(offsets))

        n_trained_tensors = sum(name not in self.buffers for name in self.names)
        if not self.buffers.isdisjoint(self.names[:n_trained_tensors]):
            raise ValueError(f"the buffers {sorted(self.buffers)} must follow the trained tensors")
        object.__setattr__(self, "trained", offsets[n_trained_tensors])

        encoded = {name: group for group in self.groups if group in _ENCODED_DTYPES for name in self.groups[group]}
        if not encoded.keys() <= self.buffers:
            raise ValueError(f"the encoded tensors {sorted(encoded)} must be buffers")
        object.__setattr__(self, "encoded", encoded)

    @property
    def size(self) -> int:
        """Number of elements of the flat buffer."""
        return self.offsets[-1]

    @property
    def omits_base(self) -> bool:
        """Whether the frozen parts are a base that results and model files omit, and that a server need not build."""
        return self.frozen[_BASE_MARK_BYTES] == _BASE_MARK

    @property
    def statistics(self) -> frozenset[str]:
        """The buffers that are plain floats, such as BatchNorm's running variance."""
        return self.buffers.difference(self.encoded)

    def without(self, names: Collection[str]) -> Layout:
        """Return the layout of the other tensors."""
        shapes = {name: shape for name, shape in zip(self.names, self.shapes, strict=True) if name not in names}
        groups = {group: tuple(name for name in listed if name in shapes) for group, listed in self.groups.items()}
        groups = {group: listed for group, listed in groups.items() if listed or group not in _ENCODED_DTYPES}
        buffers = self.buffers.difference(names)
        return replace(self, names=tuple(shapes), shapes=tuple(shapes.values()), buffers=buffers, groups=groups)

    def list_dense_weights(self) -> list[str]:
        """Return the matrices that a bias of their first dimension follows, as PyTorch stores a dense layer."""
        pairs = zip(self.names, self.shapes, self.shapes[1:], strict=False)
        return [name for name, shape, following in pairs if len(shape) == 2 and following == shape[:1]]

    def views(self, flat: Array) -> dict[str, Array]:
        """Return named views into ``flat`` (shape (size,)); writing to one writes to the buffer."""
        return {
            name: flat[start : start + math.prod(shape)].reshape(shape)
            for name, shape, start in zip(self.names, self.shapes, self.offsets, strict=False)
        }


@final
class Params:
    """One flat contiguous vector and the layout that names its parts.

    >>> p = Params.of({"weight": np.ones((2, 3), np.float32), "bias": np.zeros(2, np.float32)})
    >>> p.flat.shape, p["weight"].shape
    ((8,), (2, 3))
    >>> p
    <Params: weight (2, 3), bias (2,)>
    """

    # Not a dataclass: msgspec would encode one field by field, without calling the hook that encodes parameters.
    __slots__ = ("flat", "layout")

    def __init__(self, flat: Array, layout: Layout) -> None:
        self.flat = flat
        self.layout = layout

    @staticmethod
    def of(tensors: Mapping[str, Array], buffers: Sequence[str] = (), dtype: str = "float32") -> Params:
        """Copy named tensors into one flat buffer, in the mapping's order but the buffers last."""
        names = tuple(sorted(tensors, key=lambda name: name in buffers))  # the sort is stable
        shapes = tuple(tuple(tensors[name].shape) for name in names)
        layout = Layout(names, shapes, dtype, frozenset(buffers))

        parts = [np.ravel(tensors[name]) for name in names]
        flat = np.concatenate(parts) if parts else np.zeros(0)
        return Params(_cast_to_buffer(flat, dtype), layout)

    def __repr__(self) -> str:
        tensors = [f"{name} {shape}" for name, shape in zip(self.layout.names, self.layout.shapes, strict=True)]
        return f"<Params: {join_names(tensors, _MAX_REPR_TENSORS)}>"

    def __getitem__(self, name: str) -> Array:
        if name not in self.layout.names:
            raise KeyError(f"no tensor is named {name!r}; {nearest(name, self.layout.names)}")

        index = self.layout.names.index(name)
        start = self.layout.offsets[index]
        shape = self.layout.shapes[index]
        return self.flat[start : start + math.prod(shape)].reshape(shape)

    def tensors(self) -> dict[str, Array]:
        """Return all tensors by name, as views."""
        return self.layout.views(self.flat)

    def replaced(self, flat: Array) -> Params:
        """Return parameters with the same layout and the values ``flat``, cast to the layout's dtype."""
        if flat.shape != (self.layout.size,):
            raise ValueError(f"expected {self.layout.size} values, got shape {flat.shape}")
        return Params(_cast_to_buffer(flat, self.layout.dtype), self.layout)

    def with_scaling(self, scaling: bytes) -> Params:
        """Return the same values with this :attr:`Layout.scaling`."""
        return self if scaling == self.layout.scaling else Params(self.flat, replace(self.layout, scaling=scaling))

    def __add__(self, delta: Array) -> Params:
        updated: Any = self.flat + delta.astype(self.flat.dtype, copy=False)
        return self.replaced(updated)

    def equals(self, other: Params | None) -> bool:
        """Return whether ``other`` has the same layout and the same values."""
        return other is not None and self.layout == other.layout and np.array_equal(self.flat, other.flat)

    @property
    def size(self) -> int:
        """Number of elements."""
        return self.layout.size

    @property
    def tensor(self) -> Tensor:
        """The flat buffer as a tensor of a message."""
        return Tensor(self.flat, dtype=HALF_DTYPES.get(self.layout.dtype))


def _cast_to_buffer(flat: Array, name: str) -> Array:
    """Cast values to the buffer representation of the dtype ``name``."""
    if name in HALF_DTYPES:
        return rounded(flat, HALF_DTYPES[name])
    return np.ascontiguousarray(flat, dtype=name)
