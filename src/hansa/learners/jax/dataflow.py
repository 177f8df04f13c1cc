"""The head and other layer groups of a JAX model, from the data flow of its jaxpr."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import jax
import numpy as np

from hansa.core.model.layers import Flow, LayerGroup, merge_flows
from hansa.core.tensor import Array
from hansa.learners.jax.model import Model, infer_structure

_WEIGHTED: Final = frozenset({"dot_general", "conv_general_dilated", "gather", "scan", "while"})
"""The primitives that apply a layer's weights. A loop counts as one layer."""


def find_layers(model: Model, group: LayerGroup, x: Array) -> frozenset[str] | None:
    """Return the tensors of ``group`` for inputs like ``x``; None if the graph has no such layer."""
    structure = infer_structure(model, x.shape[1:], x.dtype)
    layout = structure.layout
    if group == "batch_norm":
        # Flax and Keras both keep a layer's statistics under the path of its parameters.
        layers = {_get_layer(name, model) for name in layout.buffers}
        return frozenset(name for name in layout.names if _get_layer(name, model) in layers)

    def apply_to_leaves(leaves: list[Any], x: Any) -> Any:
        return model.apply(jax.tree_util.tree_unflatten(structure.tree, leaves), x)

    tensors = layout.views(np.zeros(layout.size, layout.dtype))
    example = np.zeros((1, *x.shape[1:]), x.dtype)
    jaxpr = jax.make_jaxpr(apply_to_leaves)([tensors[name] for name in structure.leaves], example).jaxpr

    input_axes: dict[str, int] = {}
    inputs = [*(Flow(last=frozenset({name})) for name in structure.leaves), Flow(is_activation=True)]
    (output,) = _propagate(jaxpr, inputs, input_axes)
    if group == "head":
        return output.head or None

    matrices = [name for name in input_axes if tensors[name].ndim == 2]
    if group == "first_dense":
        return frozenset(matrices[:1]) or None

    # The remaining group is that of the transposed matrices, whose shape is (inputs, outputs).
    return frozenset(name for name in matrices if input_axes[name] == 0) or None


def _get_layer(name: str, model: Model) -> str:
    layer = name.rpartition(".")[0]
    return layer if model.keras is not None else layer.partition(".")[2]  # without Flax's collection


def _propagate(jaxpr: Any, inputs: Sequence[Flow], dense: dict[str, int]) -> list[Flow]:
    """Return the flows of a jaxpr's outputs, and add each dense weight to ``dense`` with its input axis."""
    flows = dict(zip(map(id, jaxpr.invars), inputs, strict=True))
    sources = set(flows)
    for equation in jaxpr.eqns:
        operands = [flows.get(id(value), Flow()) for value in equation.invars]
        name = equation.primitive.name
        inner = equation.params.get("jaxpr") or equation.params.get("call_jaxpr")
        inner = getattr(inner, "jaxpr", inner)
        if inner is not None and name not in _WEIGHTED and len(inner.invars) == len(operands):
            results = _propagate(inner, operands, dense)
        else:
            results = [merge_flows(operands, name in _WEIGHTED)] * len(equation.outvars)

        if name == "dot_general":
            contracted_axes, _ = equation.params["dimension_numbers"]
            for value, flow, axes in zip(equation.invars, operands, contracted_axes, strict=True):
                is_one_weight = id(value) in sources and not flow.is_activation and len(flow.last) == 1
                if is_one_weight and len(axes) == 1:
                    dense.setdefault(min(flow.last), axes[0])

        flows |= zip(map(id, equation.outvars), results, strict=True)

    return [flows.get(id(value), Flow()) for value in jaxpr.outvars]
