"""The prefix of a model: a forward-only graph with the plan's scaling and a frozen encoder, for any number of rows.

It maps ``x`` to ``encoded``, one float32 vector per example, from which the other graphs go on. No gradient flows through
it, so it needs no tracing of a backward pass, and comes from the ordinary ONNX export.
"""

from __future__ import annotations

import math

import msgspec
import onnx

from hansa.data.signature.affine import Affine
from hansa.device.graph_files import GraphFiles
from hansa.device.task import ExampleTensor
from hansa.export.onnx_model import prepend_preprocessing
from hansa.fleet.device_graphs.builder import ENCODED, GraphBuilder, TensorType


def make_identity_prefix(x: ExampleTensor) -> bytes:
    """Return the prefix of a model without an encoder, before its scaling is added."""
    graph = GraphBuilder()
    width = math.prod(x.shape)
    encoded = graph.cast(graph.reshape("x", (-1, width)), "float32")
    return graph.serialize({"x": TensorType(x.dtype, (None, *x.shape))}, {ENCODED: (encoded, (None, width))})


def serialize_prefix(model: onnx.ModelProto) -> bytes:
    """Return a graph from PyTorch's exporter as bytes that depend only on its computation.

    The exporter records source lines, and names values after the model's attributes. The former would publish the submitter's
    file paths, and either would make devices download the same encoder again after a change to the head.
    """
    names = {model.graph.input[0].name: "x", model.graph.output[0].name: ENCODED, "": ""}
    _strip_graph(model.graph, names)
    for field in ("metadata_props", "doc_string", "producer_version"):
        model.ClearField(field)

    content: bytes = model.SerializeToString(deterministic=True)
    return content


def _strip_graph(graph: onnx.GraphProto, names: dict[str, str]) -> None:
    """Delete a graph's annotations, and number its values in the order of their use."""

    def rename(name: str) -> str:
        return names.setdefault(name, f"v{len(names)}")

    for node in graph.node:
        node.input[:] = map(rename, node.input)
        node.output[:] = map(rename, node.output)
        node.ClearField("name")
        for attribute in node.attribute:
            if attribute.HasField("g"):
                _strip_graph(attribute.g, names)

    for value in (*graph.input, *graph.output, *graph.initializer):
        value.name = rename(value.name)
    graph.initializer.sort(key=lambda tensor: tensor.name)

    graph.ClearField("value_info")
    for part in (graph, *graph.node, *graph.input, *graph.output, *graph.initializer):
        part.ClearField("metadata_props")
        part.ClearField("doc_string")


def prepend_scaling(files: GraphFiles, affine: Affine) -> GraphFiles:
    """Return graphs that take a table's own numbers, given those whose prefix takes the scaled ones."""
    model = onnx.load_from_string(files.prefix)
    prepend_preprocessing(model, affine, input_name="x")

    is_double = model.graph.input[0].type.tensor_type.elem_type == onnx.TensorProto.DOUBLE
    x = ExampleTensor("float64" if is_double else "float32", files.interface.x.shape)
    return files._replace(
        interface=msgspec.structs.replace(files.interface, x=x, applies_scaling=True),
        prefix=model.SerializeToString(deterministic=True),
    )
