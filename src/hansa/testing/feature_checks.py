"""For each :class:`~hansa.core.capabilities.Feature`, the check that a learner carries it out."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import numpy as np

from hansa.core.capabilities import Feature
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import SupportsPredict, SupportsRepresentations, SupportsSplit
from hansa.core.local_step import StepContext, TrainingBatch
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.testing.learner_trial import STEPS, LearnerTrial

_DIFFERENCE_STEP: Final = 1e-3
_DIFFERENCE_TOLERANCE: Final = 2e-2
"""The step and the relative error of finite differences, which must work for float32 models."""


def _choose_proximal(trial: LearnerTrial) -> float:
    """Return a coefficient with which each step moves a third of the way back to the received model."""
    return 1 / (3 * trial.sgd.learning_rate)


def _request_proximal(trial: LearnerTrial) -> dict[str, Any]:
    """Return a proximal term if the learner offers one, to check how another feature combines with it."""
    return {"proximal": _choose_proximal(trial)} if trial.offers(Feature.PROXIMAL_TERM) else {}


def _check_proximal_term(trial: LearnerTrial) -> None:
    proximal = _choose_proximal(trial)
    expected = trial.descend(proximal=proximal).model - trial.params.flat
    meaning = (
        "Each step must add proximal * (w - w0) to the gradient, where w0 is the received model, and must use the learning"
        " rate that the learner declares."
    )
    trial.expect_update(expected, meaning, proximal=proximal)


def _check_gradient_correction(trial: LearnerTrial) -> None:
    correction = trial.draw_vector("correction", 0.2)
    expected = trial.descend(correction=correction).model - trial.params.flat
    trial.expect_update(expected, "Each step must add this vector to the gradient.", gradient_correction=correction)


def _check_lr_scale(trial: LearnerTrial) -> None:
    expected = trial.descend(lr_scale=0.5).model - trial.params.flat
    trial.expect_update(expected, "It must multiply the learning rate of each step.", lr_scale=0.5)


def _descend_on_batch(trial: LearnerTrial, steps: int) -> Array:
    gradients = [trial.make_gradient(trial.batch)] * steps
    return trial.sgd.descend(trial.params.flat, gradients).model - trial.params.flat


def _check_epochs(trial: LearnerTrial) -> None:
    for epochs in (STEPS - 1, STEPS + 1):  # one of the two differs from the learner's own number
        trial.expect_update(_descend_on_batch(trial, epochs), "It replaces the learner's own epochs.", epochs=epochs)


def _check_steps(trial: LearnerTrial) -> None:
    meaning = "The training must take exactly that many steps, over as many epochs as that needs."
    for steps in (STEPS - 1, STEPS + 1):
        trial.expect_update(_descend_on_batch(trial, steps), meaning, steps=steps)

    # With several batches per epoch, the training must also stop in the middle of one.
    reported = trial.fit(trial.examples, steps=1).scalars["steps"]
    if reported != 1:
        raise AssertionError(f"{trial.name}.fit reports {reported:g} steps for LocalWork.steps = 1. {meaning}")


def _descend_on_all_examples(trial: LearnerTrial) -> Array:
    if len(trial.examples) == len(trial.batch):
        raise ConfigError(
            f"check_learner: the first party's {len(trial.examples)} examples fit into one batch of {trial.name}, so the"
            " check could not notice a wrong batch size; lower batch_size"
        )
    return trial.descend(trial.make_gradient(trial.examples)).model - trial.params.flat


def _check_full_batch(trial: LearnerTrial) -> None:
    meaning = "Each step must use the mean gradient of all examples, whatever the learner's batch size."
    trial.expect_update(_descend_on_all_examples(trial), meaning, trial.examples, full_batch=True)


def _check_batch_size(trial: LearnerTrial) -> None:
    meaning = "It replaces the learner's own batch size."
    trial.expect_update(_descend_on_all_examples(trial), meaning, trial.examples, batch_size=len(trial.examples))
    if not trial.offers(Feature.EPOCHS):
        return

    # An epoch over two examples in batches of one takes two steps, in an order that the learner chooses.
    received = trial.params.flat
    first, second = (trial.make_gradient(trial.examples.subset(np.array([row]))) for row in (0, 1))
    candidates = [trial.sgd.descend(received, order).model - received for order in ([first, second], [second, first])]
    delta = trial.fit(trial.examples.subset(np.arange(2)), epochs=1, batch_size=1).delta.array
    nearest = min(candidates, key=lambda candidate: trial.measure_error(delta, candidate))
    trial.expect_close(delta, nearest, f"{trial.name}.fit does not train with LocalWork.batch_size = 1. {meaning}")


def _check_initial_params(trial: LearnerTrial) -> None:
    start = trial.params.flat + trial.draw_vector("start", 0.2)
    proximal = _request_proximal(trial)
    expected = trial.descend(start=start, **proximal).model - start
    meaning = (
        "The training must start there, and return its change from there, while a proximal term stays centred on the"
        " received model; see hansa.core.learner.apply_start_values."
    )
    trial.expect_update(expected, meaning, initial_params=start, **proximal)


def _check_frozen_tensors(trial: LearnerTrial) -> None:
    layout = trial.params.layout
    names = [name for name in layout.names if name not in layout.buffers]
    trainable = frozenset(names[1:])

    is_trained = np.zeros(layout.size, np.bool_)
    for name, view in layout.views(is_trained).items():
        view[...] = name in trainable

    # A correction pushes every tensor, so it also tests that the frozen one is masked after the terms are added.
    correction = trial.draw_vector("correction", 0.2) if trial.offers(Feature.GRADIENT_CORRECTION) else None
    descent = trial.descend(is_trained=is_trained, correction=0.0 if correction is None else correction)
    meaning = f"Only the named tensors may move, and {names[0]!r} is not among them."
    request: dict[str, Any] = {} if correction is None else {"gradient_correction": correction}
    trial.expect_update(descent.model - trial.params.flat, meaning, trainable=trainable, **request)


def _check_step_sizes(trial: LearnerTrial) -> None:
    proximal = _request_proximal(trial)
    scalars = trial.fit(trial.batch, traces_sgd=True, **trial.request_steps(STEPS), **proximal).scalars
    under_unit_gradient = trial.sgd.descend(np.zeros(1), [np.ones_like] * trial.steps, **proximal)

    expected = {"base_rate": trial.sgd.learning_rate, "displacement": -under_unit_gradient.model[0]}
    for name, value in expected.items():
        fault = f"With LocalWork.traces_sgd, {trial.name}.fit must report the scalar {name!r}, which is {value:g} here."
        trial.expect_close(np.array(scalars.get(name, np.nan)), np.array(value), fault)


def _check_mean_gradient(trial: LearnerTrial) -> None:
    proximal = _request_proximal(trial)
    descent = trial.descend(**proximal)
    expected = np.concatenate([descent.model - trial.params.flat, descent.mean_gradient])
    meaning = "The delta must be followed by the mean gradient of the steps' losses, without the proximal term."
    trial.expect_update(expected, meaning, reports_gradient=True, **proximal)


def _check_returns_model(trial: LearnerTrial) -> None:
    meaning = "Update.delta must then hold the trained model instead of its change."
    trial.expect_update(trial.descend().model, meaning, returns_model=True)


def _check_step_rule(trial: LearnerTrial) -> None:
    shift = trial.draw_vector("shift", 0.2)
    gradient = trial.make_gradient(trial.batch)

    def rule(step: StepContext) -> Array:
        context = np.array([step.learning_rate, step.example_weights.sum()])
        fault = f"{trial.name} gives a step rule a wrong learning_rate, or example_weights that do not sum to 1."
        trial.expect_close(context, np.array([trial.sgd.learning_rate, 1.0]), fault)
        return 0.5 * step.gradient() + step.gradient(at=step.params + shift, new_batch=False)

    proximal = _request_proximal(trial)
    descent = trial.descend(lambda model: 0.5 * gradient(model) + gradient(model + shift), **proximal)
    meaning = "The rule's result replaces the loss's gradient, and the learner then adds the proximal term."
    trial.expect_update(descent.model - trial.params.flat, meaning, step_rule=rule, **proximal)


def _expect_gradient_of(trial: LearnerTrial, function: Callable[[Array], float], gradient: Array, fault: str) -> None:
    """Compare ``gradient`` with central differences of ``function`` at the received model, in random directions."""
    model = trial.params.flat.astype(np.float64)
    slopes = []
    differences = []
    for index in range(4):
        step = trial.draw_vector(f"direction-{index}", _DIFFERENCE_STEP)
        slopes.append(gradient @ step)
        differences.append((function(model + step) - function(model - step)) / 2)

    trial.expect_close(np.array(slopes), np.array(differences), fault, _DIFFERENCE_TOLERANCE)


def _require_methods(trial: LearnerTrial, interface: type, methods: str) -> Any:
    """Return the learner without DP, if it implements an interface."""
    if isinstance(trial.learner, interface):
        return trial.learner_without_dp
    raise AssertionError(f"{trial.name} needs the methods {methods}.")


def _check_representations(trial: LearnerTrial) -> None:
    learner = _require_methods(trial, SupportsRepresentations, "represent and representation_vjp")
    x = trial.batch.x

    # Half the squared norm has the representation as its cotangent, so the order of the examples does not matter.
    def half_squared_norm(model: Array) -> float:
        return 0.5 * float(np.sum(np.square(learner.represent(trial.to_params(model), x), dtype=np.float64)))

    gradient = learner.representation_vjp(trial.params, x, learner.represent(trial.params, x))
    fault = f"{trial.name}.representation_vjp is not the gradient of (represent(params, x) * cotangent).sum()."
    _expect_gradient_of(trial, half_squared_norm, gradient, fault)

    if trial.offers(Feature.STEP_RULE) and trial.request_steps(1):

        def rule(step: StepContext) -> Array:
            return step.representation_vjp(step.representation() + step.representation(at=step.params))

        delta = trial.fit(trial.batch, step_rule=rule, **trial.request_steps(1)).delta.array
        fault = f"The representations that {trial.name} gives a step rule differ from those of its method represent."
        trial.expect_close(delta, -2 * trial.sgd.learning_rate * gradient, fault)


def _predict(trial: LearnerTrial, model: Array) -> Array:
    if not isinstance(trial.learner, SupportsPredict):
        raise ConfigError(
            f"check_learner needs the model's outputs for this feature; give {trial.name} a method predict"
        )
    return np.asarray(trial.learner.predict(trial.to_params(model), trial.batch.x), np.float64)


def _check_loss_term(trial: LearnerTrial) -> None:
    other_model = trial.params.flat + trial.draw_vector("reference", 0.5)
    other_outputs = _predict(trial, other_model)

    def term(batch: TrainingBatch) -> Any:
        return ((batch.outputs - batch.reference(other_model).outputs) ** 2).mean()

    def term_in_numpy(model: Array) -> float:
        return float(np.mean((_predict(trial, model) - other_outputs) ** 2))

    one_step = trial.request_steps(1)
    without_term = trial.fit(trial.batch, **one_step).delta.array
    with_term = trial.fit(trial.batch, loss_term=term, **one_step).delta.array
    gradient = (without_term - with_term) / trial.sgd.learning_rate
    fault = f"{trial.name}.fit does not add LocalWork.loss_term to the batch's mean loss."
    _expect_gradient_of(trial, term_in_numpy, gradient, fault)


_MEANING_OF_OFFSETS: Final = "They must be added to the outputs inside the training loss, and must not enter the model."


def _check_logit_offsets(trial: LearnerTrial) -> None:
    batch = trial.batch
    if isinstance(batch, LocalData):
        _check_logit_offsets_by_layout(trial)
        return

    is_regression = batch.y.dtype.kind == "f"
    outputs = batch.y[0].size if is_regression else _predict(trial, trial.params.flat)[0].size
    offsets = np.linspace(1.0, -1.0, outputs).astype(trial.params.flat.dtype)

    # Adding to the outputs is the same as subtracting from regression targets, or as adding to the output bias.
    if is_regression:
        targets = batch.y - offsets.reshape(batch.y.shape[1:]).astype(batch.y.dtype)
        descent = trial.descend(trial.make_gradient(Examples(batch.x, targets, weights=batch.weights)))
    else:
        shift = _shift_output_bias(trial, offsets)
        gradient = trial.make_gradient(batch)
        descent = trial.descend(lambda model: gradient(model + shift))

    trial.expect_update(descent.model - trial.params.flat, _MEANING_OF_OFFSETS, logit_offsets=offsets)


def _check_logit_offsets_by_layout(trial: LearnerTrial) -> None:
    """Check the offsets on data that only the learner can open. Without predictions, the last tensor is taken as the bias."""
    layout = trial.params.layout
    shift = np.zeros(layout.size)
    bias = layout.views(shift)[layout.names[-1]]
    if bias.ndim != 1:
        raise ConfigError("check_learner needs a model whose last tensor is its output bias, to check logit offsets")

    offsets = np.linspace(1.0, -1.0, bias.size).astype(trial.params.flat.dtype)
    bias[...] = offsets
    gradient = trial.make_gradient(trial.batch)
    descent = trial.descend(lambda model: gradient(model + shift))
    trial.expect_update(descent.model - trial.params.flat, _MEANING_OF_OFFSETS, logit_offsets=offsets)


def _shift_output_bias(trial: LearnerTrial, offsets: Array) -> Array:
    """Return the change of the model that adds ``offsets`` to its outputs."""
    layout = trial.params.layout
    expected = _predict(trial, trial.params.flat) + offsets
    for name in layout.names:
        shift = np.zeros(layout.size)
        tensor = layout.views(shift)[name]
        if tensor.shape == offsets.shape:
            tensor[...] = offsets
            if np.allclose(_predict(trial, trial.params.flat + shift), expected, atol=1e-4):
                return shift

    raise ConfigError("check_learner needs a model whose last layer is linear and has a bias, to check logit offsets")


def _check_split_training(trial: LearnerTrial) -> None:
    learner = _require_methods(trial, SupportsSplit, "forward, backward and loss_and_grad")
    batch = Examples(trial.batch.x, trial.batch.y)
    model = trial.params.flat + trial.draw_vector("split", 0.5)
    params = trial.to_params(model)
    key = Key.root(0)

    _, output_gradient = learner.loss_and_grad(learner.forward(params, batch.x, key), batch.y)
    gradient, _ = learner.backward(params, batch.x, output_gradient, key)
    fault = f"{trial.name}.backward does not return the gradient of the loss on the outputs of its forward."
    trial.expect_close(gradient, trial.make_gradient(batch)(model), fault)


def _check_training_loss(trial: LearnerTrial) -> None:
    rows = np.arange(len(trial.examples))
    parts = [trial.examples.subset(part) for part in np.array_split(rows, 2)]
    model = trial.to_params(trial.params.flat + trial.draw_vector("evaluated", 0.5))
    losses = [trial.learner.evaluate(model, trial.at_site(part))["loss"] for part in parts]
    if losses[0] == losses[1]:
        raise AssertionError(f"{trial.name}.evaluate returns the same loss for different examples.")

    whole = trial.learner.evaluate(model, trial.at_site(trial.examples))["loss"]
    mean = np.average(losses, weights=[part.total for part in parts])
    fault = f"The loss from {trial.name}.evaluate is not the mean over the examples that it is given."
    trial.expect_close(np.array(whole), np.array(mean), fault)


FEATURE_CHECKS: Final[Mapping[Feature, Callable[[LearnerTrial], None]]] = {
    Feature.STEPS: _check_steps,
    Feature.EPOCHS: _check_epochs,
    Feature.PROXIMAL_TERM: _check_proximal_term,
    Feature.GRADIENT_CORRECTION: _check_gradient_correction,
    Feature.LR_SCALE: _check_lr_scale,
    Feature.FULL_BATCH: _check_full_batch,
    Feature.BATCH_SIZE: _check_batch_size,
    Feature.INITIAL_PARAMS: _check_initial_params,
    Feature.FROZEN_TENSORS: _check_frozen_tensors,
    Feature.STEP_SIZES: _check_step_sizes,
    Feature.MEAN_GRADIENT: _check_mean_gradient,
    Feature.RETURNS_MODEL: _check_returns_model,
    Feature.STEP_RULE: _check_step_rule,
    Feature.REPRESENTATIONS: _check_representations,
    Feature.LOSS_TERM: _check_loss_term,
    Feature.LOGIT_OFFSETS: _check_logit_offsets,
    Feature.SPLIT_TRAINING: _check_split_training,
    Feature.TRAINING_LOSS: _check_training_loss,
}
"""The checks in the order in which they run. Later ones build on the features of earlier ones."""
