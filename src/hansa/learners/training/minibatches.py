"""The minibatch schedule of local training: batch sizes, example indices and learning rates, shared by all engines."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from operator import is_

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key, concatenate_permutations, permutations
from hansa.core.tensor import Array
from hansa.learners.optimizers import Optimizer, learning_rate

# The bounds of an evaluation batch; see choose_evaluation_batch_size.
_MAX_ROWS = 4096
_MAX_ELEMENTS = 2**22
_SMALL_ELEMENTS = 2**19
_MAX_BATCHES = 32

_WINDOW_ELEMENTS = 2**20
"""The size of the features that are gathered ahead of their steps."""


@dataclass(frozen=True, slots=True)
class Minibatches:
    """``steps`` minibatches over ``examples`` examples.

    An epoch is ``per_epoch`` batches of ``batch`` examples; its last batch may be shorter. Each epoch has its own
    order, ``key.permutation(examples, epoch)``. If the schedule ``resamples``, each step has its own order instead,
    ``key.permutation(examples, step)``, and takes a full batch from its start.

    >>> Minibatches(examples=18, batch=10, per_epoch=2, steps=3).sizes()
    [10, 8, 10]
    """

    examples: int
    batch: int
    per_epoch: int
    steps: int
    resamples: bool = False

    @property
    def per_order(self) -> int:
        """The number of steps that take their batches from one order of the examples."""
        return 1 if self.resamples else self.per_epoch

    def size(self, step: int) -> int:
        """Return the number of examples in the batch of ``step``."""
        start = (step % self.per_order) * self.batch
        return min(self.batch, self.examples - start)

    def sizes(self) -> list[int]:
        """Return the number of examples in each step's batch."""
        return [self.size(step) for step in range(self.steps)]

    @property
    def epochs(self) -> int:
        """The number of epochs, including a partial last one."""
        return (self.steps + self.per_epoch - 1) // self.per_epoch

    @property
    def total_examples(self) -> int:
        """The number of examples over all steps, with repetition."""
        full_epochs, rest = divmod(self.steps, self.per_order)
        epoch_examples = min(self.examples, self.per_order * self.batch)
        return full_epochs * epoch_examples + min(rest * self.batch, epoch_examples)


def minibatches(
    examples: int, work: LocalWork, *, batch_size: int, epochs: int, steps: int | None, drop_last: bool
) -> Minibatches:
    """Return the minibatch schedule for a party with ``examples`` >= 1 examples.

    The batch size, steps and epochs in ``work`` override the learner's.
    """
    if work.batch_size is not None:
        batch_size = work.batch_size

    batch = examples if work.full_batch else min(batch_size, examples)
    if drop_last:
        per_epoch = max(1, examples // batch)
    else:
        per_epoch = (examples + batch - 1) // batch
    if work.steps is not None:
        total = work.steps
    elif work.epochs is not None:
        total = work.epochs * per_epoch
    elif steps is not None:
        total = steps
    else:
        total = epochs * per_epoch

    if work.batches_per_step is None:
        return Minibatches(examples, batch, per_epoch, total)

    largest_disjoint_batch = max(1, examples // work.batches_per_step)
    return Minibatches(examples, min(batch, largest_disjoint_batch), per_epoch, total, resamples=True)


def choose_evaluation_batch_size(batch_size: int, inputs: int, activations: int) -> int:
    """Return the number of examples per forward pass outside training.

    A large model uses ``batch_size``, which is known to fit in memory. Smaller ones use up to 32 times as many examples,
    within 16 MiB of float32 activations, and the smallest up to 4,096 examples, within 2 MiB.

    >>> [choose_evaluation_batch_size(8, 128, activations) for activations in (128 * 50_257, 10_000, 100)]
    [8, 256, 4096]

    Args:
        batch_size: the training batch size.
        inputs, activations: the elements per example of the input, and of the activations that are held at once.
    """
    activations = max(activations, 1)
    medium_model_rows = min(_MAX_BATCHES * batch_size, _MAX_ELEMENTS // activations)
    small_model_rows = _SMALL_ELEMENTS // activations
    rows = max(batch_size, medium_model_rows, small_model_rows)
    return max(1, min(rows, _MAX_ROWS, _MAX_ELEMENTS // max(inputs, 1)))


def join_batches(batches: Iterable[Array], rows: int) -> Array:
    """Concatenate at least one batch, with ``rows`` rows in all, without holding on to any.

    A list of small results can cost gigabytes: ``malloc`` puts each into the space that its batch's activations have just
    freed. That space is then too small for the next batch, which gets new memory.

    >>> join_batches((np.arange(size) for size in (2, 1)), rows=3).tolist()
    [0, 1, 0]
    """
    joined = np.zeros(0)
    first = 0
    for batch in batches:
        if not first:
            joined = np.empty((rows, *batch.shape[1:]), batch.dtype)
        joined[first : first + len(batch)] = batch
        first += len(batch)

    return joined


def rates(optimizer: Optimizer, work: LocalWork, schedule: Minibatches) -> list[float]:
    """Return the learning rate of each step of ``schedule``."""
    if optimizer.schedule.over == "rounds":
        return [learning_rate(optimizer, work)] * schedule.steps
    return [learning_rate(optimizer, work, step // schedule.per_epoch, step) for step in range(schedule.steps)]


def batches(schedule: Minibatches, rng: Key) -> list[npt.NDArray[np.int64]]:
    """Return the example indices of each step."""
    return list(iter_batches(schedule, rng))


def iter_batches(schedule: Minibatches, rng: Key) -> Iterator[npt.NDArray[np.int64]]:
    """Yield the :func:`batches`, and hold the order of only one epoch at a time."""
    schedule = _without_resampling(schedule)
    for epoch in range(schedule.epochs):
        order = rng.permutation(schedule.examples, epoch)
        steps = min(schedule.per_epoch, schedule.steps - epoch * schedule.per_epoch)
        for start in range(0, steps * schedule.batch, schedule.batch):
            yield order[start : start + schedule.batch]


def divide_into_windows(steps: range, elements_per_step: int) -> list[range]:
    """Return runs of steps whose batches may be gathered at once, so that memory does not grow with the epochs.

    >>> divide_into_windows(range(1, 6), elements_per_step=2**19)
    [range(1, 3), range(3, 5), range(5, 6)]
    """
    length = max(1, _WINDOW_ELEMENTS // max(elements_per_step, 1))
    return [steps[first : first + length] for first in range(0, len(steps), length)]


def list_orders(schedules: Sequence[Minibatches], rngs: Sequence[Key]) -> list[npt.NDArray[np.int64]]:
    """Return each party's :func:`batches` as one array. Parties with equal schedules are shuffled in one call."""
    orders: dict[int, npt.NDArray[np.int64]] = {}
    for schedule, members in _group_by_schedule(schedules).items():
        table = padded_batches([schedule] * len(members), [rngs[index] for index in members], schedule.batch)
        is_example = table[0] >= 0  # equal schedules have their padding in the same places
        orders.update(zip(members, table[:, is_example], strict=True))

    return [orders[index] for index in range(len(schedules))]


def draw_batch(schedule: Minibatches, rng: Key, step: int, draw: int) -> npt.NDArray[np.int64]:
    """Return the example indices of the ``draw``-th new batch that a step rule asks for; 0 is the step's own batch.

    New batches continue the step's order, and wrap around at its end. A step's batches are thus disjoint while the examples last.
    """
    order = rng.permutation(schedule.examples, step // schedule.per_order)
    return take_batch(schedule, order, step, draw)


def take_batch(schedule: Minibatches, order: npt.NDArray[np.int64], step: int, draw: int) -> npt.NDArray[np.int64]:
    """Return what :func:`draw_batch` returns, given the step's order of the examples."""
    start = (step % schedule.per_order) * schedule.batch
    size = schedule.size(step)
    if draw > 0:
        start += size + (draw - 1) * schedule.batch
        size = schedule.batch

    return order.take(np.arange(start, start + size), mode="wrap")


def _without_resampling(schedule: Minibatches) -> Minibatches:
    """Return a schedule with the same batches, in which an epoch ends wherever a new order begins."""
    if not schedule.resamples:
        return schedule
    return replace(schedule, per_epoch=1, resamples=False)


def padded_batches(schedules: Sequence[Minibatches], rngs: Sequence[Key], width: int) -> npt.NDArray[np.int64]:
    """Stack the :func:`batches` of many parties into shape (parties, max steps, width), padded with -1.

    Parties with equal schedules are shuffled in one vectorized call, each by its own key.
    """
    max_steps = max([schedule.steps for schedule in schedules])
    table = np.full((len(schedules), max_steps, width), -1, np.int64)
    for shared_schedule, members in _group_by_schedule(schedules).items():
        schedule = _without_resampling(shared_schedule)
        keys = [rngs[index] for index in members]
        for epoch in range(schedule.epochs):
            # The last epoch may end early.
            first = epoch * schedule.per_epoch
            last = min(first + schedule.per_epoch, schedule.steps)
            block = _shuffle_epoch(schedule, keys, epoch)[:, : last - first]

            if len(members) == len(schedules):  # a slice is faster than an index array
                table[:, first:last, : schedule.batch] = block
            else:
                table[np.asarray(members)[:, None], np.arange(first, last), : schedule.batch] = block

    return table


def _group_by_schedule(schedules: Sequence[Minibatches]) -> dict[Minibatches, list[int]]:
    """Return the indices of the parties that have each distinct schedule."""
    if _are_identical(schedules):
        return {schedules[0]: list(range(len(schedules)))}

    groups: dict[Minibatches, list[int]] = {}
    for index, schedule in enumerate(schedules):
        groups.setdefault(schedule, []).append(index)
    return groups


def _shuffle_epoch(schedule: Minibatches, keys: Sequence[Key], epoch: int) -> npt.NDArray[np.int64]:
    """Return one epoch's example indices for each key, shape (keys, batches, batch size), padded with -1."""
    order = permutations(keys, schedule.examples, epoch)
    capacity = schedule.per_epoch * schedule.batch
    used = min(schedule.examples, capacity)

    padded = np.full((len(keys), capacity), -1, np.int64)
    padded[:, :used] = order[:, :used]
    return padded.reshape(len(keys), schedule.per_epoch, schedule.batch)


def concatenate_batches(
    schedules: Sequence[Minibatches], rngs: Sequence[Key], width: int
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the :func:`batches` of many parties, one party after another, and their sizes: (steps, width) and (steps,).

    A batch is padded with its own first index. All parties are shuffled in one vectorized call per epoch, whatever their sizes.

    >>> schedules = [Minibatches(examples=3, batch=2, per_epoch=2, steps=2), Minibatches(1, 1, 1, 1)]
    >>> indices, sizes = concatenate_batches(schedules, [Key.root(0), Key.root(1)], width=2)
    >>> indices.shape, sizes.tolist()
    ((3, 2), [2, 1, 1])
    """
    columns = [(schedule.examples, schedule.batch, schedule.per_order, schedule.steps) for schedule in schedules]
    examples, batch_sizes, steps_per_order, steps = np.array(columns, np.int64).T

    # These arrays have an element for each step of each party.
    parties = np.arange(len(steps)).repeat(steps)
    step_numbers = np.arange(len(parties)) - (steps.cumsum() - steps)[parties]
    epochs, batch_numbers = np.divmod(step_numbers, steps_per_order[parties])
    starts = batch_numbers * batch_sizes[parties]
    sizes = np.minimum(batch_sizes[parties], examples[parties] - starts)

    offsets = np.arange(width)
    padded_offsets = offsets * (offsets < sizes[:, None])
    indices = np.empty_like(padded_offsets)
    for epoch in range(epochs.max(initial=-1) + 1):
        takes_epoch = steps > epoch * steps_per_order
        keys = list(compress(rngs, takes_epoch))
        orders = concatenate_permutations(keys, examples[takes_epoch], np.full(len(keys), epoch))

        order_starts = (examples * takes_epoch).cumsum() - examples
        is_in_epoch = epochs == epoch
        batch_starts = (order_starts[parties] + starts)[is_in_epoch]
        indices[is_in_epoch] = orders[batch_starts[:, None] + padded_offsets[is_in_epoch]]

    return indices, sizes


def factors(datas: Sequence[Examples], table: npt.NDArray[np.int64]) -> npt.NDArray[np.float64] | None:
    """Return the normalized sample weight of each entry of a :func:`padded_batches` table; None without any weights."""
    sample_weights = [data.normalized_weights() for data in datas]
    if sample_weights[0] is None and _are_identical(sample_weights):
        return None

    rows = zip(sample_weights, np.maximum(table, 0), strict=True)  # padding reads the first example's weight
    return np.stack([np.ones(indices.shape) if weights is None else weights[indices] for weights, indices in rows])


def rate_table(
    optimizer: Optimizer, works: Sequence[LocalWork], schedules: Sequence[Minibatches], steps: int
) -> npt.NDArray[np.float64]:
    """Return each party's learning rate per step, shape (parties, ``steps``), padded with 0."""
    if _are_identical(works) and _are_identical(schedules):
        return np.tile(np.asarray(rates(optimizer, works[0], schedules[0])), (len(works), 1))

    table = np.zeros((len(works), steps))
    cache: dict[tuple[int, Minibatches], npt.NDArray[np.float64]] = {}
    for index, (work, schedule) in enumerate(zip(works, schedules, strict=True)):
        key = (id(work), schedule)
        if key not in cache:
            cache[key] = np.asarray(rates(optimizer, work, schedule))
        table[index, : schedule.steps] = cache[key]

    return table


def _are_identical(values: Sequence[object]) -> bool:
    """Return whether all values are the same object, which is much cheaper to test than equality."""
    return all(map(is_, values, values[1:], strict=False))
