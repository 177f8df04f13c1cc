"""The local trainings of several parties as arrays, which both engines take, and the results that they return."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, chain
from typing import Any, Final, NamedTuple, final

import jax
import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.params import Layout
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.jax import dataflow
from hansa.learners.jax.model import features, to_key_data
from hansa.learners.jax.optimizer_state import pack_optimizer_states
from hansa.learners.jax.step import Minibatch, Party
from hansa.learners.jax.training import Traced, TrainConfig, bucket_size
from hansa.learners.training.logit_offsets import stack_offsets
from hansa.learners.training.minibatches import Minibatches, concatenate_batches, rates

_MIN_POOL_BYTES: Final = 2**21
"""All cohorts with fewer examples than fill this size have pools of one shape, so that they share their compiled loop."""
_ALIGNMENT: Final = 64
"""XLA's CPU backend reads an array in place if its address is a multiple of this, and copies it otherwise."""


class Pool(NamedTuple):
    """The examples of all parties, one party after another. Rows that no step reads fill it up to a power of two.

    Args:
        x, y: features and targets, (examples, ...).
        weights: the loss weights, (examples,); None if they are uniform at every party.
    """

    x: Traced
    y: Traced
    weights: Traced

    def gather(self, rows: Traced, size: Traced) -> Minibatch:
        """Return the minibatch of these rows, of which the first ``size`` are no padding."""
        # All rows exist, and of the modes that NumPy and JAX share, clipping costs the least.
        weights = None if self.weights is None else self.weights.take(rows, axis=0, mode="clip")
        return Minibatch(self.x.take(rows, axis=0, mode="clip"), self.y.take(rows, axis=0, mode="clip"), weights, size)


class Steps(NamedTuple):
    """The steps of all parties, one party after another, so that a small party is not padded to the largest.

    Args:
        rows: each step's rows of the pool, (steps, width). Padding repeats the step's first row, whose loss is finite if
            that of the batch is. They are unsigned, so that a compiled gather need not wrap negative ones.
        sizes: each step's number of examples, (steps,).
        rates: the learning rates, (steps,).
    """

    rows: Traced
    sizes: Traced
    rates: Traced


@final
@dataclass(frozen=True)
class Cohort:
    """The local trainings of parties that have examples.

    Args:
        pool, steps: their examples and their steps.
        first_rows: where each party's examples begin in the pool, (parties,). It is valid only if a party has a step rule.
        step_bounds: party i takes the steps from ``step_bounds[i]`` up to ``step_bounds[i + 1]``, (parties + 1,).
        shared_start: the flat model from which all parties start; None if each has its own.
        parties: the other inputs, stacked along a first axis. Its ``start`` is None if there is a shared one.
        batch_size: the size of a full batch.
    """

    pool: Pool
    steps: Steps
    first_rows: npt.NDArray[np.int64]
    step_bounds: npt.NDArray[np.int32]
    shared_start: Array | None
    parties: Party
    batch_size: int

    def __len__(self) -> int:
        return len(self.first_rows)


class Trained(NamedTuple):
    """The results of a cohort's training, which may be read-only.

    Args:
        deltas: each party's change of the model, (parties, size).
        loss_sums: each party's sum of the losses of all examples in all steps, (parties,).
        moments: the optimizers' moments, (parties, moments, size); None if no party keeps them.
    """

    deltas: Traced
    loss_sums: Traced
    moments: Traced


def choose_width(config: TrainConfig, size: int, batch_size: int) -> int:
    """Return the number of rows to which a minibatch of ``size`` examples is padded.

    Every width is compiled anew, so sizes are rounded up, but not past a full batch, which most steps have. Padding would
    corrupt the batch statistics and activity regularizers of a batchwise model.
    """
    if config.structure.is_batchwise:
        return size
    if size <= batch_size:
        return min(bucket_size(size), batch_size)
    return bucket_size(size)


def pack_cohort(
    config: TrainConfig,
    start: Array,
    datas: Sequence[Examples],
    works: Sequence[LocalWork],
    rngs: Sequence[Key],
    *,
    schedules: Sequence[Minibatches],
    batch_size: int,
) -> Cohort:
    """Pack the trainings of parties that have examples. ``start`` has shape (size,), or (parties, size)."""
    layout = config.structure.layout
    step_counts = [schedule.steps for schedule in schedules]
    step_bounds = np.array([0, *accumulate(step_counts)], np.int32)
    first_rows = np.array([0, *accumulate(map(len, datas[:-1]))], np.int64)

    width = choose_width(config, max(schedule.batch for schedule in schedules), batch_size)
    indices, sizes = concatenate_batches(schedules, rngs, width)
    rows = indices + first_rows.repeat(step_counts)[:, None]

    # A few steps on much data need only their own examples, unless a step rule draws further batches.
    has_step_rule = any(work.step_rule is not None for work in works)
    if 0 < rows.size < sum(map(len, datas)) and not has_step_rule:
        indices_by_party = np.split(indices, step_bounds[1:-1])
        xs = [data.subset(used.ravel()).x for data, used in zip(datas, indices_by_party, strict=True)]
        pool = _pack_pool(config, datas, xs, rows.ravel())
        rows = np.arange(rows.size).reshape(rows.shape)
    else:
        pool = _pack_pool(config, datas, [data.x for data in datas], slice(None))

    party_rates = [rates(config.optimizer, work, schedule) for work, schedule in zip(works, schedules, strict=True)]
    step_rates = np.fromiter(chain.from_iterable(party_rates), layout.dtype)
    steps = Steps(rows.astype(np.uint32), sizes.astype(np.int32), step_rates)

    is_shared = start.ndim == 1
    moments, earlier_steps = pack_optimizer_states(works, layout)
    parties = Party(
        start=None if is_shared else start,
        proximal=_stack([work.proximal or None for work in works], layout.dtype),
        linear=_stack([work.gradient_correction for work in works], layout.dtype),
        is_frozen=_stack([_list_frozen(layout, work) for work in works], np.bool_),
        key=to_key_data(rngs) if config.training else None,
        offsets=_pack_offsets(config, works, pool.x),
        moments=moments,
        earlier_steps=earlier_steps,
    )

    return Cohort(
        pool=pool,
        steps=steps,
        first_rows=first_rows,
        step_bounds=step_bounds,
        shared_start=start if is_shared else None,
        parties=parties,
        batch_size=batch_size,
    )


def _pack_pool(config: TrainConfig, datas: Sequence[Examples], xs: Sequence[Array], selection: Array | slice) -> Pool:
    """Return the pool of a ``selection`` from all parties' examples. ``xs`` has each party's selected features."""
    layout = config.structure.layout
    xs = [features(x, layout) for x in xs]
    y = config.loss.targets(np.concatenate([data.y for data in datas]), config.structure.output)[selection]
    weights = _concatenate_weights(datas)

    row_bytes = xs[0].itemsize * math.prod(xs[0].shape[1:]) + y.itemsize * math.prod(y.shape[1:])
    length = bucket_size(max(len(y), _MIN_POOL_BYTES // row_bytes), digits=1)
    return Pool(
        x=_concatenate_aligned(xs, length),
        y=_concatenate_aligned([y], length),
        weights=None if weights is None else _concatenate_aligned([weights[selection].astype(layout.dtype)], length),
    )


def _concatenate_weights(datas: Sequence[Examples]) -> Array | None:
    """Return the loss weights of all parties' examples; None if they are uniform at every party."""
    sample_weights = [data.normalized_weights() for data in datas]
    if all(weights is None for weights in sample_weights):
        return None

    columns = [
        np.ones(len(data)) if weights is None else weights for data, weights in zip(datas, sample_weights, strict=True)
    ]
    return np.concatenate(columns)


def _concatenate_aligned(arrays: Sequence[Array], length: int) -> Array:
    """Concatenate arrays into the first of ``length`` rows, which JAX can use without converting or copying them.

    The other rows are never written or read, so they cost no time.
    """
    dtype = np.dtype(jax.dtypes.canonicalize_dtype(np.result_type(*arrays)))
    shape = (length, *arrays[0].shape[1:])
    memory = np.empty(math.prod(shape) * dtype.itemsize + _ALIGNMENT, np.uint8)
    joined: Array = np.ndarray(shape, dtype, buffer=memory, offset=-memory.ctypes.data % _ALIGNMENT)

    np.concatenate(arrays, out=joined[: sum(map(len, arrays))])
    return joined


def _stack(values: Sequence[Any], dtype: Any) -> Array | None:
    """Stack the parties' values, with zeros for those that are None; return None if all are."""
    present = [party for party, value in enumerate(values) if value is not None]
    if not present:
        return None

    stacked = np.zeros((len(values), *np.shape(values[present[0]])), dtype)
    for party in present:
        stacked[party] = values[party]
    return stacked


def _list_frozen(layout: Layout, work: LocalWork) -> list[bool] | None:
    """Return whether each tensor is frozen; None if the party trains the whole model."""
    if work.trainable is None:
        return None

    if not work.trainable.issubset(layout.names):
        make_frozen_mask(layout, work.trainable)  # raises the error that all learners give for an unknown tensor
    return [name not in work.trainable for name in layout.names]


def _pack_offsets(config: TrainConfig, works: Sequence[LocalWork], x: Array) -> Array | None:
    """Return the logit offsets for features like ``x``, shape (parties, outputs); None if no party has any.

    Raises:
        ConfigError: the model returns probabilities.
    """
    output_shape = config.structure.output
    offsets = stack_offsets(works, output_shape[-1] if output_shape else 1)
    if offsets is None:
        return None

    if config.loss.kind == "free" and dataflow.last_activation(config.model, x.shape[1:], x.dtype):
        raise ConfigError(
            f"the algorithm adds offsets to the logits, but Jax.model {config.model.name} returns probabilities;"
            " remove its final softmax or sigmoid, and use a loss that takes logits"
        )

    return offsets.astype(config.structure.layout.dtype)
