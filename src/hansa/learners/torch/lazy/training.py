"""One party's local training on its own loader, with the optimizer step of the sequential engine."""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, count, islice
from typing import Any, final

import torch
from torch.utils.data import DataLoader

from hansa.client.torch_internals import LOADER_ITERATOR
from hansa.core.examples import LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.data.lazy.views import with_batch_size
from hansa.errors import DataError
from hansa.learners.optimizers import learning_rate
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.device_rows import make_rows
from hansa.learners.torch.engines.step.batch import Batch
from hansa.learners.torch.engines.step.objective import Objective
from hansa.learners.torch.engines.step.optimizer import make_optimizer_step
from hansa.learners.torch.engines.step.rule import Steps
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.lazy.forward import ModelCaller
from hansa.learners.torch.loop.batches import open_batches
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.module import CachedModule, array_of


@final
@dataclass(frozen=True)
class Duration:
    """The length of a local training: ``steps`` optimizer steps, or ``epochs`` passes if that is None."""

    epochs: int
    steps: int | None
    drop_last: bool


def fit_lazy(
    config: TrainConfig,
    cached: CachedModule,
    origin: torch.Tensor,
    data: LocalData,
    work: LocalWork,
    duration: Duration,
    rng: Key,
    suits_channels_last: Callable[[tuple[int, ...]], bool] | None = None,
) -> Update:
    """Train from ``origin`` on batches that are read, augmented and shuffled under the seed of ``rng``.

    The update's weight is the number of examples; for a stream or a list of batches, those read in its first pass.
    ``suits_channels_last`` takes an image's shape, and returns whether to pass the images in that memory format.
    """
    if work.batch_size is not None:  # the algorithm's batch size also replaces that of the party's own loader
        data = data.derive(partial(with_batch_size, batch_size=work.batch_size))

    cached.load(origin)
    cached.set_training(True)

    training = _Training(config, cached, origin, data, work, rng, suits_channels_last)

    with (
        torch.enable_grad(),
        forked(cached.device, user_code=True) as seed,
        cached.track_gradients(training.trainable),
        allow_rnn_backward(cached.module, cached.device),
    ):
        seed(seed_from(rng.child("torch")))
        batches, size = open_batches(cached.module, data, config.batch_size, shuffle=True)
        with closing(training.second_reader):
            first_pass = _run_epochs(training, batches, work, duration)

    # The buffers follow the trained parameters in the flat buffer. Local ones get a delta of zero.
    delta = cached.flat - origin
    if config.buffers == "local" and not work.statistics:
        delta[cached.trained_size :] = 0

    # The length of a source that is already batched counts batches, not examples.
    counts_examples = getattr(batches, "batch_sampler", None) is not None
    weight = float(size if size and counts_examples else first_pass)
    if config.loss.normalizing_weights and training.labels:
        weight *= training.terms / training.labels  # the mean class weight, as for arrays

    scalars = {"loss": float(training.loss_sum) / max(training.examples, 1), "steps": float(training.steps)}
    if cached.device.type == "cpu":
        return Update(Tensor(array_of(delta)), weight, scalars)
    return Update(Tensor(None, make_rows(delta[None])), weight, scalars)


def _run_epochs(training: _Training, batches: Iterable[Any], work: LocalWork, duration: Duration) -> int:
    """Pass over ``batches`` until the epochs or the steps are done; return the number of examples in the first pass."""
    # An algorithm that sets either the steps or the epochs overrides both settings of the learner.
    overrides_duration = work.steps is not None or work.epochs is not None
    steps = work.steps if overrides_duration else duration.steps
    epochs = duration.epochs if work.epochs is None else work.epochs
    epoch_numbers = range(epochs) if steps is None else count()

    first_pass = 0
    for epoch in epoch_numbers:
        if training.steps == steps:
            break

        examples = training.run_epoch(_iter_epoch(training.caller, batches, duration.drop_last), epoch, steps)
        if epoch == 0:
            if not examples:  # the party has no data
                break
            first_pass = examples
        elif not examples:
            raise DataError("the loader yields no batches in its second epoch; return a new iterator in each call")

    return first_pass


def _iter_epoch(caller: ModelCaller, batches: Iterable[Any], drop_last: bool) -> Iterator[Batch]:
    """Yield one pass over a loader; with ``drop_last``, without a last batch that is smaller than the first.

    A loader does not announce its last batch, so an incomplete one is held back until another follows it.
    """
    full_size = 0
    held = None
    for batch in map(caller.prepare, batches):
        if held is not None:
            yield held
            held = None

        if not full_size:
            full_size = batch.size
        if drop_last and batch.size < full_size:
            held = batch
        else:
            yield batch


def _group_into_steps(batches: Iterator[Batch], accumulate: int, full_batch: bool) -> Iterator[Iterable[Batch]]:
    """Yield the batches of each step. Several are read on demand, so that only one has to be in memory."""
    further_batches = None if full_batch else accumulate - 1
    for first in batches:
        if further_batches == 0:
            yield [first]
        else:
            yield chain([first], islice(batches, further_batches))


@final
class _Training:
    """The optimizer and the counters of one local training.

    Attributes:
        steps, examples: the optimizer steps taken, and the examples in them.
        labels: the number of target elements seen.
        terms: the sum of the batches' loss denominators; with class weights, the sum of the labels' weights.
        loss_sum: the sum over the steps of the loss times the number of examples.
    """

    def __init__(
        self,
        config: TrainConfig,
        cached: CachedModule,
        origin: torch.Tensor,
        data: LocalData,
        work: LocalWork,
        rng: Key,
        suits_channels_last: Callable[[tuple[int, ...]], bool] | None,
    ) -> None:
        self._config = config
        self._cached = cached
        self._work = work
        self._suits_channels_last = suits_channels_last
        self._uses_channels_last: bool | None = None
        self.caller = ModelCaller(cached, config.loss)

        objective = Objective(config, cached, self.caller, origin, work)
        self.trainable = objective.trainable
        self.second_reader = _SecondReader(config, self.caller, data, work.full_batch)
        optimizer_step = make_optimizer_step(config, cached, origin, work)
        self._steps = Steps(objective, optimizer_step, work.step_rule, self.second_reader.draw_batches, rng)

        self.steps = 0
        self.examples = 0
        self.labels = 0
        self.terms = 0.0
        self.loss_sum: torch.Tensor | float = 0.0

    def run_epoch(self, batches: Iterator[Batch], epoch: int, max_steps: int | None) -> int:
        """Train on ``batches`` until they or the steps run out; return the number of examples read."""
        before = self.examples
        steps = _group_into_steps(map(self._set_memory_format, batches), self._config.accumulate, self._work.full_batch)
        for position, batches_of_step in enumerate(steps):
            self.second_reader.own_position = position
            rate = learning_rate(self._config.optimizer, self._work, epoch, self.steps)
            result = self._steps.take(self.steps, batches_of_step, rate)

            self.loss_sum = self.loss_sum + result.loss * result.examples
            self.steps += 1
            self.examples += result.examples
            self.terms += result.terms
            self.labels += result.labels
            if self.steps == max_steps:
                break

        return self.examples - before

    def _set_memory_format(self, batch: Batch) -> Batch:
        """Return a batch of images as channels last, if that suits the model. Sizes may vary, so the first batch decides."""
        if self._suits_channels_last is None or len(batch.args) != 1 or batch.kwargs:
            return batch

        (x,) = batch.args
        if not torch.is_tensor(x) or x.ndim != 4:
            return batch

        if self._uses_channels_last is None:
            self._uses_channels_last = self._suits_channels_last(tuple(x.shape[1:]))
        if not self._uses_channels_last:
            return batch
        return replace(batch, args=(x.clone(memory_format=torch.channels_last),))


@final
class _SecondReader:
    """Reads the new batches of a step rule without disturbing the training's own reader. It opens the data on first use.

    Attributes:
        own_position: the position of the training's current step in its epoch.
    """

    def __init__(self, config: TrainConfig, caller: ModelCaller, data: LocalData, full_batch: bool) -> None:
        self._config = config
        self._caller = caller
        self._full_batch = full_batch
        self._steps = self._iter_steps(data)
        self.own_position = 0

    def draw_batches(self, _step: int, _draw: int) -> list[Batch]:
        """Return a new batch, split for accumulation."""
        position, batches = next(self._steps)
        if position == self.own_position:  # a loader that does not shuffle has given the step's own batch
            _, batches = next(self._steps)
        return batches

    def close(self) -> None:
        """Release the data, which may hold open files and worker processes."""
        self._steps.close()

    def _iter_steps(self, data: LocalData) -> Generator[tuple[int, list[Batch]]]:
        """Yield each step's position in its epoch and its batches, endlessly."""
        batches, _ = open_batches(self._caller.module, data.derive(_copy_loader), self._config.batch_size, shuffle=True)
        while True:
            # A short last batch would give a noisier gradient, and BatchNorm rejects a single example.
            epoch = _iter_epoch(self._caller, batches, drop_last=not self._full_batch)
            steps = _group_into_steps(epoch, self._config.accumulate, self._full_batch)

            position = None
            for position, batches_of_step in enumerate(steps):
                yield position, list(batches_of_step)

            if position is None:
                raise DataError(
                    "the loader yields no batches when it is opened again; return a new iterator in each call"
                )


def _copy_loader(source: Any) -> Any:
    """Return a ``DataLoader`` with its own sampler, generator and workers, so that reading it leaves ``source`` as it is."""
    if not isinstance(source, DataLoader):
        return source

    # deepcopy takes the objects in its memo from there. The iterator is that of persistent workers.
    shared = (source.dataset, source.collate_fn, source.worker_init_fn, source.multiprocessing_context)
    memo: dict[int, Any] = {id(part): part for part in shared}
    memo[id(getattr(source, LOADER_ITERATOR, None))] = None
    try:
        return copy.deepcopy(source, memo)
    except TypeError:  # the sampler holds something that cannot be copied, such as an open file, so it is shared
        loader = copy.copy(source)
        setattr(loader, LOADER_ITERATOR, None)
        return loader
