"""Chooses the engine that trains a cohort.

The choice follows from the model's operations and the sizes of the batches. It never uses a measured time, because the
engines round differently, and a run must be reproducible.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

import numpy as np

from hansa.learners.jax import looped, stepwise
from hansa.learners.jax.cohort import Cohort, Trained
from hansa.learners.jax.training import TrainConfig
from hansa.learners.jax.workload import Workload, trace_workload
from hansa.learners.training.step_rules import RuleRunner

_EXPENSIVE_STEP: Final = 1_000_000
"""The cost of a step, in the units of :attr:`Workload.cost`, that is about 25 times that of calling it from Python."""
_ITERATION_COST: Final = 10_000
"""The cost of one iteration of a compiled loop, whatever the model and the batch."""
_WIDTH_COUNT: Final = 4
"""The number of evenly spaced widths in a loop over batches of many sizes. The step is compiled once for each."""
_MIN_SAVING: Final = 0.1
"""The share of the work that narrower steps must save to be worth compiling."""


def train(config: TrainConfig, cohort: Cohort, runners: Mapping[int, RuleRunner]) -> Trained:
    """Train the cohort's parties. ``runners`` are those of the parties with a step rule."""
    if not should_loop(config, cohort):
        return stepwise.train(config, cohort, runners, loops_full_batches=False)

    widths = choose_loop_widths(config, cohort)
    if runners or widths is None:
        return stepwise.train(config, cohort, runners, loops_full_batches=True)

    return looped.train(config, cohort, widths)


def should_loop(config: TrainConfig, cohort: Cohort) -> bool:
    """Return whether steps are expected to be faster in a compiled loop than with a call each."""
    workload = _get_workload(config, cohort)

    # Inside a compiled loop, XLA's CPU backend computes the gradient of a convolution several times more slowly.
    if workload.has_convolution:
        return False

    _, width = cohort.steps.rows.shape
    return bool(width * workload.cost + config.structure.layout.size <= _EXPENSIVE_STEP)


def choose_loop_widths(config: TrainConfig, cohort: Cohort) -> tuple[int, ...] | None:
    """Return the ascending widths for which a loop over the cohort holds a step; None if it would need too many."""
    sizes = cohort.steps.sizes
    _, widest = cohort.steps.rows.shape

    # A batchwise model allows no padding. With two sizes of partial batches, nearly every cohort would need its own loop.
    if config.structure.is_batchwise:
        widths = {widest, *sizes.tolist()}
        partial_widths = widths - {cohort.batch_size}
        return tuple(sorted(widths)) if len(partial_widths) <= 1 else None

    spaced_widths = sorted({math.ceil(widest * part / _WIDTH_COUNT) for part in range(1, _WIDTH_COUNT + 1)})
    padded_sizes = np.take(spaced_widths, np.searchsorted(spaced_widths, sizes))
    saved_rows = widest * len(sizes) - int(padded_sizes.sum())

    example_cost = _get_workload(config, cohort).cost
    step_cost = widest * example_cost + config.structure.layout.size + _ITERATION_COST
    if saved_rows * example_cost > _MIN_SAVING * step_cost * len(sizes):
        return tuple(spaced_widths)
    return (widest,)


def _get_workload(config: TrainConfig, cohort: Cohort) -> Workload:
    x = cohort.pool.x
    return trace_workload(config, x.shape[1:], x.dtype)
