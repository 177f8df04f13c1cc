"""Sketches of frozen weights, by which parties compare them without sending them.

A sketch is a random projection with entries of +1 and -1, which preserves distances in expectation. Unlike a hash, it
tolerates rounding. It detects accidents, such as another file of pretrained weights, and can be forged.
"""

from __future__ import annotations

import hashlib
import math
import sys
from collections.abc import Collection, Mapping
from functools import cache
from typing import Any, Final, final

import numpy as np

from hansa.client.tensors import ModelView, is_float, is_torch, to_array

RTOL: Final = 1e-4
"""The relative tolerance: random initialization differs in the last bits between CPUs."""
HALF_RTOL: Final = 1e-2
"""The relative tolerance if one side has rounded the weights to 16 bits."""
_PROJECTIONS: Final = 8
_CHUNK: Final = 1 << 14
_OFFSETS: Final = 16381
"""Each chunk reads the signs from another offset, modulo this prime, so that swapping two chunks changes the sketch."""


@cache
def _get_signs() -> Any:
    """Return the projection's signs, which no version of NumPy changes: shape (projections, 2 * chunk)."""
    content = hashlib.shake_128(b"hansa frozen weights").digest(_PROJECTIONS * 2 * _CHUNK // 8)
    bits = np.unpackbits(np.frombuffer(content, np.uint8))
    return 2.0 * bits.reshape(_PROJECTIONS, -1) - 1.0


def has_values(tensor: Any) -> bool:
    """Return whether a tensor can be read, which an offloaded one cannot."""
    return not getattr(tensor, "is_meta", False)


def compute_sketch(tensor: Any) -> dict[str, Any]:
    """Return a tensor's dtype, norm and projections, as JSON data."""
    array, dtype = to_array(tensor)
    values = array.ravel()

    projections = np.zeros(_PROJECTIONS)
    squared_norm = 0.0
    for index, start in enumerate(range(0, values.size, _CHUNK)):
        chunk = values[start : start + _CHUNK].astype(np.float64)
        chunk[~np.isfinite(chunk)] = 1.0  # an attention mask may hold infinities
        offset = index % _OFFSETS
        projections += _get_signs()[:, offset : offset + chunk.size] @ chunk
        squared_norm += float(chunk @ chunk)

    # Fewer digits keep the description short, and hide the order in which a machine sums.
    norm, *rounded = [float(f"{number:.7g}") for number in (math.sqrt(squared_norm), *projections)]
    return {"dtype": dtype, "norm": norm, "projections": rounded}


def is_same_sketch(left: Mapping[str, Any], right: Mapping[str, Any]) -> bool:
    """Return whether two sketches are of the same values, up to rounding."""
    dtypes = {left["dtype"], right["dtype"]}
    is_rounded = len(dtypes) > 1 and dtypes != {"float32", "float64"}
    tolerance = HALF_RTOL if is_rounded else RTOL

    distance = math.dist(left["projections"], right["projections"]) / math.sqrt(_PROJECTIONS)
    return bool(distance <= tolerance * left["norm"])


@final
class FrozenWeights:
    """Tells a model's frozen weights from those that change without gradients, such as the weights of an EMA teacher.

    A base model may be too large to sketch in every round, so a change is noticed by a sum on the tensor's own device.
    """

    def __init__(self) -> None:
        self._checksums: dict[str, bytes] = {}
        self._sketches: dict[str, Any] = {}
        self.changed: set[str] = set()

    def inspect(self, model: ModelView, exchanged: Collection[str]) -> dict[str, Any]:
        """Update ``changed``, and return the sketches of the weights that are still as this method first saw them."""
        sketches = {}
        for name, (tensor, role) in model.list_tensors().items():
            if role != "frozen" or name in exchanged or not (is_float(tensor) and has_values(tensor)):
                continue

            checksum = _compute_checksum(tensor)
            if name not in self._checksums:
                self._checksums[name] = checksum
                self._sketches[name] = compute_sketch(tensor)
            elif checksum != self._checksums[name] and name not in self.changed:
                # Moving a tensor to another device or dtype changes its sum too.
                self._checksums[name] = checksum
                sketch = compute_sketch(tensor)
                if sketch["dtype"] == self._sketches[name]["dtype"] and sketch != self._sketches[name]:
                    self.changed.add(name)
                self._sketches[name] = sketch

            if name not in self.changed:
                sketches[name] = self._sketches[name]

        return sketches


def _compute_checksum(tensor: Any) -> bytes:
    if is_torch(tensor):
        total, _ = to_array(tensor.detach().sum(dtype=sys.modules["torch"].float32))
    else:
        total = to_array(tensor)[0].sum(dtype=np.float64)
    return bytes(total.tobytes())
