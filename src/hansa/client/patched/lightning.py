"""``client.patch`` for a Lightning ``Trainer``."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, final

from hansa.client import loop
from hansa.client.patched.base import Evaluated, PatchedTrainer, TrainedRound, reload_global_model
from hansa.client.patched.lightning_checkpoints import list_checkpoint_callbacks, save_as_best_and_last
from hansa.client.round_spec import RoundSpec
from hansa.client.session import get_session
from hansa.client.torch.counting import estimate_batch, sum_over_ranks
from hansa.client.torch.lightning_round import RoundCallback, has_assigned_checkpoint, make_callback
from hansa.client.torch.resuming import ResumePoint


@final
class PatchedLightning(PatchedTrainer):
    """Replaces the trainer's ``fit`` and ``validate``. The arguments are those of :func:`hansa.client.patch`."""

    def __init__(self, trainer: Any, restore_state: bool, epochs: int | None, steps: int | None, prefix: str) -> None:
        super().__init__(trainer, restore_state, prefix)
        if not (epochs or steps):  # Lightning writes "no limit" as None or -1
            epochs = max(trainer.max_epochs or 0, 0)
            steps = max(trainer.max_steps, 0)
        if not (epochs or steps):
            epochs = 1
        self._epochs = epochs or None
        self._steps = steps or None

        base = next(kind for kind in reversed(type(trainer).__mro__) if kind.__name__ == "Trainer")
        self._package = sys.modules[base.__module__.partition(".trainer")[0]]
        self._fit = trainer.fit
        self._validate = trainer.validate
        trainer.fit = self.fit
        trainer.validate = self.validate

    def fit(
        self,
        model: Any,
        train_dataloaders: Any = None,
        val_dataloaders: Any = None,
        datamodule: Any = None,
        ckpt_path: Any = None,
        **kwargs: Any,
    ) -> None:
        """Serve the run's tasks, in place of ``Trainer.fit``."""
        if datamodule is None and hasattr(train_dataloaders, "prepare_data"):
            datamodule = train_dataloaders
            train_dataloaders = None

        fit = partial(self._fit, model, train_dataloaders, val_dataloaders, datamodule, **kwargs)
        self.declare_model(model)
        if get_session().folder is None:
            loop.announce_local_training()
            fit(ckpt_path=ckpt_path)
            return

        if ckpt_path is not None or has_assigned_checkpoint(self.trainer):
            self.report_ignored_checkpoint("ckpt_path")
            self.trainer.ckpt_path = None

        evaluate = partial(self._score, model, val_dataloaders, verbose=False, datamodule=datamodule)
        has_validation_data = (
            val_dataloaders is not None
            or _overrides(model, "val_dataloader")
            or _overrides(datamodule, "val_dataloader")
        )
        validates = has_validation_data and _overrides(model, "validation_step")
        self.serve(model, partial(self._train_round, fit), evaluate if validates else None)

    def validate(self, model: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Validate, in place of ``Trainer.validate``."""
        module = self.trainer.lightning_module if model is None else model
        task = self.find_task_to_score(module)
        if task is None:
            return self._validate(model, *args, **kwargs)
        return self.serve_evaluation(module, task, partial(self._score, module, *args, **kwargs))

    def writes_checkpoints(self) -> bool:
        return bool(list_checkpoint_callbacks(self.trainer))

    def save_final_model(self, model: Any, state: dict[str, Any]) -> list[str]:
        return save_as_best_and_last(self._package, self.trainer, model, state.get("owners", {}))

    def _train_round(self, fit: Callable[[], None], point: ResumePoint, spec: RoundSpec) -> TrainedRound:
        trainer = self.trainer
        if spec.steps is not None:
            epochs, steps = None, spec.steps
        elif spec.epochs is not None:
            epochs, steps = spec.epochs, None
        else:
            epochs, steps = self._epochs, self._steps

        if point.state:
            trainer.num_sanity_val_steps = 0
        if not self.restore_state:
            point = _restart(point, keeps_position=epochs is None)

        # The limits span the run, so that schedules do too. The callback ends the round.
        trainer.fit_loop.max_epochs = -1 if epochs is None else epochs * point.rounds
        trainer.fit_loop.epoch_loop.max_steps = -1 if steps is None else steps * point.rounds
        trainer.should_stop = False

        callback = make_callback(
            self._package, RoundCallback, point, epochs=epochs, steps=steps, own_loader=True, own_validation=True
        )
        with self._calling(make_callback(self._package, _TrainingStart), callback):
            fit()

        state = callback.state
        if not self.restore_state:
            state = _select_data_order(state)

        return TrainedRound(None, callback.examples, callback.loss.report().get("loss", 0.0), state)

    def _score(self, *args: Any, **kwargs: Any) -> Evaluated:
        """Validate the global model, with the arguments of ``Trainer.validate``."""
        callback = make_callback(self._package, _GlobalValidation)
        with self._calling(callback):
            results = self._validate(*args, **kwargs)

        metrics = {name.removeprefix("val_"): value for result in results for name, value in result.items()}
        return Evaluated(results, sum_over_ranks(callback.examples, self.trainer.world_size), metrics)

    @contextmanager
    def _calling(self, *callbacks: Any) -> Iterator[None]:
        """Put callbacks before the user's own, inside the block."""
        self.trainer.callbacks[:0] = callbacks
        try:
            yield
        finally:
            for callback in callbacks:
                self.trainer.callbacks.remove(callback)


class _TrainingStart:
    """Loads the global model before a round's first epoch, which is after every hook that could restore other weights."""

    def __init__(self) -> None:
        self._has_loaded = False

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        if not self._has_loaded:
            self._has_loaded = True
            reload_global_model()


class _GlobalValidation:
    """Loads the global model after any checkpoint, and counts the examples that this rank validates it on."""

    def __init__(self) -> None:
        self.examples = 0

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        reload_global_model()

    def on_validation_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, *_: Any, **__: Any) -> None:
        self.examples += estimate_batch(batch)


def _select_data_order(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of a trainer's state that decides which batches come next."""
    return {name: state[name] for name in ("rng", "cursor") if name in state}


def _restart(point: ResumePoint, keeps_position: bool) -> ResumePoint:
    """Return the start of a training of one round. With ``keeps_position``, it still finishes an unfinished epoch."""
    state = _select_data_order(point.state)
    cursor = state.pop("cursor", None)
    if cursor is not None and keeps_position:
        state["cursor"] = {**cursor, "epoch": 0}

    return ResumePoint(elapsed=0, rounds=1, state=state)


def _overrides(instance: Any, method: str) -> bool:
    """Return whether the user's class defines a Lightning hook."""
    return sum(method in vars(base) for base in type(instance).__mro__) > 1
