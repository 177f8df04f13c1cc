"""What a patched trainer does with each task, whichever library it is from."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from hansa.client import loop
from hansa.client.round_spec import RoundSpec
from hansa.client.session import Task, get_rank, get_session
from hansa.client.torch.resuming import ResumePoint
from hansa.client.torch.state_file import read_state, write_state

_STATE: Final = "hansa-trainer.safetensors"
_FORMER_PROGRESS: Final = "progress.json"


class TrainedRound(NamedTuple):
    """What the trainer's own method returned, the answer's weight and loss, and what the next round resumes from."""

    output: Any
    examples: int
    loss: float
    state: dict[str, Any]


class FormerState(NamedTuple):
    """A patched trainer's state as release 0.3.0 wrote it: its counters, and the ``state_dict`` of each optimizer and scheduler."""

    epochs: int
    steps: int
    optimizers: list[dict[str, Any]]
    schedulers: list[dict[str, Any]]


class PatchedTrainer:
    """Serves tasks through a trainer's own methods.

    Args:
        trainer: the script's trainer.
        restore_state: whether the optimizer and its schedule continue over rounds.
    """

    def __init__(self, trainer: Any, restore_state: bool) -> None:
        self.trainer = trainer
        self.restore_state = restore_state
        self._is_training = False

    def convert_state(self, former: FormerState, elapsed: int) -> dict[str, Any]:
        """Return the state from which the trainer continues a run that release 0.3.0 began, after ``elapsed`` rounds."""
        raise NotImplementedError

    def serve(
        self,
        model: Any,
        train_round: Callable[[ResumePoint, RoundSpec], TrainedRound],
        evaluate: Callable[[], tuple[int, dict[str, float]]] | None,
    ) -> Any:
        """Serve all tasks, or under ``is_running`` the current one; return the output of the last training."""
        session = get_session()
        output = None

        while (task := session.task if session.polls else session.fetch()) is not None:
            loop.load_task(task)
            task.kind_was_read |= evaluate is not None
            if task.header["kind"] == "evaluate":
                loop.answer_evaluation(model, evaluate)
            else:
                output = self._answer_training(task, train_round)

        return output

    def serve_evaluation(self, model: Any, evaluate: Callable[[], Any], summarize: Callable[[Any], Any]) -> Any:
        """Handle the script's own call of its evaluation, which under ``is_running`` scores the global model."""
        session = get_session()
        task = session.task
        if task is None or not session.polls or self._is_training:
            return evaluate()

        loop.declare_model(model)
        loop.load_task(task)
        with loop.isolate_evaluation(model):
            result = evaluate()

        if task.kind == "evaluate":
            examples, metrics = summarize(result)
            loop.send(examples=examples, metrics=metrics)

        return result

    def _answer_training(self, task: Task, train_round: Callable[[ResumePoint, RoundSpec], TrainedRound]) -> Any:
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
            for name in (_FORMER_PROGRESS, loop.KEPT_OBJECTS):
                (task.state / name).unlink(missing_ok=True)

        loop.send(examples=trained.examples, metrics={"loss": trained.loss})
        return trained.output

    def _read_resume_point(self, task: Task) -> ResumePoint:
        if not task.round:  # fine-tuning and baselines must not continue the run's optimizer or schedule
            return ResumePoint(elapsed=0, rounds=1, state={})

        elapsed = task.round - 1
        state = {}
        if (task.state / _STATE).exists():
            state = read_state(task.state / _STATE)
        elif (task.state / _FORMER_PROGRESS).exists():
            state = self.convert_state(_read_former_state(task), elapsed)

        return ResumePoint(elapsed=elapsed, rounds=max(task.round, task.total_rounds or 1), state=state)


def _read_former_state(task: Task) -> FormerState:
    progress = json.loads((task.state / _FORMER_PROGRESS).read_text())
    states = loop.read_kept_states(task)

    return FormerState(
        epochs=progress["epochs"],
        steps=progress["steps"],
        optimizers=[state for state in states if "param_groups" in state],
        schedulers=[state for state in states if "param_groups" not in state],
    )
