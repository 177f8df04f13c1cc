"""The names, roles and layer groups of a Keras model's variables.

Keras numbers unnamed layers and variables per process (``dense_7``), and two variables may share a path. Names are
therefore built from the model's structure, on which all parties agree.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import keras
import numpy as np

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
    trainable = {id(variable) for variable in model.trainable_variables}
    entries = dict[int, Entry]()
    for prefix, layer, is_frozen in _walk(model, prefix="", is_frozen=False):
        # A layer's ``variables`` include those of its children, which are named when the walk reaches them.
        child_variable_ids = {id(variable) for child in _get_children(layer) for variable in child.variables}
        variables = [variable for variable in layer.variables if id(variable) not in child_variable_ids]

        names = _renumber([(variable.name, "variable") for variable in variables])
        for name, variable in zip(names, variables, strict=True):
            role = "trainable" if id(variable) in trainable else _get_role(variable, layer, is_frozen)
            spec = TensorSpec(prefix + name, tuple(variable.shape), str(variable.dtype), role)
            entries.setdefault(id(variable), Entry(variable, layer, spec))  # a shared variable keeps its first name

    return list(entries.values())


def _get_role(variable: Any, layer: Any, is_frozen: bool) -> TensorRole:
    """Return the role of a variable that Keras does not train."""
    if isinstance(layer, keras.layers.Normalization):
        return "constant"
    if "float" not in str(variable.dtype):
        return "counter"

    if isinstance(layer, keras.layers.BatchNormalization):  # only its own flag selects inference mode
        is_moving = variable is layer.moving_mean or variable is layer.moving_variance
        return "statistic" if is_moving and layer.trainable else "frozen"

    # A custom layer may update any of its variables in training, so they count as running statistics.
    is_built_in = type(layer).__module__.startswith("keras.")
    is_updated = not is_built_in or isinstance(layer, keras.layers.SpectralNormalization)
    return "statistic" if is_updated and not is_frozen else "frozen"


def _walk(layer: Any, prefix: str, is_frozen: bool) -> Iterator[tuple[str, Any, bool]]:
    """Yield each layer with the prefix of its variables' names, and whether it or a layer around it is frozen."""
    is_frozen = is_frozen or not layer.trainable
    yield prefix, layer, is_frozen

    children = _get_children(layer)
    names = _renumber([(child.name, type(child).__name__) for child in children])
    for name, child in zip(names, children, strict=True):
        yield from _walk(child, f"{prefix}{name}.", is_frozen)


def _get_children(layer: Any) -> list[Any]:
    return list(layer._flatten_layers(include_self=False, recursive=False))  # only models have a public list


def _renumber(names: Sequence[tuple[str, str]]) -> list[str]:
    """Return unique names for siblings, given as (name, class name); generated names are counted from 0.

    >>> _renumber([("dense_7", "Dense"), ("block_3", "Dense"), ("dense_9", "Dense"), ("block_3", "Dense")])
    ['dense', 'block_3', 'dense_1', 'block_3_1']
    """
    counts = Counter[str]()
    result = list[str]()
    for name, kind in names:
        stem = re.sub(r"_\d+$", "", name)
        is_generated = stem.replace("_", "") == kind.lower().replace("_", "")
        if not is_generated:
            stem = name.replace(".", "_")

        candidate = stem
        while candidate in result:
            counts[stem] += 1
            candidate = f"{stem}_{counts[stem]}"
        result.append(candidate)

    return result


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
        values = read_value(variable).ravel()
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
