"""``patch``: federate a Hugging Face, TRL or Lightning trainer without a loop in the script.

One round is the training that the trainer was configured for. Optimizers, learning-rate schedules and the data order
continue over rounds, so R rounds of one party equal a plain training that is R times as long.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from hansa.client import loop, proximal
from hansa.client.session import Task, get_rank, get_session

_PROGRESS: Final = "progress.json"
_IGNORED_OPTIONS: Final = {"load_state_dict_strict", "update_fit_loop", "params_scope", "stream_metrics"}


def patch(
    trainer: Any,
    restore_state: bool = True,
    *,
    local_epochs: int | None = None,
    local_steps: int | None = None,
    **options: Any,
) -> None:
    """Make ``trainer.train()``, or Lightning's ``trainer.fit(...)``, serve all rounds of the run.

    Inside a loop over ``is_running()``, each call serves one task instead. Outside Hansa the trainer trains as usual.
    Under FedProx, each step of a patched trainer or optimizer includes the proximal term.

    Args:
        trainer: a ``Trainer`` of transformers, TRL or Lightning, on one process or under DDP; or, in a script with its
            own loop, a torch optimizer.
        restore_state: whether the optimizer and its schedule continue over rounds, or start afresh in each.
        local_epochs, local_steps: the length of a round, if not the trainer's own.
        options: NVFlare's ``load_state_dict_strict``, ``update_fit_loop``, ``params_scope`` and ``stream_metrics``,
            which have no effect.

    Raises:
        TypeError: the trainer or an option is not supported.
    """
    unknown = options.keys() - _IGNORED_OPTIONS
    if unknown:
        raise TypeError(f"patch() does not support the option {min(unknown)!r}")
    if isinstance(getattr(trainer, "hansa_adapter", None), _Adapter):
        return

    libraries = {base.__module__.partition(".")[0] for base in type(trainer).__mro__ if base.__name__ == "Trainer"}
    if "transformers" in libraries:
        trainer.hansa_adapter = _HuggingFaceAdapter(trainer, restore_state, local_epochs, local_steps)
    elif libraries & {"lightning", "pytorch_lightning"}:
        trainer.hansa_adapter = _LightningAdapter(trainer, restore_state, local_epochs, local_steps)
    elif hasattr(trainer, "register_step_pre_hook"):
        proximal.patch_optimizer(getattr(trainer, "optimizer", trainer))  # accelerate and Fabric wrap theirs
    else:
        raise TypeError(
            "patch() needs a Trainer of transformers, TRL or Lightning, or a torch optimizer, not"
            f" {type(trainer).__name__}"
        )


class _Adapter:
    """Serves tasks through a trainer's own methods.

    Attributes:
        task: the training task in progress.
        progress: the epochs and steps that this party completed before it.
    """

    def __init__(self, trainer: Any, restore_state: bool) -> None:
        self.trainer = trainer
        self.restore_state = restore_state
        self.task: Task | None = None
        self.progress = {"epochs": 0, "steps": 0}

    def serve(self, model: Any, train: Callable[[], tuple[Any, int, float]], evaluate: Callable[[], Any] | None) -> Any:
        """Serve all tasks, or under ``is_running`` the current one; return the last result of ``train``."""
        session = get_session()
        result = None
        loop.declare_model(model)
        if session.folder is None:
            loop.announce_local_training()
            return train()[0]

        while (task := session.task if session.polls else session.fetch()) is not None:
            loop.load_task(task)
            task.kind_was_read |= evaluate is not None
            if task.header["kind"] == "evaluate":
                loop.answer_evaluation(model, evaluate)
                continue

            path = task.state / _PROGRESS
            self.progress = json.loads(path.read_text()) if path.exists() else {"epochs": 0, "steps": 0}
            self.task = task
            with proximal.patch_all_optimizers(task):
                result, examples, loss = train()

            self.task = None
            if not get_rank():
                path.write_text(json.dumps(self.progress))

            loop.send(examples=examples, metrics={"loss": loss})

        return result

    def serve_evaluation(self, model: Any, evaluate: Callable[[], Any], summarize: Callable[[Any], Any]) -> Any:
        """Handle the script's own call of its evaluation, which under ``is_running`` scores the global model."""
        session = get_session()
        task = session.task
        if task is None or not session.polls or self.task is not None:
            return evaluate()

        loop.declare_model(model)
        loop.load_task(task)
        with loop.isolate_evaluation(model):
            result = evaluate()

        if task.kind == "evaluate":
            examples, metrics = summarize(result)
            loop.send(examples=examples, metrics=metrics)

        return result

    def count_scheduled_rounds(self) -> int:
        """Return the number of rounds that a learning-rate schedule spans."""
        if self.task is not None and self.restore_state:
            return self.task.total_rounds or 1
        return 1

    def restore(self, objects: list[Any]) -> None:
        if self.task is not None and self.restore_state:
            loop.restore_objects(self.task, objects)

    def save(self, objects: list[Any]) -> None:
        if self.task is not None and self.restore_state:
            loop.save_objects(self.task, objects)

    def make_callback(self, base: type) -> Any:
        """Return a callback of the trainer's library that forwards to this adapter's ``on_`` methods."""
        callback = type("HansaCallback", (base,), {})()
        for name in dir(self):
            if name.startswith("on_"):
                setattr(callback, name, getattr(self, name))
        return callback


class _HuggingFaceAdapter(_Adapter):
    def __init__(self, trainer: Any, restore_state: bool, epochs: int | None, steps: int | None) -> None:
        super().__init__(trainer, restore_state)
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled or trainer.model_init is not None:
            raise TypeError(
                "patch() does not support DeepSpeed, FSDP or model_init; call receive() and send() yourself"
            )

        if epochs or steps:
            trainer.args.num_train_epochs = epochs or 1
            trainer.args.max_steps = steps or -1

        self._train = trainer.train
        self._evaluate = trainer.evaluate
        self._create_scheduler = trainer.create_scheduler
        self._owns_optimizer = trainer.optimizer is None
        trainer.train = self.train
        trainer.evaluate = self.evaluate
        trainer.create_scheduler = self.create_scheduler
        trainer.add_callback(self.make_callback(sys.modules["transformers"].TrainerCallback))
        loop.declare_model(trainer.model)

    def train(self, *args: Any, **kwargs: Any) -> Any:
        trainer = self.trainer

        def train_once() -> tuple[Any, int, float]:
            if self._owns_optimizer:
                trainer.optimizer = None
            if trainer.args.world_size > 1 and trainer.model_wrapped is trainer.model:
                # An earlier evaluation marks the model as prepared, and accelerate would then not wrap it in DDP.
                vars(trainer.model).pop("_is_accelerate_prepared", None)

            output = self._train(*args, **kwargs)
            self.progress["epochs"] += math.ceil(trainer.state.epoch or 0)
            batch_size = trainer.args.train_batch_size * trainer.args.gradient_accumulation_steps
            streamed = output.global_step * batch_size * trainer.args.world_size

            return output, _count(trainer.train_dataset) or streamed, output.training_loss

        has_test_set = trainer.eval_dataset is not None
        return self.serve(
            trainer.model, train_once, (lambda: self._summarize(self._evaluate())) if has_test_set else None
        )

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        return self.serve_evaluation(self.trainer.model, partial(self._evaluate, *args, **kwargs), self._summarize)

    def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
        return self._create_scheduler(num_training_steps * self.count_scheduled_rounds(), optimizer)

    def on_train_begin(self, *_: Any, train_dataloader: Any = None, **__: Any) -> None:
        self.restore([self.trainer.optimizer, self.trainer.lr_scheduler])

        # Each call of train() counts epochs from 0, which would repeat one shuffle in every round.
        sampler = train_dataloader
        while (inner := getattr(sampler, "batch_sampler", None) or getattr(sampler, "sampler", None)) is not None:
            sampler = inner

        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch = lambda epoch: type(sampler).set_epoch(sampler, epoch + self.progress["epochs"])

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self.save([self.trainer.optimizer, self.trainer.lr_scheduler])

    def _summarize(self, metrics: Mapping[str, Any]) -> tuple[int, dict[str, float]]:
        ignored = ("epoch", "runtime", "_per_second", "preparation_time", "num_tokens", "num_input_tokens_seen")
        scores = {
            name.removeprefix("eval_"): value
            for name, value in metrics.items()
            if isinstance(value, (int, float)) and not name.endswith(ignored)
        }
        return _count(self.trainer.eval_dataset) or 1, scores


class _LightningAdapter(_Adapter):
    def __init__(self, trainer: Any, restore_state: bool, epochs: int | None, steps: int | None) -> None:
        super().__init__(trainer, restore_state)
        self._epochs = epochs or (0 if steps else max(trainer.max_epochs or 0, 0))
        self._steps = steps or (0 if epochs else max(trainer.max_steps, 0))
        self._epochs = self._epochs or int(not self._steps)
        self._fit = trainer.fit
        self._validate = trainer.validate
        self._losses: list[Any] = []
        trainer.fit = self.fit
        trainer.validate = self.validate
        base = next(kind for kind in reversed(type(trainer).__mro__) if kind.__name__ == "Trainer")
        trainer.callbacks.append(self.make_callback(sys.modules[base.__module__.partition(".trainer")[0]].Callback))

    def fit(
        self,
        model: Any,
        train_dataloaders: Any = None,
        val_dataloaders: Any = None,
        datamodule: Any = None,
        **kwargs: Any,
    ) -> None:
        def train_once() -> tuple[None, int, float]:
            if self.task is not None:
                self._resume()

            self._losses = []
            self._fit(model, train_dataloaders, val_dataloaders, datamodule, **kwargs)
            self.progress = {"epochs": self.trainer.current_epoch, "steps": self.trainer.global_step}
            loss = float(sum(self._losses)) / max(len(self._losses), 1)

            return None, _count(self.trainer.train_dataloader) or 1, loss

        if datamodule is None and hasattr(train_dataloaders, "prepare_data"):
            train_dataloaders, datamodule = None, train_dataloaders

        validates = _overrides(model, "validation_step") and (
            val_dataloaders is not None
            or _overrides(model, "val_dataloader")
            or _overrides(datamodule, "val_dataloader")
        )
        validate = partial(self._validate, model, val_dataloaders, verbose=False, datamodule=datamodule)
        self.serve(model, train_once, (lambda: self._summarize(validate())) if validates else None)

    def validate(self, model: Any = None, *args: Any, **kwargs: Any) -> Any:
        module = self.trainer.lightning_module if model is None else model
        return self.serve_evaluation(module, partial(self._validate, model, *args, **kwargs), self._summarize)

    def on_train_start(self, trainer: Any, module: Any) -> None:
        self.restore(self._list_stateful())

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        if isinstance(outputs, Mapping) and outputs.get("loss") is not None:
            self._losses.append(outputs["loss"].detach() * trainer.accumulate_grad_batches)  # Lightning divided it
        if self.task is not None and self._steps and trainer.global_step >= self.progress["steps"] + self._steps:
            trainer.should_stop = True

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if (
            self.task is not None
            and self._epochs
            and trainer.current_epoch + 1 >= self.progress["epochs"] + self._epochs
        ):
            trainer.should_stop = True

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self.save(self._list_stateful())

    def _resume(self) -> None:
        """Set the trainer's counters to the committed progress, and its limits to the end of the schedule."""
        if not self.restore_state:
            self.progress = {"epochs": 0, "steps": 0}

        fit_loop = self.trainer.fit_loop
        epochs = self.progress["epochs"]
        steps = self.progress["steps"]
        for counter in ("ready", "started", "processed", "completed"):
            setattr(fit_loop.epoch_progress.current, counter, epochs)

        fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.completed = steps
        fit_loop.epoch_loop.manual_optimization.optim_step_progress.total.completed = steps
        rounds = self.count_scheduled_rounds()
        fit_loop.max_epochs = max(self._epochs * rounds, epochs + self._epochs) if self._epochs else -1
        fit_loop.epoch_loop.max_steps = max(self._steps * rounds, steps + self._steps) if self._steps else -1
        self.trainer.should_stop = False
        if steps:
            self.trainer.num_sanity_val_steps = 0

    def _list_stateful(self) -> list[Any]:
        return [*self.trainer.optimizers, *(config.scheduler for config in self.trainer.lr_scheduler_configs)]

    def _summarize(self, results: list[Mapping[str, float]]) -> tuple[int, dict[str, float]]:
        metrics = {name.removeprefix("val_"): value for result in results for name, value in result.items()}
        return _count(self.trainer.val_dataloaders) or 1, metrics


def _overrides(instance: Any, method: str) -> bool:
    """Return whether the user's class defines a Lightning hook."""
    return sum(method in vars(base) for base in type(instance).__mro__) > 1


def _count(data: Any) -> int:
    """Return the number of examples in datasets or loaders; 0 if they have no length."""
    parts = list(data.values()) if isinstance(data, Mapping) else data
    if isinstance(data, Mapping) or (isinstance(data, (list, tuple)) and data and hasattr(data[0], "dataset")):
        return sum(_count(part) for part in parts)

    try:
        return len(data.dataset if hasattr(data, "batch_sampler") else data)
    except TypeError:
        return 0
