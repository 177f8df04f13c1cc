"""Presents the steps of a training loop to a step rule, for the learners that work on flat NumPy vectors.

A learner keeps its own loop, so that a rule cannot change its batches, optimizer or schedule. The loop computes each step's gradient
as usual, and passes it through :meth:`RuleRunner.apply`. The learner only has to say how it computes a gradient at another point.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast, final

import numpy as np
import numpy.typing as npt

from hansa.core.capabilities import Feature
from hansa.core.local_step import StepContext, StepRule, VectorizedRule
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.training.minibatches import Minibatches, take_batch

STEP_FEATURES: Final = frozenset({Feature.BATCH_SIZE, Feature.STEP_RULE, Feature.LOGIT_OFFSETS})
"""What these learners let an algorithm change about their steps."""


class StepBatch(NamedTuple):
    """One of the batches of a step.

    Args:
        step: the local step, from 0.
        draw: 0 for the step's own batch, and from 1 for those that the rule draws.
        indices: the batch's examples among those of the party.
    """

    step: int
    draw: int
    indices: npt.NDArray[np.int64]


@final
@dataclass(kw_only=True)
class RuleRunner:
    """Applies a step rule in one party's local training.

    Args:
        rule: the algorithm's rule.
        schedule, rng: the party's minibatches, and the key that shuffles them.
        sample_weights: those of the party's examples; None if they are uniform.
        compute_gradient: maps a flat model and a batch to the gradient of the batch's mean loss.
        represent: maps a flat model and a batch to the input of the last layer; None if the learner has no access to it.
        representation_vjp: backpropagates its third argument through ``represent``.
    """

    rule: StepRule
    schedule: Minibatches
    rng: Key
    sample_weights: Array | None
    compute_gradient: Callable[[Array, StepBatch], Array]
    represent: Callable[[Array, StepBatch], Array] | None = None
    representation_vjp: Callable[[Array, StepBatch, Array], Array] | None = None

    # Shuffling costs more than a step of a small model, so the latest order is kept.
    _order_index: int = field(default=-1, init=False)
    _order: npt.NDArray[np.int64] = field(init=False)

    def apply(self, step: int, params: Array, learning_rate: float, gradient: Array) -> Array:
        """Return the rule's gradient for a step, given the loss's own ``gradient`` at ``params`` on the step's batch."""
        context = _Step(self, self.draw_batch(step, 0), params, learning_rate, gradient)
        return _check_gradient(self.rule(context), params)

    def draw_batch(self, step: int, draw: int) -> StepBatch:
        """Return the batch that :func:`hansa.learners.training.minibatches.draw_batch` describes."""
        order_index = step // self.schedule.per_order
        if order_index != self._order_index:
            self._order = self.rng.permutation(self.schedule.examples, order_index)
            self._order_index = order_index

        return StepBatch(step, draw, take_batch(self.schedule, self._order, step, draw))


def apply_vectorized_rule(
    rule: VectorizedRule,
    params: Array,
    learning_rate: float,
    gradients: Array,
    compute_gradients: Callable[[Array], Array],
) -> Array:
    """Do as :meth:`RuleRunner.apply` does, for many parties at once. Arrays have shape (parties, size).

    ``compute_gradients`` maps the parties' models to their gradients on the step's batches.
    """
    context = _StackedStep(_make_read_only(params), learning_rate, gradients, compute_gradients)
    return _check_gradient(rule(cast(StepContext, context)), params)


def _check_gradient(gradient: Array, params: Array) -> Array:
    """Return the result of a step rule in the dtype of ``params``.

    Raises:
        ConfigError: it does not have their shape.
    """
    if np.shape(gradient) != params.shape:
        raise ConfigError(f"a step rule must return a gradient of shape {params.shape}, not {np.shape(gradient)}")
    return np.asarray(gradient, params.dtype)


def _check_point(at: Array, params: Array) -> Array:
    """Return the model at which a step rule asks for a gradient or a representation, in the dtype of ``params``.

    Raises:
        ConfigError: it does not have their shape.
    """
    if np.shape(at) != params.shape:
        raise ConfigError(f"a step rule must pass a flat model of shape {params.shape} as 'at', not {np.shape(at)}")
    return np.asarray(at, params.dtype)


def _make_read_only(array: Array) -> Array:
    """Return a view through which a rule cannot change the loop's own array."""
    view = array.view()
    view.flags.writeable = False
    return view


@final
class _Step:
    """The :class:`~hansa.core.local_step.StepContext` of one step."""

    def __init__(
        self, runner: RuleRunner, batch: StepBatch, params: Array, learning_rate: float, first_gradient: Array
    ) -> None:
        self.params = _make_read_only(params)
        self.learning_rate = learning_rate
        self._runner = runner
        self._batch = batch
        self._first_gradient = first_gradient

    @property
    def example_weights(self) -> Array:
        indices = self._batch.indices
        if self._runner.sample_weights is None:
            return np.full(len(indices), 1 / len(indices), self.params.dtype)

        weights = self._runner.sample_weights[indices]
        total = weights.sum() or 1.0  # all examples of a batch may have the weight 0
        return (weights / total).astype(self.params.dtype)

    def gradient(self, at: Array | None = None, *, new_batch: bool = False) -> Array:
        if new_batch:
            self._batch = self._runner.draw_batch(self._batch.step, self._batch.draw + 1)

        if at is None and self._batch.draw == 0:
            return self._first_gradient.copy()
        return self._runner.compute_gradient(self._choose_model(at), self._batch)

    def representation(self, at: Array | None = None) -> Array:
        if self._runner.represent is None:
            raise _reject_representations()
        return self._runner.represent(self._choose_model(at), self._batch)

    def representation_vjp(self, cotangent: Array) -> Array:
        if self._runner.representation_vjp is None:
            raise _reject_representations()
        return self._runner.representation_vjp(self.params, self._batch, cotangent)

    def _choose_model(self, at: Array | None) -> Array:
        return self.params if at is None else _check_point(at, self.params)


@final
@dataclass(frozen=True)
class _StackedStep:
    """The part of a ``StepContext`` that a :class:`~hansa.core.local_step.VectorizedRule` may use."""

    params: Array
    learning_rate: float
    first_gradients: Array
    compute_gradients: Callable[[Array], Array]

    def gradient(self, at: Array | None = None) -> Array:
        if at is None:
            return self.first_gradients.copy()
        return self.compute_gradients(_check_point(at, self.params))


def _reject_representations() -> ConfigError:
    return ConfigError(
        "the step rule needs the model's representations, which this learner does not support; use MLP or Torch"
    )
