"""A linear regression as ONNX graphs written by hand, so that the SDK's tests need neither PyTorch nor the exporter."""

from functools import cache

import numpy as np
from onnx import TensorProto, helper, numpy_helper

from hansa.device.graph_files import GraphFiles
from hansa.device.task import ExampleTensor, GraphInterface

ROWS = 4
X = np.array([[1, 0], [0, 1], [1, 1], [2, -1], [-1, 2], [0.5, 0.5]], np.float32)
Y = X @ np.array([2, -1], np.float32)


def serialize(nodes: list, inputs: dict, outputs: dict, constants: tuple = ()) -> bytes:
    def declare(shapes: dict) -> list:
        return [helper.make_tensor_value_info(name, TensorProto.FLOAT, shape) for name, shape in shapes.items()]

    graph = helper.make_graph(nodes, "graph", declare(inputs), declare(outputs), constants)
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=9).SerializeToString()


@cache
def make_graphs() -> GraphFiles:
    """Return the graphs of output = x @ parameters, with the mean squared error."""
    node = helper.make_node
    nodes = [
        node("MatMul", ["x", "parameters"], ["output"]),
        node("Sub", ["output", "y"], ["error"]),
        node("ReduceSum", ["weight"], ["count"], keepdims=0),
        node("Div", ["weight", "count"], ["share"]),
        node("Mul", ["error", "share"], ["weighted_error"]),
        node("MatMul", ["weighted_error", "error"], ["loss"]),
        node("MatMul", ["weighted_error", "x"], ["half_gradient"]),
        node("Mul", ["half_gradient", "two"], ["gradient"]),
    ]
    inputs = {"parameters": [2], "x": [ROWS, 2], "y": [ROWS], "weight": [ROWS]}
    two = (numpy_helper.from_array(np.array(2, np.float32), "two"),)

    return GraphFiles(
        training=serialize(nodes, inputs, {"loss": [], "gradient": [2]}, two),
        inference=serialize(nodes[:6], inputs, {"output": [ROWS], "loss": []}),
        interface=GraphInterface(ROWS, ExampleTensor("float32", (2,)), ExampleTensor("float32", ())),
    )
