"""Per-sample gradient clipping for DP-SGD: three ways to compute ``sum_i g_i min(1, C / |g_i|)``.

Here ``g_i`` is the gradient of example i, and ``C`` is the clip norm, which the code calls ``bound``.

- ``LOOP``: one backward pass per example. It supports every model and is the reference for the others.
- ``make_vmap_method``: ``torch.func.vmap`` of the gradient over microbatches, for models that it can batch.
- ``make_layer_method``: one backward pass to all layer outputs, for models of linear, convolution, GroupNorm and
  LayerNorm layers, whose rules are in :mod:`~hansa.learners.torch.engines.layer_gradients`.

The sensitivity is C only if g_i depends on no other example. That holds by construction, not by a trial: the model and
the loss always see a batch of one example, directly or under ``vmap``, which can neither mix examples nor store one in
the module. The module is restored before every call. A pretrained transformer has a fourth method, in
:mod:`~hansa.learners.torch.engines.adapter_gradients`.

An example is dropped if its gradient norm is not finite, because no scaling can bound it, or if the model or the loss
raises on it, because an abort would reveal it.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, final

import torch
from torch import nn
from torch.func import functional_call, grad, vmap

from hansa.client.torch_internals import CAN_SEE_HOOKS, list_gradient_hooks
from hansa.learners.torch.engines.checked_embeddings import CheckedEmbeddings
from hansa.learners.torch.engines.layer_gradients import compute_layer_gradients, count_held_elements, has_rule
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.losses.per_example import make_example_loss
from hansa.learners.torch.losses.probing import Function
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.device_memory import get_total_memory
from hansa.learners.torch.model.fx_graph import trace
from hansa.learners.torch.model.loading import find_hook
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training import global_rng

_MAX_GRADIENT_ELEMENTS: Final = 4_000_000
"""The maximum number of per-sample gradient elements held at once; more miss the CPU cache and triple the time."""
_MEMORY_SHARE: Final = 1 / 16
"""Their share of an accelerator's memory. Intermediate results take several times as much."""
_ACTIVATION_COPIES: Final = 4
"""A layer's output is held with its gradient, and again after a normalization and after an activation function."""


@final
@dataclass(frozen=True)
class Objective:
    """A model and a loss at fixed weights.

    Args:
        cached: the module, which must be isolated.
        loss: the loss.
        output_shape: the shape of the model's output for one example.
        weights: the values of the flat buffer, in memory that the module cannot reach.
        training: whether the module runs in training mode.
    """

    cached: CachedModule
    loss: Loss
    output_shape: tuple[int, ...]
    weights: torch.Tensor
    training: bool = True

    def restore(self) -> None:
        """Undo whatever earlier examples did to the module."""
        self.cached.restore(self.weights, self.training)


@final
@dataclass(frozen=True)
class Method:
    """A way to clip and sum the gradients of a microbatch.

    Args:
        clip_and_sum: maps the module, the per-example loss and the other arguments of a call to its result.
        microbatch_size: the most examples that it takes at once.
    """

    clip_and_sum: Callable[[CachedModule, Function, torch.Tensor, torch.Tensor, float], torch.Tensor]
    microbatch_size: int

    def __call__(self, objective: Objective, x: torch.Tensor, y: torch.Tensor, bound: float) -> torch.Tensor:
        """Return the sum of the clipped gradients of a microbatch, shape (trainable parameters,)."""
        objective.restore()
        example_loss = make_example_loss(objective.loss, objective.output_shape)
        cached = objective.cached
        check_indices = CheckedEmbeddings() if cached.embeds and cached.device.type != "cpu" else nullcontext()

        # The forward pass may modify its input in place, and a failed microbatch is run again.
        with allow_rnn_backward(cached.module, cached.device), check_indices:
            return self.clip_and_sum(cached, example_loss, x.clone(), y.clone(), bound)


def clip_batch(
    method: Method, objective: Objective, x: torch.Tensor, y: torch.Tensor, bound: float
) -> tuple[torch.Tensor, list[str]]:
    """Return the sum of a batch's clipped gradients, zero if it is empty, and the error of each example that raised."""
    total = objective.weights.new_zeros(objective.cached.trained_size)
    errors: list[str] = []

    def add(methods: Sequence[Method], x: torch.Tensor, y: torch.Tensor) -> None:
        """Add a microbatch by the first method. If that fails, add its examples singly, and then by the next method."""
        try:
            # A microbatch shares its NumPy and Python random draws. All get the same ones, so that it does not matter
            # how the other examples shift the microbatch boundaries.
            with nullcontext() if method is LOOP else global_rng.forked():
                total.add_(methods[0](objective, x, y, bound))
        except MemoryError, torch.OutOfMemoryError:
            raise
        except Exception as error:  # the forward and the loss are the user's code
            if len(x) > 1:  # the same method again, so that the failing example does not change the others' gradients
                for index in range(len(x)):
                    add(methods, x[index : index + 1], y[index : index + 1])
            elif len(methods) > 1:
                add(methods[1:], x, y)
            else:
                errors.append(f"{type(error).__name__}: {error}")

    methods = [LOOP] if method is LOOP else [method, LOOP]
    for first in range(0, len(x), method.microbatch_size):
        rows = slice(first, first + method.microbatch_size)
        add(methods, x[rows], y[rows])

    return total, errors


def _clip_by_loop(
    cached: CachedModule, example_loss: Function, x: torch.Tensor, y: torch.Tensor, bound: float
) -> torch.Tensor:
    """Return the clipped gradient of a batch of one example, by an ordinary backward pass."""
    loss = example_loss(cached.module(x), y)
    if not loss.requires_grad:
        return cached.trained[0].new_zeros(cached.trained_size)
    gradients = torch.autograd.grad(loss, cached.trained, materialize_grads=True)
    return clip_rows([part.to_dense().reshape(1, -1) for part in gradients], bound)


LOOP: Final = Method(_clip_by_loop, 1)


def make_vmap_method(cached: CachedModule) -> Method | None:
    """Return the method that materializes per-sample gradients with ``vmap``; None if it would skip a gradient hook."""
    if not CAN_SEE_HOOKS or any(map(list_gradient_hooks, cached.trained)):
        return None
    return Method(_clip_by_vmap, _microbatch_size(cached, cached.trained_size))


def _clip_by_vmap(
    cached: CachedModule, example_loss: Function, x: torch.Tensor, y: torch.Tensor, bound: float
) -> torch.Tensor:
    """Materialize the gradient of each example with ``vmap``, and return their clipped sum."""
    names = cached.layout.names[: len(cached.trained)]

    def compute_loss(weights: Sequence[torch.Tensor], x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        output = functional_call(cached.module, dict(zip(names, weights, strict=True)), (x[None],))
        return example_loss(output, y[None])

    compute_example_gradients = vmap(grad(compute_loss), in_dims=(None, 0, 0), randomness="different")
    with _ignore_vmap_warnings():
        gradients = compute_example_gradients([part.detach() for part in cached.trained], x, y)

    return clip_rows([part.reshape(len(x), -1) for part in gradients], bound)


def clip_rows(parts: Sequence[torch.Tensor], bound: float) -> torch.Tensor:
    """Clip and sum per-sample gradients, given as one matrix of shape (n, size) per parameter."""
    # sum() adds pairwise. vector_norm does not, and underestimates the norm of millions of float32 values.
    norms = torch.stack([part.square().sum(1) for part in parts]).sum(0).sqrt()
    finite = norms.isfinite()
    if not finite.all():
        parts = [part[finite] for part in parts]
        norms = norms[finite]

    factors = bound / norms.clamp(min=bound)
    return torch.cat([factors @ part for part in parts])


def make_layer_method(objective: Objective, example: torch.Tensor) -> Method | None:
    """Return the method based on layer inputs and output gradients; None if a layer is unsupported.

    Args:
        objective: the model.
        example: a synthetic batch of one example, from which the layers' output shapes are taken.
    """
    # Tracing runs the forward pass, which may change the module.
    objective.restore()
    layers = _find_layers(objective.cached)
    objective.restore()
    if layers is None:
        return None

    shapes: dict[nn.Module, torch.Size] = {}

    def record_shape(layer: nn.Module, _args: Any, output: torch.Tensor) -> None:
        shapes[layer] = output.shape

    with torch.no_grad(), _hooked(layers, record_shape):
        objective.cached.module(example.clone())

    if len(shapes) < len(layers):  # the forward skips a layer
        return None

    held_size = sum(count_held_elements(layer, shape.numel()) for layer, shape in shapes.items())

    # On an accelerator, the limit is not the cache but the memory, which the activations fill too.
    if objective.cached.device.type != "cpu":
        held_size += _ACTIVATION_COPIES * sum(shape.numel() for shape in shapes.values())

    return Method(partial(_clip_by_layers, shapes), _microbatch_size(objective.cached, held_size))


def _clip_by_layers(
    shapes: dict[nn.Module, torch.Size],
    cached: CachedModule,
    example_loss: Function,
    x: torch.Tensor,
    y: torch.Tensor,
    bound: float,
) -> torch.Tensor:
    """Return the clipped sum from each layer's inputs and output gradients; ``shapes`` are the layers' output shapes."""
    layers = list(shapes)

    def compute_loss(
        x: torch.Tensor, y: torch.Tensor, offsets: list[torch.Tensor]
    ) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Return one example's loss and each layer's input, with an offset added to each layer's output."""
        pending = dict(zip(layers, offsets, strict=True))
        inputs = {}

        def add_offset(layer: nn.Module, args: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
            if layer not in pending or output.shape != shapes[layer]:
                raise RuntimeError("the forward calls a layer twice, or with another shape")
            inputs[layer] = args[0].detach()
            return output + pending.pop(layer)

        with _hooked(layers, add_offset):
            output = cached.module(x[None])

        return example_loss(output, y[None]), [inputs[layer] for layer in layers]

    # Autograd cannot refer to a tensor inside vmap. The gradient of a zero added to a layer's output is the output's.
    offsets = [cached.trained[0].new_zeros((), requires_grad=True).expand(len(x), *shapes[layer]) for layer in layers]
    with _ignore_vmap_warnings():
        losses, activations = vmap(compute_loss, randomness="different")(x, y, offsets)

    grad_outputs = torch.autograd.grad(losses.sum(), offsets)
    with torch.no_grad():
        return _clip_layer_gradients(cached, layers, activations, grad_outputs, bound)


def _clip_layer_gradients(
    cached: CachedModule,
    layers: Sequence[nn.Module],
    activations: Sequence[torch.Tensor],
    grad_outputs: Sequence[torch.Tensor],
    bound: float,
) -> torch.Tensor:
    """Clip and sum the gradients that follow from each layer's inputs and output gradients, of shape (n, 1, ...)."""
    layer_gradients = []
    for layer, activation, grad_output in zip(layers, activations, grad_outputs, strict=True):
        # Axis 1 is the batch axis that the layer saw. Linear and LayerNorm may take it as one more axis of positions.
        if type(layer) not in (nn.Linear, nn.LayerNorm) and activation.shape[1] != 1:
            raise RuntimeError("the forward splits an example along the batch axis")
        if activation.ndim > 2:
            activation = activation.squeeze(1)
            grad_output = grad_output.squeeze(1)
        layer_gradients.append(compute_layer_gradients(layer, activation, grad_output))

    # An example without a finite norm is removed, since even the factor 0 would leave its NaN in the sums.
    squared_norms = torch.stack([gradients.squared_norms for gradients in layer_gradients]).sum(0)
    finite = squared_norms.to(cached.device, cached.dtype).isfinite()
    if not finite.any():
        return cached.trained[0].new_zeros(cached.trained_size)
    if not finite.all():
        activations = [part[finite] for part in activations]
        grad_outputs = [part[finite] for part in grad_outputs]
        return _clip_layer_gradients(cached, layers, activations, grad_outputs, bound)

    factors = (bound / squared_norms.sqrt().clamp(min=bound)).to(cached.device, cached.dtype)

    sums: dict[torch.Tensor, torch.Tensor] = {}
    for layer, gradients in zip(layers, layer_gradients, strict=True):
        sums.update(zip(layer.parameters(), gradients.weighted_sums(factors), strict=True))
    return torch.cat([sums[parameter].reshape(-1) for parameter in cached.trained])


@contextmanager
def _hooked(layers: Sequence[nn.Module], hook: Callable[..., torch.Tensor | None]) -> Iterator[None]:
    """Register ``hook`` as a forward hook of the layers, for the duration of the block."""
    handles = [layer.register_forward_hook(hook) for layer in layers]
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


@contextmanager
def _ignore_vmap_warnings() -> Iterator[None]:
    """Silence the warning that ``vmap`` loops over an operator, on which users cannot act."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "There is a performance drop")
        yield


def _microbatch_size(cached: CachedModule, size: int) -> int:
    """Return the number of examples, of ``size`` elements each, that fit in the CPU's cache or on the accelerator."""
    limit = _MAX_GRADIENT_ELEMENTS
    if cached.device.type != "cpu":
        limit = int(_MEMORY_SHARE * get_total_memory(cached.device)) // cached.dtype.itemsize
    return max(1, limit // max(size, 1))


def _find_layers(cached: CachedModule) -> list[nn.Module] | None:
    """Return the layers that own all trainable parameters; None if one is unsupported, shared or used indirectly."""
    if find_hook(cached.module):
        return None

    traced = trace(cached.module)
    if isinstance(traced, str):  # the reason why it cannot be traced
        return None

    # A forward that reads a parameter directly gives it a gradient that no layer's rule would include.
    graph, root = traced
    parameter_names = {name for name, _ in root.named_parameters(remove_duplicate=False)}
    if any(node.op == "get_attr" and str(node.target) in parameter_names for node in graph.nodes):
        return None

    calls = Counter(str(node.target) for node in graph.nodes if node.op == "call_module")
    layers = []
    for name, module in root.named_modules(remove_duplicate=False):
        if any(parameter.requires_grad for parameter in module.parameters(recurse=False)):
            if not has_rule(module) or calls[name] != 1:
                return None
            layers.append(module)

    # The lists differ if two layers share a parameter, or a layer has a frozen one.
    owned_ids = [id(parameter) for layer in layers for parameter in layer.parameters()]
    return layers if sorted(owned_ids) == sorted(map(id, cached.trained)) else None
