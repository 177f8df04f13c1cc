"""The names, roles and layer groups of a Keras model's variables. Scripts use the same names and roles."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, cast, final

import keras
import numpy as np

from hansa.client.models.keras import name_variables
from hansa.client.state import choose_roles
from hansa.client.tensors import ModelTensor
from hansa.core.model.layers import LayerGroup
from hansa.core.model.roles import TensorRole, TensorSpec
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners.keras.state import SEED_BYTES

_SKETCH_BINS: Final = 16
_RTOL: Final = 1e-4
"""The relative tolerance for frozen values: random initialization differs in the last bits between CPUs."""


@final
@dataclass(frozen=True)
class Entry:
    """A variable, the layer that owns it, and its name and role."""

    variable: Any
    layer: Any
    spec: TensorSpec


def list_variables(model: Any) -> list[Entry]:
    """Return all variables of a built model, including the states of its seed generators."""
    variables = name_variables(model)
    roles = choose_roles({entry.name: ModelTensor(entry.variable, entry.role) for entry in variables})

    entries = []
    for name, variable, layer, _ in variables:
        spec = TensorSpec(name, tuple(variable.shape), str(variable.dtype), cast("TensorRole", roles[name]))
        entries.append(Entry(variable, layer, spec))
    return entries


def find_variables(model: Any, entries: Sequence[Entry], group: LayerGroup) -> list[Any] | None:
    """Return the variables of a layer group; None if it needs the graph, which a subclassed model does not have."""
    if group == "batch_norm":
        return [entry.variable for entry in entries if isinstance(entry.layer, keras.layers.BatchNormalization)]

    kernels = [entry.variable for entry in entries if _is_dense_kernel(entry)]
    if group == "transposed":  # Keras stores every kernel as (inputs, outputs)
        return kernels
    if group == "first_dense":  # a functional model lists its layers in topological order
        return kernels[:1] if _has_graph(model) else None

    head = _find_head(model)
    if head is None:
        return None
    return [variable for layer in head for variable in layer.weights]


def _is_dense_kernel(entry: Entry) -> bool:
    is_trainable_matrix = entry.spec.role == "trainable" and len(entry.spec.shape) == 2
    return is_trainable_matrix and isinstance(entry.layer, keras.layers.Dense)


def _has_graph(layer: Any) -> bool:
    """Return whether a layer is a functional or built sequential model, which records how its layers connect."""
    return isinstance(layer, keras.Model) and bool(getattr(layer, "outputs", None))


def _find_head(model: Any) -> list[Any] | None:
    """Return the layers with a trainable matrix that no other such layer follows, and the layers after them."""
    if not _has_graph(model):
        return None

    head: list[Any] = []
    for layer in _list_last_layers(model):
        if not layer.trainable_weights:
            continue

        inner = _find_head(layer) if isinstance(layer, keras.Model) else [layer]
        if inner is None:
            return None
        head += inner

    return head or None


def _list_last_layers(model: Any) -> list[Any]:
    """Walk the graph back from its outputs, and return the layers that no trainable matrix follows on any path."""
    candidates: dict[int, Any] = {}
    followed_by_matrix: set[int] = set()
    visited: set[tuple[int, int, bool]] = set()

    # Each tensor comes with whether a trainable matrix follows it on the path by which it was reached. A layer can be
    # called several times, and ``node_index`` says which call produced the tensor.
    pending = [(tensor, False) for tensor in model.outputs]
    while pending:
        tensor, is_followed = pending.pop()
        operation, node_index, _ = tensor._keras_history
        visit = (id(operation), node_index, is_followed)
        if visit in visited:
            continue
        visited.add(visit)

        if is_followed:
            followed_by_matrix.add(id(operation))
        elif isinstance(operation, keras.Layer):
            candidates[id(operation)] = operation

        has_matrix = any(len(weight.shape) > 1 for weight in getattr(operation, "trainable_weights", ()))
        sources = operation._inbound_nodes[node_index].input_tensors
        pending += [(source, is_followed or has_matrix) for source in sources]

    return [layer for key, layer in candidates.items() if key not in followed_by_matrix]


def read_value(variable: Any) -> Array:
    """Return a copy of a variable's value, with bfloat16 as float32."""
    value = np.array(keras.ops.convert_to_numpy(variable))
    return value.astype(np.float32) if str(value.dtype) == "bfloat16" else value


def fingerprint_frozen(seed: int, variables: Sequence[Any]) -> bytes:
    """Return the model's seed and a count sketch of its frozen values; empty if there are none.

    The sketch detects accidental differences between the parties, such as another file of pretrained weights. It gives
    each value a random sign, and adds value i to bin i modulo the number of bins. Unlike a hash, it changes only a
    little when the values differ by rounding.
    """
    if not variables:
        return b""

    rng = Key.root(0).child("frozen").generator()
    sums = np.zeros(_SKETCH_BINS)
    for variable in variables:
        values = np.nan_to_num(read_value(variable).ravel(), nan=1, posinf=1, neginf=-1)  # a mask may hold infinities
        keeps_sign = rng.integers(0, 2, values.size, dtype=np.int8)
        signed = np.where(keeps_sign, values, -values.astype(np.float32))
        padded = np.pad(signed, (0, -signed.size % _SKETCH_BINS))
        sums += padded.reshape(-1, _SKETCH_BINS).sum(0, dtype=np.float64)

    return seed.to_bytes(SEED_BYTES, "little") + sums.astype("<f8").tobytes()


def is_same_frozen(left: bytes, right: bytes) -> bool:
    """Return whether two fingerprints agree up to rounding."""
    if len(left) != len(right):
        return False

    left_sketch = np.frombuffer(left[SEED_BYTES:], "<f8")
    right_sketch = np.frombuffer(right[SEED_BYTES:], "<f8")
    return bool(np.linalg.norm(left_sketch - right_sketch) <= _RTOL * np.linalg.norm(left_sketch))
