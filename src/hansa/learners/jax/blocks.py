"""Evaluation, prediction and gradients in blocks of examples that need about as much memory as a training batch."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from typing import Any, Final

import jax
import numpy as np

from hansa.core.tensor import Array
from hansa.learners.jax.training import TrainConfig, bucket_size, pad_and_stack
from hansa.learners.minibatches import choose_evaluation_batch_size

_TRACED_ROWS: Final = 1009
"""A prime, by which the size of an activation is divisible and that of a weight is not."""


@lru_cache(maxsize=64)
def choose_block_size(config: TrainConfig, batch_size: int, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
    """Return the examples per compiled call, from the largest activation in an abstract trace of the model."""
    layout = config.structure.layout
    flat = jax.ShapeDtypeStruct((layout.size,), layout.dtype)  # type: ignore[no-untyped-call]
    x = jax.ShapeDtypeStruct((_TRACED_ROWS, *shape), dtype)  # type: ignore[no-untyped-call]
    jaxpr = jax.make_jaxpr(lambda flat, x: jax.vmap(partial(config.output, flat))(x))(flat, x)

    activation_sizes = [size // _TRACED_ROWS for size in _iter_sizes(jaxpr.jaxpr) if size % _TRACED_ROWS == 0]
    rows = choose_evaluation_batch_size(batch_size, math.prod(shape), max(activation_sizes, default=1))
    return 1 << (rows.bit_length() - 1)  # a power of two needs no padding


def _iter_sizes(jaxpr: Any) -> Iterator[int]:
    for equation in jaxpr.eqns:
        yield from (math.prod(getattr(variable.aval, "shape", ())) for variable in equation.outvars)
        for value in equation.params.values():
            inner = getattr(value, "jaxpr", value)
            if hasattr(inner, "eqns"):
                yield from _iter_sizes(inner)


def map_blocks(function: Callable[..., Any], size: int, *arrays: Array) -> Array:
    """Apply a compiled function to the rows of ``arrays`` in blocks of ``size``, padded to bucketed lengths."""
    results = []
    for first in range(0, max(len(arrays[0]), 1), size):
        parts = [array[first : first + size] for array in arrays]
        rows = len(parts[0])
        length = bucket_size(max(rows, 1))
        padded = [pad_and_stack([part], 1, length)[0] for part in parts]
        results.append(np.asarray(function(*padded))[:rows])

    return np.concatenate(results)
