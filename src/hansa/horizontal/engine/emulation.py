"""Step rules and logit offsets for learners that cannot carry them out themselves; see ``Capabilities.emulated``.

Both are approximations from outside the learner. A step rule runs in a loop of the engine's, which knows the learner's optimizer,
epochs and batch size, but not its dropout or clipping. Logit offsets are added to the model's output biases while it trains.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.core.capabilities import Capabilities, Feature, get_capabilities, list_requirements
from hansa.core.capabilities.feature_conflicts import list_emulated_features
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork, make_frozen_mask
from hansa.core.learner.work import apply_start_value
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.horizontal.engine.algorithm import Algorithm, Slots
from hansa.horizontal.engine.logit_adjustment import find_output_bias, shift_logits
from hansa.learners.numpy import optimizer_step
from hansa.learners.training.logit_offsets import MAX_OFFSET, check_offsets
from hansa.learners.training.minibatches import batches, minibatches, rates
from hansa.learners.training.step_rules import RuleRunner, StepBatch

_DEFAULT_BATCH_SIZE: Final = 32
"""The batch size of a step rule's loop, if the learner declares none."""


def needs_emulation(learner: Learner, works: Sequence[LocalWork]) -> bool:
    """Return whether one of the works asks for a feature that the learner leaves to the engine.

    The work decides, and not the protocol's requirements, because an algorithm of another package may reuse the hooks of a
    built-in one without declaring anything.
    """
    requested = set()
    for work in works:
        if work.step_rule is not None:
            requested.add(Feature.STEP_RULE)
        if work.logit_offsets is not None:
            requested.add(Feature.LOGIT_OFFSETS)

    return bool(requested) and not requested.isdisjoint(get_capabilities(learner).emulated)


def select_fit(learner: Learner, work: LocalWork) -> Callable[[Params, Examples, LocalWork, Key], Update]:
    """Return the function that carries out ``work``: the learner's ``fit``, or one that adds the features that it lacks."""
    if needs_emulation(learner, [work]):
        return _Emulation(learner, get_capabilities(learner)).fit
    return learner.fit


def guard_emulated_model(algorithm: Algorithm, protocol: Any, learner: Learner) -> Algorithm:
    """Return ``algorithm`` such that it rejects, before round 1, a model on which the engine cannot run its step rule."""
    capabilities = get_capabilities(learner)
    emulated = list_emulated_features(list_requirements(protocol)[0], capabilities)
    if Feature.STEP_RULE not in emulated or algorithm.fit is not None:
        return algorithm

    def init_server_state(params: Params) -> Slots:
        _reject_running_statistics(params, capabilities)
        return algorithm.init_server_state(params)

    return dataclasses.replace(algorithm, init_server_state=init_server_state)


def _reject_running_statistics(params: Params, capabilities: Capabilities) -> None:
    if params.layout.statistics:
        raise ConfigError(
            f"the learner {capabilities.name} does not run step rules itself, so it cannot train a model with running"
            " statistics under this algorithm; use group or layer normalization, or the learner Torch or Jax"
        )


@final
@dataclass(frozen=True, eq=False)
class _Emulation:
    """A learner's local training, with the features that it lacks."""

    learner: Any
    capabilities: Capabilities

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party."""
        emulated = self.capabilities.emulated
        if work.logit_offsets is not None and Feature.LOGIT_OFFSETS in emulated:
            return self._fit_with_shifted_biases(params, data, work, rng)
        if work.step_rule is not None and Feature.STEP_RULE in emulated:
            _reject_running_statistics(params, self.capabilities)
            return self._fit_with_rule(params, data, work, rng)

        update: Update = self.learner.fit(params, data, work, rng)
        return update

    def _fit_with_shifted_biases(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train from a model whose output biases include the offsets. The update is relative to it, so it omits them."""
        start = params if work.initial_params is None else params.replaced(work.initial_params)
        outputs, end = find_output_bias(
            self.learner, start, data, f"an offset on the logits of {self.capabilities.name}"
        )
        offsets = check_offsets(work.logit_offsets, outputs)
        assert offsets is not None

        shifted = shift_logits(start, offsets, end=end)
        update = self.fit(params, data, replace(work, logit_offsets=None, initial_params=shifted.flat), rng)

        # The bias of a removed class gets no gradient from the loss. It moves only if a weight decay that Hansa cannot see
        # shrinks its huge offset, and that change would ruin the global model.
        is_removed = np.abs(offsets) > MAX_OFFSET / 2
        delta = update.delta.array.copy()
        delta[end - outputs : end][is_removed] = 0
        return Update(Tensor(delta), update.weight, update.scalars)

    def _fit_with_rule(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Run the local steps on the learner's gradients; report the loss of the model before them."""
        params, work = apply_start_value(params, work)
        data = data.drop_zero_weights()  # a batch of only such examples has no mean loss
        if not len(data):
            return Update(Tensor(np.zeros_like(params.flat)), 0.0, {"loss": 0.0, "steps": 0.0})

        optimizer = self.learner.optimizer
        batch_size = self.capabilities.get_setting("batch_size") or _DEFAULT_BATCH_SIZE
        epochs = self.capabilities.get_setting("epochs") or 1
        schedule = minibatches(len(data), work, batch_size=batch_size, epochs=epochs, steps=None, drop_last=False)
        objective = _Objective(self.learner, params, data)

        assert work.step_rule is not None
        runner = RuleRunner(
            rule=work.step_rule,
            schedule=schedule,
            rng=rng,
            sample_weights=data.weights,
            compute_gradient=objective.compute_gradient,
            represent=objective.represent,
            representation_vjp=objective.representation_vjp,
        )

        # The optimizer's functions take a stack of parties, so ``[None]`` adds that axis.
        start = params.flat
        flat = start.copy()
        state = optimizer_step.start(optimizer, flat[None])
        frozen = make_frozen_mask(params.layout, work.trainable)
        steps = zip(batches(schedule, rng), rates(optimizer, work, schedule), strict=True)
        for step, (indices, rate) in enumerate(steps):
            gradient = objective.compute_gradient(flat, StepBatch(step, 0, indices))
            gradient = runner.apply(step, flat, rate, gradient) + work.proximal * (flat - start)
            if work.gradient_correction is not None:
                gradient += work.gradient_correction

            optimizer_step.step(optimizer, flat[None], gradient[None], state, rate, step)
            if frozen is not None:
                flat[frozen] = start[frozen]

        scalars = {"loss": float(self.learner.evaluate(params, data)["loss"]), "steps": float(schedule.steps)}
        return Update(Tensor(flat - start), data.total, scalars)


@final
@dataclass(frozen=True, eq=False)
class _Objective:
    """One party's loss, through the learner's gradients and representations."""

    learner: Any
    params: Params
    data: Examples

    def compute_gradient(self, flat: Array, batch: StepBatch) -> Array:
        model = self.params.replaced(flat.copy())  # the loop goes on to change ``flat``
        examples = self.data.subset(batch.indices)
        return np.asarray(self.learner.gradient(model, examples))

    def represent(self, flat: Array, batch: StepBatch) -> Array:
        x = self.data.subset(batch.indices).x
        return np.asarray(self.learner.represent(self.params.replaced(flat.copy()), x))

    def representation_vjp(self, flat: Array, batch: StepBatch, cotangent: Array) -> Array:
        x = self.data.subset(batch.indices).x
        return np.asarray(self.learner.representation_vjp(self.params.replaced(flat.copy()), x, cotangent))
