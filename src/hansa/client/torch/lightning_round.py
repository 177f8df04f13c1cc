"""The callbacks that make one ``Trainer.fit`` a round of a longer training, and that measure an evaluation.

This is the only module that uses private names of Lightning, and training works without them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import Any

import torch

from hansa.client.torch.counting import count_sampled, estimate_batch, sum_over_ranks
from hansa.client.torch.resuming import (
    ResumePoint,
    advance_scheduler,
    capture_rng,
    drop_unsavable,
    gather_rng,
    restore_rng,
    restore_scheduler,
)
from hansa.client.torch_internals import tree_leaves


@cache
def derive_class(own: type, base: type) -> type:
    """Return a class with the methods of ``own`` that is also a ``base``. Lightning has two packages, each with its own bases."""
    return type(own.__name__, (own, base), {"__module__": own.__module__})


def make_callback(package: Any, hooks: type, *arguments: Any, **options: Any) -> Any:
    """Return an instance of ``hooks`` that is also a ``Callback`` of the package."""
    return derive_class(hooks, package.Callback)(*arguments, **options)


def has_assigned_checkpoint(trainer: Any) -> bool:
    """Return whether the user has assigned to ``trainer.ckpt_path``, which has the same effect as the argument."""
    try:
        return bool(trainer._checkpoint_connector._user_managed)
    except AttributeError:
        return trainer.ckpt_path is not None  # this also counts the checkpoint of an earlier call


class MeanLoss:
    """The example-weighted mean of the losses that a module's steps return."""

    def __init__(self) -> None:
        self.examples = 0
        self._weight = 0
        self._sum = 0.0

    def add(self, outputs: Any, batch: Any, factor: float = 1.0) -> None:
        """Count a batch, and add its loss if the step returned one."""
        size = estimate_batch(batch)
        self.examples += size
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, torch.Tensor) and not loss.ndim:
            self._weight += size
            self._sum += size * factor * float(loss.detach())

    def report(self) -> dict[str, float]:
        """Return ``loss``, or nothing if no step returned one."""
        return {"loss": self._sum / self._weight} if self._weight else {}


class EvaluationCallback:
    """Measures one ``Trainer.validate``, which follows ``epoch`` epochs of training."""

    def __init__(self, epoch: int) -> None:
        self.loss = MeanLoss()
        self._epoch = epoch

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        _set_epoch(trainer, self._epoch)

    def on_validation_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, *_: Any, **__: Any) -> None:
        self.loss.add(outputs, batch)


class RoundCallback:
    """Restores a party's trainer, stops it at the end of the round, and captures its state.

    The trainer is configured for the whole run, so ``max_epochs`` and ``estimated_stepping_batches`` span all rounds.
    Lightning's own ``ckpt_path`` is not used: it reads pickles, and would overwrite the global model.

    Args:
        point: the position in the run, and the saved state.
        epochs, steps: the limits of a round, in epochs and in optimizer steps; it ends at the first that it reaches.
        own_loader: whether the user's loader orders the data. The random generators then continue too, and a round that ends
            inside an epoch is continued from the next batch.
        own_validation: whether the user supplies validation data. Otherwise validation runs only if it is monitored.

    Attributes:
        state: after training, what the next round restores.
        examples: after training, the number of examples in an epoch, over all ranks.
    """

    def __init__(
        self, point: ResumePoint, *, epochs: int | None, steps: int | None, own_loader: bool, own_validation: bool
    ) -> None:
        self.loss = MeanLoss()
        self.state = dict[str, Any]()
        self.examples = 0
        self._batches = 0
        self._examples_by_epoch: list[int] = []
        self._elapsed = point.elapsed
        self._saved = point.state
        self._missed_rounds = point.elapsed - point.state.get("rounds", 0)
        self._epochs = epochs
        self._steps = steps
        self._first_step = 0
        self._own_loader = own_loader
        self._own_validation = own_validation

        self._cursor = None
        if own_loader and steps is not None:
            whole_epochs = {"epoch": point.state.get("rounds", 0) * (epochs or 1), "batch": 0}
            self._cursor = _DataCursor(point.state.get("cursor", whole_epochs))

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        if self._cursor is not None:
            self._cursor.record_first_epoch(trainer)

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        # Before the other callbacks' on_fit_start, in which BaseFinetuning rebuilds its parameter groups.
        saved = self._saved
        _set_epoch(trainer, self._get_first_epoch())
        _set_step(trainer, 0)  # a script's trainer may hold its earlier counts, at which it would not even start

        if "owners" in saved:
            checkpoint = {"state_dict": module.state_dict(), **saved["checkpoint"]}
            if saved["incomplete"]:
                checkpoint = _collect_checkpoint(trainer, module) | checkpoint
            module.on_load_checkpoint(checkpoint)
            for key, owner in _list_stateful(trainer).items():
                if saved["owners"].get(key):
                    owner.load_state_dict({**owner.state_dict(), **saved["owners"][key]})

        # Lightning has no base class for callbacks that monitor a metric, only a convention for the attribute.
        callback_monitors = any(getattr(callback, "monitor", None) for callback in trainer.callbacks)
        scheduler_monitors = any(config.monitor or config.reduce_on_plateau for config in trainer.lr_scheduler_configs)
        if not (self._own_validation or callback_monitors or scheduler_monitors):
            trainer.limit_val_batches = 0

    def on_train_start(self, trainer: Any, module: Any) -> None:
        checkpoint = self._saved.pop("checkpoint", {})
        for optimizer, state in zip(trainer.optimizers, checkpoint.get("optimizer_states", ())):
            optimizer.load_state_dict(state)

        for config, state in zip(trainer.lr_scheduler_configs, checkpoint.get("lr_schedulers", ())):
            restore_scheduler(config.scheduler, state)

        batches = trainer.num_training_batches if math.isfinite(trainer.num_training_batches) else 0
        steps_per_epoch = math.ceil(batches / trainer.accumulate_grad_batches)  # 0 for a stream
        limits = [self._steps, (self._epochs or 0) * steps_per_epoch]
        missed_steps = self._missed_rounds * min(filter(None, limits), default=0)
        self._first_step = checkpoint.get("global_step", 0) + missed_steps
        _set_step(trainer, self._first_step)

        if self._cursor is None:
            missed_epochs = self._missed_rounds * (self._epochs or 1)
        else:
            missed_epochs = self._cursor.advance(missed_steps, steps_per_epoch, trainer.accumulate_grad_batches)
            self._cursor.attach(trainer, self._saved.get("rng"))
            _set_epoch(trainer, self._get_first_epoch())

        if module.automatic_optimization:
            _advance_schedulers(trainer, missed_epochs, missed_steps, steps_per_epoch)

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        if not self._examples_by_epoch and self._own_loader:
            restore_rng(self._saved.get("rng"), _list_generators(trainer))
        self._examples_by_epoch.append(0)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.loss.add(outputs, batch, trainer.accumulate_grad_batches)  # Lightning has divided the loss by it
        self._batches += 1
        self._examples_by_epoch[-1] += estimate_batch(batch)

        if self._steps is not None and trainer.global_step - self._first_step >= self._steps:
            trainer.should_stop = True
            if self._cursor is not None:
                self._cursor.record_stop(trainer)

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if self._epochs is not None and trainer.current_epoch + 1 >= (self._elapsed + 1) * self._epochs:
            trainer.should_stop = True

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self.examples = self._count_examples(trainer)

        checkpoint = _collect_checkpoint(trainer, module)
        checkpoint.pop("state_dict", None)
        savable = drop_unsavable(checkpoint)
        self.state = {
            "rounds": self._elapsed + 1,
            "checkpoint": savable,
            "incomplete": len(savable) < len(checkpoint),
            "owners": {key: drop_unsavable(owner.state_dict()) for key, owner in _list_stateful(trainer).items()},
            "rng": None,
        }

        rng = None
        if self._cursor is not None:
            self.state["cursor"] = self._cursor.detach(trainer)
            rng = self._cursor.rng_at_stop
        if self._own_loader:
            self.state["rng"] = gather_rng(rng or _capture_rng(trainer), trainer.world_size)

    def _count_examples(self, trainer: Any) -> int:
        """Return the examples of an epoch: as the samplers state them, or else from the batches that were read."""
        loaders = tree_leaves(trainer.train_dataloader)
        sizes = [count_sampled(loader) for loader in loaders]
        batches_per_epoch = trainer.num_training_batches  # it reflects limit_train_batches
        if None not in sizes and batches_per_epoch >= min(map(len, loaders)):
            return sum(filter(None, sizes))

        examples = max(self._examples_by_epoch, default=0)
        if math.isfinite(batches_per_epoch) and self._steps is not None and self._batches:
            # A round that is measured in steps may not contain a whole epoch.
            examples = round(self.loss.examples / self._batches * batches_per_epoch)
        return sum_over_ranks(examples, trainer.world_size)

    def _get_first_epoch(self) -> int:
        if self._cursor is not None:
            return self._cursor.epoch
        return self._elapsed * (self._epochs or 1)


class _DataCursor:
    """The position in the user's loader, for rounds that end inside an epoch.

    Lightning cannot resume there. So the epoch is opened again with the random states that shuffled it, and the batches that
    were trained on are skipped. A loader with workers shuffles when its iterator is created, and one without at its first
    batch, so both states are kept.

    Args:
        saved: what :meth:`detach` returned after the party's last round.

    Attributes:
        epoch: the epoch in which this round starts.
        rng_at_stop: the random state after the round's last batch, if that is not the last of its epoch.
    """

    def __init__(self, saved: Mapping[str, Any]) -> None:
        self.epoch: int = saved["epoch"]
        self.rng_at_stop: dict[str, Any] | None = None
        self._batches_to_skip: int = saved["batch"]
        self._saved = saved
        self._rng_at_iterator: dict[str, Any] = {}
        self._rng_at_first_batch: dict[str, Any] = {}

    def advance(self, steps: int, steps_per_epoch: int, batches_per_step: int) -> int:
        """Move past the steps of missed rounds, and return the number of epochs that end in them. A stream does not move."""
        if not (steps and steps_per_epoch):
            return 0

        epochs, step_in_epoch = divmod(self._batches_to_skip // batches_per_step + steps, steps_per_epoch)
        self.epoch += epochs
        self._batches_to_skip = step_in_epoch * batches_per_step
        return epochs

    def record_first_epoch(self, trainer: Any) -> None:
        """Record the random state for epoch 0, whose iterator Lightning creates before training starts."""
        self._rng_at_iterator = _capture_rng(trainer)

    def attach(self, trainer: Any, rng: Mapping[str, Any] | None) -> None:
        """Take part in the start of each epoch. ``rng`` is the random state at the end of the party's last round."""
        loop = trainer.fit_loop.epoch_loop
        loop.on_run_start = partial(self._start_epoch, trainer, loop.on_run_start, rng)

    def record_stop(self, trainer: Any) -> None:
        """Record the random state now, since Lightning validates when it is stopped, which an uninterrupted epoch would not."""
        if not _has_read_whole_epoch(trainer):
            self.rng_at_stop = _capture_rng(trainer)

    def detach(self, trainer: Any) -> dict[str, Any]:
        """Undo :meth:`attach`, and return the position after the round."""
        loop = trainer.fit_loop.epoch_loop
        del loop.on_run_start
        if _has_read_whole_epoch(trainer) or not self._rng_at_first_batch:
            return {"epoch": trainer.current_epoch, "batch": 0}

        return {
            "epoch": trainer.current_epoch - 1,  # Lightning has counted the unfinished epoch
            "batch": loop.batch_progress.current.ready,
            "rng_at_iterator": gather_rng(self._rng_at_iterator, trainer.world_size),
            "rng_at_first_batch": gather_rng(self._rng_at_first_batch, trainer.world_size),
        }

    def _start_epoch(
        self, trainer: Any, start: Callable[[Any], None], rng: Mapping[str, Any] | None, fetcher: Any
    ) -> None:
        """Call Lightning's own ``start`` of an epoch, and in an unfinished epoch skip to its next batch."""
        skipped = self._batches_to_skip
        self._batches_to_skip = 0
        generators = _list_generators(trainer)
        is_first_epoch = trainer.current_epoch == 0

        if skipped:
            restore_rng(self._saved.get("rng_at_iterator"), generators)
        if skipped or not is_first_epoch:
            self._rng_at_iterator = _capture_rng(trainer)

        start(fetcher)
        if skipped and is_first_epoch:
            iter(fetcher)  # replaces the iterator that Lightning created before the random state was restored

        if skipped:
            restore_rng(self._saved.get("rng_at_first_batch"), generators)
        self._rng_at_first_batch = _capture_rng(trainer)

        if skipped:
            _skip_batches(trainer, fetcher, skipped)
            restore_rng(rng, generators)


def _has_read_whole_epoch(trainer: Any) -> bool:
    batches = trainer.fit_loop.epoch_loop.batch_progress.current.ready
    return bool(trainer.is_last_batch or batches == trainer.num_training_batches)


def _skip_batches(trainer: Any, fetcher: Any, count: int) -> None:
    with suppress(StopIteration):  # the data may have become shorter
        for _ in range(count):
            next(fetcher)

    progress = trainer.fit_loop.epoch_loop.batch_progress.current
    progress.ready = progress.started = progress.processed = progress.completed = count


def _advance_schedulers(trainer: Any, epochs: int, steps: int, steps_per_epoch: int) -> None:
    """Step the schedulers through the epochs and steps of the rounds that the party missed."""
    for config in trainer.lr_scheduler_configs:
        if config.reduce_on_plateau:
            continue

        if config.interval == "epoch":
            count = trainer.current_epoch // config.frequency - (trainer.current_epoch - epochs) // config.frequency
        elif steps_per_epoch:  # Lightning counts the frequency within an epoch
            count = steps * (steps_per_epoch // config.frequency) // steps_per_epoch
        else:
            count = steps
        advance_scheduler(config.scheduler, count)


def _capture_rng(trainer: Any) -> dict[str, Any]:
    return capture_rng(_list_generators(trainer), on_mps=trainer.strategy.root_device.type == "mps")


def _collect_checkpoint(trainer: Any, module: Any) -> dict[str, Any]:
    """Return the training state under the keys of a Lightning checkpoint, with what ``on_save_checkpoint`` adds."""
    checkpoint = {
        "epoch": trainer.current_epoch,
        "global_step": trainer.global_step,
        "state_dict": module.state_dict(),
        "optimizer_states": [optimizer.state_dict() for optimizer in trainer.optimizers],
        "lr_schedulers": [drop_unsavable(config.scheduler.state_dict()) for config in trainer.lr_scheduler_configs],
    }
    module.on_save_checkpoint(checkpoint)
    return checkpoint


def _list_stateful(trainer: Any) -> dict[str, Any]:
    owners = {callback.state_key: callback for callback in trainer.callbacks} | {"precision": trainer.precision_plugin}
    if trainer.datamodule is None:
        return owners
    return owners | {"datamodule": trainer.datamodule}


def _list_generators(trainer: Any) -> list[torch.Generator]:
    owners: list[Any] = [
        part for loader in tree_leaves(trainer.train_dataloader) for part in (loader, getattr(loader, "sampler", None))
    ]
    return [owner.generator for owner in owners if isinstance(getattr(owner, "generator", None), torch.Generator)]


def _set_epoch(trainer: Any, epoch: int) -> None:
    progress = trainer.fit_loop.epoch_progress
    for tracker in (progress.total, progress.current):
        tracker.ready = tracker.started = tracker.processed = tracker.completed = epoch


def _set_step(trainer: Any, step: int) -> None:
    loop = trainer.fit_loop.epoch_loop
    loop._batches_that_stepped = step  # the x-axis of loggers

    for progress in (
        loop.automatic_optimization.optim_progress.optimizer.step,
        loop.manual_optimization.optim_step_progress,
    ):
        progress.total.ready = progress.total.completed = step
