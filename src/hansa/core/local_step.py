"""The two ways in which an algorithm changes a local step without running the step itself.

The learner always owns the loop: the order of the batches, training mode, precision, accumulation, gradient clipping and the
optimizer. An algorithm that left them out would train a differently regularized model than FedAvg, and a comparison of the two
would mislead. An algorithm therefore only describes its step:

* A :data:`StepRule` computes the step's gradient from gradients at points of its choice. It is written in NumPy, on flat vectors,
  and works with every managed learner.
* A :data:`LossTerm` is added to the loss. It is written in PyTorch, which differentiates it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, final

from hansa.core.tensor import Array


class StepContext(Protocol):
    """One local step, as the learner presents it to a :data:`StepRule`.

    Vectors have the shape (size,) of ``Params.flat``. Gradients are 0 for running statistics.

    *Invariants*: the rule ``lambda step: step.gradient()`` trains exactly as no rule does. All passes over one batch use the same
    dropout masks, and only a step's first gradient updates the running statistics.
    """

    @property
    def params(self) -> Array:
        """The model before this step. It must not be modified."""

    @property
    def learning_rate(self) -> float:
        """The learning rate of this step, with the learner's schedule and ``LocalWork.lr_scale``."""

    @property
    def example_weights(self) -> Array:
        """The sample weights of the current batch's examples, shape (n,), scaled to the sum 1; equal if the data has none."""

    def gradient(self, at: Array | None = None, *, new_batch: bool = False) -> Array:
        """Return the training-mode gradient of the loss on the current batch.

        Args:
            at: the point at which to take it; None for :attr:`params`.
            new_batch: whether to first draw another batch, which then is the current one. Such batches do not count towards
                the epochs, so a rule changes neither the number of steps nor the batch with which a step begins.
        """

    def representation(self, at: Array | None = None) -> Array:
        """Return the input of the model's last layer for the current batch, shape (n, width).

        Args:
            at: a frozen reference model, which runs in evaluation mode; None for the model that is trained, in training mode.
        """

    def representation_vjp(self, cotangent: Array) -> Array:
        """Return the gradient of ``(representation() * cotangent).sum()`` with respect to the parameters."""


StepRule: TypeAlias = Callable[[StepContext], Array]
"""Returns the gradient of one step. The learner adds the proximal and linear terms, clips the sum and applies its optimizer."""


@final
@dataclass(frozen=True)
class VectorizedRule:
    """Marks a step rule that is also correct for many clients at once, which makes the simulation of small models faster.

    A learner may then call it once for all clients whose rules are equal, with vectors of shape (clients, size). The rule may use
    only ``params``, ``learning_rate`` and ``gradient`` without ``new_batch``, and must not mix the rows.
    """

    rule: StepRule

    def __call__(self, step: StepContext) -> Array:
        return self.rule(step)


class ForwardPass(Protocol):
    """The results of one model on a batch, as PyTorch tensors."""

    @property
    def outputs(self) -> Any:
        """The model's outputs, such as logits, shape (n, ...)."""

    @property
    def representation(self) -> Any:
        """The input of the model's last layer, shape (n, width)."""


class TrainingBatch(ForwardPass, Protocol):
    """A batch, and the training-mode forward pass from which the learner computes its own loss."""

    @property
    def inputs(self) -> Any:
        """The features that the model received."""

    @property
    def targets(self) -> Any:
        """The labels or regression targets."""

    @property
    def example_weights(self) -> Any:
        """The share of each example in the batch's mean loss, by sample and class weights: shape (n,), with the sum 1."""

    def reference(self, model: Array) -> ForwardPass:
        """Run a frozen model of shape (size,), such as the global one, on this batch: in evaluation mode, without gradients."""


LossTerm: TypeAlias = Callable[[TrainingBatch], Any]
"""Returns a scalar PyTorch tensor, which the learner adds to the batch's mean loss before it differentiates."""
