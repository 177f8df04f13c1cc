"""A learner on one party's examples, and the means to compare its training with a reference."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, Final, TypeAlias

import numpy as np

from hansa.core.capabilities import Feature, get_capabilities
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import BatchLearner, Learner, LocalWork, SupportsGradients
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.testing.learner_variants import replace_setting
from hansa.testing.reference_sgd import Descent, Gradient, ReferenceSGD

GradientFunction: TypeAlias = Callable[[Params, Examples], Array]
"""Returns the gradient of the mean training loss over some examples, shape (size,)."""

STEPS: Final = 3
"""The length of a training, if the learner lets the check choose it. A proximal term acts from the second step."""
_KEY: Final = Key.of_secret(bytes(32))
"""DP-SGD refuses a public key. The check releases nothing, so a fixed one will do."""
_MIN_EFFECT: Final = 10
"""How many times the tolerance a request must change the reference by, so that ignoring it cannot pass."""


class LearnerTrial:
    """Trains a learner directly, without a protocol. See :func:`~hansa.testing.check_learner` for the arguments.

    Attributes:
        params: the model that the party receives.
        examples: all training examples of the party.
        batch: as many of them as fit into one batch, so that their order cannot matter. Data that only the learner
            can open is taken to be one batch.
    """

    def __init__(
        self,
        learner: Learner,
        params: Params,
        examples: Examples,
        *,
        site: Site | None,
        gradient: GradientFunction | None,
        learning_rate: float | None,
        tolerance: float,
    ) -> None:
        self.learner = learner
        self.capabilities = get_capabilities(learner)
        self.name = self.capabilities.name
        self.params = params
        self.examples = examples
        self.site = site
        self.tolerance = tolerance
        self._given_gradient = gradient
        self._given_learning_rate = learning_rate

        # A model of zeros would make the update and the trained model equal.
        self.params = params.replaced(params.flat + self.draw_vector("received", 0.05))

        self.batch = examples
        if not isinstance(examples, LocalData):
            batch_size = self.capabilities.get_setting("batch_size") or 1
            self.batch = examples.subset(np.arange(min(batch_size, len(examples))))

    def offers(self, feature: Feature) -> bool:
        """Return whether the learner declares a feature."""
        return feature in self.capabilities.features

    @cached_property
    def learner_without_dp(self) -> Any:
        """The learner with DP-SGD switched off, because only then does it hand out gradients."""
        return replace_setting(self.learner, "dp_sgd", None) if self.capabilities.uses_dp_sgd else self.learner

    @cached_property
    def sgd(self) -> ReferenceSGD:
        """The reference optimizer, with the learner's hyperparameters."""
        optimizer = self.capabilities.optimizer
        if optimizer is None:
            if self._given_learning_rate is None:
                raise ConfigError(
                    f"check_learner: {self.name} does not describe its optimizer; let it train with plain SGD, and pass"
                    " that learning rate as learning_rate="
                )
            return ReferenceSGD(self._given_learning_rate)

        has_extras = (
            optimizer.nesterov or optimizer.weight_decay or optimizer.schedule_unit or optimizer.has_layer_rates
        )
        if optimizer.kind != "SGD" or has_extras:
            raise ConfigError(
                f"check_learner: the reference is SGD with one constant learning rate and optional momentum, but"
                f" {self.name} has {optimizer}; configure the learner with such an optimizer for this check"
            )
        return ReferenceSGD(optimizer.learning_rate, optimizer.momentum)

    def draw_vector(self, label: str, scale: float) -> Array:
        """Return a random vector of the model's size and dtype, which is 0 for running statistics."""
        vector = scale * _KEY.child(label).generator().normal(size=self.params.size)
        vector[self.params.layout.trained :] = 0
        return vector.astype(self.params.flat.dtype)

    def to_params(self, model: Array) -> Params:
        """Return a flat model with the learner's layout and dtype."""
        return self.params.replaced(model.astype(self.params.flat.dtype))

    def at_site(self, examples: Examples) -> Examples:
        """Return the examples with the party's site, if the learner needs one."""
        return examples if self.site is None else examples.at(self.site)

    def request_steps(self, count: int) -> dict[str, Any]:
        """Return the fields of a ``LocalWork`` for ``count`` steps on one batch; none if the learner decides."""
        if self.offers(Feature.STEPS):
            return {"steps": count}
        if self.offers(Feature.EPOCHS):
            return {"epochs": count}
        return {}

    def fit(self, examples: Examples, params: Params | None = None, **request: Any) -> Update:
        """Train in round 1, with these fields of ``LocalWork``."""
        received = self.params if params is None else params
        return self.learner.fit(received, self.at_site(examples), LocalWork(round=1, **request), _KEY)

    def make_gradient(self, examples: Examples) -> Gradient:
        """Return the gradient of the mean loss over ``examples``, which may be more than one batch."""
        if examples is self.batch:
            return lambda model: np.asarray(self._compute_gradient(self.to_params(model), examples), np.float64)

        batch_size = len(self.batch)
        rows = np.arange(len(examples))
        batches = [examples.subset(rows[start : start + batch_size]) for start in range(0, len(rows), batch_size)]

        def gradient(model: Array) -> Array:
            gradients = [self._compute_gradient(self.to_params(model), batch) for batch in batches]
            return np.asarray(np.average(gradients, axis=0, weights=[batch.total for batch in batches]), np.float64)

        return gradient

    def _compute_gradient(self, params: Params, batch: Examples) -> Array:
        if self._given_gradient is not None:
            return self._given_gradient(params, batch)

        one_step = self.request_steps(1)
        if one_step:
            return -self.fit(batch, params, **one_step).delta.array / self.sgd.learning_rate
        if isinstance(self.learner_without_dp, SupportsGradients):
            return self.learner_without_dp.gradient(params, batch)

        raise ConfigError(
            f"check_learner: {self.name} can neither take a single step nor return a gradient; pass the gradient of its"
            " loss as gradient="
        )

    @cached_property
    def steps(self) -> int:
        """The number of steps in a training on :attr:`batch`, with ``request_steps(STEPS)``."""
        if self.request_steps(STEPS):
            return STEPS
        return int(self.capabilities.get_setting("epochs") or self.fit(self.batch).scalars.get("steps", 1))

    def descend(self, gradient: Gradient | None = None, **options: Any) -> Descent:
        """Run the reference for :attr:`steps` steps, by default on :attr:`batch`."""
        gradient = gradient or self.make_gradient(self.batch)
        return self.sgd.descend(self.params.flat, [gradient] * self.steps, **options)

    @cached_property
    def plain_delta(self) -> Array:
        """The reference's update without any request."""
        return self.descend().model - self.params.flat

    def expect_update(self, expected: Array, meaning: str, examples: Examples | None = None, **request: Any) -> None:
        """Check that a request changes the update from :attr:`plain_delta` to ``expected``, in ``fit`` and ``fit_many``.

        Args:
            expected: the reference's ``Update.delta``.
            meaning: what the learner must do, as a sentence for the error message.
            examples: the training examples; None for :attr:`batch`.
            request: the fields of ``LocalWork``.
        """
        subject = f"LocalWork.{' with '.join(request)}"
        is_comparable = expected.shape == self.plain_delta.shape
        if is_comparable and self.measure_error(self.plain_delta, expected) < _MIN_EFFECT * self.tolerance:
            raise ConfigError(
                f"check_learner: {subject} hardly changes this training of {self.name}, so the check could not notice a"
                " fault; use at least 2 epochs, a larger learning rate or a smaller tolerance"
            )

        if "epochs" not in request:
            request = self.request_steps(STEPS) | request
        examples = self.batch if examples is None else examples
        deltas = {"fit": self.fit(examples, **request).delta.array}

        # The simulator trains parties together, and they may have different requests.
        if isinstance(self.learner, BatchLearner):
            works = [LocalWork(round=1, **self.request_steps(STEPS)), LocalWork(round=1, **request)]
            updates = self.learner.fit_many(self.params, [self.at_site(examples)] * 2, works, [_KEY] * 2)
            deltas["fit_many"] = updates[1].delta.array

        for method, delta in deltas.items():
            is_ignored = self.measure_error(delta, self.plain_delta) <= self.tolerance
            fault = "ignores" if is_ignored else "does not correctly carry out"
            self.expect_close(delta, expected, f"{self.name}.{method} {fault} {subject}. {meaning}")

    def expect_close(self, actual: Array, expected: Array, fault: str, tolerance: float | None = None) -> None:
        """Raise ``AssertionError`` with the message ``fault`` unless two arrays agree."""
        tolerance = tolerance or self.tolerance
        if actual.shape != expected.shape:
            raise AssertionError(f"{fault} The result has shape {actual.shape}, not {expected.shape}.")

        error = self.measure_error(actual, expected)
        if not error <= tolerance:
            raise AssertionError(
                f"{fault} The result differs from the reference by {error:.2g} of its largest value, and the tolerance is"
                f" {tolerance:g}."
            )

    @staticmethod
    def measure_error(actual: Array, expected: Array) -> float:
        """Return the largest difference, relative to the largest expected value; infinity if the shapes differ."""
        if actual.shape != expected.shape:
            return np.inf
        scale = np.abs(expected).max() or 1.0
        return float(np.abs(actual - expected).max() / scale)
