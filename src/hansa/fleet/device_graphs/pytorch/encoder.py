"""The frozen encoder of a PyTorch model, which the prefix computes in place of the other graphs.

A model does not declare where its encoder ends, so trial runs find the *fixed* tensors among its layers' arguments and
results: those that depend on their own example, but neither on a trainable parameter nor on dropout. The traced graphs take
such tensors from the input ``encoded``, and the prefix computes those that they turn out to need. For a mean over a
transformer's tokens, that is only the mean.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple, final

import torch
from torch import Tensor, nn

from hansa.client.torch_internals import tree_leaves
from hansa.errors import ConfigError
from hansa.export import torch_onnx
from hansa.fleet.device_graphs.prefix import serialize_prefix
from hansa.fleet.device_graphs.pytorch.dispatch import avoid_fused_kernels
from hansa.fleet.device_graphs.pytorch.tracer import Tracer
from hansa.learners.torch.model.module import CachedModule

TRIAL_ROWS: Final = 3


class Port(NamedTuple):
    """The arguments or the results of a layer's call. A layer's calls are numbered from 0."""

    layer: str
    call: int
    is_result: bool


class Point(NamedTuple):
    """One of the tensors at a port."""

    port: Port
    position: int


INPUT: Final = Point(Port("", 0, False), 0)
"""The model's own argument."""


class Encoder(NamedTuple):
    """What the prefix can compute.

    Args:
        shapes: the shape of one example in each fixed tensor.
        calls: the arguments' port of each call whose results are all fixed, so that no other graph needs its steps.
    """

    shapes: dict[Point, tuple[int, ...]]
    calls: frozenset[Port]


def find_encoder(cached: CachedModule, x: Tensor) -> Encoder | None:
    """Return a model's encoder, from trials on :data:`TRIAL_ROWS` examples; None if no layer with weights is fixed."""
    if cached.dtype != torch.float32 or not any(_has_constants(layer) for layer in cached.module.modules()):
        return None

    start = cached.flat.clone()
    evaluated = _record_tensors(cached, x, training=False)
    fewer = _record_tensors(cached, x[1:], training=False)
    cached.flat[: cached.trained_size] += torch.randn(cached.trained_size)
    trained = _record_tensors(cached, x, training=True)
    cached.load(start)

    shapes = {}
    for point, tensor in evaluated.items():
        if point in fewer and point in trained and _is_fixed(tensor, fewer[point], trained[point]):
            shapes[point] = tuple(tensor.shape[1:])

    ports = {point.port for point in shapes} - {point.port for point in evaluated.keys() - shapes.keys()}
    calls = frozenset(port._replace(is_result=False) for port in ports if port.is_result)
    if not any(_has_constants(cached.module.get_submodule(port.layer)) for port in calls):
        return None
    return Encoder(shapes, calls)


def _has_constants(layer: nn.Module) -> bool:
    return any(not tensor.requires_grad for tensor in (*layer.parameters(), *layer.buffers()))


def _record_tensors(cached: CachedModule, x: Tensor, training: bool) -> dict[Point, Tensor]:
    recorded = {}

    def record(port: Port, tensors: list[Tensor]) -> None:
        recorded.update({Point(port, position): tensor.detach().clone() for position, tensor in enumerate(tensors)})

    cached.set_training(training)
    with avoid_fused_kernels(), _visit_ports(cached.module, record):
        cached.module(x.clone())
    return recorded


def _is_fixed(evaluated: Tensor, without_first: Tensor, trained: Tensor) -> bool:
    """Return whether a tensor has a float32 row for each example that depends on it, and on nothing else."""
    if evaluated.dtype != torch.float32 or evaluated.shape[:1] != (TRIAL_ROWS,):
        return False
    if without_first.shape != evaluated[1:].shape or (evaluated == evaluated[0]).all():
        return False

    tolerance = 1e-3 * float(evaluated.nan_to_num(0.0, 0.0, 0.0).abs().max())  # kernels differ with the number of rows
    return torch.equal(evaluated, trained) and torch.allclose(evaluated[1:], without_first, atol=tolerance)


@contextmanager
def skip_encoder(encoder: Encoder, module: nn.Module, tracer: Tracer, rows: int) -> Iterator[None]:
    """Within the context, leave the encoder's steps out of the trace, and take its results from the input ``encoded``."""
    skipped: Port | None = None

    def visit(port: Port, tensors: list[Tensor]) -> None:
        nonlocal skipped
        if skipped == port._replace(is_result=False):
            skipped = None
        elif skipped is None and port in encoder.calls:
            skipped = port

        tracer.is_paused = skipped is not None
        for position, tensor in enumerate(tensors):
            point = Point(port, position)
            if tracer.is_paused or point == INPUT or point not in encoder.shapes:
                continue
            if tensor.shape != (rows, *encoder.shapes[point]):
                raise ConfigError(f"the shapes in the layer {port.layer!r} change with the number of examples")
            tracer.take_from_prefix(tensor, point)

    with _visit_ports(module, visit):
        yield


def export_encoder(cached: CachedModule, points: Sequence[Point], x: Tensor) -> bytes:
    """Return the graph that computes some fixed tensors, flattened and side by side.

    Raises:
        ConfigError: PyTorch cannot export it.
    """
    cached.set_training(False)
    with avoid_fused_kernels():
        model = torch_onnx.trace(_Prefix(cached.module, points), {"x": x}, {0: torch.export.Dim.DYNAMIC})
    cached.reset()
    return serialize_prefix(model)


class _Finished(Exception):
    """Ends a forward pass before the head, which PyTorch need not be able to export."""


@final
class _Prefix(nn.Module):
    def __init__(self, model: nn.Module, points: Sequence[Point]) -> None:
        super().__init__()
        # The model is no submodule, because the exporter follows their calls, and fails if one does not return.
        self._get_model: Callable[[], nn.Module] = lambda: model
        self._points = points

    def forward(self, x: Tensor) -> Tensor:
        parts = {}

        def collect(port: Port, tensors: list[Tensor]) -> None:
            for point in self._points:
                if point.port == port:
                    parts[point] = tensors[point.position].reshape(x.shape[0], -1).to(torch.float32, copy=True)
            if len(parts) == len(self._points):
                raise _Finished

        model = self._get_model()
        with suppress(_Finished), _visit_ports(model, collect), ExitStack() as hooks:
            for layer in model.modules():
                if isinstance(layer, nn.Embedding):
                    hooks.enter_context(layer.register_forward_pre_hook(_reject_negative))
            model(x)
        return torch.cat([parts[point] for point in self._points], dim=1)


def _reject_negative(table: nn.Embedding, arguments: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    """Return indices on which the runtime fails if one is negative, as PyTorch does. ONNX would count from the table's end."""
    return (*(indices.masked_fill(indices < 0, len(table.weight)) for indices in arguments[:1]), *arguments[1:])


@contextmanager
def _visit_ports(module: nn.Module, visit: Callable[[Port, list[Tensor]], None]) -> Iterator[None]:
    """Within the context, pass the tensors that enter and leave each of a module's layers to ``visit``."""
    counts = Counter[str]()
    open_calls: list[Port] = []

    def enter(name: str, _layer: nn.Module, *arguments: Any) -> None:
        open_calls.append(Port(name, counts[name], is_result=False))
        counts[name] += 1
        visit(open_calls[-1], _list_dense_tensors(arguments))

    def leave(_layer: nn.Module, _arguments: Any, result: Any) -> None:
        visit(open_calls.pop()._replace(is_result=True), _list_dense_tensors(result))

    with ExitStack() as hooks:
        for name, layer in module.named_modules():
            hooks.enter_context(layer.register_forward_pre_hook(partial(enter, name), with_kwargs=True))
            hooks.enter_context(layer.register_forward_hook(leave))
        yield


def _list_dense_tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor) and leaf.layout == torch.strided]
