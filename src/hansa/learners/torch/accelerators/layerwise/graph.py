"""A model's FX trace as a list of instructions that can run on the examples of several parties at once.

Layers with parameters, and dropout, need each party's own weights or random draws. The graph leaves these operations
open as *slots*, and the caller of :meth:`Graph.run` computes them. Every other operation runs unchanged on the merged
batch, which is correct only if it is deterministic and treats each example separately; :func:`build_graph` checks both.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Any, TypeAlias, cast, final

import torch
import torch.nn.functional as F
from torch import fx, nn

from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.accelerators.layerwise.convolution import Convolution

LAYER_TYPES = frozenset({nn.Linear, nn.Conv2d, nn.GroupNorm, nn.LayerNorm})
"""The layers that may have parameters."""

# For each kind of dropout, whether it drops whole channels.
_DROPOUT_LAYERS: Mapping[type, bool] = {nn.Dropout: False, nn.Dropout2d: True}
_DROPOUT_FUNCTIONS: Mapping[Any, bool] = {F.dropout: False, F.dropout2d: True}
_RELUS = (torch.relu, F.relu, "relu")
_PROBE_EXAMPLES = 3


@final
@dataclass(frozen=True)
class Parameter:
    """A tensor's place in the flat buffer."""

    offset: int
    shape: tuple[int, ...]


@final
@dataclass(frozen=True, eq=False)
class Layer:
    """A layer with parameters.

    Args:
        module: one of :data:`LAYER_TYPES`; only its settings are read.
        weight, bias: its parameters.
        convolution: the geometry of a convolution.
    """

    module: nn.Module
    weight: Parameter
    bias: Parameter | None
    convolution: Convolution | None = None


@final
@dataclass(frozen=True, eq=False)
class Dropout:
    """Dropout with probability ``p``, of single elements or of whole channels."""

    p: float
    drops_channels: bool


Slot: TypeAlias = Layer | Dropout
"""An operation that depends on the party."""


@final
@dataclass(frozen=True)
class _Instruction:
    """One step of the forward pass. Its result is stored under ``node``; a node among its arguments is an earlier result."""

    node: fx.Node
    operation: Slot | Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]


@final
@dataclass(frozen=True)
class Activation:
    """The input of a :data:`Slot` in the plain module.

    Args:
        shape: the shape of one example.
        axes: the memory layout, as the axes in order of decreasing stride.
    """

    shape: tuple[int, ...]
    axes: tuple[int, ...]


@final
@dataclass
class Graph:
    """A model's forward pass in training.

    Attributes:
        dtype: the dtype of the model's features.
        inputs: the input of each slot, in the order of execution.
        inputs_by_layout: a cache of the same, by the memory order of the features' axes.
        width: the elements per example of the largest activation.
    """

    _input: fx.Node
    _output: fx.Node
    _instructions: list[_Instruction]
    dtype: torch.dtype
    inputs: dict[Slot, Activation] = field(default_factory=dict)
    inputs_by_layout: dict[tuple[int, ...], dict[Slot, Activation]] = field(default_factory=dict)
    width: int = 0

    def run(self, x: torch.Tensor, apply: Callable[[Slot, torch.Tensor], torch.Tensor]) -> torch.Tensor:
        """Return the model's output for ``x``; ``apply`` computes the slots."""
        values: dict[fx.Node, Any] = {self._input: x}
        for step in self._instructions:
            if isinstance(step.operation, Layer | Dropout):
                values[step.node] = apply(step.operation, values[step.args[0]])
            else:
                args: Any = fx.node.map_arg(step.args, values.__getitem__)
                kwargs: Any = fx.node.map_arg(step.kwargs, values.__getitem__) if step.kwargs else {}
                values[step.node] = step.operation(*args, **kwargs)

        output: torch.Tensor = values[self._output]
        return output

    def probe(self, x: torch.Tensor, watch: Callable[[torch.Tensor], None] = lambda _: None) -> dict[Slot, Activation]:
        """Run the plain layers on ``x``, without dropout, and describe each slot's input.

        ``watch`` receives every slot's input and output, and the model's output.
        """
        inputs: dict[Slot, Activation] = {}

        def apply(slot: Slot, value: torch.Tensor) -> torch.Tensor:
            outermost_first = sorted(range(value.ndim), key=lambda axis: -value.stride()[axis])
            inputs[slot] = Activation(shape=tuple(value.shape[1:]), axes=tuple(outermost_first))
            watch(value)
            output: torch.Tensor = value.clone() if isinstance(slot, Dropout) else slot.module(value)
            watch(output)

            return output

        with torch.no_grad():
            watch(self.run(x, apply))

        return inputs


def build_graph(trace: fx.Graph, root: nn.Module, offsets: Mapping[str, int], example: torch.Tensor) -> Graph:
    """Return the model's graph. This may draw from the global RNG.

    Args:
        trace, root: the model in training mode, from :func:`hansa.learners.torch.model.fx_graph.trace`.
        offsets: the offset of each trainable parameter in the flat buffer, by name.
        example: one example's features, shape (1, ...).

    Raises:
        NotBatchableError: the engine cannot run the model.
    """
    input_node, *nodes, output_node = trace.nodes
    instructions = [_translate(node, root, offsets) for node in nodes]
    graph = Graph(input_node, output_node.args[0], _pool_before_relu(instructions), example.dtype)

    layers = [step.operation for step in instructions if isinstance(step.operation, Layer)]
    used_offsets = [layer.weight.offset for layer in layers]
    used_offsets += [layer.bias.offset for layer in layers if layer.bias is not None]
    if sorted(used_offsets) != sorted(offsets.values()):
        raise NotBatchableError("it does not use each of its layers exactly once")

    _measure_and_check_independence(graph, example)
    return graph


def _measure_and_check_independence(graph: Graph, example: torch.Tensor) -> None:
    """Fill in the graph's shapes, and check that a NaN example reaches no other one and that nothing is random."""

    def watch(value: torch.Tensor) -> None:
        if len(value) != _PROBE_EXAMPLES or not value[1:].isfinite().all():
            raise NotBatchableError("its forward does not keep the examples of a batch apart")
        graph.width = max(graph.width, value[0].numel())

    x = example.new_ones((_PROBE_EXAMPLES, *example.shape[1:]))
    x[0] = torch.nan

    state = torch.get_rng_state()
    graph.inputs = graph.probe(x, watch)
    if not torch.equal(state, torch.get_rng_state()):
        raise NotBatchableError("its forward draws random numbers outside dropout")


def _translate(node: fx.Node, root: nn.Module, offsets: Mapping[str, int]) -> _Instruction:
    """Return the instruction for a node of the trace: a :data:`Slot`, or a function that runs on the merged batch."""
    operation: Any = node.target
    if node.op == "call_module":
        # The root holds the user's model as its child "0", which is no part of the parameters' names.
        name_in_root = str(node.target)
        name_in_model = name_in_root.removeprefix("0").removeprefix(".")
        operation = _translate_module(name_in_model, root.get_submodule(name_in_root), offsets)
    elif node.op == "call_method":  # the engine's memory layouts differ from the plain module's, so a view may fail
        operation = partial(_call_method, "reshape" if node.target == "view" else str(node.target))
    elif node.op == "get_attr":
        owner, _, name = str(node.target).rpartition(".")
        constant = getattr(root.get_submodule(owner), name)
        if not isinstance(constant, torch.Tensor) or constant.requires_grad:
            raise NotBatchableError(f"its forward reads {name!r} outside a layer")
        snapshot = constant.clone()
        operation = snapshot.clone  # a fresh copy for each call, which the forward may modify
    elif node.target in _DROPOUT_FUNCTIONS and node.kwargs["training"]:
        probability = cast(float, node.kwargs["p"])
        if 0 < probability < 1:
            operation = Dropout(probability, _DROPOUT_FUNCTIONS[node.target])

    return _Instruction(node, operation, node.args, node.kwargs)


def _translate_module(name: str, module: nn.Module, offsets: Mapping[str, int]) -> Slot | nn.Module:
    """Return the slot for dropout or a layer with parameters, or else the module, to run on the merged batch."""
    if "forward" in vars(module):
        raise NotBatchableError(f"the forward of its layer {name!r} is replaced")

    settings = vars(module)
    kind = type(module)
    if kind in _DROPOUT_LAYERS and module.training and 0 < settings["p"] < 1:
        return Dropout(settings["p"], _DROPOUT_LAYERS[kind])

    shapes = {key: tuple(parameter.shape) for key, parameter in module.named_parameters()}
    if not shapes:
        return module

    convolution = _read_geometry(module) if isinstance(module, nn.Conv2d) else None
    if kind not in LAYER_TYPES or (kind is nn.Conv2d and convolution is None):
        raise NotBatchableError(f"its layer {name!r}, a {kind.__name__}, is not supported")

    names = {key: f"{name}.{key}".removeprefix(".") for key in shapes}
    if not offsets.keys() >= set(names.values()):
        raise NotBatchableError(f"its layer {name!r} shares its weights")

    parameters = {key: Parameter(offsets[names[key]], shape) for key, shape in shapes.items()}
    return Layer(module, parameters["weight"], parameters.get("bias"), convolution)


def _read_geometry(module: nn.Conv2d) -> Convolution | None:
    """Return the geometry; None for groups, or for padding that is asymmetric or not with zeros."""
    if module.groups != 1 or module.padding_mode != "zeros":
        return None
    if not isinstance(module.padding, str):
        return Convolution(module.stride, module.padding, module.dilation)
    if module.padding == "valid":
        return Convolution(module.stride, (0, 0), module.dilation)

    rows, columns = (dilation * (size - 1) for dilation, size in zip(module.dilation, module.kernel_size, strict=True))
    if rows % 2 or columns % 2:
        return None
    return Convolution(module.stride, (rows // 2, columns // 2), module.dilation)


def _call_method(name: str, value: Any, /, *args: Any, **kwargs: Any) -> Any:
    return getattr(value, name)(*args, **kwargs)


def _pool_before_relu(instructions: list[_Instruction]) -> list[_Instruction]:
    """Swap each ReLU with the max pooling after it: outputs and gradients are equal, and ReLU sees fewer elements."""
    result = list(instructions)
    for index, (relu, pool) in enumerate(pairwise(instructions)):
        is_relu = type(relu.operation) is nn.ReLU or (relu.node.op != "call_module" and relu.node.target in _RELUS)
        is_pool = type(pool.operation) is nn.MaxPool2d or pool.operation is F.max_pool2d
        if not (is_relu and is_pool):
            continue

        pool_reads_relu = relu.args and pool.args and pool.args[0] is relu.node
        if not pool_reads_relu:
            continue

        # Nothing else may read the ReLU's output, nor its input, which an in-place ReLU also changes.
        if len(relu.node.users) == len(relu.args[0].users) == 1:
            # Each operation takes over the other's node, so later instructions still find the result under pool.node.
            result[index] = replace(pool, node=relu.node, args=(relu.args[0], *pool.args[1:]))
            result[index + 1] = _Instruction(pool.node, torch.relu, args=(relu.node,), kwargs={})

    return result
