"""The head and other layer groups of a module, from layer types and from the data flow of its forward pass."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Set
from functools import reduce
from typing import Any, Final, final

import numpy as np
import torch
from torch import fx, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.utils.parametrize import is_parametrized
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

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


def find_layers(cached: CachedModule, group: LayerGroup, shape: tuple[int, ...]) -> frozenset[str] | None:
    """Return the exchanged tensors of ``group``, for inputs of ``shape``; None if they are unknown."""
    if group == "batch_norm":
        return find_batch_norm(cached.module) & set(cached.layout.names)
    if group == "transposed" or not shape:
        return None

    # Bound to the module, whose graph does not change.
    trace: _Trace = cached.steps.get(("data flow", shape), lambda: _trace_forward(cached, shape))
    return (trace.head if group == "head" else frozenset(trace.dense_weights[:1])) or None


def find_batch_norm(module: nn.Module) -> frozenset[str]:
    """Return the tensors of the layers that are, or have the interface of, PyTorch's batch normalization."""
    return frozenset(
        name
        for prefix, layer in module.named_modules()
        if isinstance(layer, _BatchNorm) or isinstance(getattr(layer, "running_mean", None), torch.Tensor)
        for name, _ in (*layer.named_parameters(prefix, recurse=False), *layer.named_buffers(prefix, recurse=False))
    )


def find_head(module: nn.Module, layout: Layout) -> frozenset[str] | None:
    """Return the output layer's exchanged tensors without an example; None if that is ambiguous. Spoils ``module``."""
    head = find_task_head(module, layout)
    if head:
        return head

    graph = fx_graph.trace_inputs(module.eval())
    if graph is None:
        return None

    tensors = dict((*module.named_parameters(), *module.named_buffers()))
    names = {id(tensors[name]): name for name in layout.names if name in tensors}

    matrices = {name for name in names.values() if tensors[name].ndim > 1 and name not in layout.buffers}
    flows: dict[fx.Node, Flow] = {}
    in_blocks: set[str] = set()
    for node in graph.nodes:
        operands = [flows[operand] for operand in node.all_input_nodes]
        operation = node.args[1] if node.target is getattr else getattr(node.target, "__name__", node.target)
        if node.op in ("call_module", "get_attr"):
            part = reduce(getattr, node.target.split("."), module)
            weights = [*part.parameters(), *part.buffers()] if isinstance(part, nn.Module) else [part]
            operands.append(Flow(last=frozenset(names[id(tensor)] for tensor in weights if id(tensor) in names)))
            if isinstance(part, nn.Module) and list(part.children()) and not is_parametrized(part):
                in_blocks |= operands[-1].last  # FX does not enter torch's own blocks, such as a TransformerEncoder
            operation = "layer_norm" if isinstance(part, nn.LayerNorm) else ""

        if node.op == "placeholder" or operation in _METADATA:
            flows[node] = Flow(is_activation=node.op == "placeholder")
        else:
            flows[node] = _merge_operands(operands, str(operation), matrices)

    head = flows[next(reversed(graph.nodes))].head
    return None if head & in_blocks else head or None


def find_task_head(module: nn.Module, layout: Layout) -> frozenset[str] | None:
    """Return the exchanged tensors of a ``transformers`` model's output layer; None if it has none that is trained.

    The task head is what the model adds to its ``base_model``. Of several layers, the one with ``num_labels`` outputs counts.
    """
    model: Any = next((part for part in module.modules() if hasattr(type(part), "base_model_prefix")), None)
    names = {id(parameter): name for name, parameter in module.named_parameters() if name in layout.names}
    if model is None or names.keys() - set(map(id, model.parameters())):  # a wrapper may add a head of its own
        return None

    head = (names.keys() & set(map(id, model.parameters()))) - set(map(id, model.base_model.parameters()))
    outputs = [
        own
        for layer in model.modules()
        if isinstance(layer, nn.Linear) and layer.out_features == getattr(model.config, "num_labels", None)
        if (own := head & set(map(id, layer.parameters())))
    ]
    return frozenset(names[key] for key in (outputs[0] if len(outputs) == 1 else head)) or None


def _merge_operands(operands: list[Flow], operation: str, matrices: Set[str]) -> Flow:
    has_matrix = any(not flow.is_activation and flow.last & matrices for flow in operands)
    return merge_flows(operands, has_matrix and operation.strip("_").removeprefix("native_") not in _ELEMENTWISE)


def _trace_forward(cached: CachedModule, shape: tuple[int, ...]) -> _Trace:
    module = cached.module
    is_scripted = any(isinstance(part, torch.jit.ScriptModule) for part in module.modules())
    x = cached.features(np.zeros((2, *shape), np.int64))
    start = cached.flat.clone()
    tensors = dict((*module.named_parameters(), *module.named_buffers()))
    trace = _Trace(x, {name: tensors[name] for name in cached.layout.names})
    cached.set_training(False)

    try:
        with torch.no_grad(), forked(cached.device, user_code=True), _ScriptTrace(trace) if is_scripted else trace:
            output = module(x)
    finally:
        cached.load(start)

    trace.finish(output)
    return trace


@final
class _Trace(TorchFunctionMode):
    """Propagates a :class:`Flow` through every operation of a forward pass."""

    def __init__(self, x: torch.Tensor, tensors: Mapping[str, torch.Tensor]) -> None:
        super().__init__()

        # Holding each tensor keeps its id from being reused.
        self._flows = {id(tensor): (tensor, Flow(last=frozenset({name}))) for name, tensor in tensors.items()}
        self._flows[id(x)] = x, Flow(is_activation=True)
        self._matrices = {name for name, tensor in tensors.items() if tensor.ndim > 1 and tensor.requires_grad}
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
        for tensor in _iter_tensors(args[0] if name == "setitem" else result):
            if id(tensor) not in self._names:
                self._flows[id(tensor)] = tensor, flow

        return result


@final
class _ScriptTrace(TorchDispatchMode):
    """Feeds a trace with ATen operations, since TorchScript bypasses ``__torch_function__``."""

    def __init__(self, trace: _Trace) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._trace = trace

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        return self._trace.__torch_function__(func, types, args, kwargs)


def _iter_tensors(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, list | tuple | Mapping):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _iter_tensors(item)
