"""One round of a Hugging Face ``Trainer``, as a segment of a training that spans the run."""

from __future__ import annotations

import copy
import math
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, final

import transformers
from torch import nn
from transformers.trainer_callback import ExportableState, PrinterCallback, ProgressCallback

from hansa.core.examples import count_examples
from hansa.core.learner import LocalWork
from hansa.errors import ConfigError
from hansa.learners.torch.trainers.continuation import (
    Continuation,
    advance_scheduler,
    capture_rng,
    drop_unsavable,
    restore_rng,
    restore_scheduler,
)

_NOT_QUALITY: Final = ("runtime", "_per_second", "model_preparation_time", "num_tokens", "num_input_tokens_seen")
"""The endings of entries in ``Trainer.evaluate`` that do not measure the model."""


@final
class PartyTrainer:
    """A party's ``Trainer``, which is reused so that its data is tokenized once. No result depends on that reuse.

    Args:
        trainer: what the user's factory has just returned.
        model: the model that it must train.

    Raises:
        ConfigError: the trainer cannot be federated.
    """

    def __init__(self, trainer: Any, model: nn.Module) -> None:
        if not isinstance(trainer, transformers.Trainer):
            raise ConfigError(f"HuggingFace.trainer must return a transformers.Trainer, not a {type(trainer).__name__}")
        if trainer.model is not model or trainer.model_init is not None:
            raise ConfigError(
                "HuggingFace.trainer must train the model that it is given, at most with peft adapters added; instead"
                " of model_init or a model's name, build the model in the model factory"
            )
        if trainer.args.world_size > 1 or trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            raise ConfigError(
                "HuggingFace.trainer must run in one process; for DDP, FSDP or DeepSpeed, use hansa.client"
            )

        self.trainer: Any = trainer
        self.model = model
        for printer in (PrinterCallback, ProgressCallback):
            trainer.remove_callback(printer)

        trainer.args.load_best_model_at_end = False  # it would replace the update by an earlier round's weights
        self._max_steps = trainer.args.max_steps
        self._own_optimizers = self.trainer.optimizer, self.trainer.lr_scheduler
        self._initial = copy.deepcopy(self._capture())

    def train(self, continuation: Continuation, work: LocalWork) -> tuple[dict[str, float], int]:
        """Train for one round and commit the state; return the scalars and the number of training examples."""
        trainer = self.trainer
        steps = self._count_steps(work)
        saved = continuation.read("trainer") or {**copy.deepcopy(self._initial), "rounds": 0, "step": 0}
        missed = (continuation.elapsed - saved["rounds"]) * steps
        first = saved["step"] + missed
        trainer.args.max_steps = first + (continuation.rounds - continuation.elapsed) * steps
        callback = _RoundCallback(lambda: self._restore(saved, missed), first + steps)
        trainer.add_callback(callback)

        # Resuming makes the Trainer itself skip to the right epoch and batch. Its own checkpoints hold pickles and
        # weights, so this one has only the step, and the rest is restored here.
        trainer._load_from_checkpoint = lambda *_, **__: None
        trainer._load_rng_state = lambda _: restore_rng(saved["rng"])
        restore_rng(saved["rng"])

        try:
            with tempfile.TemporaryDirectory(prefix="hansa-") as folder:
                state = transformers.TrainerState(global_step=first, train_batch_size=trainer.args.train_batch_size)
                state.compute_steps(trainer.args, trainer.args.max_steps)
                state.best_metric = saved["best_metric"]
                state.save_to_json(str(Path(folder, "trainer_state.json")))
                trainer.train(resume_from_checkpoint=folder if first else None)
            continuation.write(trainer={**self._capture(), "rounds": continuation.elapsed + 1, "step": first + steps})
        finally:
            trainer.remove_callback(callback)
            if trainer.optimizer is not None:
                trainer.optimizer.state.clear()  # it is on disk, and the accelerator would keep it in memory
            trainer.optimizer, trainer.lr_scheduler = self._own_optimizers

        taken = trainer.state.global_step - first
        size = count_examples(trainer.train_dataset)
        if size is None:
            size = taken * trainer.args.train_batch_size * trainer.args.gradient_accumulation_steps

        return {"loss": trainer._total_loss_scalar / max(1, taken)}, size

    def evaluate(self) -> dict[str, float]:
        """Return the trainer's metrics without the prefix ``eval_``, and the number of ``examples``."""
        datasets = self.trainer.eval_dataset
        if datasets is None:
            return {"examples": 0.0}

        metrics = {
            name.removeprefix("eval_"): float(value)
            for name, value in self.trainer.evaluate().items()
            if name != "epoch" and not name.endswith(_NOT_QUALITY) and isinstance(value, int | float)
        }
        if not isinstance(datasets, dict):
            return metrics | {"examples": float(count_examples(datasets) or 1)}

        sizes = {f"{name}_loss": count_examples(dataset) or 1 for name, dataset in datasets.items()}
        if sizes.keys() <= metrics.keys():
            metrics["loss"] = sum(metrics[name] * size for name, size in sizes.items()) / sum(sizes.values())

        return metrics | {"examples": float(sum(sizes.values()))}

    def _count_steps(self, work: LocalWork) -> int:
        """Return the optimizer steps of a round: the algorithm's, else what the user's arguments would train."""
        if work.steps is not None:
            return work.steps

        arguments = self.trainer.args
        if self._max_steps > 0 and work.epochs is None:
            return int(self._max_steps)

        try:
            batches = len(self.trainer.get_train_dataloader())
        except TypeError as error:
            raise ConfigError(
                "HuggingFace.trainer has a training set without a length, so it needs max_steps"
            ) from error

        epochs = arguments.num_train_epochs if work.epochs is None else work.epochs
        return math.ceil(float(epochs) * math.ceil(batches / arguments.gradient_accumulation_steps))

    def _list_stateful(self) -> dict[str, Any]:
        trainer = self.trainer
        return {"optimizer": trainer.optimizer, "scheduler": trainer.lr_scheduler, "scaler": trainer.accelerator.scaler}

    def _list_callbacks(self) -> list[Any]:
        return [
            callback for callback in self.trainer.callback_handler.callbacks if isinstance(callback, ExportableState)
        ]

    def _capture(self) -> dict[str, Any]:
        state = {name: part.state_dict() for name, part in self._list_stateful().items() if part is not None}
        if "scheduler" in state:
            state["scheduler"] = drop_unsavable(state["scheduler"])

        callbacks = [drop_unsavable(callback.state()["attributes"]) for callback in self._list_callbacks()]
        rng = capture_rng(on_mps=self.trainer.args.device.type == "mps")
        return state | {"callbacks": callbacks, "best_metric": self.trainer.state.best_metric, "rng": rng}

    def _restore(self, saved: dict[str, Any], missed_steps: int) -> None:
        for name, part in self._list_stateful().items():
            if name == "scheduler" and name in saved:
                restore_scheduler(part, saved[name])
            elif saved.get(name) and part is not None:
                part.load_state_dict(saved.pop(name))

        for callback, attributes in zip(self._list_callbacks(), saved["callbacks"], strict=False):
            vars(callback).update(attributes)

        if not hasattr(self.trainer.lr_scheduler, "patience"):  # a plateau scheduler steps on metrics instead
            advance_scheduler(self.trainer.lr_scheduler, missed_steps)


@final
class _RoundCallback(transformers.TrainerCallback):  # type: ignore[misc]
    """Restores the state once the ``Trainer`` has created its optimizer, and stops it at the round's last step."""

    def __init__(self, restore: Any, last_step: int) -> None:
        self._restore = restore
        self._last_step = last_step

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Mapping[str, Any]) -> None:
        self._restore()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Mapping[str, Any]) -> None:
        if state.global_step >= self._last_step:
            control.should_training_stop = True
