"""A builder of ONNX graphs with fixed shapes.

A value is known by its name. The builder shares equal nodes and constants, and leaves out whatever no output needs. Names
are counters, and no metadata is written, so a file depends only on the computation.
"""

from __future__ import annotations

import math
from collections import ChainMap
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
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
_MIN_SHARED_SIZE: Final = 1024
"""A constant with fewer elements stays in each graph that needs it."""

ENCODED: Final = "encoded"
FROZEN: Final = "frozen"
"""The inputs that hold the prefix's output, and the large constants."""

Shape = tuple[int, ...]
Outputs = Mapping[str, tuple[str, tuple[int | None, ...]]]
"""The value and the shape of each float32 output of a graph, by its name."""


class TensorType(NamedTuple):
    """The NumPy dtype and the shape of a graph's input or output. An axis of any length is None."""

    dtype: str
    shape: tuple[int | None, ...]


@dataclass
class SharedInputs:
    """The parts of the inputs that a model's graphs have in common. A part is added when the first graph that needs it is serialized.

    Args:
        encoded: the number of elements per example of each part of ``encoded``, by the exporter's key for it.
        frozen: the parts of ``frozen``, by their digests.
    """

    encoded: dict[Hashable, int] = field(default_factory=dict)
    frozen: dict[Hashable, Array] = field(default_factory=dict)

    def serialize_frozen(self) -> bytes:
        """Return the input ``frozen`` as a device downloads it."""
        return b"".join(array.astype("<f4").tobytes() for array in self.frozen.values())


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
    """Collects the nodes and constants of one graph. Without ``shared``, it needs neither ``encoded`` nor ``frozen``."""

    def __init__(self, shared: SharedInputs | None = None) -> None:
        self._shared = shared
        self._encoded: dict[str, tuple[Hashable, Shape]] = {}
        self._nodes: list[_Node] = []
        self._results: ChainMap[object, tuple[str, ...]] = ChainMap()  # one map for each open branch
        self._constants: dict[str, Array] = {}
        self._constant_names: dict[Hashable, str] = {}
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

    def take_encoded(self, key: Hashable, shape: Sequence[int]) -> str:
        """Return the part of the prefix's output that ``key`` names, for the batch's first ``shape[0]`` rows."""
        name = self._make_name()
        self._encoded[name] = (key, tuple(shape))
        return name

    def is_encoded(self, value: str) -> bool:
        """Return whether a value is a part of the prefix's output, in any shape."""
        return self._reshaped_from.get(value, value) in self._encoded

    def take_rows(self, name: str, rows: int, interface: GraphInterface) -> str:
        """Return the first rows of the input ``x``, ``y`` or ``weight``."""
        return name if rows == interface.rows else self.slice(name, [0], [rows])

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
            return self._build_branch(
                lambda: list(zip(self.switch(selector, part, build_case, types), types, strict=True))
            )

        middle = len(cases) // 2
        is_lower = self.add("Less", selector, self.integers(cases[middle]))
        return self._add_if(is_lower, build_branch(cases[:middle]), build_branch(cases[middle:]))

    def branch_on_single_example(self, rows: int, add_inference: Callable[[int], Outputs]) -> Outputs:
        """Return the outputs of an inference graph that computes only the first row if the others are padding.

        Args:
            rows: the number of rows of a batch.
            add_inference: adds the computation for a number of rows.
        """
        if rows == 1:
            return add_inference(1)

        shapes: dict[str, Any] = {}

        def add_case(count: int) -> list[tuple[str, TensorType]]:
            results = []
            for name, (value, shape) in add_inference(count).items():
                full_shape = shapes.setdefault(name, shape)
                results.append((self.expand(value, full_shape), TensorType("float32", full_shape)))
            return results

        whole_batch = self._build_branch(lambda: add_case(rows))
        first_row = self._build_branch(lambda: add_case(1))
        results = self._add_if(self.add("Less", self.sum("weight"), self.constant(2.0)), first_row, whole_batch)
        return {name: (result, shapes[name]) for name, result in zip(shapes, results, strict=True)}

    def _build_branch(self, add_results: Callable[[], list[tuple[str, TensorType]]]) -> _Branch:
        outer_nodes, outer_results = self._nodes, self._results
        self._nodes, self._results = [], outer_results.new_child()

        # A branch's outputs must be its own nodes' results, and all different.
        outputs = {}
        for result, tensor_type in add_results():
            name = self._make_name()
            self._nodes.append(_Node("Identity", (result,), (name,), {}))
            outputs[name] = tensor_type

        branch = _Branch(self._nodes, outputs)
        self._nodes, self._results = outer_nodes, outer_results
        return branch

    def _add_if(self, condition: str, then_branch: _Branch, else_branch: _Branch) -> tuple[str, ...]:
        results = tuple(self._make_name() for _ in then_branch.outputs)
        self._nodes.append(_Node("If", (condition,), results, {"then_branch": then_branch, "else_branch": else_branch}))
        return results

    def serialize(self, inputs: Mapping[str, TensorType], outputs: Outputs) -> bytes:
        """Return the ONNX file.

        Raises:
            ConfigError: the constants do not fit into a file.
        """
        renamings = [_Node("Identity", (value,), (name,), {}) for name, (value, _) in outputs.items()]
        output_types = {name: TensorType("float32", shape) for name, (_, shape) in outputs.items()}

        needed: set[str] = set()
        nodes = [*self._nodes, *renamings]
        graph = _make_graph(_Branch(nodes, output_types), needed)
        if self._shared is not None:
            graph = _make_graph(_Branch([*self._read_shared(self._shared, needed), *nodes], output_types), needed)
            shared_types = {ENCODED: TensorType("float32", (None, None)), FROZEN: TensorType("float32", (None,))}
            inputs = {name: kind for name, kind in {**inputs, **shared_types}.items() if name in needed}
        graph.input.extend(_describe(name, tensor_type) for name, tensor_type in inputs.items())

        constants = {name: array for name, array in self._constants.items() if name in needed}
        if sum(array.nbytes for array in constants.values()) > _MAX_CONSTANT_BYTES:
            raise ConfigError("the model's frozen parameters exceed the 2 GiB of an ONNX file; use a smaller model")
        graph.initializer.extend(numpy_helper.from_array(array, name) for name, array in constants.items())

        opsets = [helper.make_opsetid("", _OPSET)]
        model = helper.make_model(graph, opset_imports=opsets, ir_version=_IR_VERSION, producer_name="hansa")
        content: bytes = model.SerializeToString(deterministic=True)
        return content

    def _read_shared(self, shared: SharedInputs, needed: set[str]) -> list[_Node]:
        """Return the nodes that cut the needed values out of the shared inputs. Large constants move there."""
        self._nodes = []

        def define(name: str, part: str, shape: Shape) -> None:
            self._nodes.append(_Node("Reshape", (part, self.integers(shape)), (name,), {}))

        for name, (key, shape) in self._encoded.items():
            if name in needed:
                width = shared.encoded.setdefault(key, math.prod(shape[1:]))
                start = _find_start(shared.encoded, key)
                define(name, self.slice(ENCODED, [0, start], [shape[0], start + width]), shape)

        for key, name in list(self._constant_names.items()):
            array = self._constants[name]
            if name in needed and array.dtype == np.float32 and array.size >= _MIN_SHARED_SIZE:
                shared.frozen[key] = self._constants.pop(name)
                start = _find_start({digest: part.size for digest, part in shared.frozen.items()}, key)
                define(name, self.slice(FROZEN, [start], [start + array.size]), array.shape)

        return self._nodes

    def _make_name(self) -> str:
        self._name_count += 1
        return f"v{self._name_count}"


def _find_start(sizes: Mapping[Hashable, int], key: Hashable) -> int:
    """Return the position of a part in the concatenation of parts of these sizes."""
    return sum(list(sizes.values())[: list(sizes).index(key)])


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
