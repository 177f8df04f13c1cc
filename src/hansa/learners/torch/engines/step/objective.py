"""The objective that a local step differentiates: the learner's loss, with an algorithm's logit offsets and loss term."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, final

import torch

from hansa.core.learner import LocalWork
from hansa.core.local_step import LossTerm
from hansa.errors import ConfigError
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.step.autograd import Backpropagation, GradientAccumulator, Gradients
from hansa.learners.torch.engines.step.batch import Batch, Caller, Prediction
from hansa.learners.torch.engines.step.forward_passes import ForwardPasses, LossTermBatch, ModelResults
from hansa.learners.torch.global_rng import RNGState
from hansa.learners.torch.losses.logit_offsets import LogitOffsets
from hansa.learners.torch.model.module import CachedModule


@final
@dataclass(slots=True)
class StepResult:
    """The gradient of one step, and the figures of its batches.

    Args:
        gradients: for the trainable parameters.
        loss: the learner's loss. It leaves out the algorithm's loss term, as it does the proximal term.
        examples: the number of examples.
        terms: the denominator of the mean loss; with class weights, the sum of the labels' weights.
        labels: the number of target elements.
    """

    gradients: Gradients
    loss: torch.Tensor
    examples: int
    terms: float
    labels: int


class _BatchFigures(NamedTuple):
    """What is kept of a prediction. A language model's logits are too large to keep during the backward pass."""

    loss: torch.Tensor
    terms: float
    labels: int


@final
class Objective:
    """Computes the gradient of one local training's objective, at the module's current parameters.

    Args:
        config, cached, caller: the training settings, the module and how to call it.
        origin: the flat buffer at the start of the training.
        work: the algorithm's settings.

    Attributes:
        passes: runs the module for the algorithm.
        backpropagation: runs its backward passes.
        trainable: the parameters that the work trains.
    """

    def __init__(
        self, config: TrainConfig, cached: CachedModule, caller: Caller, origin: torch.Tensor, work: LocalWork
    ) -> None:
        self.config = config
        self.cached = cached
        self.passes = ForwardPasses(config, cached, caller, origin)
        self.backpropagation = Backpropagation(config, cached)
        self.trainable = cached.select_trainable(work.trainable)

        self._caller = caller
        self._loss_term = work.loss_term
        self._offsets = None if work.logit_offsets is None else LogitOffsets(work.logit_offsets, config.loss)

    def save_rng_state(self) -> RNGState:
        """Return the state of the global RNGs from which a pass over a batch can draw."""
        has_custom_loss = self.config.loss.each is None or self._loss_term is not None
        return RNGState(self.cached.device, user_code=self.cached.runs_user_code or has_custom_loss)

    @cached_property
    def trainable_spans(self) -> list[slice]:
        """The place of each of :attr:`trainable` in a flat vector."""
        starts = dict(zip(map(id, self.cached.trained), self.cached.layout.offsets, strict=False))
        return [slice(starts[id(part)], starts[id(part)] + part.numel()) for part in self.trainable]

    def differentiate(self, batches: Iterable[Batch], before_pass: Callable[[Batch], None] | None = None) -> StepResult:
        """Return the gradient on the union of one step's batches.

        Args:
            batches: a list, or an iterator that reads them on demand.
            before_pass: is called before each forward pass.
        """
        if isinstance(batches, list) and len(batches) == 1:
            (batch,) = batches
            figures, (gradients,) = self._differentiate_batch(batch, before_pass, separates_term=False)
            return StepResult(gradients, figures.loss, batch.size, figures.terms, figures.labels)

        return self._accumulate(batches, before_pass)

    def _accumulate(self, batches: Iterable[Batch], before_pass: Callable[[Batch], None] | None) -> StepResult:
        # A loss term is a mean over examples. The loss may weight the batches otherwise, by their labels, or sum them.
        loss_accumulator = GradientAccumulator(self.config.loss.is_sum)
        term_accumulator = GradientAccumulator(is_sum=False)
        examples = 0
        terms = 0.0
        labels = 0
        for batch in batches:
            figures, results = self._differentiate_batch(batch, before_pass, separates_term=True)
            loss_accumulator.add(figures.loss, results[0], figures.terms)
            if self._loss_term is not None:
                term_accumulator.add(figures.loss, results[1], batch.size)

            examples += batch.size
            terms += figures.terms
            labels += figures.labels

        loss, gradients = loss_accumulator.compute_mean()
        if self._loss_term is not None and self.trainable:
            _, term_gradients = term_accumulator.compute_mean()
            gradients = tuple(map(torch.add, gradients, term_gradients, strict=True))

        return StepResult(gradients, loss, examples, terms, labels)

    def _differentiate_batch(
        self, batch: Batch, before_pass: Callable[[Batch], None] | None, *, separates_term: bool
    ) -> tuple[_BatchFigures, list[Gradients]]:
        """Return a batch's figures, and the gradients of its objective: as a whole, or of the loss and of the term."""
        figures: list[_BatchFigures] = []

        def compute_values() -> list[torch.Tensor]:
            if before_pass is not None:
                before_pass(batch)

            if self._loss_term is None:
                prediction = self._caller.run(batch, self._offsets)
                values = [prediction.loss]
            else:
                prediction, term = self._run_with_term(batch, self._loss_term)
                values = [prediction.loss, term] if separates_term else [prediction.loss + term]

            figures.append(_BatchFigures(prediction.loss.detach(), prediction.terms, _count_labels(batch, prediction)))
            return values

        results = self.backpropagation.compute_gradients(self.trainable, compute_values)
        return figures[0], results

    def _run_with_term(self, batch: Batch, loss_term: LossTerm) -> tuple[Prediction, torch.Tensor]:
        """Run the forward pass, and return its prediction and the value of the loss term.

        Raises:
            ConfigError: the term is not a scalar.
        """
        with self.passes.probe_and_capture(batch) as get_representation:
            prediction = self._caller.run(batch, self._offsets)

        results = ModelResults(self.cached, prediction.outputs, get_representation)
        term = loss_term(LossTermBatch(self.passes, batch, prediction, results))
        if isinstance(term, int | float) and term == 0:  # such as a sum over no prototypes
            term = torch.zeros_like(prediction.loss)

        if not isinstance(term, torch.Tensor):
            raise ConfigError(
                f"the algorithm's loss term must return a tensor that PyTorch can differentiate, not a {type(term).__name__}"
            )
        if term.numel() != 1:
            raise ConfigError(
                f"the algorithm's loss term must return a scalar, not the shape {tuple(term.shape)}; take the mean"
            )

        # This is no error, because a correct term has no gradient either while the layers that it depends on are frozen.
        if prediction.loss.requires_grad and not term.requires_grad and term != 0:
            warnings.warn(
                "the algorithm's loss term depends on no trained parameter, so it has no effect; compute it from"
                " batch.outputs or batch.representation, without detach() or NumPy",
                stacklevel=1,
            )

        return prediction, term.reshape(())


def _count_labels(batch: Batch, prediction: Prediction) -> int:
    if prediction.pair is None:
        return batch.size

    _, target = prediction.pair
    return target.numel()
