"""Rewrites a JAX function so that its intermediate values have no axes of length 1.

The learner maps a model over batches of one example, so every activation has the shape (examples, 1, ...). XLA's CPU backend
keeps that axis. It then transposes the operands of matrix products, and computes the same values again in several fused
kernels, which makes a training step of a recurrent model up to 1.5 times as costly. Without the axis, XLA gets nearly the program
of a model that is applied to the whole batch.

The rewrite interprets the function's jaxpr on *squeezed* values, which lack all axes of length 1. The operations for which
it matters have a rule here. Any other one runs unchanged, on operands that are reshaped back, so every model is supported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypeAlias, cast

import jax
from jax import lax
from jax.core import ShapedArray
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal  # type: ignore[attr-defined]  # an alias in later versions

from hansa.learners.jax.training import Traced

Shape: TypeAlias = tuple[int, ...]
Rule: TypeAlias = Callable[[JaxprEqn, Sequence[Traced]], Sequence[Traced]]
"""Computes an operation's results from its squeezed operands. The results may still have axes of length 1."""


_ELEMENTWISE: Final = (
    "abs add add_any and clamp convert_element_type copy cos div eq erf erfc exp exp2 expm1 ge gt integer_pow is_finite le log"
    " log1p logistic lt max min mul ne neg not or pow rsqrt select_n shift_right_logical sign sin sqrt square stop_gradient sub"
    " tanh xor"
)
_REDUCTIONS: Final = "reduce_and reduce_max reduce_min reduce_or reduce_prod reduce_sum"
_SCAN_PARAMS: Final = frozenset({"jaxpr", "length", "reverse", "unroll"})

_OVER_FIRST_AXES: Final = (((0,), (0,)), ((), ()))
_OVER_SECOND_AXES: Final = (((1,), (1,)), ((), ()))
_MAX_TRANSPOSED_ROWS: Final = 32
_MIN_TRANSPOSED_WIDTH: Final = 200
"""With more rows or fewer columns, transposing the operands of a product costs what the faster kernel saves."""


def call_squeezed[Result](function: Callable[..., Result], *arguments: Any) -> Result:
    """Return ``function(*arguments)``, computed without axes of length 1. The result must not be differentiated.

    Differentiate inside ``function`` instead, because the rewrite drops custom derivatives.

    >>> import jax.numpy as jnp
    >>> call_squeezed(lambda x: jnp.sum(x * x, axis=2), jnp.ones((2, 1, 3))).tolist()
    [[3.0], [3.0]]
    """
    jaxpr, result_shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
    operands = _squeeze_all(jaxpr.jaxpr.invars, jax.tree.leaves(arguments))
    results = _restore_shapes(jaxpr.jaxpr.outvars, _interpret(jaxpr, operands))
    return cast(Result, jax.tree.unflatten(jax.tree.structure(result_shapes), results))


def _interpret(closed: ClosedJaxpr, operands: Sequence[Traced]) -> list[Traced]:
    """Return a jaxpr's squeezed results for squeezed operands."""
    jaxpr = closed.jaxpr
    values = dict(zip(jaxpr.constvars, _squeeze_all(jaxpr.constvars, closed.consts), strict=True))
    values.update(zip(jaxpr.invars, operands, strict=True))

    def read(variable: Any) -> Traced:
        return _squeeze(variable, variable.val) if isinstance(variable, Literal) else values[variable]

    for equation in jaxpr.eqns:
        rule = _RULES.get(equation.primitive.name, _apply_unchanged)
        with equation.ctx.manager:  # the settings of JAX under which the operation was traced
            results = rule(equation, [read(variable) for variable in equation.invars])
        values.update(zip(equation.outvars, _squeeze_all(equation.outvars, results), strict=True))

    return [read(variable) for variable in jaxpr.outvars]


def _get_shape(variable: Any) -> Shape:
    """Return the shape that a variable has in the original function; () if it is no array, such as a token or a reference."""
    return tuple(variable.aval.shape) if isinstance(variable.aval, ShapedArray) else ()


def _squeeze_shape(shape: Shape) -> Shape:
    return tuple(length for length in shape if length != 1)


def _squeeze_axes(axes: Iterable[int], shape: Shape) -> tuple[int, ...]:
    """Return the positions that ``axes`` of an array of this shape have once it is squeezed, without those of length 1."""
    return tuple(len(_squeeze_shape(shape[:axis])) for axis in axes if shape[axis] != 1)


def _reshape(value: Traced, shape: Shape) -> Traced:
    if getattr(value, "shape", ()) == shape:
        return value
    return lax.reshape(value, shape)


def _squeeze(variable: Any, value: Traced) -> Traced:
    shape = _get_shape(variable)
    return _reshape(value, _squeeze_shape(shape)) if 1 in shape else value


def _squeeze_all(variables: Sequence[Any], values: Sequence[Traced]) -> list[Traced]:
    return [_squeeze(variable, value) for variable, value in zip(variables, values, strict=True)]


def _restore_shapes(variables: Sequence[Any], values: Sequence[Traced]) -> list[Traced]:
    restored = []
    for variable, value in zip(variables, values, strict=True):
        shape = _get_shape(variable)
        restored.append(_reshape(value, shape) if 1 in shape else value)
    return restored


def _apply_unchanged(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    primitive: Any = equation.primitive
    arguments = _restore_shapes(equation.invars, operands)

    params = primitive.get_bind_params(equation.params)
    if isinstance(params, tuple):  # earlier versions of JAX pass an operation's functions before its operands
        functions, params = params
        arguments = [*functions, *arguments]

    results = primitive.bind(*arguments, **params)
    return cast(Sequence[Traced], results) if primitive.multiple_results else [results]


def _apply_with(equation: JaxprEqn, operands: Sequence[Traced], **changed_params: Any) -> Sequence[Traced]:
    """Apply an operation that has one result to operands of other shapes than its own."""
    primitive: Any = equation.primitive
    return [primitive.bind(*operands, **equation.params | changed_params)]


def _apply_elementwise(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    # An operand is a scalar, or has the result's rank and is broadcast along its own axes of length 1.
    result_shape = _get_shape(equation.outvars[0])
    aligned = []
    for variable, operand in zip(equation.invars, operands, strict=True):
        shape = _get_shape(variable)
        remaining_shape = tuple(length for axis, length in enumerate(shape) if result_shape[axis] != 1)
        aligned.append(_reshape(operand, remaining_shape))

    return _apply_with(equation, aligned)


def _apply_reshape(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    also_transposes = equation.params.get("dimensions") is not None
    if also_transposes:
        return _apply_unchanged(equation, operands)
    return [_reshape(operands[0], _squeeze_shape(_get_shape(equation.outvars[0])))]


def _apply_broadcast(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    shape = _get_shape(equation.invars[0])
    result_shape = _get_shape(equation.outvars[0])
    targets = [target for axis, target in enumerate(equation.params["broadcast_dimensions"]) if shape[axis] != 1]
    return [lax.broadcast_in_dim(operands[0], _squeeze_shape(result_shape), _squeeze_axes(targets, result_shape))]


def _apply_transpose(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    permutation = _squeeze_axes(equation.params["permutation"], _get_shape(equation.invars[0]))
    return [lax.transpose(operands[0], permutation)]


def _apply_reduction(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    axes = _squeeze_axes(equation.params["axes"], _get_shape(equation.invars[0]))
    if not axes:
        return operands
    return _apply_with(equation, operands, axes=axes)


def _apply_matrix_product(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    # Paired axes have equal lengths, so an axis is dropped either from both operands or from neither.
    left_shape, right_shape = map(_get_shape, equation.invars)
    dimension_numbers = tuple(
        (_squeeze_axes(left_axes, left_shape), _squeeze_axes(right_axes, right_shape))
        for left_axes, right_axes in equation.params["dimension_numbers"]
    )

    # XLA's CPU backend has a slower kernel for a product over the first axes, which is how a dense layer's weight gradient
    # sums over a batch. The barrier keeps XLA from folding the transposes back into the product.
    if dimension_numbers == _OVER_FIRST_AXES and _is_worth_transposing(*operands):
        operands = lax.optimization_barrier([operand.T for operand in operands])  # type: ignore[no-untyped-call]
        dimension_numbers = _OVER_SECOND_AXES

    return _apply_with(equation, operands, dimension_numbers=dimension_numbers)


def _is_worth_transposing(left: Traced, right: Traced) -> bool:
    """Return whether the operands are matrices that are small beside their product ``left.T @ right``, on a CPU."""
    if left.ndim != 2 or right.ndim != 2 or jax.default_backend() != "cpu":
        return False

    narrower_width: int = min(left.shape[1], right.shape[1])
    return len(left) <= _MAX_TRANSPOSED_ROWS and narrower_width >= _MIN_TRANSPOSED_WIDTH


def _count_scan_operands(equation: JaxprEqn) -> tuple[int, int] | None:
    """Return how many of a scan's operands are constants and how many are carried; None if this JAX does not say."""
    params = equation.params
    if "ft_in" in params:
        constants, carry, _ = params["ft_in"].update(equation.invars).unpack()
        return len(list(constants)), len(list(carry))
    if params.keys() >= {"num_consts", "num_carry"}:  # earlier versions
        return params["num_consts"], params["num_carry"]
    return None


def _apply_scan(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    params = equation.params
    counts = _count_scan_operands(equation)

    # With a single iteration, squeezing has removed the axis to scan over. JAX does not promise the names of the parameters.
    if counts is None or not params.keys() >= _SCAN_PARAMS or params["length"] == 1:
        return _apply_unchanged(equation, operands)

    carry_start, carry_count = counts
    carry_end = carry_start + carry_count
    constants = operands[:carry_start]

    def run_body(carry: list[Traced], slices: list[Traced]) -> tuple[list[Traced], list[Traced]]:
        results = _interpret(params["jaxpr"], [*constants, *carry, *slices])
        return results[:carry_count], results[carry_count:]

    final_carry, stacked = lax.scan(
        run_body,
        init=list(operands[carry_start:carry_end]),
        xs=list(operands[carry_end:]),
        length=params["length"],
        reverse=params["reverse"],
        unroll=params["unroll"],
    )
    return [*final_carry, *stacked]


def _inline_call(equation: JaxprEqn, operands: Sequence[Traced]) -> Sequence[Traced]:
    callee = equation.params.get("call_jaxpr") or equation.params["jaxpr"]
    return _interpret(callee, operands)


_RULES: Final[dict[str, Rule]] = {
    **dict.fromkeys(_ELEMENTWISE.split(), _apply_elementwise),
    **dict.fromkeys(_REDUCTIONS.split(), _apply_reduction),
    **dict.fromkeys(("jit", "pjit", "closed_call", "custom_jvp_call", "custom_vjp_call"), _inline_call),
    "broadcast_in_dim": _apply_broadcast,
    "dot_general": _apply_matrix_product,
    "reshape": _apply_reshape,
    "scan": _apply_scan,
    "transpose": _apply_transpose,
}
