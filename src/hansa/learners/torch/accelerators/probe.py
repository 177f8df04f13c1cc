"""The gate of all fast engines, which watches forward passes of a private copy of the model.

A fast engine runs ``forward`` once for several parties, or not at all. So the probe declines a model that does more than
compute its output: one that constrains its weights, keeps Python state, or has hooks or its own backward pass. It looks
for the act and not for an effect on the output, since the effect may appear only late in training.

Unlike FX tracing, this runs the model on tensors, so its ``forward`` may branch on shapes and use any Python. The passes
read synthetic examples, so what a process learns does not depend on the parties that it happens to train first.
"""

from __future__ import annotations

import random  # noqa: TID251 - only to see whether a forward pass draws from it
from dataclasses import dataclass
from typing import Any, NamedTuple, final

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.overrides import TorchFunctionMode

from hansa.client.models.pytorch import get_buffer_role
from hansa.client.torch_internals import CAN_SEE_WRITES, get_version
from hansa.core.tensor import Array
from hansa.learners.torch.accelerators.costs import Cost, PassCosts, estimate_call
from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.accelerators.outer_state import describe_outer_state
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.attributes import describe_attributes
from hansa.learners.torch.model.loading import find_hook
from hansa.learners.torch.model.module import CachedModule

_EXAMPLES = 5
_FEWER_EXAMPLES = 3

_READS_ONLY_THE_TYPE = (torch.Tensor.new_zeros, torch.Tensor.new_ones, torch.Tensor.new_full, torch.Tensor.type_as)
"""Functions that take no more than a dtype and a device from a batch."""
_TAKES_A_SHAPE = (torch.Tensor.view, torch.Tensor.reshape, torch.reshape, torch.Tensor.expand, *_READS_ONLY_THE_TYPE)
"""Functions whose integer arguments are a shape, even if their result has the shape of their input."""
_AUTOGRAD_ATTRIBUTES = frozenset({"requires_grad", "grad_fn", "is_leaf", "grad", "data", "register_hook"})
"""Inside ``vmap``, a tensor seems to have no gradient, so a ``forward`` that asks would skip its gradient hooks."""


class MaskLayout(NamedTuple):
    """The shape and strides of a mask. PyTorch fills a mask in memory order, so the strides decide its values."""

    shape: tuple[int, ...]
    strides: tuple[int, ...] | None = None


class _Call(NamedTuple):
    """A call of a PyTorch function.

    Args:
        function: the function.
        constants: its numeric arguments other than sizes and axes, such as a factor.
        inputs, output: the shapes of its tensor arguments and of its first result.
    """

    function: Any
    constants: list[float]
    inputs: list[tuple[int, ...]]
    output: tuple[int, ...]


@final
@dataclass(frozen=True)
class Trace:
    """How the plain module treats batches of one size in training mode.

    Args:
        mask_layouts: the masks of its calls of ``F.dropout``.
        allows_padding: whether such a batch may be padded to another size for which this holds too.
    """

    mask_layouts: list[MaskLayout]
    allows_padding: bool


@final
class _Recorder(TorchFunctionMode):
    """Records the calls of a forward pass on this many ``examples``."""

    def __init__(self, examples: int) -> None:
        super().__init__()
        self._examples = examples
        self.costs: list[Cost] = []
        self.calls: list[_Call] = []
        self.mask_layouts: list[MaskLayout] = []
        self.largest_activation = 0
        self.obstacle = ""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        self.obstacle = self.obstacle or _find_obstacle(func)
        if func is F.dropout and kwargs["training"] and kwargs["p"]:
            mask = torch.empty_like(args[0])
            self.mask_layouts.append(MaskLayout(tuple(mask.shape), None if mask.is_contiguous() else mask.stride()))

        result = func(*args, **kwargs)
        output = result[0] if isinstance(result, tuple) and result else result
        if not isinstance(output, torch.Tensor):
            return result

        self.calls.append(_describe_call(func, [*args, *kwargs.values()], tuple(output.shape)))
        self.costs += estimate_call(func, args, output, self._examples)
        self.largest_activation = max(self.largest_activation, output.numel(), _count_scores(func, args))
        return result


def _find_obstacle(function: Any) -> str:
    """Return why a call of ``function`` would act differently inside ``vmap``; empty if it would not."""
    name = getattr(function, "__name__", "")
    if name in ("__get__", "__set__"):
        name = getattr(function.__self__, "__name__", "")

    if name in _AUTOGRAD_ATTRIBUTES:
        return f"its forward uses Tensor.{name}"
    if name == "_pack_padded_sequence":
        return "its forward packs sequences"
    if any(map(torch.is_autocast_enabled, ("cpu", "cuda", "mps"))):
        return "its forward uses autocast"
    return ""


def _describe_call(function: Any, arguments: list[Any], output: tuple[int, ...]) -> _Call:
    inputs = [tuple(value.shape) for value in arguments if isinstance(value, torch.Tensor)]
    is_elementwise = output in inputs and function not in _TAKES_A_SHAPE
    constant_types = (int, float) if is_elementwise else (float,)
    constants = [value for value in arguments if isinstance(value, constant_types)]
    return _Call(function, constants, inputs, output)


def _count_scores(function: Any, args: Any) -> int:
    """Return the number of attention scores in a call, which the batched engine stores and a fused kernel does not."""
    if function is F.multi_head_attention_forward:
        query, key, _, _, heads = args[:5]
        return int(query.shape[:-1].numel() * len(key) * heads)
    if function is F.scaled_dot_product_attention and len(args) > 1:
        return int(args[0].shape[:-1].numel() * args[1].shape[-2])
    return 0


class _Pass(NamedTuple):
    """A forward pass: its calls, its output, and the names of the exchanged buffers to which it wrote."""

    recorder: _Recorder
    output: torch.Tensor
    written_buffers: frozenset[str]


@final
class ModelProbe:
    """The properties of a model that the fast engines depend on.

    Args:
        cached: a copy of the model that nothing else uses.
        start: its parameters, without a layer of zeros that would hide the layers before it.
        x_shape: the shape of an example.

    Attributes:
        features: a batch of synthetic examples.
        keeps_examples_apart: whether an example's output is independent of its batch, which may then be padded or merged.
        costs: what the size and the speed of its passes depend on.
        changing_buffers: the names of the exchanged buffers that a forward pass changes, such as running statistics.

    Raises:
        NotBatchableError: the forward pass has a side effect that one pass for several parties would not repeat.
    """

    def __init__(self, cached: CachedModule, start: torch.Tensor, x_shape: tuple[int, ...]) -> None:
        self.cached = cached
        self._start = start
        self._traces: dict[tuple[Any, ...], Trace] = {}

        if not CAN_SEE_WRITES:
            raise NotBatchableError("this version of PyTorch does not show whether its forward writes to a tensor")

        cached.set_training(True)
        if any(map(_may_drop_padding, cached.module.modules())):
            raise NotBatchableError("it has a TransformerEncoder in evaluation mode that uses nested tensors")

        x = make_examples((_EXAMPLES, *x_shape))
        self.features = cached.features(x)
        first_pass = self._run(x)
        self._calls = first_pass.recorder.calls
        self.costs = PassCosts(
            calls=tuple(first_pass.recorder.costs),
            activation=first_pass.recorder.largest_activation // _EXAMPLES,
            weights=cached.trained_size,
            largest_weight=_find_largest_weight(cached.module),
            itemsize=cached.dtype.itemsize,
        )
        self.changing_buffers = first_pass.written_buffers
        self.keeps_examples_apart = (
            not self.changing_buffers
            and self._treats_examples_alike(self._run(x[:_FEWER_EXAMPLES]))
            and self._ignores_later_examples(x, first_pass.output)
        )

    def trace(self, x: Array, size: int) -> Trace:
        """Return the trace for batches of ``size`` rows of ``x``, whose memory order decides the dropout masks."""
        memory_order = None if x.flags.c_contiguous else tuple(np.argsort(x.strides[1:]).tolist())
        key = (size, x.shape[1:], x.dtype.kind, memory_order)
        if key not in self._traces:
            batch = x[np.zeros(size, np.int64)]
            batch[...] = make_examples(batch.shape)
            self._traces[key] = self._make_trace(batch)
        return self._traces[key]

    def _make_trace(self, batch: Array) -> Trace:
        forward_pass = self._run(batch)
        if not forward_pass.written_buffers <= self.changing_buffers:
            raise NotBatchableError("its forward changes a buffer only for some batches")

        allows_padding = (
            self.keeps_examples_apart
            and self._treats_examples_alike(forward_pass)
            and self._ignores_later_examples(batch, forward_pass.output)
        )
        return Trace(forward_pass.recorder.mask_layouts, allows_padding)

    def _treats_examples_alike(self, other_pass: _Pass) -> bool:
        """Return whether a pass of another size made the first pass's calls, none of which reduces over the batch."""
        other_calls = other_pass.recorder.calls
        if len(other_calls) != len(self._calls):
            return False

        for call, other in zip(self._calls, other_calls, strict=True):
            if call.function != other.function or call.constants != other.constants:
                return False

            loses_batch_axis = call.inputs != other.inputs and call.output == other.output
            if loses_batch_axis and call.function not in _READS_ONLY_THE_TYPE:
                return False

        return True

    def _ignores_later_examples(self, batch: Array, output: torch.Tensor) -> bool:
        """Return whether the outputs for the first half of ``batch`` are bit-identical beside another second half."""
        half = (len(batch) + 1) // 2
        other_batch = batch.copy(order="K")
        other_batch[half:] = batch[half:] == 0
        return torch.equal(output[:half], self._run(other_batch).output[:half])

    def _run(self, x: Array) -> _Pass:
        """Run a forward pass from the start, and check that it changes nothing but exchanged buffers."""
        cached = self.cached
        features = cached.features(x).clone()  # the model may change its input in place
        cached.load(self._start)
        cached.set_training(True)
        state = self._describe_state()
        weight_versions = self._list_weight_versions()
        outer_state = describe_outer_state(cached.module)
        versions = self._list_buffer_versions()

        with forked(cached.device, user_code=True) as seed:
            seed(0)
            expected_draws = _draw_outside_torch()
            seed(0)
            no_hooks = torch.autograd.graph.disable_saved_tensors_hooks("its forward has hooks on saved tensors")
            with torch.enable_grad(), no_hooks, _Recorder(len(x)) as recorder:
                output = cached.module(features)
            if _draw_outside_torch() != expected_draws:
                raise NotBatchableError("its forward draws random numbers outside dropout")

        if recorder.obstacle:
            raise NotBatchableError(recorder.obstacle)

        hook = find_hook(cached.module)  # only now, because the forward may register one
        if hook:
            raise NotBatchableError(hook)
        if _has_custom_backward(output):
            raise NotBatchableError("its forward uses a custom autograd function")

        size = cached.trained_size
        if self._list_weight_versions() != weight_versions or not torch.equal(cached.flat[:size], self._start[:size]):
            raise NotBatchableError("its forward changes its weights")
        if self._describe_state() != state:
            raise NotBatchableError("its forward changes the module's attributes")
        if describe_outer_state(cached.module) != outer_state:
            raise NotBatchableError("its forward changes a variable outside the module")

        return _Pass(recorder, output, self._list_written_buffers(versions))

    def _describe_state(self) -> list[Any]:
        """Return a value that changes with any attribute, binding of a buffer, or buffer that is not exchanged."""
        module = self.cached.module
        exchanged = self.cached.layout.buffers

        state: list[Any] = [describe_attributes(module)]
        for name, buffer in module.named_buffers():
            state.append(buffer.data_ptr())
            if name not in exchanged and not _is_idle_counter(module, name):
                content = buffer.detach().contiguous().view(-1).view(torch.uint8).cpu().numpy().tobytes()
                state += [get_version(buffer), content]

        return state

    def _list_weight_versions(self) -> list[tuple[int, int]]:
        return [(parameter.data_ptr(), get_version(parameter)) for parameter in self.cached.module.parameters()]

    def _list_buffer_versions(self) -> dict[str, int]:
        exchanged = self.cached.layout.buffers
        return {name: get_version(buffer) for name, buffer in self.cached.module.named_buffers() if name in exchanged}

    def _list_written_buffers(self, earlier_versions: dict[str, int]) -> frozenset[str]:
        """Return the exchanged buffers with a new version or new values.

        Neither sign suffices alone: a write may leave these particular values as they are, and BatchNorm's kernel does
        not raise the version.
        """
        names = {name for name, version in self._list_buffer_versions().items() if version != earlier_versions[name]}

        layout = self.cached.layout
        has_changed = self.cached.flat != self._start
        parts = torch.split(has_changed, [int(np.prod(shape)) for shape in layout.shapes])
        names.update(name for name, part in zip(layout.names, parts, strict=True) if part.any())
        return frozenset(names)


def _has_custom_backward(output: torch.Tensor) -> bool:
    """Return whether the backward pass from ``output`` runs the ``backward`` of an ``autograd.Function``."""
    pending = [output.grad_fn]
    visited = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in visited:
            visited.add(node)
            pending += [parent for parent, _ in node.next_functions]

    return any(isinstance(node, torch.autograd.function.FunctionCtx) for node in visited)


def make_examples(shape: tuple[int, ...]) -> Array:
    """Return zeros and ones, which are valid both as numbers and as the indices of an embedding."""
    return torch.randint(2, shape, generator=torch.Generator().manual_seed(0)).numpy()


def _find_largest_weight(module: nn.Module) -> int:
    """Return the elements of the largest trained tensor that is not an embedding."""
    layers = [layer for layer in module.modules() if not isinstance(layer, nn.Embedding)]
    parameters = [parameter for layer in layers for parameter in layer.parameters(recurse=False)]
    return max((parameter.numel() for parameter in parameters if parameter.requires_grad), default=0)


def _may_drop_padding(layer: nn.Module) -> bool:
    """Return whether ``layer`` may return zeros for padded positions, which it does only outside ``vmap``."""
    return isinstance(layer, nn.TransformerEncoder) and not layer.training and layer.use_nested_tensor


def _is_idle_counter(module: nn.Module, name: str) -> bool:
    """Return whether a buffer is a normalization layer's count of batches, and has no effect."""
    path, _, own_name = name.rpartition(".")
    return get_buffer_role(module.get_submodule(path), own_name) == "counter"


def _draw_outside_torch() -> tuple[float, float]:
    return random.random(), np.random.random()  # noqa: NPY002
