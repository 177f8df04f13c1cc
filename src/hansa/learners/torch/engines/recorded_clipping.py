"""DP-SGD's sum of clipped gradients as a CUDA graph, which runs while the host prepares the step's noise.

A graph needs tensors of fixed shapes, but the size of a Poisson-sampled batch varies. A batch is therefore padded to one
of a few sizes with copies of its first example, whose gradients get the factor 0. The model still sees each example
alone, so the padding cannot affect another example's gradient.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple, final

import torch

from hansa.learners.torch.engines.cuda_graphs import Recorder
from hansa.learners.torch.engines.per_sample_gradients import Method, Objective

_SIZES_PER_DOUBLING: Final = 8
"""The padded sizes between two powers of two. Padding then adds less than an eighth."""
_MIN_SIZE_STEP: Final = 8


class _Inputs(NamedTuple):
    """The tensors that a graph reads. ``is_counted`` is false for the padding."""

    x: torch.Tensor
    y: torch.Tensor
    is_counted: torch.Tensor


@final
class RecordedClipping:
    """The graphs of one method, model, loss and clip norm. They serve all parties."""

    def __init__(self, method: Method, objective: Objective, bound: float) -> None:
        self._method = method

        # A graph holds the addresses of the weights, and of a loss's class weights.
        self._objective = replace(objective, loss=copy.deepcopy(objective.loss), weights=objective.weights.clone())
        self._bound = bound
        self._total = objective.weights.new_empty(objective.cached.trained_size)
        self._recorder = Recorder(objective.cached.device)
        self._inputs: dict[tuple[object, ...], _Inputs] = {}
        self._has_failed = False

    def start(
        self, weights: torch.Tensor, x: torch.Tensor, y: torch.Tensor, seed: int
    ) -> Callable[[], torch.Tensor | None]:
        """Start a batch's clipped sum, and return the function that waits for it.

        The sum is valid until the next call. It is None if the model cannot be recorded or an example's gradient is not
        finite, and the caller must then compute it by ordinary calls.
        """
        if self._has_failed:
            return lambda: None

        stream = self._recorder.stream
        stream.wait_stream(torch.cuda.current_stream(stream.device))
        try:
            with torch.cuda.stream(stream):
                self._add_batch(weights, x, y, seed)
                is_finite = self._total.isfinite().all()
        except (
            Exception
        ):  # the forward and the loss are the user's code, and graphs need more memory than ordinary calls
            stream.synchronize()
            self._has_failed = True
            self._recorder.clear()
            return lambda: None

        def wait() -> torch.Tensor | None:
            stream.synchronize()
            return self._total if is_finite else None

        return wait

    def _add_batch(self, weights: torch.Tensor, x: torch.Tensor, y: torch.Tensor, seed: int) -> None:
        self._recorder.seed(seed)
        self._objective.weights.copy_(weights)
        self._total.zero_()

        size = self._method.microbatch_size
        for first in range(0, len(x), size):
            self._add_microbatch(x[first : first + size], y[first : first + size])

    def _add_microbatch(self, x: torch.Tensor, y: torch.Tensor) -> None:
        count = len(x)
        size = min(_round_up(count), self._method.microbatch_size)
        key = size, x.shape[1:], x.dtype, y.shape[1:], y.dtype
        if key not in self._inputs:
            is_counted = x.new_empty(size, dtype=torch.bool)
            self._inputs[key] = _Inputs(x.new_empty(size, *x.shape[1:]), y.new_empty(size, *y.shape[1:]), is_counted)

        inputs = self._inputs[key]
        for padded, values in ((inputs.x, x), (inputs.y, y)):
            padded[:count] = values
            padded[count:] = values[0]
        inputs.is_counted[:count].fill_(True)
        inputs.is_counted[count:].fill_(False)

        def add_clipped_sum() -> None:
            self._total.add_(self._method(self._objective, inputs.x, inputs.y, self._bound, inputs.is_counted))

        self._recorder.run(key, add_clipped_sum)


def _round_up(count: int) -> int:
    """Return the padded size of a batch.

    >>> [_round_up(count) for count in (1, 9, 250, 256, 257)]
    [8, 16, 256, 256, 288]
    """
    power_of_two = 1 << (count.bit_length() - 1)
    step = max(_MIN_SIZE_STEP, power_of_two // _SIZES_PER_DOUBLING)
    return step * math.ceil(count / step)
