"""Runs an algorithm's step rule, which may pass over a step's batch several times and at other parameters.

A rule must not change the training in any other way than through its gradient. Only the first pass over the step's own
batch therefore draws from the training's random stream, and only the first gradient updates the running statistics.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import TypeAlias, final

import numpy as np
import torch

from hansa.core.local_step import StepRule
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.engines.step.autograd import Gradients
from hansa.learners.torch.engines.step.batch import Batch, compute_example_shares
from hansa.learners.torch.engines.step.forward_passes import ModelResults
from hansa.learners.torch.engines.step.objective import Objective, StepResult
from hansa.learners.torch.engines.step.optimizer import OptimizerStep
from hansa.learners.torch.engines.step.torch_optimizer import TorchOptimizerStep
from hansa.learners.torch.global_rng import RNGState, forked, seed_from
from hansa.learners.torch.model.module import array_of, tensor_of

DrawBatches: TypeAlias = Callable[[int, int], list[Batch]]
"""Returns a new batch for a step rule, split for accumulation. It takes the step's index, and the draw's number from 1."""


@final
@dataclass(frozen=True)
class Steps:
    """Computes the gradient of each step of a local training, and has the optimizer apply it.

    Args:
        objective: what is differentiated.
        optimizer_step: applies a gradient.
        rule: the algorithm's step rule; None for the objective's own gradient.
        draw_batches: the source of the rule's new batches.
        rng: the training's key.
    """

    objective: Objective
    optimizer_step: OptimizerStep
    rule: StepRule | None
    draw_batches: DrawBatches
    rng: Key

    def take(self, step: int, batches: Iterable[Batch], learning_rate: float) -> StepResult:
        """Take the step with the index ``step``, unless its gradient overflows float16."""
        objective = self.objective
        if self.rule is None:
            result = objective.differentiate(batches)
        else:
            result = _Step(objective, batches, learning_rate, self._iter_new_batches(step)).run(self.rule)

        reached = objective.backpropagation.finish_step()
        if reached is None or not objective.trainable:
            return result

        if self.rule is None and isinstance(self.optimizer_step, TorchOptimizerStep):
            self.optimizer_step(result.gradients, learning_rate, reached)
        else:
            self.optimizer_step(result.gradients, learning_rate)
        return result

    def _iter_new_batches(self, step: int) -> Iterator[_RepeatableBatches]:
        """Yield a step's new batches. Each is shuffled, augmented and given dropout masks under a seed of its own."""
        device = self.objective.cached.device
        for draw in count(1):
            with forked(device, user_code=True) as seed:
                seed(seed_from(self.rng.child("torch new batch", step, draw)))
                batches = self.draw_batches(step, draw)
                stream = self.objective.save_rng_state()

            yield _RepeatableBatches(self.objective, batches, own_stream=stream)


@final
class _RepeatableBatches:
    """The batches of one step, over which every training-mode pass draws the same random numbers, such as dropout masks.

    Args:
        objective: what the passes compute.
        batches: a list, or an iterator that reads them on demand.
        own_stream: the state from which the first pass draws; None to draw from the training's random stream.

    Attributes:
        batches: as given; a list once the first pass has read them.
    """

    def __init__(self, objective: Objective, batches: Iterable[Batch], own_stream: RNGState | None = None) -> None:
        self.batches = batches
        self._objective = objective
        self._own_stream = own_stream
        self._states: dict[int, RNGState] = {}  # before each batch's forward pass, by the batch's id

    @contextmanager
    def open_pass(self) -> Iterator[tuple[Iterable[Batch], Callable[[Batch], None]]]:
        """Yield the batches for one pass over all of them, and a function to call before each forward pass."""
        is_first_pass = not self._states
        before_pass = self._record if is_first_pass else self._replay
        batches = self.batches if isinstance(self.batches, list) else self._read_and_keep(self.batches)

        if is_first_pass and self._own_stream is None:
            yield batches, before_pass
            return

        training_stream = self._objective.save_rng_state()
        if self._own_stream is not None:
            self._own_stream.restore()
        try:
            yield batches, before_pass
        finally:
            training_stream.restore()

    def _read_and_keep(self, unread: Iterable[Batch]) -> Iterator[Batch]:
        kept = []
        for batch in unread:
            kept.append(batch)
            yield batch
        self.batches = kept

    def _record(self, batch: Batch) -> None:
        self._states[id(batch)] = self._objective.save_rng_state()

    def _replay(self, batch: Batch) -> None:
        self._states[id(batch)].restore()


@final
class _Step:
    """The :class:`~hansa.core.local_step.StepContext` of one step.

    Args:
        objective: what is differentiated.
        batches, learning_rate: the step's own.
        new_batches: the source of new batches.
    """

    def __init__(
        self,
        objective: Objective,
        batches: Iterable[Batch],
        learning_rate: float,
        new_batches: Iterator[_RepeatableBatches],
    ) -> None:
        self.learning_rate = learning_rate
        self._objective = objective
        self._cached = objective.cached
        self._passes = objective.passes
        self._new_batches = new_batches

        own_values = array_of(self._cached.flat)
        self.params = np.empty_like(own_values) if self._cached.received is None else self._cached.received.flat.copy()
        self.params[self._cached.positions] = own_values

        self._own = _RepeatableBatches(objective, batches)
        self._current = self._own
        self._first_result: StepResult | None = None

    def run(self, rule: StepRule) -> StepResult:
        """Return the rule's gradient, with the loss of the first gradient that it took."""
        gradient = self._passes.to_tensor(rule(self), "the result of a step rule")

        # The step reports a loss and consumes its own batches, even if the rule used neither.
        if self._first_result is None:
            self._current = self._own
            self.gradient()
        examples = sum(batch.size for batch in self._list_batches(self._own))

        first = self._first_result
        assert first is not None
        return StepResult(self._split(gradient), first.loss, examples, first.terms, first.labels)

    @property
    def example_weights(self) -> Array:
        shares = compute_example_shares(None, self._list_batches(self._current))
        return array_of(shares.to(self._cached.loss_dtype))

    def gradient(self, at: Array | None = None, *, new_batch: bool = False) -> Array:
        if new_batch:
            self._current = next(self._new_batches)

        # Only the step's first gradient may update the running statistics.
        is_first = self._first_result is None
        isolation = nullcontext() if is_first else self._cached.preserve_state()
        with isolation, self._move_to(at), self._current.open_pass() as (batches, before_pass):
            result = self._objective.differentiate(batches, before_pass)

        if is_first:
            self._first_result = result
        return self._flatten(result.gradients)

    def representation(self, at: Array | None = None) -> Array:
        if at is None:
            results = self._run_forward(self._current)
        else:
            results = [self._passes.run_reference(batch, at) for batch in self._list_batches(self._current)]

        return array_of(torch.cat([result.representation for result in results]))

    def representation_vjp(self, cotangent: Array) -> Array:
        objective = self._objective
        sizes = [batch.size for batch in self._list_batches(self._current)]
        if np.ndim(cotangent) != 2 or len(cotangent) != sum(sizes):
            raise ConfigError(
                f"the cotangent must have the representation's shape ({sum(sizes)}, width), not {np.shape(cotangent)}"
            )

        cotangents = torch.split(tensor_of(np.asarray(cotangent)).to(self._cached.loss_dtype), sizes)
        total = np.zeros_like(self.params)
        with self._cached.preserve_state(), self._current.open_pass() as (batches, before_pass):

            def compute_product(batch: Batch, factor: torch.Tensor) -> list[torch.Tensor]:
                before_pass(batch)
                representation = self._passes.run(batch).representation
                product = (representation * factor.to(representation.device)).sum()
                return [product.requires_grad_()]  # it is a constant for a model of one layer

            for batch, factor in zip(batches, cotangents, strict=True):
                product = partial(compute_product, batch, factor)
                (gradients,) = objective.backpropagation.compute_gradients(objective.trainable, product)
                total += self._flatten(gradients)

        return total

    def _list_batches(self, repeatable: _RepeatableBatches) -> list[Batch]:
        """Return the batches, and read them if that has not happened yet."""
        if not isinstance(repeatable.batches, list):
            # A loader's augmentation and dropout take turns on one random stream, so reading needs the forward passes.
            self._run_forward(repeatable)

        assert isinstance(repeatable.batches, list)
        return repeatable.batches

    def _run_forward(self, repeatable: _RepeatableBatches) -> list[ModelResults]:
        """Run a training-mode pass without gradients, which leaves the module as it was."""
        results = []
        with self._cached.preserve_state(), torch.no_grad(), repeatable.open_pass() as (batches, before_pass):
            for batch in batches:
                before_pass(batch)
                results.append(self._passes.run(batch))

        return results

    @contextmanager
    def _move_to(self, at: Array | None) -> Iterator[None]:
        """Set the trained parameters to those of ``at`` within the context; the running statistics stay the module's."""
        if at is None:
            yield
            return

        size = self._cached.trained_size
        before = self._cached.flat[:size].clone()
        self._cached.write(self._passes.to_tensor(at, "the point of a gradient")[:size])
        try:
            yield
        finally:
            self._cached.write(before)

    def _flatten(self, gradients: Gradients) -> Array:
        """Return gradients as a vector of the model's size, with zeros for all that is not trained."""
        vector = np.zeros_like(self.params)
        for span, gradient in zip(self._objective.trainable_spans, gradients, strict=True):
            vector[span] = array_of(gradient).ravel()
        return vector

    def _split(self, vector: torch.Tensor) -> Gradients:
        """Return the views of ``vector`` that correspond to the trainable parameters."""
        parts = zip(self._objective.trainable_spans, self._objective.trainable, strict=True)
        return tuple(vector[span].view(parameter.shape) for span, parameter in parts)
