"""What a patched trainer does with each task, whichever library it is from."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final, NamedTuple

from hansa.client import loop
from hansa.client.fl_model import MetaKey
from hansa.client.round_spec import RoundSpec
from hansa.client.session import get_rank, get_session
from hansa.client.task import Task
from hansa.client.torch.resuming import ResumePoint
from hansa.client.torch.state_file import read_state, write_state

_STATE: Final = "hansa-trainer.safetensors"


class TrainedRound(NamedTuple):
    """What the trainer's own method returned, the answer's weight and loss, and what the next round resumes from."""

    output: Any
    examples: int
    loss: float
    state: dict[str, Any]


class Evaluated(NamedTuple):
    """What the trainer's own evaluation returned, and the answer's weight and metrics."""

    output: Any
    examples: int
    metrics: dict[str, float]


class PatchedTrainer:
    """Serves tasks through a trainer's own methods.

    Args:
        trainer: the script's trainer.
        restore_state: whether the optimizer and its schedule continue over rounds.
        prefix: what precedes each of the model's tensor names in the run.
    """

    def __init__(self, trainer: Any, restore_state: bool, prefix: str) -> None:
        self.trainer = trainer
        self.restore_state = restore_state
        self._prefix = prefix
        self._is_training = False
        self._has_reported_checkpoint = False

    def declare_model(self, model: Any) -> None:
        """Make ``model`` the one that receives the global weights."""
        loop.declare_model(model, prefix=self._prefix)
        get_session().on_end = partial(self._end, model)

    def writes_checkpoints(self) -> bool:
        """Return whether the trainer is configured to write checkpoints."""
        raise NotImplementedError

    def save_final_model(self, model: Any, state: dict[str, Any]) -> list[str]:
        """Make ``model`` the trainer's best and last checkpoint, and return their paths. Every rank calls it.

        Args:
            model: the trainer's model, which holds the final global weights.
            state: what the site's last round has saved, perhaps in an earlier process; empty if it never trained.
        """
        raise NotImplementedError

    def _end(self, model: Any, final: Task | None) -> None:
        """Load the final model, and save it as a checkpoint, since those of the rounds precede the aggregation."""
        if final is not None:
            self._load(model, final)
        if not self.writes_checkpoints():
            return

        if final is None:
            message = "this process got no final model, so the trainer's checkpoints hold this site's own model"
        else:
            state = read_state(final.state / _STATE) if (final.state / _STATE).exists() else {}
            paths = self.save_final_model(model, state)
            message = (
                f"the federated model is now the trainer's best and last checkpoint: {', '.join(paths)}. Earlier"
                " checkpoints, and the scores that the trainer has recorded, are those of this site's own model"
            )

        if get_rank() == 0:
            sys.stderr.write(f"hansa.client: {message}\n")

    def report_ignored_checkpoint(self, argument: str) -> None:
        """Tell the user, once, that the trainer does not resume from the checkpoint that ``argument`` names."""
        if not self._has_reported_checkpoint:
            self._has_reported_checkpoint = True
            sys.stderr.write(
                f"hansa.client: {argument} is ignored, because it would replace the global model. Hansa restores the optimizer"
                " and the progress itself. To start from a checkpoint's weights, load them into the model first\n"
            )

    def serve(
        self,
        model: Any,
        train_round: Callable[[ResumePoint, RoundSpec], TrainedRound],
        evaluate: Callable[[], Evaluated] | None,
    ) -> Any:
        """Serve all tasks, or under ``is_running`` the current one; return the output of the last training."""
        session = get_session()
        output = None

        def score() -> tuple[int, dict[str, float]]:
            assert evaluate is not None
            evaluated = evaluate()
            return evaluated.examples, evaluated.metrics

        while (task := session.task if session.polls else session.fetch()) is not None:
            self._load(model, task)
            task.kind_was_read |= evaluate is not None
            if task.header["kind"] == "evaluate":
                loop.answer_evaluation(model, None if evaluate is None else score)
            else:
                output = self._answer_training(model, task, train_round)

        return output

    def find_task_to_score(self, model: Any) -> Task | None:
        """Return the task whose model the script's own call of its evaluation scores; None if that call is only local."""
        session = get_session()
        if session.folder is None or self._is_training:
            return None
        if session.polls:
            return session.task

        # Under NVFlare, a patched trainer receives a task even without a loop, which scripts that only evaluate rely on.
        if "nvflare" in sys.modules and session.last is None:
            self.declare_model(model)
            return session.fetch()
        return None

    def serve_evaluation(self, model: Any, task: Task, evaluate: Callable[[], Evaluated]) -> Any:
        """Score the task's model for the script, and report the metrics: at once, or with the update that follows."""
        self.declare_model(model)
        self._load(model, task)
        with loop.isolate_evaluation(model):
            evaluated = evaluate()

        if task.kind == "evaluate":
            loop.send(examples=evaluated.examples, metrics=evaluated.metrics)
        elif get_session().polls and not task.validation:  # the first call counts, as it does in an evaluation task
            task.validation = evaluated.metrics

        return evaluated.output

    def _load(self, model: Any, task: Task) -> None:
        """Load the task's model, which may be a wrapper that holds the trainer's model as an attribute."""
        if not self._prefix:
            self._prefix = _find_prefix(task.arrays, model)
            if self._prefix:
                self.declare_model(model)

        loop.load_task(task)

    def _answer_training(
        self, model: Any, task: Task, train_round: Callable[[ResumePoint, RoundSpec], TrainedRound]
    ) -> Any:
        """Train for one round, save the trainer's state and send the model; return the trainer's output."""
        if 0 in (task.spec.epochs, task.spec.steps):  # a trainer takes a length of 0 for no limit
            loop.send(examples=0)
            return None

        point = self._read_resume_point(task)
        loop.install_hooks(for_trainer=True)
        self._is_training = True
        try:
            trained = train_round(point, task.spec)
        finally:
            self._is_training = False

        if get_rank() == 0:
            write_state(task.state / _STATE, trained.state)

        # A model that was written for NVFlare may set its own weight.
        meta = getattr(model, "__fl_meta__", None) or {}
        examples = meta.get(MetaKey.NUM_STEPS_CURRENT_ROUND, trained.examples)
        loop.send(examples=examples, metrics={"loss": trained.loss})
        return trained.output

    def _read_resume_point(self, task: Task) -> ResumePoint:
        if not task.round:  # fine-tuning and baselines must not continue the run's optimizer or schedule
            return ResumePoint(elapsed=0, rounds=1, state={})

        elapsed = task.round - 1
        state = {}
        if (task.state / _STATE).exists():
            state = read_state(task.state / _STATE)

        return ResumePoint(elapsed=elapsed, rounds=max(task.round, task.total_rounds or 1), state=state)


def _find_prefix(names: Collection[str], model: Any) -> str:
    """Return the shortest prefix without which all ``names`` are tensors of the model; empty if there is none."""
    own_names = {name for name, _ in (*model.named_parameters(), *model.named_buffers())}

    prefix = ""
    for component in next(iter(names), "").split("."):
        if all(name.startswith(prefix) and name.removeprefix(prefix) in own_names for name in names):
            return prefix
        prefix += f"{component}."

    return ""


def reload_global_model() -> None:
    """Load the current task's model again. While a trainer sets up, a hook or a callback may have loaded other weights."""
    task = get_session().task
    assert task is not None
    loop.load_task(task)
