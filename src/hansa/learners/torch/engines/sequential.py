"""The sequential engine, which supports every model: parties train one after another in one cached module.

Each party costs one parameter copy, then a forward pass, a backward pass and a fused update per step. No state carries
over between parties.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, chain, islice
from operator import is_, mul
from typing import NamedTuple, final

import numpy as np
import numpy.typing as npt
import torch

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import HALF_DTYPES, Dense, Rows, rounded
from hansa.learners.torch.engines.client_batch import ClientBatch
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.device_rows import make_rows
from hansa.learners.torch.engines.resident_examples import load_examples
from hansa.learners.torch.engines.step.autograd import differentiate
from hansa.learners.torch.engines.step.batch import ArrayCaller, Batch
from hansa.learners.torch.engines.step.objective import Objective
from hansa.learners.torch.engines.step.optimizer import make_optimizer_step
from hansa.learners.torch.engines.step.rule import DrawBatches, Steps
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.growing_tensor import GrowingTensor
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import (
    Minibatches,
    divide_into_windows,
    draw_batch,
    iter_batches,
    list_orders,
    rates,
)

_BLOCK_ELEMENTS = 2**20
"""The size of the tensors that are prepared ahead of their parties' training."""
_BATCH_OVERHEAD = 2**10
"""The memory of a batch's Python objects, counted as elements."""


def fit_sequential(batch: ClientBatch, *, channels_last: bool = False) -> tuple[Rows, list[float]]:
    """Train each party; return deltas as rows, and mean training losses.

    Args:
        batch: the parties.
        channels_last: whether the features, which must be images, are passed in that memory format.
    """
    config = batch.config
    cached = batch.cached
    start = batch.start
    datas = batch.datas
    works = batch.works

    size = start.shape[-1]
    dtype = "float64" if start.dtype == torch.float64 else "float32"
    origins = start.expand(len(datas), size)
    is_on_cpu = cached.device.type == "cpu"
    if is_on_cpu:
        deltas = torch.from_numpy(np.empty(origins.shape, dtype))  # NumPy asks for huge pages, which torch does not
    else:
        deltas = start.new_empty(origins.shape)
    losses = []
    cached.set_training(True)

    orders = _list_short_orders(batch)
    trainable = cached.select_trainable(works[0].trainable)
    runs_user_code = cached.runs_user_code or config.loss.each is None or any(work.has_callables for work in works)
    with (
        forked(cached.device, runs_user_code) as seed,
        cached.track_gradients(trainable),
        allow_rnn_backward(cached.module, cached.device),
    ):
        parties = map(_Party, origins, datas, works, batch.schedules, orders, batch.rngs, strict=False)
        for row, training in zip(deltas, _prepare_in_blocks(config, cached, parties, channels_last), strict=True):
            origin = training.origin
            cached.load(origin)
            seed(training.seed)
            losses.append(training.run())

            torch.sub(cached.flat, origin, out=row)

            # The buffers follow the trained parameters in the flat buffer. Local ones get a delta of zero.
            if config.buffers == "local" and not training.work.statistics:
                row[cached.trained_size :] = 0

    if not is_on_cpu:
        return make_rows(deltas.to(cached.dtype).to(deltas.dtype)), losses  # the update of a 16-bit model is rounded

    matrix = deltas.numpy()
    half = HALF_DTYPES.get(cached.layout.dtype)
    return Dense(matrix if half is None else rounded(matrix, half)), losses


def _list_short_orders(batch: ClientBatch) -> list[npt.NDArray[np.int64] | None]:
    """Return each party's example indices in the order of training; None if its batches are too large to gather at once."""
    features = batch.datas[0].base[0][0].size
    short = [
        party
        for party, schedule in enumerate(batch.schedules)
        if schedule.steps * (schedule.batch * features + _BATCH_OVERHEAD) <= _BLOCK_ELEMENTS
    ]

    orders: list[npt.NDArray[np.int64] | None] = [None] * len(batch.schedules)
    if short:
        schedules = [batch.schedules[party] for party in short]
        rngs = [batch.rngs[party] for party in short]
        for party, order in zip(short, list_orders(schedules, rngs), strict=True):
            orders[party] = order

    return orders


class _Party(NamedTuple):
    """The arguments of one party's training; ``order`` is its entry of :func:`_list_short_orders`."""

    origin: torch.Tensor
    data: Examples
    work: LocalWork
    schedule: Minibatches
    order: npt.NDArray[np.int64] | None
    rng: Key


def _prepare_in_blocks(
    config: TrainConfig, cached: CachedModule, parties: Iterable[_Party], channels_last: bool
) -> Iterator[_LocalTraining]:
    """Yield each party's training, but prepare several at a time.

    The examples of a block are converted and checked at once, and so are the batches of its short trainings. Besides, a model's passes evict the
    interpreter from the CPU caches, so Python code between them takes several times as long.
    """
    for block in _divide_into_blocks(cached, parties):
        examples = _TensorExamples(config, cached, [party.data for party in block], channels_last)
        sizes = [party.schedule.sizes() for party in block]

        orders = {index: party.order for index, party in enumerate(block) if party.order is not None}
        short_steps = examples.split_steps(orders, [sizes[index] for index in orders]) if orders else []
        steps_by_party = dict(zip(orders, short_steps, strict=True))

        trainings = []
        for index, party in enumerate(block):
            steps = steps_by_party[index] if index in orders else examples.iter_steps(index, party.schedule, party.rng)
            draw_batches = partial(examples.draw_batches, index, party.schedule, party.rng)
            trainings.append(_LocalTraining(config, cached, party, steps, sizes[index], draw_batches))

        while trainings:  # each optimizer's state is freed after its use
            yield trainings.pop(0)


def _divide_into_blocks(cached: CachedModule, parties: Iterable[_Party]) -> Iterator[list[_Party]]:
    """Yield runs of parties that select their rows from the same arrays, with little data in all."""
    block: list[_Party] = []
    elements = 0
    for party in parties:
        is_full = elements >= _BLOCK_ELEMENTS or cached.device.type != "cpu"  # an accelerator keeps each party's data
        if block and (is_full or not _share_arrays(block[0].data, party.data)):
            yield block
            block = []
            elements = 0

        # An algorithm's linear term or a kept optimizer state is as large as the model.
        block.append(party)
        examples = max(party.schedule.steps * party.schedule.batch, len(party.data))
        elements += examples * math.prod(party.data.shape) + cached.trained_size

    yield block


def _share_arrays(left: Examples, right: Examples) -> bool:
    return left.rows is not None and right.rows is not None and all(map(is_, left.base, right.base, strict=False))


@final
class _LocalTraining:
    """One party's local training.

    Args:
        config, cached, party: the training settings, the module and the party.
        steps, sizes: the batches of each step, and its number of examples.
        draw_batches: the source of a step rule's new batches.

    Attributes:
        origin, work: the initial flat buffer and the algorithm's settings.
        seed: the seed of the global RNGs.
    """

    def __init__(
        self,
        config: TrainConfig,
        cached: CachedModule,
        party: _Party,
        steps: Iterable[list[Batch]],
        sizes: list[int],
        draw_batches: DrawBatches,
    ) -> None:
        work = party.work
        self.origin = party.origin
        self.work = work
        self.seed = seed_from(party.rng.child("torch"))

        self._config = config
        self._cached = cached
        self._rng = party.rng
        self._steps = steps
        self._sizes = sizes
        self._draw_batches = draw_batches
        self._rates = rates(config.optimizer, work, party.schedule)
        self._take_step = make_optimizer_step(config, cached, party.origin, work)

        changes_objective = work.has_callables or work.logit_offsets is not None or party.data.weights is not None
        changes_passes = config.accumulate > 1 or not cached.has_views or cached.loss_dtype != cached.dtype
        self._is_plain = not changes_objective and not changes_passes and work.trainable is None

    def run(self) -> float:
        """Train the loaded module, and return the mean training loss."""
        values = self._run_plain_steps() if self._is_plain else self._run_steps()
        total: float = sum(map(mul, values, self._sizes, strict=False))
        return total / max(1, sum(self._sizes))

    def _run_steps(self) -> list[float]:
        """Take the steps with any objective and step rule, and return their losses."""
        config = self._config
        caller = ArrayCaller(self._cached, config.loss, counts_terms=config.accumulate > 1)
        objective = Objective(config, self._cached, caller, self.origin, self.work)
        steps = Steps(objective, self._take_step, self.work.step_rule, self._draw_batches, self._rng)

        losses = GrowingTensor()  # on a GPU, one transfer of all losses avoids a synchronization for each
        for index, (batches_of_step, rate) in enumerate(zip(self._steps, self._rates, strict=True)):
            result = steps.take(index, batches_of_step, rate)
            losses.append(result.loss.reshape(1))

        return losses.get().tolist()

    def _run_plain_steps(self) -> list[float]:
        """Do what :meth:`_run_steps` does for the learner's own loss on one batch, without the layers of calls between."""
        cached = self._cached
        compute_loss = self._config.loss.mean

        losses = []
        for (batch,), rate in zip(self._steps, self._rates, strict=True):
            outputs = cached.module(*batch.args)
            if outputs.dtype != cached.loss_dtype:
                outputs = outputs.to(cached.loss_dtype)

            loss = compute_loss(outputs, batch.target)
            gradients = differentiate(loss, cached.trained)
            cached.sync_storage()
            self._take_step(gradients, rate)
            losses.append(loss.item())

        return losses


@final
class _TensorExamples:
    """The examples of a block's parties as tensors on the model's device, from which the batches of their steps are cut."""

    def __init__(
        self, config: TrainConfig, cached: CachedModule, datas: Sequence[Examples], channels_last: bool
    ) -> None:
        merged = datas[0]
        if len(datas) > 1:
            merged = Examples(*merged.base, np.concatenate([data.rows for data in datas if data.rows is not None]))

        self._config = config
        self._memory_format = torch.channels_last if channels_last else torch.preserve_format
        self._x, self._y = load_examples(cached, config.loss, merged)
        self._first_rows = [0, *accumulate(map(len, datas))]
        self._sample_weights = [data.normalized_weights() for data in datas]

    def iter_steps(self, party: int, schedule: Minibatches, rng: Key) -> Iterator[list[Batch]]:
        """Yield the batches of each step of a long training, of which only a window of steps is in memory at a time."""
        batch_indices = iter_batches(schedule, rng)
        example_elements = math.prod(self._x.shape[1:]) + math.prod(self._y.shape[1:])

        for window in divide_into_windows(range(schedule.steps), schedule.batch * example_elements + _BATCH_OVERHEAD):
            indices = list(islice(batch_indices, len(window)))
            yield from self.split_steps({party: np.concatenate(indices)}, [list(map(len, indices))])[0]

    def split_steps(
        self, orders: Mapping[int, npt.NDArray[np.int64]], sizes: Sequence[list[int]]
    ) -> list[list[list[Batch]]]:
        """Return the batches of each step of some parties.

        Args:
            orders: the indices of the examples in the order of training, by the party's place in the block.
            sizes: for each of those parties, the number of examples that each step takes.
        """
        rows = np.concatenate([order + self._first_rows[party] for party, order in orders.items()])
        indices = torch.from_numpy(rows).to(self._x.device)
        all_sizes = list(chain.from_iterable(sizes))
        pairs = zip(torch.split(self._x[indices], all_sizes), torch.split(self._y[indices], all_sizes), strict=True)

        steps_by_party = []
        for (party, order), step_sizes in zip(orders.items(), sizes, strict=True):
            sample_weights = self._sample_weights[party]
            weights: Sequence[torch.Tensor | None] = [None] * len(step_sizes)
            if sample_weights is not None:
                weights = torch.split(torch.from_numpy(sample_weights[order]), step_sizes)

            # A kernel's rounding may depend on its input's alignment, so a copy keeps it independent of the block.
            steps = zip(islice(pairs, len(step_sizes)), step_sizes, weights, strict=True)
            whole_batches = [
                Batch((x.clone(memory_format=self._memory_format),), {}, y, size, factors)
                for (x, y), size, factors in steps
            ]
            steps_by_party.append([self._split_for_accumulation(batch) for batch in whole_batches])

        return steps_by_party

    def draw_batches(self, party: int, schedule: Minibatches, rng: Key, step: int, draw: int) -> list[Batch]:
        """Return a new batch for a step rule, split for accumulation."""
        rows = draw_batch(schedule, rng, step, draw)
        (steps,) = self.split_steps({party: rows}, [[len(rows)]])
        return steps[0]

    def _split_for_accumulation(self, batch: Batch) -> list[Batch]:
        if self._config.accumulate == 1:
            return [batch]

        (x,) = batch.args
        parts = []
        for first in range(0, batch.size, self._config.batch_size):
            rows = slice(first, first + self._config.batch_size)
            weights = None if batch.sample_weights is None else batch.sample_weights[rows]
            parts.append(Batch((x[rows],), {}, batch.target[rows], len(x[rows]), weights))
        return parts
