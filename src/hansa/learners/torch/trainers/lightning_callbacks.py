"""The callbacks that make one ``Trainer.fit`` a round of a longer training, and that measure an evaluation."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from hansa.learners.torch.trainers.continuation import (
    Continuation,
    advance_scheduler,
    capture_rng,
    drop_unsavable,
    restore_rng,
    restore_scheduler,
)


class MeanLoss:
    """The example-weighted mean of the losses that a module's steps return."""

    def __init__(self) -> None:
        self.examples = 0
        self._weight = 0
        self._sum = 0.0

    def add(self, outputs: Any, batch: Any, factor: float = 1.0) -> None:
        """Count a batch, and add its loss if the step returned one."""
        size = next((len(leaf) for leaf in tree_leaves(batch) if isinstance(leaf, torch.Tensor) and leaf.ndim), 1)
        self.examples += size
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, torch.Tensor) and not loss.ndim:
            self._weight, self._sum = self._weight + size, self._sum + size * factor * float(loss.detach())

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
        continuation: the position in the run, and the saved state.
        epochs, steps: the length of a round: ``steps`` optimizer steps if given, else ``epochs``.
        own_loader: whether the user's loader orders the data, in which case the generators continue too.
        own_validation: whether the user supplies validation data. Otherwise validation runs only if it is monitored.

    Attributes:
        state: after training, what the next round restores.
    """

    def __init__(
        self, continuation: Continuation, epochs: int, steps: int | None, own_loader: bool, own_validation: bool
    ) -> None:
        self.loss = MeanLoss()
        self.state = dict[str, Any]()
        self.epochs_run = 0
        self._elapsed = continuation.elapsed
        self._saved = continuation.read("trainer")
        self._epochs = epochs
        self._steps = steps
        self._first_step = 0
        self._own_loader = own_loader
        self._own_validation = own_validation

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        # Before the other callbacks' on_fit_start, in which BaseFinetuning rebuilds its parameter groups.
        saved = self._saved
        _set_epoch(trainer, self._elapsed * self._epochs)

        if saved:
            checkpoint = {"state_dict": module.state_dict(), **saved["checkpoint"]}
            if saved["incomplete"]:
                checkpoint = _collect_checkpoint(trainer, module) | checkpoint
            module.on_load_checkpoint(checkpoint)
            for key, owner in _list_stateful(trainer).items():
                if saved["owners"].get(key):
                    owner.load_state_dict({**owner.state_dict(), **saved["owners"][key]})

        monitors = [*trainer.callbacks, *trainer.lr_scheduler_configs]
        monitored = any(
            getattr(part, "monitor", None) or getattr(part, "reduce_on_plateau", False) for part in monitors
        )
        if not (self._own_validation or monitored):
            trainer.limit_val_batches = 0

    def on_train_start(self, trainer: Any, module: Any) -> None:
        checkpoint = self._saved.pop("checkpoint", {})
        for optimizer, state in zip(trainer.optimizers, checkpoint.get("optimizer_states", ()), strict=False):
            optimizer.load_state_dict(state)

        for config, state in zip(trainer.lr_scheduler_configs, checkpoint.get("lr_schedulers", ()), strict=False):
            restore_scheduler(config.scheduler, state)

        missed = self._elapsed - self._saved.get("rounds", 0)
        batches = trainer.num_training_batches if math.isfinite(trainer.num_training_batches) else 0
        per_epoch = math.ceil(batches / trainer.accumulate_grad_batches)
        missed_steps = missed * (self._steps or self._epochs * per_epoch)
        self._first_step = checkpoint.get("global_step", 0) + missed_steps
        _set_step(trainer, self._first_step)

        if module.automatic_optimization:
            for config in trainer.lr_scheduler_configs:
                if config.reduce_on_plateau:
                    continue
                if config.interval == "epoch":
                    last = trainer.current_epoch
                    count = last // config.frequency - (last - missed * self._epochs) // config.frequency
                else:  # Lightning counts the frequency within an epoch
                    count = missed_steps * (per_epoch // config.frequency) // per_epoch if per_epoch else missed_steps
                advance_scheduler(config.scheduler, count)

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        if not self.epochs_run and self._own_loader and self._saved:
            restore_rng(self._saved["rng"], _list_generators(trainer))
        self.epochs_run += 1

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.loss.add(outputs, batch, trainer.accumulate_grad_batches)  # Lightning has divided the loss by it
        if self._steps is not None and trainer.global_step - self._first_step >= self._steps:
            trainer.should_stop = True

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if self._steps is None and self.epochs_run >= self._epochs:
            trainer.should_stop = True

    def on_train_end(self, trainer: Any, module: Any) -> None:
        checkpoint = _collect_checkpoint(trainer, module)
        checkpoint.pop("state_dict", None)
        savable = drop_unsavable(checkpoint)
        self.state = {
            "rounds": self._elapsed + 1,
            "checkpoint": savable,
            "incomplete": len(savable) < len(checkpoint),
            "owners": {key: drop_unsavable(owner.state_dict()) for key, owner in _list_stateful(trainer).items()},
            "rng": capture_rng(_list_generators(trainer), on_mps=module.device.type == "mps")
            if self._own_loader
            else None,
        }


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
