"""A builder of ONNX graphs with fixed shapes.

A value is known by its name. The builder shares equal nodes and constants, and leaves out whatever no output needs. Names
are counters, and no metadata is written, so a file depends only on the computation.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from typing import Any, Final, NamedTuple, final

import numpy as np
import numpy.typing as npt
import onnx
from onnx import helper, numpy_helper

from hansa.core.tensor import Array
from hansa.device.task import GraphInterface
from hansa.errors import ConfigError

_OPSET: Final = 18
_IR_VERSION: Final = 9
_MAX_CONSTANT_BYTES: Final = 2**31 - 2**26
"""An ONNX file is one protobuf message of at most 2 GiB; the rest is room for the nodes."""

Shape = tuple[int, ...]


class TensorType(NamedTuple):
    """The NumPy dtype and the shape of a graph's input or output."""

    dtype: str
    shape: Shape


class _Node(NamedTuple):
    operator: str
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    attributes: Mapping[str, Any]


class _Branch(NamedTuple):
    """A subgraph of an ``If`` node. It may read the values of the graphs around it."""

    nodes: list[_Node]
    outputs: Mapping[str, TensorType]


@final
class GraphBuilder:
    """Collects the nodes and constants of one graph."""

    def __init__(self) -> None:
        self._nodes: list[_Node] = []
        self._results: ChainMap[object, tuple[str, ...]] = ChainMap()  # one map for each open branch
        self._constants: dict[str, Array] = {}
        self._constant_names: dict[object, str] = {}
        self._shapes: dict[str, Shape] = {}
        self._reshaped_from: dict[str, str] = {}
        self._name_count = 0

    def add(self, operator: str, *inputs: str, **attributes: Any) -> str:
        """Add a node with one output, and return that."""
        return self.add_with_outputs(operator, 1, *inputs, **attributes)[0]

    def add_with_outputs(self, operator: str, count: int, *inputs: str, **attributes: Any) -> tuple[str, ...]:
        """Add a node with ``count`` outputs, and return them."""
        key = (operator, inputs, repr(attributes))
        if key not in self._results:
            outputs = tuple(self._make_name() for _ in range(count))
            self._nodes.append(_Node(operator, inputs, outputs, attributes))
            self._results[key] = outputs
        return self._results[key]

    def constant(self, values: npt.ArrayLike, dtype: str = "float32") -> str:
        """Return a constant with a copy of ``values``."""
        with np.errstate(over="ignore"):  # a float64 beyond the range of float32 becomes infinite
            array = np.array(values, dtype, order="C")

        key = (dtype, array.shape, sha256(array.tobytes()).digest())
        if key not in self._constant_names:
            name = self._constant_names[key] = self._make_name()
            self._constants[name] = array
            self._shapes[name] = array.shape
        return self._constant_names[key]

    def integers(self, values: Sequence[int] | int) -> str:
        """Return an int64 constant, such as a shape or a list of axes."""
        return self.constant(values, "int64")

    def declare_shape(self, value: str, shape: Sequence[int]) -> None:
        """Record a value's shape, so that :meth:`reshape` can skip a node that changes nothing."""
        self._shapes[value] = tuple(shape)

    def reshape(self, value: str, shape: Sequence[int]) -> str:
        """Return ``value`` in another shape."""
        source = self._reshaped_from.get(value, value)
        if self._shapes.get(source) == tuple(shape):
            return source

        result = self.add("Reshape", source, self.integers(shape))
        self._reshaped_from[result] = source
        return result

    def transpose(self, value: str, order: Sequence[int]) -> str:
        """Return ``value`` with its axes in ``order``."""
        if list(order) == sorted(order):
            return value
        return self.add("Transpose", value, perm=list(order))

    def slice(self, value: str, starts: Sequence[int], stops: Sequence[int]) -> str:
        """Return the part of ``value`` from ``starts`` up to ``stops``, on its first axes."""
        return self.add("Slice", value, self.integers(starts), self.integers(stops))

    def expand(self, value: str, shape: Sequence[int]) -> str:
        """Return ``value`` broadcast to ``shape``."""
        return self.add("Expand", value, self.integers(shape))

    def cast(self, value: str, dtype: str) -> str:
        """Return ``value`` converted to a NumPy dtype."""
        return self.add("Cast", value, to=helper.np_dtype_to_tensor_dtype(np.dtype(dtype)))

    def sum(self, value: str, axes: Sequence[int] = ()) -> str:
        """Return the sum of ``value`` over ``axes``; over all if there are none."""
        axis_inputs = [self.integers(axes)] if axes else []
        return self.add("ReduceSum", value, *axis_inputs, keepdims=0)

    def reject_negative(self, indices: str, size: int) -> str:
        """Return indices on which the runtime fails if one is negative. ONNX would count it from the axis's end."""
        is_negative = self.add("Less", indices, self.integers(0))
        return self.add("Where", is_negative, self.integers(size), indices)

    def switch(
        self, selector: str, cases: range, build_case: Callable[[int], Sequence[str]], types: Sequence[TensorType]
    ) -> tuple[str, ...]:
        """Return the results of the case that the int64 scalar ``selector`` names. The runtime computes only that case.

        The cases form a binary tree of ``If`` nodes, because protobuf limits the depth of a message.
        """
        if len(cases) == 1:
            return tuple(build_case(cases[0]))

        def build_branch(part: range) -> _Branch:
            outer_nodes, outer_results = self._nodes, self._results
            self._nodes, self._results = [], outer_results.new_child()

            # A branch's outputs must be its own nodes' results, and all different.
            outputs = {}
            for result, tensor_type in zip(self.switch(selector, part, build_case, types), types, strict=True):
                name = self._make_name()
                self._nodes.append(_Node("Identity", (result,), (name,), {}))
                outputs[name] = tensor_type

            branch = _Branch(self._nodes, outputs)
            self._nodes, self._results = outer_nodes, outer_results
            return branch

        middle = len(cases) // 2
        is_lower = self.add("Less", selector, self.integers(cases[middle]))
        branches = {"then_branch": build_branch(cases[:middle]), "else_branch": build_branch(cases[middle:])}
        results = tuple(self._make_name() for _ in types)
        self._nodes.append(_Node("If", (is_lower,), results, branches))
        return results

    def serialize(self, inputs: Mapping[str, TensorType], outputs: Mapping[str, tuple[str, Shape]]) -> bytes:
        """Return the ONNX file. ``outputs`` has the value and the shape of each float32 output, by its name.

        Raises:
            ConfigError: the constants do not fit into a file.
        """
        renamings = [_Node("Identity", (value,), (name,), {}) for name, (value, _) in outputs.items()]
        output_types = {name: TensorType("float32", shape) for name, (_, shape) in outputs.items()}

        needed: set[str] = set()
        graph = _make_graph(_Branch([*self._nodes, *renamings], output_types), needed)
        graph.input.extend(_describe(name, tensor_type) for name, tensor_type in inputs.items())

        constants = {name: array for name, array in self._constants.items() if name in needed}
        if sum(array.nbytes for array in constants.values()) > _MAX_CONSTANT_BYTES:
            raise ConfigError("the model's frozen parameters exceed the 2 GiB of an ONNX file; use a smaller model")
        graph.initializer.extend(numpy_helper.from_array(array, name) for name, array in constants.items())

        opsets = [helper.make_opsetid("", _OPSET)]
        model = helper.make_model(graph, opset_imports=opsets, ir_version=_IR_VERSION, producer_name="hansa")
        content: bytes = model.SerializeToString(deterministic=True)
        return content

    def _make_name(self) -> str:
        self._name_count += 1
        return f"v{self._name_count}"


def list_inputs(interface: GraphInterface, size: int, *, training: bool) -> dict[str, TensorType]:
    """Return the inputs of the training or inference graph of a model with ``size`` trainable parameters."""
    inputs = {
        "parameters": TensorType("float32", (size,)),
        "x": TensorType(interface.x.dtype, (interface.rows, *interface.x.shape)),
        "y": TensorType(interface.y.dtype, (interface.rows, *interface.y.shape)),
        "weight": TensorType("float32", (interface.rows,)),
    }
    if training and interface.noise_size:
        inputs["noise"] = TensorType("float32", (interface.noise_size,))
    return inputs


def _make_graph(branch: _Branch, needed: set[str]) -> onnx.GraphProto:
    """Return a graph of the nodes that its outputs need, and add the values that those read to ``needed``."""
    needed.update(branch.outputs)

    nodes = []
    for node in reversed(branch.nodes):
        if needed.isdisjoint(node.outputs):
            continue

        needed.update(node.inputs)
        attributes = {
            name: _make_graph(value, needed) if isinstance(value, _Branch) else value
            for name, value in node.attributes.items()
        }
        nodes.append(helper.make_node(node.operator, node.inputs, node.outputs, **attributes))

    outputs = [_describe(name, tensor_type) for name, tensor_type in branch.outputs.items()]
    return helper.make_graph(nodes[::-1], "graph", [], outputs)


def _describe(name: str, tensor_type: TensorType) -> onnx.ValueInfoProto:
    element_type = helper.np_dtype_to_tensor_dtype(np.dtype(tensor_type.dtype))
    return helper.make_tensor_value_info(name, element_type, tensor_type.shape)
