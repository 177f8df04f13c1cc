"""``client.patch`` for a ``Trainer`` of transformers or TRL."""

from __future__ import annotations

import math
import shutil
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, final

from hansa.client import loop
from hansa.client.patched.base import Evaluated, PatchedTrainer, TrainedRound, reload_global_model
from hansa.client.round_spec import RoundSpec
from hansa.client.session import get_session
from hansa.client.torch.hf_round import RoundTrainer, run_evaluation
from hansa.client.torch.resuming import ResumePoint

_CHECKPOINT_PREFIX: Final = "checkpoint-"


@final
class PatchedHuggingFace(PatchedTrainer):
    """Replaces the trainer's ``train`` and ``evaluate``. The arguments are those of :func:`hansa.client.patch`.

    Raises:
        TypeError: the trainer shards or rebuilds its model.
    """

    def __init__(self, trainer: Any, restore_state: bool, epochs: int | None, steps: int | None, prefix: str) -> None:
        super().__init__(trainer, restore_state, prefix)
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled or trainer.model_init is not None:
            raise TypeError(
                "patch() does not support DeepSpeed, FSDP or model_init; call receive() and send() yourself"
            )

        if epochs or steps:
            trainer.args.num_train_epochs = epochs or 1
            trainer.args.max_steps = steps or -1

        self._is_scoring = False
        self._train = trainer.train
        self._evaluate = trainer.evaluate
        trainer.train = self.train
        trainer.evaluate = self.evaluate
        self.declare_model(trainer.model)

    @cached_property
    def _rounds(self) -> RoundTrainer:
        # Created at the first training, because it records the random state from which round 1 starts.
        return RoundTrainer(self.trainer, keeps_optimizer=self.restore_state)

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Serve the run's tasks, in place of ``Trainer.train``."""
        trainer = self.trainer
        self.declare_model(trainer.model)
        if get_session().folder is None:
            loop.announce_local_training()
            return self._train(resume_from_checkpoint, *args, **kwargs)

        if resume_from_checkpoint:
            self.report_ignored_checkpoint("resume_from_checkpoint")

        def train_from(resume_from_checkpoint: str | None) -> Any:
            return self._train(resume_from_checkpoint, *args, **kwargs)

        def train_round(point: ResumePoint, spec: RoundSpec) -> TrainedRound:
            steps = self._rounds.count_steps(spec.epochs, spec.steps)
            result = self._rounds.train(point, steps, train_from, before_training=reload_global_model)
            return TrainedRound(result.output, result.examples, result.loss, result.state)

        output = self.serve(trainer.model, train_round, None if trainer.eval_dataset is None else self._score)
        if output is None:  # this process has not trained, but scripts go on to read the output's metrics
            from transformers.trainer_utils import TrainOutput

            return TrainOutput(trainer.state.global_step, math.nan, {})
        return output

    def writes_checkpoints(self) -> bool:
        return bool(self.trainer.args.save_strategy != "no")

    def save_final_model(self, model: Any, state: dict[str, Any]) -> list[str]:
        trainer = self.trainer
        step = state.get("step", trainer.state.global_step)
        folder = Path(trainer.args.output_dir, f"{_CHECKPOINT_PREFIX}{step}")
        trainer.state.global_step = step
        trainer.state.best_global_step = step
        trainer.state.best_model_checkpoint = str(folder)

        # As for the trainer's own checkpoints, the second argument keeps it from pushing the model to the Hub.
        trainer.save_model(str(folder), _internal_call=True)
        if trainer.args.should_save:
            trainer.state.save_to_json(str(folder / "trainer_state.json"))
            _remove_oldest_checkpoints(folder.parent, step, trainer.args.save_total_limit)

        trainer.accelerator.wait_for_everyone()
        return [str(folder)]

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate, in place of ``Trainer.evaluate``."""
        # With several evaluation sets, Trainer.evaluate calls itself for each of them.
        task = None if self._is_scoring else self.find_task_to_score(self.trainer.model)
        if task is None:
            return self._evaluate(*args, **kwargs)
        return self.serve_evaluation(self.trainer.model, task, partial(self._score, *args, **kwargs))

    def _score(self, *args: Any, **kwargs: Any) -> Evaluated:
        evaluate = partial(self._evaluate, *args, **kwargs)
        self._is_scoring = True
        try:
            return Evaluated(*run_evaluation(self.trainer, evaluate, kwargs.get("metric_key_prefix", "eval")))
        finally:
            self._is_scoring = False


def _remove_oldest_checkpoints(output: Path, last_step: int, limit: int | None) -> None:
    """Keep to the trainer's ``save_total_limit``, among the checkpoints up to ``last_step``."""
    if not limit or limit < 0:
        return

    suffixes = [path.name.removeprefix(_CHECKPOINT_PREFIX) for path in output.glob(f"{_CHECKPOINT_PREFIX}*")]
    steps = sorted(int(suffix) for suffix in suffixes if suffix.isdecimal() and int(suffix) <= last_step)
    for step in steps[:-limit]:
        shutil.rmtree(output / f"{_CHECKPOINT_PREFIX}{step}", ignore_errors=True)
