"""The per-sample gradients of single layers, from their inputs and the gradients of their outputs.

A linear layer's gradient for one example is G^T A, where A and G have a row for each of the T positions at which it is
applied. A convolution is such a layer on its input's patches. If T is small, the gradient need not be materialized
(ghost clipping), because

    |G^T A|^2 = sum((A A^T) * (G G^T))

Source: Goodfellow, "Efficient Per-Example Gradient Computations", 2015 (arXiv 1510.01799), for T = 1; Rochette, Manoel
and Tramel, "Efficient Per-Example Gradient Computations in Convolutional Neural Networks", 2019 (arXiv 1912.06015), for
materialized convolutions; Bu, Mao and Xu, "Scalable and Efficient Training of Large Convolutional Neural Networks with
Differential Privacy", NeurIPS 2022, for the choice by layer. Unlike there, the choice counts the elements of A and G,
and the norms are computed in float64, since their terms can cancel.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.grad import conv1d_weight, conv2d_weight, conv3d_weight

from hansa.learners.torch.model.device import move_for_float64

type Convolution = nn.Conv1d | nn.Conv2d | nn.Conv3d

_CONV_WEIGHT_GRADS: Final[dict[int, Callable[..., torch.Tensor]]] = {
    3: conv1d_weight,
    4: conv2d_weight,
    5: conv3d_weight,
}
"""The weight gradient of a convolution, by the number of its input's axes."""


class LayerGradients(NamedTuple):
    """A layer's per-sample gradients, which need not be materialized.

    Args:
        squared_norms: each example's squared gradient norm, shape (n,).
        weighted_sums: maps each example's clip factor to the weighted sum of the gradients of each parameter.
    """

    squared_norms: torch.Tensor
    weighted_sums: Callable[[torch.Tensor], list[torch.Tensor]]


def compute_layer_gradients(layer: nn.Module, activation: torch.Tensor, grad_output: torch.Tensor) -> LayerGradients:
    """Return a layer's per-sample gradients, given its inputs and output gradients of shape (n, ...)."""
    return _RULES[type(layer)](layer, activation, grad_output)


def has_rule(layer: nn.Module) -> bool:
    """Return whether :func:`compute_layer_gradients` covers a layer. A convolution must pad with zeros, by a number and not by a name."""
    pads_with_zeros = str(getattr(layer, "padding_mode", "zeros")) == "zeros"
    has_named_padding = isinstance(getattr(layer, "padding", 0), str)
    return type(layer) in _RULES and pads_with_zeros and not has_named_padding


def count_held_elements(layer: nn.Module, output_elements: int) -> int:
    """Return the elements that a layer's rule holds for each example, beside its input and its output."""
    n_parameters = sum(parameter.numel() for parameter in layer.parameters())
    if not isinstance(layer, nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d):
        return n_parameters

    positions = output_elements // len(layer.weight)
    if positions == 1 and isinstance(layer, nn.Linear):
        return 0
    if _suits_ghost(layer, positions):
        return _count_ghost_elements(layer.weight, positions)
    if isinstance(layer, nn.Linear) or not _uses_patches(layer, positions):
        return n_parameters
    return n_parameters + positions * layer.weight[0].numel()


def _count_ghost_elements(weight: torch.Tensor, positions: int) -> int:
    """Return the size of A and G in float64, counted in elements of float32."""
    return 2 * positions * (len(weight) + weight[0].numel())


def _suits_ghost(layer: nn.Linear | Convolution, positions: int) -> bool:
    """Return whether ghost clipping needs less memory than the layer's per-sample gradients."""
    has_groups = getattr(layer, "groups", 1) > 1
    return not has_groups and _count_ghost_elements(layer.weight, positions) < layer.weight.numel()


def _uses_patches(layer: Convolution, positions: int) -> bool:
    """Return whether a convolution is treated as a linear layer. Otherwise, each example is a group of a grouped one."""
    return _suits_ghost(layer, positions) or (not layer.weight.is_cpu and layer.groups == 1)


def _dense(layer: nn.Linear, activation: torch.Tensor, grad_output: torch.Tensor) -> LayerGradients:
    """Compute a linear layer's per-sample gradients; for one vector per example, without materializing them."""
    has_bias = layer.bias is not None
    if activation.ndim > 2:  # an example has several positions, and its gradient is the sum over them
        return _dense_over_positions(layer, activation.flatten(1, -2), grad_output.flatten(1, -2))

    def weighted_sums(factors: torch.Tensor) -> list[torch.Tensor]:
        scaled = grad_output * factors[:, None]
        sums = [scaled.t() @ activation]
        if has_bias:
            sums.append(scaled.sum(0))
        return sums

    # The norm of an outer product is the product of the norms. A bias is a weight whose input is always 1.
    squared_input_norms = _squared_norms(activation) + (1 if has_bias else 0)
    return LayerGradients(_squared_norms(grad_output) * squared_input_norms, weighted_sums)


def _dense_over_positions(
    layer: nn.Linear | Convolution, activation: torch.Tensor, grad_output: torch.Tensor
) -> LayerGradients:
    """Compute the per-sample gradients G^T A, given A and G of shapes (n, T, inputs) and (n, T, outputs)."""
    bias_gradients = [] if layer.bias is None else [grad_output.sum(1)]
    if not _suits_ghost(layer, activation.shape[1]):
        return _from_per_sample_gradients([grad_output.mT @ activation, *bias_gradients])

    wide_activation = move_for_float64(activation).double()
    wide_grad_output = move_for_float64(grad_output).double()
    products = (wide_activation @ wide_activation.mT) * (wide_grad_output @ wide_grad_output.mT)

    # The gradient is a sum of one term for each position. If huge terms cancel, their rounding error could exceed the clip
    # norm. Adding eps * T * sum(|term|^2) limits the clipped terms to 1 / sqrt(eps) clip norms, and so that error to sqrt(eps).
    squared_terms = activation.shape[1] * products.diagonal(dim1=1, dim2=2).sum(1)
    squared_norms = products.sum((1, 2)) + torch.finfo(activation.dtype).eps * squared_terms
    for gradients in bias_gradients:
        squared_norms += _squared_norms(gradients)

    def weighted_sums(factors: torch.Tensor) -> list[torch.Tensor]:
        scaled = (grad_output * factors[:, None, None]).flatten(0, 1)
        inputs = activation.flatten(0, 1)
        if (
            inputs.is_cuda and torch.backends.cuda.matmul.fp32_precision == "tf32"
        ):  # it would round by far more than eps
            weight_sum = (scaled.double().T @ inputs.double()).to(inputs.dtype)
        else:
            weight_sum = scaled.T @ inputs

        return [weight_sum, *(factors @ gradients for gradients in bias_gradients)]

    return LayerGradients(squared_norms, weighted_sums)


def _convolution(layer: Convolution, activation: torch.Tensor, grad_output: torch.Tensor) -> LayerGradients:
    """Compute a convolution's per-sample gradients from its patches, or by a grouped convolution."""
    positions = grad_output.shape[2:].numel()
    if _uses_patches(layer, positions):
        return _dense_over_positions(layer, _extract_patches(layer, activation), grad_output.flatten(2).mT)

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


def _extract_patches(layer: Convolution, activation: torch.Tensor) -> torch.Tensor:
    """Return the inputs that the kernel covers at each position, shape (n, positions, channels * kernel elements)."""
    n_axes = activation.ndim - 2
    assert not isinstance(layer.padding, str), "has_rule excludes named padding"
    padding = [width for width in reversed(layer.padding) for _ in range(2)]  # both sides, from the last axis on
    windows = F.pad(activation, padding) if any(padding) else activation

    # Each step replaces a spatial axis by the positions along it, and appends the kernel's axis.
    for axis, (kernel, stride, dilation) in enumerate(
        zip(layer.kernel_size, layer.stride, layer.dilation, strict=True)
    ):
        windows = windows.unfold(2 + axis, dilation * (kernel - 1) + 1, stride)[..., ::dilation]

    return windows.movedim(1, 1 + n_axes).flatten(1, n_axes).flatten(2)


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
