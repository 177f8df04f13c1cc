"""Knowledge distillation: train a student model on a teacher's logits.

With student logits z, teacher logits v and temperature T, the loss and its gradient per example are

    L = T^2 CE(softmax(v / T), softmax(z / T))        dL/dz = T (softmax(z / T) - softmax(v / T))

If labels are given, the student's own loss on them is added with weight 1.

Reference: Hinton, Vinyals and Dean, "Distilling the Knowledge in a Neural Network", 2015.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.learner import Learner, LocalWork, example_release, uses_dp_sgd
from hansa.core.params import Params
from hansa.core.renames.interfaces import with_standard_names
from hansa.core.rng import Key
from hansa.core.tensor import Array, softmax
from hansa.errors import DataError
from hansa.learners.numpy import optimizer_step
from hansa.learners.optimizers import Adam, Optimizer, learning_rate
from hansa.learners.schedules import Constant


@final
@dataclass(frozen=True, kw_only=True)
class Distillation:
    """Settings of knowledge distillation, which minimizes the cross-entropy of teacher and student softmax outputs.

    The loss is scaled by the squared temperature, so that the gradient's magnitude does not depend on it.

    Args:
        epochs: passes over the examples; 0 leaves the model unchanged.
        batch_size: examples per step.
        optimizer: the student's optimizer, which is reset for each round.
        temperature: the softmax temperature, above 0. A high one also conveys the ranking of the wrong classes.
    """

    epochs: int = 5
    batch_size: int = 32
    optimizer: Optimizer = field(default_factory=lambda: Adam(0.001))
    temperature: float = 1.0

    def __post_init__(self) -> None:
        coerce_fields(self)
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
    is_regression = logits.ndim != 2 or logits.shape[1] < 2 or getattr(learner, "loss", "cross_entropy") == "mse"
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
    networks = [_without_dp(learner) for learner in learners]
    flats = [model.flat.copy() for model in models]  # the optimizer updates them in place
    optimizer_states = [optimizer_step.start(settings.optimizer, flat[None]) for flat in flats]

    temperature = settings.temperature
    teacher_probabilities = None if logits is None else softmax(logits / temperature)
    n_batches = math.ceil(len(x) / settings.batch_size)

    step = 0
    for epoch in range(settings.epochs):
        for rows in np.array_split(rng.permutation(len(x), epoch), n_batches):
            current_models = [model.replaced(flat) for model, flat in zip(models, flats, strict=True)]
            key = rng.child("step", step)

            inputs, output = _forward_chain(networks, current_models, x[rows], key)

            # The gradient of the loss on the labels, plus that of the distillation loss.
            output_grad = np.zeros(output.shape)
            if y is not None:
                _, output_grad = with_standard_names(networks[-1]).loss_and_grad(output, y[rows])
            if teacher_probabilities is not None:
                difference = softmax(output / temperature) - teacher_probabilities[rows]
                output_grad = output_grad + temperature * difference / len(rows)

            # The backward pass, which updates each link and hands the gradient on to the one before.
            rate = learning_rate(settings.optimizer, LocalWork(), epoch, step)
            for link in reversed(range(len(networks))):
                output_grad = output_grad.astype(output.dtype)
                gradient, output_grad = networks[link].backward(current_models[link], inputs[link], output_grad, key)
                flat = flats[link]
                gradient = gradient.astype(flat.dtype)
                optimizer_step.step(settings.optimizer, flat[None], gradient[None], optimizer_states[link], rate, step)

            step += 1

    return [model.replaced(flat) for model, flat in zip(models, flats, strict=True)]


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
    return dataclasses.replace(learner, private=None)  # type: ignore[type-var]
