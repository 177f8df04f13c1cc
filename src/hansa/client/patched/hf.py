"""``client.patch`` for a ``Trainer`` of transformers or TRL."""

from __future__ import annotations

import sys
from functools import cached_property, partial
from typing import Any, final

from hansa.client import loop
from hansa.client.patched.base import FormerState, PatchedTrainer, TrainedRound
from hansa.client.round_spec import RoundSpec
from hansa.client.session import get_session
from hansa.client.torch.hf_round import RoundTrainer, summarize_evaluation
from hansa.client.torch.resuming import ResumePoint


@final
class PatchedHuggingFace(PatchedTrainer):
    """Replaces the trainer's ``train`` and ``evaluate``. The arguments are those of :func:`hansa.client.patch`.

    Raises:
        TypeError: the trainer shards or rebuilds its model.
    """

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
        trainer.train = self.train
        trainer.evaluate = self.evaluate
        loop.declare_model(trainer.model)

    @cached_property
    def _rounds(self) -> RoundTrainer:
        # Created at the first training, because it records the random state from which round 1 starts.
        return RoundTrainer(self.trainer, keeps_optimizer=self.restore_state)

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Serve the run's tasks, in place of ``Trainer.train``."""
        trainer = self.trainer
        loop.declare_model(trainer.model)
        if get_session().folder is None:
            loop.announce_local_training()
            return self._train(resume_from_checkpoint, *args, **kwargs)

        if resume_from_checkpoint:
            sys.stderr.write("hansa.client: resume_from_checkpoint is ignored; it would replace the global model\n")

        def train_from(resume_from_checkpoint: str | None) -> Any:
            return self._train(resume_from_checkpoint, *args, **kwargs)

        def train_round(point: ResumePoint, spec: RoundSpec) -> TrainedRound:
            steps = self._rounds.count_steps(spec.epochs, spec.steps)
            result = self._rounds.train(point, steps, train_from)
            return TrainedRound(result.output, result.examples, result.loss, result.state)

        def evaluate() -> tuple[int, dict[str, float]]:
            return summarize_evaluation(trainer, self._evaluate())

        return self.serve(trainer.model, train_round, None if trainer.eval_dataset is None else evaluate)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate, in place of ``Trainer.evaluate``."""
        evaluate = partial(self._evaluate, *args, **kwargs)
        return self.serve_evaluation(self.trainer.model, evaluate, partial(summarize_evaluation, self.trainer))

    def convert_state(self, former: FormerState, elapsed: int) -> dict[str, Any]:
        state: dict[str, Any] = {"rounds": elapsed, "step": elapsed * self._rounds.count_steps(None, None)}
        if former.optimizers:
            state["optimizer"] = former.optimizers[0]
            state["scheduler"] = former.schedulers[0]
        return state
