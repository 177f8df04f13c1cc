"""Knowledge distillation: train a student model on a teacher's logits.

With student logits z, teacher logits v and temperature T, the loss and its gradient per example are

    L = T^2 CE(softmax(v / T), softmax(z / T))        dL/dz = T (softmax(z / T) - softmax(v / T))

If labels are given, the student's own loss on them is added with weight 1.

Reference: Hinton, Vinyals and Dean, "Distilling the Knowledge in a Neural Network", 2015.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import get_learner_facts
from hansa.core.learner import Learner, LocalWork, example_release, uses_dp_sgd
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array, softmax
from hansa.errors import DataError
from hansa.learners.numpy import optimizer_step
from hansa.learners.optimizers import Adam, Optimizer, learning_rate
from hansa.learners.schedules import Constant
from hansa.privacy.dp_sgd import replace_dp_sgd

_HELD_OUT_SHARE: Final = 0.1
_PATIENCE_STEPS: Final = 200
_RELATIVE_GAIN: Final = 0.01
_ABSOLUTE_GAIN: Final = 1e-4
"""Early stopping ends training once this many steps have not lowered the held-out loss by these two gains together."""
_TINY: Final = 1e-30
"""Keeps the logarithm of a probability finite."""


@final
@dataclass(frozen=True, kw_only=True)
class Distillation(RecordsSettings):
    """Settings of knowledge distillation, which minimizes the cross-entropy of teacher and student softmax outputs.

    The loss is scaled by the squared temperature, so that the gradient's magnitude does not depend on it.

    Args:
        epochs: passes over the examples; 0 leaves the model unchanged. ``"auto"`` holds out a tenth of the examples, trains
            until their loss stops falling, and keeps the best model.
        batch_size: examples per step.
        optimizer: the student's optimizer, which is reset for each round.
        temperature: the softmax temperature, above 0. A high one also conveys the ranking of the wrong classes.
    """

    epochs: int | Literal["auto"] = 5
    batch_size: int = 32
    optimizer: Optimizer = field(default_factory=lambda: Adam(0.001))
    temperature: float = 1.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.epochs != "auto":
            validation.count("Distillation.epochs", self.epochs, least=0)
        validation.count("Distillation.batch_size", self.batch_size)
        validation.positive("Distillation.temperature", self.temperature)


def apply_round_schedule(settings: Distillation, round: int) -> Distillation:
    """Return the settings for one round (from 1), in which a learning-rate schedule over rounds is a constant.

    >>> from hansa.learners.schedules import StepDecay
    >>> decaying = Distillation(optimizer=Adam(0.5, schedule=StepDecay(2, 0.1)))
    >>> apply_round_schedule(decaying, 3).optimizer.learning_rate
    0.05
    """
    optimizer = settings.optimizer
    if optimizer.describe().schedule_unit != "rounds":
        return settings

    rate = learning_rate(optimizer, LocalWork(round))
    if not rate:  # an optimizer needs a positive rate
        return dataclasses.replace(settings, epochs=0)
    constant = dataclasses.replace(optimizer, learning_rate=rate, schedule=Constant())
    return dataclasses.replace(settings, optimizer=constant)


def have_same_privacy(first: Learner, second: Learner) -> bool:
    """Return whether two learners have the same example-level DP guarantee, or both have none.

    The guarantee depends on the number of examples, so it is compared for a small and for a large dataset.
    """
    if not (uses_dp_sgd(first) and uses_dp_sgd(second)):
        return uses_dp_sgd(first) == uses_dp_sgd(second)
    return all(example_release(first, size) == example_release(second, size) for size in (100, 100_000))


def compute_logits(learner: Learner, params: Params, x: Array) -> Array:
    """Return a model's logits, float32 of shape (n, classes).

    Raises:
        DataError: the model is not a classifier.
    """
    logits: Array = _without_dp(learner).predict(params, x)
    is_regression = logits.ndim != 2 or logits.shape[1] < 2 or get_learner_facts(learner).loss == "mse"
    if is_regression:
        raise DataError(f"{type(learner).__name__} is a regression model here, but distillation needs class logits")
    return logits.astype(np.float32)


def distil(settings: Distillation, learner: Learner, params: Params, x: Array, logits: Array, rng: Key) -> Params:
    """Distil teacher logits into a student model and return it.

    Args:
        settings: the settings of distillation.
        learner, params: the student.
        x: the examples, shape (n, ...).
        logits: the teacher's logits, shape (n, classes).
        rng: seeds shuffling and dropout.
    """
    (student,) = train_chain(settings, learners=[learner], models=[params], x=x, logits=logits, y=None, rng=rng)
    return student


def train_chain(
    settings: Distillation,
    learners: Sequence[Learner],
    models: Sequence[Params],
    x: Array,
    logits: Array | None,
    y: Array | None,
    rng: Key,
) -> list[Params]:
    """Train a chain of models, each feeding the next, on teacher logits, labels or both, and return the models.

    Args:
        settings, x, rng: as for :func:`distil`.
        learners, models: one per link of the chain.
        logits: the teacher's logits; None trains on labels alone.
        y: the labels, for the last learner's loss; None trains on logits alone.
    """
    teacher = None if logits is None else softmax(logits / settings.temperature)
    chain = _Chain(settings, learners, models, x, teacher, y, rng)
    if settings.epochs == "auto":
        return _train_until_no_improvement(chain, len(x), rng)

    for epoch in range(settings.epochs):
        chain.train_epoch(rng.permutation(len(x), epoch), epoch)
    return chain.copy_models()


def _train_until_no_improvement(chain: _Chain, size: int, rng: Key) -> list[Params]:
    """Train with early stopping on held-out examples, and return the models with the lowest held-out loss."""
    order = rng.child("held out").permutation(size)
    held_out = order[: math.ceil(size * _HELD_OUT_SHARE)]
    training = order[len(held_out) :] if size > 1 else order

    best_models = chain.copy_models()
    best_loss = chain.measure_loss(held_out)
    reference_loss = best_loss
    reference_step = 0

    for epoch in itertools.count():
        chain.train_epoch(training[rng.permutation(len(training), epoch)], epoch)

        loss = chain.measure_loss(held_out)
        if not math.isfinite(loss):  # the caller reports the divergence
            return chain.copy_models()
        if loss < best_loss:
            best_models = chain.copy_models()
            best_loss = loss

        # The loss is not negative, so it can improve by this margin only finitely often, and the loop ends.
        if loss < reference_loss * (1 - _RELATIVE_GAIN) - _ABSOLUTE_GAIN:
            reference_loss = loss
            reference_step = chain.step
        elif chain.step - reference_step >= _PATIENCE_STEPS:
            break

    return best_models


class _Chain:
    """A chain of models in training, with their examples, targets and optimizer states."""

    def __init__(
        self,
        settings: Distillation,
        learners: Sequence[Learner],
        models: Sequence[Params],
        x: Array,
        teacher_probabilities: Array | None,
        y: Array | None,
        rng: Key,
    ) -> None:
        self._settings = settings
        self._networks = [_without_dp(learner) for learner in learners]
        self._models = models
        self._x = x
        self._teacher_probabilities = teacher_probabilities
        self._y = y
        self._rng = rng

        self._flats = [model.flat.copy() for model in models]  # the optimizer updates them in place
        self._optimizer_states = [optimizer_step.start(settings.optimizer, flat[None]) for flat in self._flats]
        self.step = 0

    def copy_models(self) -> list[Params]:
        """Return the current models, which further training leaves unchanged."""
        return [model.replaced(flat.copy()) for model, flat in zip(self._models, self._flats, strict=True)]

    def train_epoch(self, order: Array, epoch: int) -> None:
        """Take one step for each batch of the examples with the indices ``order``."""
        optimizer = self._settings.optimizer
        for rows in self._split_batches(order):
            models = [model.replaced(flat) for model, flat in zip(self._models, self._flats, strict=True)]
            key = self._rng.child("step", self.step)

            inputs, output = _forward_chain(self._networks, models, self._x[rows], key)
            _, output_grad = self._compute_loss_and_grad(output, rows)

            # The backward pass, which updates each link and hands the gradient on to the one before.
            rate = learning_rate(optimizer, LocalWork(), epoch, self.step)
            for link in reversed(range(len(models))):
                output_grad = output_grad.astype(output.dtype)
                gradient, output_grad = self._networks[link].backward(models[link], inputs[link], output_grad, key)
                flat = self._flats[link]
                gradient = gradient.astype(flat.dtype)
                optimizer_step.step(
                    optimizer, flat[None], gradient[None], self._optimizer_states[link], rate, self.step
                )

            self.step += 1

    def measure_loss(self, indices: Array) -> float:
        """Return the mean loss of some examples, without dropout."""
        models = self.copy_models()
        total = 0.0
        for rows in self._split_batches(indices):
            output = self._x[rows]
            for network, model in zip(self._networks, models, strict=True):
                output = network.predict(model, output)

            loss, _ = self._compute_loss_and_grad(output, rows)
            total += loss * len(rows)
        return total / len(indices)

    def _split_batches(self, indices: Array) -> list[Array]:
        return np.array_split(indices, math.ceil(len(indices) / self._settings.batch_size))

    def _compute_loss_and_grad(self, output: Array, rows: Array) -> tuple[float, Array]:
        """Return a batch's loss on the labels plus its distillation loss, and the gradient with respect to ``output``.

        The distillation loss is given as a Kullback-Leibler divergence, which differs from the cross-entropy by a
        constant and is 0 for a perfect student.
        """
        loss = 0.0
        output_grad = np.zeros(output.shape)
        if self._y is not None:
            loss, output_grad = self._networks[-1].loss_and_grad(output, self._y[rows])

        if self._teacher_probabilities is not None:
            temperature = self._settings.temperature
            teacher = self._teacher_probabilities[rows]
            student = softmax(output / temperature)
            log_ratios = np.log(teacher + _TINY) - np.log(student + _TINY)
            loss += temperature**2 * float((teacher * log_ratios).sum()) / len(rows)
            output_grad = output_grad + temperature * (student - teacher) / len(rows)

        return loss, output_grad


def _forward_chain(networks: Sequence[Any], models: Sequence[Params], x: Array, rng: Key) -> tuple[list[Array], Array]:
    """Return the input of each link of a chain, which the backward pass needs, and the last link's output."""
    inputs = []
    output = x
    for network, model in zip(networks, models, strict=True):
        inputs.append(output)
        output = network.forward(model, output, rng)
    return inputs, output


def _without_dp(learner: Learner) -> Any:
    """Return the learner without DP-SGD, which protects local examples and is not needed for public ones."""
    if not uses_dp_sgd(learner):
        return learner
    return replace_dp_sgd(learner, None)
