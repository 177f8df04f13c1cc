"""Per-sample gradient clipping for DP-SGD: three ways to compute ``sum_i g_i min(1, C / |g_i|)``.

Here ``g_i`` is the gradient of example i, and ``C`` is the clip norm, which the code calls ``bound``.

- ``LOOP``: one backward pass per example. It supports every model and is the reference for the others.
- ``make_vmap_method``: ``torch.func.vmap`` of the gradient over microbatches, for models that it can batch.
- ``make_layer_method``: one backward pass to all layer outputs, for models of linear, convolution, GroupNorm and
  LayerNorm layers. A linear layer's per-sample gradient is the outer product of its output gradient and its input, so
  its norm is known without materializing it (ghost clipping).

The sensitivity is C only if g_i depends on no other example. That holds by construction, not by a trial: the model and
the loss always see a batch of one example, directly or under ``vmap``, which can neither mix examples nor store one in
the module. The module is restored before every call.

An example is dropped if its gradient norm is not finite, because no scaling can bound it, or if the model or the loss
raises on it, because an abort would reveal it.

Source: Goodfellow, "Efficient Per-Example Gradient Computations", 2015 (arXiv 1510.01799), for dense layers; Rochette,
Manoel and Tramel, "Efficient Per-Example Gradient Computations in Convolutional Neural Networks", 2019
(arXiv 1912.06015), for convolutions.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, final

import torch
import torch.nn.functional as F
from torch import nn
from torch.func import functional_call, grad, vmap
from torch.nn.grad import conv1d_weight, conv2d_weight, conv3d_weight

from hansa.client.torch_internals import CAN_SEE_HOOKS, list_gradient_hooks
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.losses.per_example import make_example_loss
from hansa.learners.torch.losses.probing import Function
from hansa.learners.torch.model.device import allow_rnn_backward, move_for_float64
from hansa.learners.torch.model.fx_graph import trace
from hansa.learners.torch.model.loading import find_hook
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training import global_rng

_CONV_WEIGHT_GRADS: Final[dict[int, Callable[..., torch.Tensor]]] = {
    3: conv1d_weight,
    4: conv2d_weight,
    5: conv3d_weight,
}
"""The weight gradient of a convolution, by the number of its input's axes."""

_MAX_GRADIENT_ELEMENTS: Final = 4_000_000
"""The maximum number of per-sample gradient elements held at once; more miss the CPU cache and triple the time."""


class LayerGradients(NamedTuple):
    """A layer's per-sample gradients, which need not be materialized.

    Args:
        squared_norms: each example's squared gradient norm, shape (n,).
        weighted_sums: maps each example's clip factor to the weighted sum of the gradients of each parameter.
    """

    squared_norms: torch.Tensor
    weighted_sums: Callable[[torch.Tensor], list[torch.Tensor]]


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
        clip_and_sum: maps (module, per-example loss, features, targets, clip norm) to the sum of the clipped gradients.
        microbatch_size: the most examples that it takes at once.
    """

    clip_and_sum: Callable[[CachedModule, Function, torch.Tensor, torch.Tensor, float], torch.Tensor]
    microbatch_size: int

    def __call__(self, objective: Objective, x: torch.Tensor, y: torch.Tensor, bound: float) -> torch.Tensor:
        """Return the sum of the clipped gradients of a microbatch, shape (trainable parameters,)."""
        objective.restore()
        example_loss = make_example_loss(objective.loss, objective.output_shape)
        # The forward pass may modify its input in place, and a failed microbatch is run again.
        with allow_rnn_backward(objective.cached.module, objective.cached.device):
            return self.clip_and_sum(objective.cached, example_loss, x.clone(), y.clone(), bound)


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
    return _clip_rows([part.to_dense().reshape(1, -1) for part in gradients], bound)


LOOP: Final = Method(_clip_by_loop, 1)


def make_vmap_method(cached: CachedModule) -> Method | None:
    """Return the method that materializes per-sample gradients with ``vmap``; None if it would skip a gradient hook."""
    if not CAN_SEE_HOOKS or any(map(list_gradient_hooks, cached.trained)):
        return None
    return Method(_clip_by_vmap, _microbatch_size(cached.trained_size))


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

    return _clip_rows([part.reshape(len(x), -1) for part in gradients], bound)


def _clip_rows(parts: Sequence[torch.Tensor], bound: float) -> torch.Tensor:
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

    # A linear layer on a single vector is the only one whose per-sample gradients are not materialized.
    materialized_size = 0
    for layer, shape in shapes.items():
        has_several_vectors = shape.numel() > shape[-1]
        if type(layer) is not nn.Linear or has_several_vectors:
            materialized_size += sum(parameter.numel() for parameter in layer.parameters())

    return Method(partial(_clip_by_layers, shapes), _microbatch_size(materialized_size))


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
        layer_gradients.append(_RULES[type(layer)](layer, activation, grad_output))

    # An example without a finite norm is removed, since even the factor 0 would leave its NaN in the sums.
    squared_norms = torch.stack([gradients.squared_norms for gradients in layer_gradients]).sum(0)
    finite = squared_norms.to(cached.device, cached.dtype).isfinite()
    if not finite.any():
        return cached.trained[0].new_zeros(cached.trained_size)
    if not finite.all():
        return _clip_layer_gradients(
            cached, layers, [part[finite] for part in activations], [part[finite] for part in grad_outputs], bound
        )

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


def _microbatch_size(size: int) -> int:
    """Return the number of examples whose gradients, of ``size`` elements each, fit in the cache."""
    return max(1, _MAX_GRADIENT_ELEMENTS // max(size, 1))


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
            if not _has_rule(module) or calls[name] != 1:
                return None
            layers.append(module)

    # The lists differ if two layers share a parameter, or a layer has a frozen one.
    owned_ids = [id(parameter) for layer in layers for parameter in layer.parameters()]
    return layers if sorted(owned_ids) == sorted(map(id, cached.trained)) else None


def _has_rule(layer: nn.Module) -> bool:
    """Return whether ``_RULES`` covers a layer. A convolution must pad with zeros, by a number and not by a name."""
    pads_with_zeros = str(getattr(layer, "padding_mode", "zeros")) == "zeros"
    has_named_padding = isinstance(getattr(layer, "padding", 0), str)
    return type(layer) in _RULES and pads_with_zeros and not has_named_padding


def _dense(layer: nn.Linear, activation: torch.Tensor, grad_output: torch.Tensor) -> LayerGradients:
    """Compute a linear layer's per-sample gradients; for one vector per example, without materializing them."""
    has_bias = layer.bias is not None
    if activation.ndim > 2:  # an example has several positions, and its gradient is the sum over them
        activation = activation.flatten(1, -2)
        grad_output = grad_output.flatten(1, -2)
        gradients = [grad_output.transpose(1, 2) @ activation]
        if has_bias:
            gradients.append(grad_output.sum(1))
        return _from_per_sample_gradients(gradients)

    def weighted_sums(factors: torch.Tensor) -> list[torch.Tensor]:
        scaled = grad_output * factors[:, None]
        sums = [scaled.t() @ activation]
        if has_bias:
            sums.append(scaled.sum(0))
        return sums

    # The norm of an outer product is the product of the norms. A bias is a weight whose input is always 1.
    squared_input_norms = _squared_norms(activation) + (1 if has_bias else 0)
    return LayerGradients(_squared_norms(grad_output) * squared_input_norms, weighted_sums)


def _convolution(
    layer: nn.Conv1d | nn.Conv2d | nn.Conv3d, activation: torch.Tensor, grad_output: torch.Tensor
) -> LayerGradients:
    """Compute a convolution's per-sample gradients as those of one grouped convolution, with a group per example."""
    weight = layer.weight
    count = len(activation)
    weight_grads = _CONV_WEIGHT_GRADS[activation.ndim](
        activation.flatten(0, 1)[None],
        (count * len(weight), *weight.shape[1:]),
        grad_output.flatten(0, 1)[None],
        stride=layer.stride,
        padding=layer.padding,
        dilation=layer.dilation,
        groups=count * layer.groups,
    )

    gradients = [weight_grads.view(count, *weight.shape)]
    if layer.bias is not None:
        gradients.append(grad_output.flatten(2).sum(2))
    return _from_per_sample_gradients(gradients)


def _group_norm(layer: nn.GroupNorm, activation: torch.Tensor, grad_output: torch.Tensor) -> LayerGradients:
    normalized = F.group_norm(activation, layer.num_groups, eps=layer.eps)
    weight_grads = (normalized * grad_output).flatten(2).sum(2)
    bias_grads = grad_output.flatten(2).sum(2)
    return _from_per_sample_gradients([weight_grads, bias_grads])


def _layer_norm(layer: nn.LayerNorm, activation: torch.Tensor, grad_output: torch.Tensor) -> LayerGradients:
    normalized = F.layer_norm(activation, layer.normalized_shape, eps=layer.eps)
    rows = (len(activation), -1, *layer.normalized_shape)
    gradients = [(normalized * grad_output).reshape(rows).sum(1), grad_output.reshape(rows).sum(1)]
    n_parameters = len(list(layer.parameters()))  # the bias is optional
    return _from_per_sample_gradients(gradients[:n_parameters])


def _squared_norms(rows: torch.Tensor) -> torch.Tensor:
    """Return each row's squared norm in float64: in float32, a tiny gradient would underflow against a huge input."""
    norms: torch.Tensor = torch.linalg.vector_norm(move_for_float64(rows), dim=1, dtype=torch.float64)
    return norms.square()


def _from_per_sample_gradients(gradients: list[torch.Tensor]) -> LayerGradients:
    """Return a layer's :class:`LayerGradients` from its materialized per-sample gradients, each of shape (n, ...)."""
    squared_norms = torch.stack([_squared_norms(part.flatten(1)) for part in gradients]).sum(0)
    return LayerGradients(squared_norms, lambda factors: [factors @ part.flatten(1) for part in gradients])


_RULES: Final[dict[type, Callable[[Any, torch.Tensor, torch.Tensor], LayerGradients]]] = {
    nn.Linear: _dense,
    nn.Conv1d: _convolution,
    nn.Conv2d: _convolution,
    nn.Conv3d: _convolution,
    nn.GroupNorm: _group_norm,
    nn.LayerNorm: _layer_norm,
}
"""For each type of layer, the function from the layer, its inputs and its output gradients to its per-sample gradients."""
