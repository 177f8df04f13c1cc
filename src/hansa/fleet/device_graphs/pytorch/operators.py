"""The ATen operators that have a direct counterpart in ONNX.

A rule takes a :class:`Call` and the operator's arguments, in the order of its schema and with the defaults filled in. It
returns the value of each result. One rule serves all overloads of a name, such as ``add.Tensor`` and ``add.Scalar``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, final

import torch
from torch import Tensor

from hansa.fleet.device_graphs.builder import GraphBuilder
from hansa.fleet.device_graphs.pytorch.memory import Memory, name_dtype

Operand: TypeAlias = Tensor | float
Rule: TypeAlias = Callable[..., str | Sequence[str]]
R = TypeVar("R", bound=Rule)

RULES: Final[dict[str, Rule]] = {}
"""The rules, by the operator's name with or without its overload."""


@final
@dataclass(frozen=True)
class Call:
    """One call of an operator, whose first ``result`` PyTorch has computed already."""

    graph: GraphBuilder
    memory: Memory
    result: Tensor

    @property
    def dtype(self) -> str:
        """The result's dtype in the graph."""
        return name_dtype(self.result.dtype)

    def read(self, operand: Operand, dtype: str | None = None) -> str:
        """Return the value of a tensor or number in ``dtype``; by default in the result's, as in PyTorch's type promotion."""
        dtype = dtype or self.dtype
        if not isinstance(operand, Tensor):
            return self.graph.constant(operand, dtype)

        value = self.memory.read(operand)
        return value if name_dtype(operand.dtype) == dtype else self.graph.cast(value, dtype)

    def apply(self, operator: str, *operands: Operand, **attributes: Any) -> str:
        """Apply an ONNX operator in the result's dtype. ONNX has no arithmetic on booleans, so those pass as integers."""
        dtype = "int64" if self.dtype == "bool" else self.dtype
        value = self.graph.add(operator, *(self.read(operand, dtype) for operand in operands), **attributes)
        return value if dtype == self.dtype else self.graph.cast(value, self.dtype)

    def read_indices(self, indices: Tensor, size: int) -> str:
        """Return indices into an axis of ``size`` elements, for an operator that allows no negative ones."""
        value = self.read(indices, "int64")
        return self.graph.reject_negative(value, size) if self.memory.is_tracked(indices) else value


def _translates(*names: str) -> Callable[[R], R]:
    def register(rule: R) -> R:
        RULES.update(dict.fromkeys(names, rule))
        return rule

    return register


# Elementwise operators


def _apply(operator: str, call: Call, *operands: Operand) -> str:
    return call.apply(operator, *operands)


def _compare(operator: str, call: Call, left: Tensor, right: Operand) -> str:
    dtype = "float32" if torch.result_type(left, right).is_floating_point else "int64"
    return call.graph.add(operator, call.read(left, dtype), call.read(right, dtype))


def _apply_logical(operator: str, call: Call, *operands: Operand) -> str:
    if call.dtype != "bool":
        return call.apply(f"Bitwise{operator}", *operands)
    return call.graph.add(operator, *(call.read(operand) for operand in operands))


for _name in ("abs", "neg", "exp", "log", "sqrt", "reciprocal", "sin", "cos", "tan", "tanh", "erf", "sign", "relu"):
    RULES[_name] = partial(_apply, _name.capitalize())
for _name in ("asin", "acos", "atan", "sinh", "cosh", "asinh", "acosh", "atanh", "mul", "pow"):
    RULES[_name] = partial(_apply, _name.capitalize())
for _name, _operator in {
    "sgn": "Sign",
    "maximum": "Max",
    "minimum": "Min",
    "clamp_min": "Max",
    "clamp_max": "Min",
}.items():
    RULES[_name] = partial(_apply, _operator)
for _name, _operator in {
    "eq": "Equal",
    "lt": "Less",
    "le": "LessOrEqual",
    "gt": "Greater",
    "ge": "GreaterOrEqual",
}.items():
    RULES[_name] = partial(_compare, _operator)
for _name in ("and", "or", "xor", "not"):
    RULES[f"logical_{_name}"] = RULES[f"bitwise_{_name}"] = partial(_apply_logical, _name.capitalize())


def _round(operator: str, call: Call, x: Tensor) -> str:
    return call.apply(operator, x) if x.is_floating_point() else call.read(x)


for _name in ("floor", "ceil", "round"):
    RULES[f"{_name}.default"] = partial(_round, _name.capitalize())


def _add_scaled(operator: str, call: Call, left: Operand, right: Operand, alpha: float) -> str:
    if alpha == 1:
        return call.apply(operator, left, right)
    return call.graph.add(operator, call.read(left), call.apply("Mul", right, alpha))


RULES["add"] = partial(_add_scaled, "Add")
RULES["sub"] = partial(_add_scaled, "Sub")


@_translates("ne")
def _differ(call: Call, left: Tensor, right: Operand) -> str:
    return call.graph.add("Not", _compare("Equal", call, left, right))


@_translates("div")
def _divide(call: Call, left: Operand, right: Operand, rounding_mode: str | None = None) -> str:
    graph = call.graph
    if call.dtype == "int64" and rounding_mode == "floor":  # ONNX rounds a quotient of integers towards zero
        multiple = graph.add("Sub", call.read(left), call.apply("Mod", left, right))
        return graph.add("Div", multiple, call.read(right))

    quotient = call.apply("Div", left, right)
    if rounding_mode is None or call.dtype == "int64":
        return quotient
    if rounding_mode == "floor":
        return graph.add("Floor", quotient)
    return graph.add("Mul", graph.add("Sign", quotient), graph.add("Floor", graph.add("Abs", quotient)))


@_translates("remainder")
def _take_remainder(call: Call, left: Operand, right: Operand) -> str:
    if call.dtype == "int64":
        return call.apply("Mod", left, right)
    multiple = call.graph.add("Mul", _divide(call, left, right, "floor"), call.read(right))
    return call.graph.add("Sub", call.read(left), multiple)


@_translates("sigmoid")
def _sigmoid(call: Call, x: Tensor) -> str:
    # ONNX Runtime's Sigmoid is an approximation that rounds small results to 0, whose logarithm a loss may take.
    graph = call.graph
    return graph.add("Reciprocal", graph.add("Add", graph.add("Exp", call.apply("Neg", x)), call.read(1)))


@_translates("where.self")
def _select(call: Call, condition: Tensor, if_true: Operand, if_false: Operand) -> str:
    dtype = "int64" if call.dtype == "bool" else call.dtype
    value = call.graph.add("Where", call.read(condition, "bool"), call.read(if_true, dtype), call.read(if_false, dtype))
    return value if dtype == call.dtype else call.graph.cast(value, call.dtype)


@_translates("masked_fill")
def _fill_masked(call: Call, x: Tensor, mask: Tensor, value: Operand) -> str:
    return _select(call, mask, value, x)


# Copies


@_translates("clone", "_to_copy", "lift_fresh_copy")
def _convert(call: Call, x: Tensor, *_options: object) -> str:
    return call.read(x)


@_translates("copy", "fill")
def _broadcast(call: Call, _destination: Tensor, source: Operand, *_options: object) -> str:
    if isinstance(source, Tensor) and source.shape == call.result.shape:
        return call.read(source)
    return call.graph.expand(call.read(source), call.result.shape)


@_translates("cat")
def _concatenate(call: Call, tensors: Sequence[Tensor], dim: int) -> str:
    return call.graph.add("Concat", *(call.read(tensor) for tensor in tensors if tensor.numel()), axis=dim)


@_translates("constant_pad_nd")
def _pad(call: Call, x: Tensor, pad: Sequence[int], value: float) -> str:
    # PyTorch lists both ends of each axis, from the last axis on. ONNX lists all beginnings, and then all ends.
    unpadded = [0] * (x.ndim - len(pad) // 2)
    pads = [*unpadded, *pad[-2::-2], *unpadded, *pad[::-2]]
    return call.graph.add("Pad", call.read(x), call.graph.integers(pads), call.read(value))


# Matrix products and reductions


RULES["mm"] = RULES["bmm"] = RULES["mv"] = RULES["dot"] = partial(_apply, "MatMul")


@_translates("addmm")
def _add_product(call: Call, bias: Tensor, left: Tensor, right: Tensor, beta: float, alpha: float) -> str:
    return call.apply("Gemm", left, right, bias, alpha=float(alpha), beta=float(beta))


def _reduce(operator: str, call: Call, x: Tensor, dim: Sequence[int] | None = None, *_options: object) -> str:
    graph = call.graph
    dtype = "int64" if call.dtype == "bool" else call.dtype
    axes = [graph.integers(dim)] if dim and x.ndim else []
    value = graph.reshape(graph.add(operator, call.read(x, dtype), *axes), call.result.shape)
    return value if dtype == call.dtype else graph.cast(value, call.dtype)


def _reduce_all(operator: str, call: Call, x: Tensor, *_options: object) -> str:
    return _reduce(operator, call, x)


for _name, _operator in {"sum.dim_IntList": "Sum", "mean.dim": "Mean", "amax": "Max", "amin": "Min"}.items():
    RULES[_name] = partial(_reduce, f"Reduce{_operator}")
for _name in ("sum", "mean", "max", "min"):
    RULES[f"{_name}.default"] = partial(_reduce_all, f"Reduce{_name.capitalize()}")


def _locate_extreme(operator: str, call: Call, x: Tensor, dim: int | None, _keepdim: bool) -> str:
    value = call.read(x, "float32" if x.is_floating_point() else "int64")
    if dim is None:
        value = call.graph.reshape(value, (-1,))
    return call.graph.reshape(call.graph.add(operator, value, axis=dim or 0), call.result.shape)


RULES["argmax"] = partial(_locate_extreme, "ArgMax")
RULES["argmin"] = partial(_locate_extreme, "ArgMin")


@_translates("topk")
def _take_top(call: Call, x: Tensor, k: int, dim: int, largest: bool, _sorted: bool) -> Sequence[str]:
    graph = call.graph
    return graph.add_with_outputs("TopK", 2, call.read(x), graph.integers([k]), axis=dim, largest=int(largest))


@_translates("cumsum")
def _accumulate(call: Call, x: Tensor, dim: int, _dtype: object) -> str:
    return call.graph.add("CumSum", call.read(x), call.graph.integers(dim))


@_translates("_softmax")
def _softmax(call: Call, x: Tensor, dim: int, _half_to_float: bool) -> str:
    return call.apply("Softmax", x, axis=dim)


@_translates("_log_softmax")
def _log_softmax(call: Call, x: Tensor, dim: int, _half_to_float: bool) -> str:
    return call.apply("LogSoftmax", x, axis=dim)


# Indexing


@_translates("embedding")
def _embed(call: Call, table: Tensor, indices: Tensor, *_options: object) -> str:
    return call.graph.add("Gather", call.read(table), call.read_indices(indices, len(table)))


@_translates("index_select")
def _select_indices(call: Call, x: Tensor, dim: int, indices: Tensor) -> str:
    value = call.graph.add("Gather", call.read(x), call.read_indices(indices, x.shape[dim]), axis=dim)
    return call.graph.reshape(value, call.result.shape)


@_translates("gather")
def _gather(call: Call, x: Tensor, dim: int, indices: Tensor, _sparse_grad: bool) -> str:
    return call.graph.add("GatherElements", call.read(x), call.read_indices(indices, x.shape[dim]), axis=dim)


@_translates("scatter.src", "scatter.value")
def _scatter(call: Call, x: Tensor, dim: int, indices: Tensor, source: Operand, reduction: str = "none") -> str:
    graph = call.graph
    if not isinstance(source, Tensor):
        updates = graph.expand(call.read(source), indices.shape)
    elif source.shape != indices.shape:
        updates = graph.slice(call.read(source), [0] * indices.ndim, indices.shape)
    else:
        updates = call.read(source)

    # ScatterND would need no index for each element, but ONNX Runtime's threads lose updates to equal indices in it.
    return graph.add(
        "ScatterElements", call.read(x), call.read(indices, "int64"), updates, axis=dim, reduction=reduction
    )


RULES["scatter_add"] = partial(_scatter, reduction="add")


# Convolution and pooling


def per_axis(values: Sequence[int], n_axes: int) -> list[int]:
    """Return a setting such as a stride for each spatial axis. ATen accepts one value for all."""
    return list(values) * n_axes if len(values) == 1 else list(values)


@_translates("convolution")
def _convolve(
    call: Call,
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    stride: Sequence[int],
    padding: Sequence[int],
    dilation: Sequence[int],
    transposed: bool,
    output_padding: Sequence[int],
    groups: int,
) -> str:
    n_axes = x.ndim - 2
    operands = [x, weight] if bias is None else [x, weight, bias]
    attributes = {
        "strides": per_axis(stride, n_axes),
        "pads": per_axis(padding, n_axes) * 2,
        "dilations": per_axis(dilation, n_axes),
        "group": groups,
    }
    if transposed:
        return call.apply("ConvTranspose", *operands, output_padding=per_axis(output_padding, n_axes), **attributes)
    return call.apply("Conv", *operands, **attributes)


def _pool_maximum(
    n_axes: int,
    call: Call,
    x: Tensor,
    kernel: Sequence[int],
    stride: Sequence[int],
    padding: Sequence[int],
    dilation: Sequence[int],
    ceil_mode: bool,
) -> Sequence[str]:
    graph = call.graph
    plane = x.shape[-n_axes:]
    results = graph.add_with_outputs(
        "MaxPool",
        2,
        graph.reshape(call.read(x), (1, -1, *plane)),
        kernel_shape=per_axis(kernel, n_axes),
        strides=per_axis(stride or kernel, n_axes),
        pads=per_axis(padding, n_axes) * 2,
        dilations=per_axis(dilation, n_axes),
        ceil_mode=int(ceil_mode),
    )

    # PyTorch drops a last window that begins in the padding, and not every runtime does.
    if ceil_mode:
        stops = (1, x.numel() // math.prod(plane), *call.result.shape[-n_axes:])
        results = tuple(graph.slice(result, [0] * len(stops), stops) for result in results)

    # ONNX counts positions through the whole tensor, and PyTorch within each plane.
    maxima, positions = (graph.reshape(result, call.result.shape) for result in results)
    return maxima, graph.add("Mod", positions, graph.integers(math.prod(plane)))


RULES["max_pool2d_with_indices"] = partial(_pool_maximum, 2)
RULES["max_pool3d_with_indices"] = partial(_pool_maximum, 3)
