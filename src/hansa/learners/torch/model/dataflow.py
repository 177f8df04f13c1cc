"""The head and other layer groups of a module, from layer types and from the data flow of its forward pass.

The *head* is the output layer: the tensors that no other weighted layer follows. To find it, each value of a forward
pass gets a :class:`~hansa.core.model.layers.Flow`, which names the model's tensors that the value depends on.
:func:`find_layers` propagates the flows through a real forward pass. :func:`find_head` has no example, so it propagates
them through the FX graph instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Set
from functools import reduce
from typing import Any, Final, final

import numpy as np
import torch
from torch import fx, nn
from torch.nn.utils.parametrize import is_parametrized
from torch.overrides import TorchFunctionMode

from hansa.client.torch_internals import BATCH_NORM
from hansa.core.model.layers import Flow, LayerGroup, merge_flows
from hansa.core.params import Layout
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model import fx_graph
from hansa.learners.torch.model.module import CachedModule

_ELEMENTWISE: Final = frozenset(
    {"add", "radd", "iadd", "sub", "rsub", "isub", "mul", "rmul", "imul", "div", "truediv", "layer_norm"}
)
"""Operations that may take a parameter of several dimensions without being a weighted layer."""
_METADATA: Final = frozenset({"size", "dim", "shape", "ndim", "dtype", "device"})
"""Methods and attributes of a tensor whose results do not depend on its values."""


def find_layers(cached: CachedModule, group: LayerGroup, shape: tuple[int, ...]) -> frozenset[str] | None:
    """Return the exchanged tensors of ``group``, for inputs of ``shape``; None if they are unknown."""
    if group == "batch_norm":
        return find_batch_norm(cached.module) & set(cached.layout.names)
    if group == "transposed" or not shape:
        return None

    # The trace is cached with the module, whose graph does not change.
    trace: _Trace = cached.steps.get(("data flow", shape), lambda: _trace_forward(cached, shape))
    if group == "head":
        return trace.head or None

    first_dense_weight = trace.dense_weights[:1]
    return frozenset(first_dense_weight) or None


def find_batch_norm(module: nn.Module) -> frozenset[str]:
    """Return the tensors of the layers that are, or have the interface of, PyTorch's batch normalization."""
    names: set[str] = set()
    for prefix, layer in module.named_modules():
        if isinstance(layer, BATCH_NORM) or isinstance(getattr(layer, "running_mean", None), torch.Tensor):
            names.update(name for name, _ in layer.named_parameters(prefix, recurse=False))
            names.update(name for name, _ in layer.named_buffers(prefix, recurse=False))

    return frozenset(names)


def find_head(module: nn.Module, layout: Layout) -> frozenset[str] | None:
    """Return the output layer's exchanged tensors without an example; None if that is ambiguous.

    Pass a fresh module and discard it afterwards, because tracing changes its mode and may leave proxies in it.
    """
    head = find_task_head(module, layout)
    if head:
        return head

    graph = fx_graph.trace_inputs(module.eval())
    if graph is None:
        return None
    return _find_head_in_graph(graph, module, layout)


def _find_head_in_graph(graph: fx.Graph, module: nn.Module, layout: Layout) -> frozenset[str] | None:
    """Propagate flows through the module's FX graph, and return the head of its output."""
    tensors = dict((*module.named_parameters(), *module.named_buffers()))
    names_by_id = {id(tensors[name]): name for name in layout.names if name in tensors}
    matrices = {name for name in names_by_id.values() if tensors[name].ndim > 1 and name not in layout.buffers}

    # FX does not enter torch's own blocks, such as a TransformerEncoder, so the order of their layers is unknown.
    in_opaque_blocks: set[str] = set()

    flows: dict[fx.Node, Flow] = {}
    for node in graph.nodes:
        operands = [flows[operand] for operand in node.all_input_nodes]
        if node.op in ("call_module", "get_attr"):
            # The tensors of the layer, or the tensor that is read, are one more operand.
            part = reduce(getattr, node.target.split("."), module)
            part_tensors = [*part.parameters(), *part.buffers()] if isinstance(part, nn.Module) else [part]
            part_names = frozenset(names_by_id[id(tensor)] for tensor in part_tensors if id(tensor) in names_by_id)
            operands.append(Flow(last=part_names))

            if isinstance(part, nn.Module) and list(part.children()) and not is_parametrized(part):
                in_opaque_blocks |= part_names
            operation = "layer_norm" if isinstance(part, nn.LayerNorm) else ""
        elif node.target is getattr:
            operation = node.args[1]  # the attribute's name
        else:
            operation = getattr(node.target, "__name__", node.target)

        if node.op == "placeholder":
            flows[node] = Flow(is_activation=True)
        elif operation in _METADATA:
            flows[node] = Flow()
        else:
            flows[node] = _merge_operands(operands, str(operation), matrices)

    head = flows[graph.output_node()].head
    if not head or head & in_opaque_blocks:
        return None
    return head


def find_task_head(module: nn.Module, layout: Layout) -> frozenset[str] | None:
    """Return the exchanged tensors of a ``transformers`` model's output layer; None if it has none that is trained.

    The task head is what the model adds to its ``base_model``. Of several layers, the one with ``num_labels`` outputs counts.
    """
    model: Any = next((part for part in module.modules() if hasattr(type(part), "base_model_prefix")), None)
    if model is None:
        return None

    names_by_id = {id(parameter): name for name, parameter in module.named_parameters() if name in layout.names}
    exchanged_ids = set(names_by_id)
    if not exchanged_ids <= _get_parameter_ids(model):  # a wrapper may add a head of its own
        return None

    head_ids = exchanged_ids - _get_parameter_ids(model.base_model)
    output_layers = []
    for layer in model.modules():
        if isinstance(layer, nn.Linear) and layer.out_features == getattr(model.config, "num_labels", None):
            layer_ids = head_ids & _get_parameter_ids(layer)
            if layer_ids:
                output_layers.append(layer_ids)

    if len(output_layers) == 1:
        head_ids = output_layers[0]
    return frozenset(names_by_id[key] for key in head_ids) or None


def _get_parameter_ids(module: nn.Module) -> set[int]:
    return {id(parameter) for parameter in module.parameters()}


def _merge_operands(operands: list[Flow], operation: str, matrices: Set[str]) -> Flow:
    """Return the flow of an operation's result. It starts a layer if it applies one of ``matrices``, not elementwise."""
    has_matrix = any(not flow.is_activation and flow.last & matrices for flow in operands)
    is_elementwise = operation.strip("_").removeprefix("native_") in _ELEMENTWISE
    return merge_flows(operands, starts_layer=has_matrix and not is_elementwise)


def _trace_forward(cached: CachedModule, shape: tuple[int, ...]) -> _Trace:
    """Run the module on zeros in evaluation mode under a :class:`_Trace`, and return that; its weights stay unchanged."""
    x = cached.features(np.zeros((2, *shape), np.int64))
    tensors = dict((*cached.module.named_parameters(), *cached.module.named_buffers()))
    exchanged = {name: tensors[name] for name in cached.layout.names}
    return _trace_call(cached, exchanged, x, lambda: cached.module(x))


def trace_head(
    cached: CachedModule, tensors: Mapping[str, torch.Tensor], inputs: Any, forward: Callable[[], Any]
) -> frozenset[str]:
    """Return the names of those ``tensors`` that form the output layer, from a call ``forward`` of the module on ``inputs``."""
    return _trace_call(cached, tensors, inputs, forward).head


def _trace_call(
    cached: CachedModule, tensors: Mapping[str, torch.Tensor], inputs: Any, forward: Callable[[], Any]
) -> _Trace:
    """Trace a call of the module in evaluation mode, which leaves the module and the global RNGs as they were."""
    trace = _Trace(inputs, tensors, cached.layout.buffers)

    with cached.preserve_state(), torch.no_grad(), forked(cached.device, user_code=True):
        cached.set_training(False)
        with trace:
            output = forward()

    trace.finish(output)
    return trace


@final
class _Trace(TorchFunctionMode):
    """Propagates a :class:`Flow` through every operation of a forward pass.

    Args:
        inputs: the model's input tensors, possibly in lists and dicts.
        tensors: the model's tensors to follow, by name.
        buffers: the names of those that are not parameters.

    Attributes:
        head: the output layer's tensors, once :meth:`finish` has run.
        dense_weights: the weights of the dense layers, in the order of their use.
    """

    def __init__(self, inputs: Any, tensors: Mapping[str, torch.Tensor], buffers: Set[str]) -> None:
        super().__init__()

        # Holding each tensor keeps its id from being reused.
        self._flows = {id(tensor): (tensor, Flow(last=frozenset({name}))) for name, tensor in tensors.items()}
        for x in _iter_tensors(inputs):
            self._flows[id(x)] = x, Flow(is_activation=True)

        self._matrices = {name for name, tensor in tensors.items() if tensor.ndim > 1 and name not in buffers}
        self._names = {id(tensor): name for name, tensor in tensors.items()}
        self.head = frozenset[str]()
        self.dense_weights: list[str] = []

    def finish(self, output: Any) -> None:
        """Record the head, and release the activations."""
        self.head = merge_flows(self._get_flows(output), starts_layer=False).head
        self._flows.clear()

    def _get_flows(self, value: Any) -> list[Flow]:
        return [self._flows[id(tensor)][1] for tensor in _iter_tensors(value) if id(tensor) in self._flows]

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **kwargs or {})
        operands = self._get_flows((args, kwargs))
        name = getattr(func, "__name__", "").partition(".")[0].strip("_")  # an ATen overload is "add.Tensor"
        if name == "linear" and len(args) > 1 and id(args[1]) in self._names:
            self.dense_weights.append(self._names[id(args[1])])

        flow = _merge_operands(operands, name, self._matrices)
        written = args[0] if name == "setitem" else result  # x[i] = value changes x, and returns nothing
        for tensor in _iter_tensors(written):
            if id(tensor) not in self._names:  # the model's own tensors keep their flows
                self._flows[id(tensor)] = tensor, flow

        return result


def _iter_tensors(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, list | tuple | Mapping):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _iter_tensors(item)
