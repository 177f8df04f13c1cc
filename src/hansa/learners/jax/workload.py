"""The work and the memory that a model needs for one example, from an abstract trace of its forward pass."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import jax
import numpy as np

from hansa.learners.jax.model import describe_array
from hansa.learners.jax.training import TrainConfig

_TRACED_ROWS: Final = 1009
"""A prime, by which the size of an activation is divisible and that of a weight is not."""
_MULTIPLY_ADDS_PER_ELEMENT: Final = 16
"""A matrix product does about this many multiply-adds in the time that another operation takes for one element."""


class Workload(NamedTuple):
    """A model's needs for one example.

    Args:
        cost: the elements of all activations, plus their equivalent for the matrix products.
        largest_activation: the elements of the largest activation.
        has_convolution: whether the model has a convolution, whose multiply-adds ``cost`` omits.
    """

    cost: int
    largest_activation: int
    has_convolution: bool


@lru_cache(maxsize=64)
def trace_workload(config: TrainConfig, shape: tuple[int, ...], dtype: np.dtype[Any]) -> Workload:
    """Return the workload for examples of this shape and dtype."""
    structure = config.structure
    flat = describe_array((structure.layout.size,), structure.layout.dtype)
    x = describe_array((_TRACED_ROWS, *shape), dtype)
    jaxpr = jax.make_jaxpr(lambda flat, x: jax.vmap(partial(config.output, structure.variables(flat)))(x))(flat, x)

    cost = 0
    largest_activation = 1
    has_convolution = False
    for equation, repeats in _iter_equations(jaxpr.jaxpr, repeats=1):
        has_convolution |= equation.primitive.name == "conv_general_dilated"
        for variable in equation.outvars:
            elements, remainder = divmod(math.prod(getattr(variable.aval, "shape", ())), _TRACED_ROWS)
            if remainder == 0:
                multiply_adds = elements * _count_contracted(equation)
                cost += repeats * (elements + multiply_adds // _MULTIPLY_ADDS_PER_ELEMENT)
                largest_activation = max(largest_activation, elements)

    return Workload(cost, largest_activation, has_convolution)


def _iter_equations(jaxpr: Any, repeats: int) -> Iterator[tuple[Any, int]]:
    """Yield each operation, including those of nested functions, with the number of times that scans repeat it."""
    for equation in jaxpr.eqns:
        yield equation, repeats

        inner_repeats = repeats
        if equation.primitive.name == "scan":
            inner_repeats *= equation.params["length"]

        for parameter in equation.params.values():
            # A conditional has a tuple of branches.
            for value in parameter if isinstance(parameter, tuple) else (parameter,):
                inner = getattr(value, "jaxpr", value)
                if hasattr(inner, "eqns"):
                    yield from _iter_equations(inner, inner_repeats)


def _count_contracted(equation: Any) -> int:
    """Return the multiply-adds per output element of a matrix product; 0 for any other operation."""
    if equation.primitive.name != "dot_general":
        return 0

    (left_axes, _), _ = equation.params["dimension_numbers"]
    return math.prod(equation.invars[0].aval.shape[axis] for axis in left_axes)
