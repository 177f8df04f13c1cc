"""One round of a Hugging Face ``Trainer``, as a segment of a training that spans the run."""

from __future__ import annotations

import copy
import math
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, final

import transformers
from transformers.trainer_callback import ExportableState

from hansa.client.round_spec import UnsupportedTraining
from hansa.client.torch.counting import count_sampled, estimate_batch, sum_over_ranks
from hansa.client.torch.hf_private_api import bypass_checkpoint, get_total_loss, set_first_step
from hansa.client.torch.resuming import (
    ResumePoint,
    advance_scheduler,
    capture_rng,
    drop_unsavable,
    gather_rng,
    restore_rng,
    restore_scheduler,
)

_NOT_QUALITY: Final = ("runtime", "_per_second", "model_preparation_time", "num_tokens", "num_input_tokens_seen")
"""The endings of entries in ``Trainer.evaluate`` that do not measure the model."""


@final
@dataclass(frozen=True)
class RoundResult:
    """The outcome of one round.

    Args:
        output: what ``Trainer.train`` returned.
        loss: the mean loss of the round's steps.
        examples: the examples of an epoch; for a stream, the most that the round read in one pass, over all ranks.
        state: what the next round resumes from.
    """

    output: Any
    loss: float
    examples: int
    state: dict[str, Any]


@final
class RoundTrainer:
    """Trains with a ``Trainer`` one round at a time. Each round depends only on its resume point and on the model's weights.

    Args:
        trainer: a ``Trainer`` that has not trained yet, in one process or under DDP.
        keeps_optimizer: whether the optimizer and its schedule continue, or start afresh in each round.
    """

    def __init__(self, trainer: Any, *, keeps_optimizer: bool = True) -> None:
        self.trainer = trainer
        trainer.args.load_best_model_at_end = False  # it would replace the update by an earlier round's weights
        self._keeps_optimizer = keeps_optimizer
        self._own_optimizers = trainer.optimizer, trainer.lr_scheduler
        self._initial = {**copy.deepcopy(self._capture()), "rounds": 0, "step": 0}

    def count_steps(self, epochs: int | None, steps: int | None) -> int:
        """Return the optimizer steps of a round: the algorithm's, else what the user's arguments would train.

        Raises:
            UnsupportedTraining: the round is measured in epochs, but the training set has no length.
        """
        if steps is not None:
            return steps

        arguments = self.trainer.args
        if arguments.max_steps > 0 and epochs is None:
            return int(arguments.max_steps)

        try:
            batches = len(self.trainer.get_train_dataloader())
        except TypeError as error:
            raise UnsupportedTraining(
                "the trainer has a training set without a length, so it needs max_steps, and an algorithm that sets no epochs"
            ) from error

        steps_per_epoch: int = math.ceil(batches / arguments.gradient_accumulation_steps)
        return math.ceil(float(arguments.num_train_epochs if epochs is None else epochs) * steps_per_epoch)

    def train(
        self,
        point: ResumePoint,
        steps: int,
        train: Callable[..., Any],
        *,
        before_training: Callable[[], None] = lambda: None,
    ) -> RoundResult:
        """Train for ``steps`` steps, by one call of ``train``, which is the trainer's own method.

        ``before_training`` is called after the ``on_train_begin`` of the user's callbacks.
        """
        trainer = self.trainer
        arguments = trainer.args
        saved = point.state
        for name in self._initial.keys() - saved.keys():
            saved[name] = copy.deepcopy(self._initial[name])

        missed = (point.elapsed - saved["rounds"]) * steps
        first = saved["step"] + missed
        last_of_run = first + (point.rounds - point.elapsed) * steps
        passes, steps_in_pass = saved.get("stream", (0, saved["step"]))

        def on_begin() -> None:
            self._restore(saved, first, missed)
            before_training()

        callback = _RoundCallback(
            on_begin=on_begin,
            last_step=first + steps,
            passes=passes,
            steps_in_pass=steps_in_pass + missed,
        )

        # A resumed Trainer divides the step by the steps of an epoch, and skips to that epoch and batch. It cannot know where
        # a stream ends, and takes max_steps for the steps of its epoch. So a stream's position is expressed in that unit.
        is_stream = _get_length(trainer.train_dataset) is None
        data_position = passes * last_of_run + callback.steps_in_pass if is_stream else first

        with ExitStack() as stack:
            stack.callback(self._release, callback, arguments.max_steps)
            arguments.max_steps = last_of_run
            trainer.add_callback(callback)
            self._prepare_resuming(saved, steps)
            stack.enter_context(
                _replace_method(trainer, "training_step", partial(callback.count_step, trainer.training_step))
            )

            checkpoint = None
            if data_position:
                checkpoint = stack.enter_context(tempfile.TemporaryDirectory(prefix="hansa-"))
                self._write_checkpoint(Path(checkpoint), data_position, saved["best_metric"])

            output = train(resume_from_checkpoint=checkpoint)
            state = self._capture()

        state["rng"] = gather_rng(state["rng"], arguments.world_size)
        state["rounds"] = point.elapsed + 1
        state["step"] = first + steps
        state["stream"] = (callback.passes, callback.steps_in_pass)
        if not self._keeps_optimizer:
            del state["optimizer"], state["scheduler"]

        taken = trainer.state.global_step - first
        examples = count_sampled(trainer.callback_handler.train_dataloader) or _get_length(trainer.train_dataset)
        if examples is None:
            examples = sum_over_ranks(max(callback.examples_by_pass), arguments.world_size)

        return RoundResult(output, get_total_loss(trainer) / max(1, taken), examples, state)

    def _prepare_resuming(self, saved: Mapping[str, Any], steps: int) -> None:
        """Make the trainer take its weights from the model and its random state from ``saved``, and not from a checkpoint."""
        trainer = self.trainer
        bypass_checkpoint(trainer, partial(restore_rng, saved["rng"]))
        restore_rng(saved["rng"])

        if not self._keeps_optimizer:

            def create_scheduler(num_training_steps: int, optimizer: Any = None) -> Any:
                return type(trainer).create_scheduler(trainer, steps, optimizer)

            trainer.create_scheduler = create_scheduler

    def _write_checkpoint(self, folder: Path, step: int, best_metric: float | None) -> None:
        """Write a checkpoint with only a step. The trainer's own checkpoints also hold pickles and weights."""
        arguments = self.trainer.args
        state = transformers.TrainerState(global_step=step, train_batch_size=arguments.train_batch_size)
        state.compute_steps(arguments, arguments.max_steps)
        state.best_metric = best_metric
        state.save_to_json(str(folder / "trainer_state.json"))

    def _release(self, callback: _RoundCallback, own_max_steps: int) -> None:
        """Return the trainer to its state before the round."""
        trainer = self.trainer
        trainer.args.max_steps = own_max_steps
        trainer.remove_callback(callback)
        if trainer.optimizer is not None:
            trainer.optimizer.state.clear()  # the accelerator would keep it in memory
        trainer.optimizer, trainer.lr_scheduler = self._own_optimizers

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

    def _restore(self, saved: dict[str, Any], step: int, missed_steps: int) -> None:
        # The checkpoint's step only positioned the data.
        trainer = self.trainer
        set_first_step(trainer, step)

        # When the trainer saves a checkpoint of its own, it expects an entry for each of these.
        exportable = [*self._list_callbacks(), trainer.control]
        trainer.state.stateful_callbacks = transformers.TrainerState(stateful_callbacks=exportable).stateful_callbacks

        for name, part in self._list_stateful().items():
            if name == "scheduler" and name in saved:
                restore_scheduler(part, saved[name])
            elif saved.get(name) and part is not None:
                part.load_state_dict(saved.pop(name))

        for callback, attributes in zip(self._list_callbacks(), saved["callbacks"]):
            vars(callback).update(attributes)

        steps_on_metrics = hasattr(trainer.lr_scheduler, "patience")
        if self._keeps_optimizer and not steps_on_metrics:
            advance_scheduler(trainer.lr_scheduler, missed_steps)


@final
class _RoundCallback(transformers.TrainerCallback):  # type: ignore[misc]
    """Restores the state once the ``Trainer`` has created its optimizer, and stops it at the round's last step.

    Attributes:
        passes: the completed passes over the training data.
        steps_in_pass: the steps taken in the current pass.
        examples_by_pass: the examples that this rank read in each pass of the round.
    """

    def __init__(self, on_begin: Callable[[], None], last_step: int, passes: int, steps_in_pass: int) -> None:
        self.passes = passes
        self.steps_in_pass = steps_in_pass
        self.examples_by_pass = [0]
        self._on_begin = on_begin
        self._last_step = last_step

    def count_step(self, training_step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Call the trainer's ``training_step`` and count its batch, which no callback is shown."""
        self.examples_by_pass[-1] += estimate_batch(inputs)
        return training_step(model, inputs, *args, **kwargs)

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._on_begin()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.steps_in_pass += 1
        if state.global_step >= self._last_step:
            control.should_training_stop = True

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not control.should_training_stop:
            self.passes += 1
            self.steps_in_pass = 0
            self.examples_by_pass.append(0)


@contextmanager
def _replace_method(trainer: Any, name: str, replacement: Callable[..., Any]) -> Iterator[None]:
    """Replace a method of one trainer inside the block."""
    earlier = vars(trainer).get(name)
    setattr(trainer, name, replacement)
    try:
        yield
    finally:
        if earlier is None:
            delattr(trainer, name)
        else:
            setattr(trainer, name, earlier)


def run_evaluation(
    trainer: Any, evaluate: Callable[[], Any], prefix: str = "eval"
) -> tuple[Any, int, dict[str, float]]:
    """Call a trainer's ``evaluate``. Return its results, the examples that it read, and its metrics without ``prefix``."""
    evaluation_loop = trainer.evaluation_loop
    outputs = []  # the examples and the loss of each evaluation set

    def record_loop(*args: Any, **kwargs: Any) -> Any:
        output = evaluation_loop(*args, **kwargs)
        loss = output.metrics.get(f"{kwargs.get('metric_key_prefix', prefix)}_loss")
        outputs.append((output.num_samples or 1, loss))
        return output

    with _replace_method(trainer, "evaluation_loop", record_loop):
        results = evaluate()

    metrics = {
        name.removeprefix(f"{prefix}_"): float(value)
        for name, value in results.items()
        if name != "epoch" and not name.endswith(_NOT_QUALITY) and isinstance(value, (int, float))
    }
    if not outputs:  # a subclass evaluates in its own way
        return results, _get_length(trainer.eval_dataset) or 1, metrics

    examples = sum(size for size, _ in outputs)
    if all(loss is not None for _, loss in outputs):
        metrics.setdefault("loss", sum(size * loss for size, loss in outputs) / examples)

    return results, examples, metrics


def _get_length(dataset: Any) -> int | None:
    """Return a dataset's length; None for a stream."""
    try:
        return len(dataset)
    except TypeError:
        return None
