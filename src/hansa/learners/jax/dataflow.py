"""The layer groups and the last activation of a JAX model, from the data flow of its jaxpr.

A JAX model is a function, so it has no list of layers to inspect. Its forward pass is therefore traced to a jaxpr, a
list of primitive operations. Each value in it gets a :class:`~hansa.core.model.layers.Flow`, which says on which of the
model's tensors it depends. The flow of the output gives the head, and the matrix products give the dense layers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import jax
import numpy as np

from hansa.core.model.layers import Flow, LayerGroup, merge_flows
from hansa.core.tensor import Array
from hansa.learners.jax.model import Model, describe_array, infer_structure

_WEIGHTED: Final = frozenset({"dot_general", "conv_general_dilated", "gather", "scan", "while"})
"""The primitives that apply a layer's weights. A loop counts as one layer."""
_VIEW_PRIMITIVES: Final = frozenset(
    {"reshape", "squeeze", "broadcast_in_dim", "transpose", "slice", "gather", "convert_element_type", "copy"}
)
"""JAX primitives that only move or cast values."""


def find_layers(model: Model, group: LayerGroup, x: Array) -> frozenset[str] | None:
    """Return the tensors of ``group`` for inputs like ``x``; None if the graph has no such layer."""
    structure = infer_structure(model, x.shape[1:], x.dtype)
    layout = structure.layout
    if group == "batch_norm":
        # Flax and Keras both keep a layer's statistics under the path of its parameters.
        layers = {_get_layer(name, model) for name in layout.statistics}
        return frozenset(name for name in layout.names if _get_layer(name, model) in layers)

    def apply_to_leaves(leaves: list[Any], x: Any) -> Any:
        return model.apply(structure.to_variables(dict(zip(structure.leaves, leaves, strict=True))), x)

    tensors = layout.views(np.zeros(layout.size, layout.dtype))
    example = np.zeros((1, *x.shape[1:]), x.dtype)
    jaxpr = jax.make_jaxpr(apply_to_leaves)([tensors[name] for name in structure.leaves], example).jaxpr

    # The jaxpr's inputs are the model's tensors, followed by the example.
    inputs = [Flow(last=frozenset({name})) for name in structure.leaves]
    inputs.append(Flow(is_activation=True))
    input_axes: dict[str, int] = {}
    (output,) = _propagate(jaxpr, inputs, input_axes)
    if group == "head":
        return output.head or None

    matrices = [name for name in input_axes if tensors[name].ndim == 2]
    if group == "first_dense":
        return frozenset(matrices[:1]) or None

    # The remaining group is that of the transposed matrices, whose shape is (inputs, outputs).
    return frozenset(name for name in matrices if input_axes[name] == 0) or None


def _get_layer(name: str, model: Model) -> str:
    """Return the path of the layer that owns a tensor. A Flax name starts with its collection, which is dropped."""
    layer = name.rpartition(".")[0]
    if model.keras is not None:
        return layer
    return layer.partition(".")[2]


def _propagate(jaxpr: Any, inputs: Sequence[Flow], input_axes: dict[str, int]) -> list[Flow]:
    """Return the flows of a jaxpr's outputs, given those of its inputs.

    Each weight of a matrix product is also added to ``input_axes``, in the order of use, with its contracted axis.
    """
    flows = dict(zip(map(id, jaxpr.invars), inputs, strict=True))
    input_ids = set(flows)
    for equation in jaxpr.eqns:
        operands = [flows.get(id(value), Flow()) for value in equation.invars]  # a constant depends on nothing
        primitive = equation.primitive.name
        is_weighted = primitive in _WEIGHTED

        # A call of a nested function, such as a jitted one, is followed into that function.
        inner = equation.params.get("jaxpr") or equation.params.get("call_jaxpr")
        inner = getattr(inner, "jaxpr", inner)
        if inner is not None and not is_weighted and len(inner.invars) == len(operands):
            results = _propagate(inner, operands, input_axes)
        else:
            results = [merge_flows(operands, starts_layer=is_weighted)] * len(equation.outvars)

        if primitive == "dot_general":
            contracted_axes, _ = equation.params["dimension_numbers"]
            for value, flow, axes in zip(equation.invars, operands, contracted_axes, strict=True):
                is_one_weight = id(value) in input_ids and not flow.is_activation and len(flow.last) == 1
                if is_one_weight and len(axes) == 1:
                    (weight_name,) = flow.last
                    input_axes.setdefault(weight_name, axes[0])

        flows |= zip(map(id, equation.outvars), results, strict=True)

    return [flows.get(id(value), Flow()) for value in jaxpr.outvars]


def last_activation(model: Model, shape: tuple[int, ...], dtype: Any) -> str:
    """Return ``"softmax"`` or ``"sigmoid"`` if the model's jaxpr ends in one, else an empty string."""
    structure = infer_structure(model, shape, dtype)
    x = describe_array((1, *shape), dtype)
    flat = describe_array((structure.layout.size,), structure.layout.dtype)
    traced = jax.make_jaxpr(lambda flat, x: model.apply(structure.variables(flat), x))(flat, x)
    return _find_activation(traced.jaxpr, index=0)


class _Source(NamedTuple):
    """A jaxpr's value before any reshapes, and what produces it. An input has no primitive and no equation."""

    value: Any
    primitive: str
    equation: Any


def _find_activation(jaxpr: Any, index: int) -> str:
    """Return the activation that produces output ``index`` of a jaxpr."""
    producers = {id(value): equation for equation in jaxpr.eqns for value in equation.outvars}

    def find_source(value: Any) -> _Source:
        equation = producers.get(id(value))
        while equation is not None and equation.primitive.name in _VIEW_PRIMITIVES:
            value = equation.invars[0]
            equation = producers.get(id(value))
        return _Source(value, "" if equation is None else equation.primitive.name, equation)

    output = find_source(jaxpr.outvars[index])
    if output.equation is None:
        return ""
    if output.primitive == "logistic":
        return "sigmoid"

    if output.primitive == "div":  # a softmax is exp(z) / sum(exp(z)), with the same exp(z)
        numerator, denominator = map(find_source, output.equation.invars)
        if numerator.primitive != "exp" or denominator.primitive != "reduce_sum":
            return ""
        summand = find_source(denominator.equation.invars[0])
        return "softmax" if summand.value is numerator.value else ""

    # The output may come from a nested function, such as a jitted one.
    inner = output.equation.params.get("jaxpr") or output.equation.params.get("call_jaxpr")
    if inner is None:
        return ""
    inner_index = [id(variable) for variable in output.equation.outvars].index(id(output.value))
    return _find_activation(getattr(inner, "jaxpr", inner), inner_index)
