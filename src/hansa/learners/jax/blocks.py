"""Evaluation, prediction and gradients in blocks of examples that need about as much memory as a training batch."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from hansa.core.tensor import Array
from hansa.learners.jax.training import TrainConfig, bucket_size, pad_and_stack
from hansa.learners.jax.workload import trace_workload
from hansa.learners.training.minibatches import choose_evaluation_batch_size, join_batches


def choose_block_size(config: TrainConfig, batch_size: int, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
    """Return the examples per compiled call, from the largest activation in an abstract trace of the model."""
    largest_activation = trace_workload(config, shape, dtype).largest_activation
    rows = choose_evaluation_batch_size(batch_size, math.prod(shape), largest_activation)
    return 1 << (rows.bit_length() - 1)  # a power of two needs no padding


def map_blocks(function: Callable[..., Any], size: int, *arrays: Array) -> Array:
    """Apply a compiled function to the rows of ``arrays`` in blocks of ``size``, padded to bucketed lengths."""

    def apply(first: int) -> Array:
        parts = [array[first : first + size] for array in arrays]
        rows = len(parts[0])
        length = bucket_size(max(rows, 1))
        padded = [pad_and_stack([part], 1, length)[0] for part in parts]
        return np.asarray(function(*padded))[:rows]

    total = len(arrays[0])
    return join_batches(map(apply, range(0, max(total, 1), size)), total)
