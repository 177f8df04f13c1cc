"""ATen operators expressed through simpler ones, where PyTorch has no such decomposition or none that suits ONNX.

A decomposition takes the operator's arguments, in the order of its schema and with the defaults filled in.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

import torch
import torch.nn.functional as F
from torch import Tensor

from hansa.fleet.device_graphs.pytorch.operators import per_axis

Decomposition: TypeAlias = Callable[..., Any]

DECOMPOSITIONS: Final[dict[str, Decomposition]] = {
    "rsqrt": lambda x: x.sqrt().reciprocal(),
    "log1p": lambda x: (1 + x).log(),
    "expm1": lambda x: x.exp() - 1,
    "log2": lambda x: x.log() / math.log(2),
    "log10": lambda x: x.log() / math.log(10),
    "exp2": lambda x: 2.0**x,
    "erfc": lambda x: 1 - x.erf(),
    "trunc": lambda x: x.div(1, rounding_mode="trunc"),
    "floor_divide": lambda left, right: torch.div(left, right, rounding_mode="floor"),
    "fmod": lambda left, right: left - right * torch.div(left, right, rounding_mode="trunc"),
    "isnan": lambda x: x != x,  # noqa: PLR0124 - only NaN differs from itself
    "rsub": lambda x, other, alpha: -(x * alpha) + other,
    "any": lambda x, dim=None, keepdim=False: (x != 0).sum(dim, keepdim) > 0,
    "all": lambda x, dim=None, keepdim=False: (x == 0).sum(dim, keepdim) == 0,
    "max.dim": lambda x, dim, keepdim: (x.amax(dim, keepdim), x.argmax(dim, keepdim)),
    "min.dim": lambda x, dim, keepdim: (x.amin(dim, keepdim), x.argmin(dim, keepdim)),
    "sort.default": lambda x, dim, descending: x.topk(x.shape[dim], dim, largest=descending),
    "sort.stable": lambda x, _stable, dim, descending: x.topk(x.shape[dim], dim, largest=descending),
    "threshold_backward": lambda grad, x, threshold: grad.masked_fill(x <= threshold, 0),
    "hardshrink_backward": lambda grad, x, threshold: grad.masked_fill(x.abs() <= threshold, 0),
    "softshrink_backward": lambda grad, x, threshold: grad.masked_fill(x.abs() <= threshold, 0),
    "sigmoid_backward": lambda grad, output: grad * (output * (1 - output)),
    "tanh_backward": lambda grad, output: grad * (1 - output * output),
    "tril": lambda x, diagonal: x.masked_fill(~x.new_ones(x.shape[-2:], dtype=torch.bool).tril(diagonal), 0),
    "triu": lambda x, diagonal: x.masked_fill(~x.new_ones(x.shape[-2:], dtype=torch.bool).triu(diagonal), 0),
}
"""The decompositions, by the operator's name with or without its overload."""


def _decomposes(*names: str) -> Callable[[Decomposition], Decomposition]:
    def register(decomposition: Decomposition) -> Decomposition:
        DECOMPOSITIONS.update(dict.fromkeys(names, decomposition))
        return decomposition

    return register


@_decomposes("clamp")
def _clamp(x: Tensor, low: Any, high: Any) -> Tensor:
    if low is not None:
        x = x.clamp_min(low)
    return x if high is None else x.clamp_max(high)


@_decomposes("var_mean.correction")
def _compute_moments(
    x: Tensor, dim: list[int] | None, correction: float | None, keepdim: bool
) -> tuple[Tensor, Tensor]:
    mean = x.mean(dim, keepdim=True)
    deviations = x - mean
    degrees_of_freedom = x.numel() // mean.numel() - (1 if correction is None else correction)
    variance = (deviations * deviations).sum(dim, keepdim) / degrees_of_freedom
    return variance, mean.reshape(variance.shape)


@_decomposes("var.correction")
def _compute_variance(*arguments: Any) -> Tensor:
    variance, _ = _compute_moments(*arguments)
    return variance


@_decomposes("_trilinear")
def _multiply_three(*arguments: Any) -> Tensor:
    """Return the sum of products behind ``nn.Bilinear``. Each factor gets new axes first."""
    factors = arguments[:3]
    new_axes = arguments[3:6]
    summed_axes = arguments[6]

    product = torch.ones(())
    for factor, axes in zip(factors, new_axes, strict=True):
        for axis in sorted(axes):
            factor = factor.unsqueeze(axis)
        product = product * factor
    return product.sum(summed_axes)


@_decomposes("_weight_norm_interface_backward")
def _backpropagate_weight_norm(grad: Tensor, v: Tensor, g: Tensor, norms: Tensor, dim: int) -> tuple[Tensor, Tensor]:
    """Return the gradients of w = g v / ||v|| with respect to v and g (Salimans and Kingma, NeurIPS 2016, equation 3)."""
    directions = v / norms
    grad_g = (grad * directions).sum([axis for axis in range(v.ndim) if axis != dim], keepdim=True)
    return g / norms * (grad - directions * grad_g), grad_g


# Slices and indices


@_decomposes("flip")
def _flip(x: Tensor, dims: Sequence[int]) -> Tensor:
    for dim in dims:
        x = x.index_select(dim, torch.arange(x.shape[dim] - 1, -1, -1))
    return x


@_decomposes("repeat")
def _repeat(x: Tensor, repeats: Sequence[int]) -> Tensor:
    x = x.reshape((1,) * (len(repeats) - x.ndim) + x.shape)
    for dim, count in enumerate(repeats):
        x = x.unsqueeze(dim).expand(*x.shape[:dim], count, *x.shape[dim:]).flatten(dim, dim + 1)
    return x


@_decomposes("slice_backward")
def _backpropagate_slice(grad: Tensor, shape: Sequence[int], dim: int, start: int, end: int, step: int) -> Tensor:
    dim %= len(shape)
    kept = range(shape[dim])[start:end:step]
    if step > 1:
        return grad.new_zeros(shape).index_add(dim, torch.tensor(kept), grad)
    return F.pad(grad, [0, 0] * (len(shape) - 1 - dim) + [kept.start, shape[dim] - kept.stop])


@_decomposes("select_backward")
def _backpropagate_select(grad: Tensor, shape: Sequence[int], dim: int, index: int) -> Tensor:
    index %= shape[dim]
    return _backpropagate_slice(grad.unsqueeze(dim), shape, dim, index, index + 1, 1)


def _scatter_into(view: Callable[..., Tensor], x: Tensor, source: Tensor, *arguments: Any) -> Tensor:
    result = x.clone()
    view(result, *arguments).copy_(source)
    return result


for _name in ("slice", "select", "diagonal"):
    DECOMPOSITIONS[f"{_name}_scatter"] = partial(_scatter_into, getattr(torch.ops.aten, _name))


def _locate_indexed(x: Tensor, indices: Sequence[Tensor | None]) -> tuple[list[int], Tensor, int]:
    """Reduce advanced indexing to the choice of rows from a matrix.

    Returns:
        The axes that are indexed; the position of each chosen element in those axes, flattened; and the axis of the result
        at which the positions' shape begins, which by NumPy's rule is 0 unless the indexed axes are adjacent.
    """
    by_axis: list[Tensor | None] = []
    for index in indices:
        is_mask = index is not None and index.dtype == torch.bool
        by_axis += index.nonzero().unbind(1) if index is not None and is_mask else [index]

    axes = []
    positions = torch.tensor(0)
    for axis, index in enumerate(by_axis):
        if index is not None:
            axes.append(axis)
            positions = positions * x.shape[axis] + torch.where(index < 0, index + x.shape[axis], index).long()

    are_adjacent = axes[-1] - axes[0] + 1 == len(axes)
    return axes, positions, axes[0] if are_adjacent else 0


@_decomposes("index.Tensor", "_unsafe_index")
def _index(x: Tensor, indices: Sequence[Tensor | None]) -> Tensor:
    axes, positions, first = _locate_indexed(x, indices)
    rows = x.movedim(axes, list(range(len(axes)))).flatten(0, len(axes) - 1)
    chosen = rows.index_select(0, positions.flatten()).reshape((*positions.shape, *rows.shape[1:]))
    return chosen.movedim(list(range(positions.ndim)), list(range(first, first + positions.ndim)))


@_decomposes("index_put", "_unsafe_index_put", "_index_put_impl")
def _put(
    x: Tensor, indices: Sequence[Tensor | None], values: Tensor, accumulate: bool, _unsafe: bool = False
) -> Tensor:
    # `x[mask] = number` needs no count of the mask's elements, so the mask may depend on the data.
    *skipped, mask = indices
    if (
        mask is not None
        and mask.dtype == torch.bool
        and values.numel() == 1
        and all(index is None for index in skipped)
    ):
        mask = mask.reshape(mask.shape + (1,) * (x.ndim - len(skipped) - mask.ndim))
        value = values.reshape(())
        return torch.where(mask, x + value if accumulate else value, x)

    axes, positions, first = _locate_indexed(x, indices)
    leading = list(range(len(axes)))
    moved = x.movedim(axes, leading)
    rest = moved.shape[len(axes) :]

    values = values.broadcast_to((*rest[:first], *positions.shape, *rest[first:]))
    values = values.movedim(list(range(first, first + positions.ndim)), list(range(positions.ndim)))
    updates = values.reshape(positions.numel(), -1)

    scatter = torch.scatter_add if accumulate else torch.scatter
    rows = scatter(moved.reshape(-1, math.prod(rest)), 0, positions.reshape(-1, 1).expand(updates.shape), updates)
    return rows.reshape(moved.shape).movedim(leading, axes)


# Convolution


@_decomposes("convolution_backward")
def _backpropagate_convolution(
    grad: Tensor,
    x: Tensor,
    weight: Tensor,
    _bias_shape: object,
    stride: Sequence[int],
    padding: Sequence[int],
    dilation: Sequence[int],
    transposed: bool,
    _output_padding: object,
    groups: int,
    is_needed: Sequence[bool],
) -> tuple[Tensor | None, ...]:
    """Return the gradients with respect to the input, the weight and the bias, each as a convolution or a sum.

    See Dumoulin and Visin, "A guide to convolution arithmetic for deep learning", 2016, section 4.
    """
    n_axes = x.ndim - 2
    stride, padding, dilation = (per_axis(setting, n_axes) for setting in (stride, padding, dilation))
    kernel = weight.shape[2:]
    no_padding = [0] * n_axes

    grad_x = None
    if is_needed[0] and transposed:
        grad_x = torch.convolution(grad, weight, None, stride, padding, dilation, False, no_padding, groups)
        grad_x = _crop(grad_x, x.shape[2:])
    elif is_needed[0]:
        # With a stride, the last window may end before the input does.
        settings = zip(x.shape[2:], kernel, stride, padding, dilation, strict=True)
        remainders = [(length + 2 * pad - gap * (size - 1) - 1) % step for length, size, step, pad, gap in settings]
        grad_x = torch.convolution(grad, weight, None, stride, padding, dilation, True, remainders, groups)

    grad_weight = None
    if is_needed[1]:
        # The sum over examples becomes a convolution's sum over channels, in which stride and dilation change places.
        image, window = (grad, x) if transposed else (x, grad)
        image = torch.unflatten(image, 1, (groups, -1)).transpose(0, 2).flatten(1, 2)
        products = torch.convolution(
            image, window.transpose(0, 1), None, dilation, padding, stride, False, no_padding, groups
        )
        grad_weight = _crop(products, kernel).transpose(0, 1)

    grad_bias = grad.sum([0, *range(2, grad.ndim)]) if is_needed[2] else None
    return grad_x, grad_weight, grad_bias


def _crop(x: Tensor, plane: Sequence[int]) -> Tensor:
    for axis, length in enumerate(plane, start=2):
        x = x.narrow(axis, 0, length)
    return x


# Max pooling


def _backpropagate_maximum(n_axes: int, grad: Tensor, x: Tensor, *arguments: Any) -> Tensor:
    positions = arguments[-1].flatten(-n_axes)
    planes = torch.zeros_like(x).flatten(-n_axes)
    return planes.scatter_add(-1, positions, grad.flatten(-n_axes)).reshape(x.shape)


def _pool_adaptive_maximum(x: Tensor, output_plane: Sequence[int]) -> tuple[Tensor, Tensor]:
    """Reduce one axis after the other, from the last, so that the first of equal maxima wins as in PyTorch."""
    plane = x.shape[-len(output_plane) :]
    positions = torch.arange(math.prod(plane)).reshape(plane).expand(x.shape)

    for axis in range(-1, -len(output_plane) - 1, -1):
        length, count = x.shape[axis], output_plane[axis]
        starts = torch.arange(count) * length // count
        stops = (torch.arange(1, count + 1) * length + count - 1) // count

        # A shorter window repeats its last element.
        windows = torch.minimum(starts[:, None] + torch.arange(int((stops - starts).max())), stops[:, None] - 1)
        x, best = x.movedim(axis, -1)[..., windows].max(-1)
        positions = positions.movedim(axis, -1).gather(-1, starts + best).movedim(-1, axis)
        x = x.movedim(-1, axis)

    return x, positions


# Separable linear operators: average pooling, interpolation and padding.
#
# Such an operator multiplies each spatial axis by a matrix, and its backward pass by the transposes. PyTorch's
# one-dimensional operator gives the matrix when it is applied to the identity, so every option means what it means there.

_AxisOperator: TypeAlias = Callable[..., Tensor]
"""Takes signals of shape (n, 1, length), the number of spatial axes, an axis among them, and the ATen operator's settings."""


def _average(signals: Tensor, n_axes: int, axis: int, *settings: Any) -> Tensor:
    kernel, stride, padding, ceil_mode, count_include_pad, divisor = settings
    size, step, pad = (per_axis(setting, n_axes)[axis] for setting in (kernel, stride or kernel, padding))
    means = F.avg_pool1d(signals, size, step, pad, ceil_mode, count_include_pad)
    if divisor is None:
        return means
    return (means > 0) / (divisor if axis == 0 else 1)


def _average_adaptively(signals: Tensor, _n_axes: int, axis: int, output_plane: Sequence[int]) -> Tensor:
    return F.adaptive_avg_pool1d(signals, output_plane[axis])


def _interpolate(name: str, signals: Tensor, n_axes: int, axis: int, output_plane: Sequence[int], *rest: Any) -> Tensor:
    options, scales = rest[:-n_axes], rest[-n_axes:]
    interpolated: Tensor = getattr(torch.ops.aten, name).default(signals, [output_plane[axis]], *options, scales[axis])
    return interpolated


def _extend(mode: str, signals: Tensor, n_axes: int, axis: int, padding: Sequence[int]) -> Tensor:
    first = 2 * (n_axes - 1 - axis)
    return F.pad(signals, padding[first : first + 2], mode)


def _list_matrices(operator: _AxisOperator, plane: Sequence[int], settings: Sequence[Any]) -> list[Tensor]:
    """Return the matrix of each axis, of shape (input length, output length)."""
    return [
        operator(torch.eye(length)[:, None], len(plane), axis, *settings)[:, 0] for axis, length in enumerate(plane)
    ]


def _multiply_axes(x: Tensor, matrices: Sequence[Tensor]) -> Tensor:
    for axis, matrix in enumerate(matrices, start=-len(matrices)):
        if matrix.shape != (1, 1) or matrix.item() != 1:
            x = (x.movedim(axis, -1) @ matrix.to(x.dtype)).movedim(-1, axis)
    return x


def _apply_separable(operator: _AxisOperator, n_axes: int, x: Tensor, *settings: Any) -> Tensor:
    return _multiply_axes(x, _list_matrices(operator, x.shape[-n_axes:], settings))


def _backpropagate_separable(operator: _AxisOperator, n_axes: int, grad: Tensor, x: Tensor, *settings: Any) -> Tensor:
    matrices = _list_matrices(operator, x.shape[-n_axes:], settings)
    return _multiply_axes(grad, [matrix.T for matrix in matrices])


def _backpropagate_adaptive_average(n_axes: int, grad: Tensor, x: Tensor) -> Tensor:
    return _backpropagate_separable(_average_adaptively, n_axes, grad, x, grad.shape[-n_axes:])


def _backpropagate_interpolation(
    operator: _AxisOperator, grad: Tensor, output_plane: Sequence[int], input_shape: Sequence[int], *rest: Any
) -> Tensor:
    return _backpropagate_separable(operator, len(output_plane), grad, torch.empty(input_shape), output_plane, *rest)


def _register_spatial_operators(n_axes: int, linear_name: str) -> None:
    suffix = f"{n_axes}d"
    DECOMPOSITIONS[f"max_pool{suffix}_with_indices_backward"] = partial(_backpropagate_maximum, n_axes)
    DECOMPOSITIONS[f"adaptive_max_pool{suffix}"] = _pool_adaptive_maximum
    DECOMPOSITIONS[f"adaptive_max_pool{suffix}_backward"] = partial(_backpropagate_maximum, n_axes)
    DECOMPOSITIONS[f"_adaptive_avg_pool{suffix}"] = partial(_apply_separable, _average_adaptively, n_axes)
    DECOMPOSITIONS[f"_adaptive_avg_pool{suffix}_backward"] = partial(_backpropagate_adaptive_average, n_axes)

    operators: dict[str, _AxisOperator] = {
        "avg_pool": _average,
        "reflection_pad": partial(_extend, "reflect"),
        "replication_pad": partial(_extend, "replicate"),
    }
    for name, operator in operators.items():
        DECOMPOSITIONS[f"{name}{suffix}"] = partial(_apply_separable, operator, n_axes)
        DECOMPOSITIONS[f"{name}{suffix}_backward"] = partial(_backpropagate_separable, operator, n_axes)

    interpolations = {
        "upsample_nearest": "upsample_nearest1d",
        "_upsample_nearest_exact": "_upsample_nearest_exact1d",
        f"upsample_{linear_name}": "upsample_linear1d",
    }
    for name, axis_name in interpolations.items():
        operator = partial(_interpolate, axis_name)
        DECOMPOSITIONS[f"{name}{suffix}"] = partial(_apply_separable, operator, n_axes)
        DECOMPOSITIONS[f"{name}{suffix}_backward"] = partial(_backpropagate_interpolation, operator)


_register_spatial_operators(1, "linear")
_register_spatial_operators(2, "bilinear")
_register_spatial_operators(3, "trilinear")
