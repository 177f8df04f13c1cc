"""The conformance check of a learner: it does what its ``capabilities`` declare, and is rejected for the rest."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from hansa.artifacts import model_file
from hansa.core.capabilities import Feature, Requirements, get_capabilities
from hansa.core.examples import LocalData, Shard
from hansa.core.learner import Learner
from hansa.core.rng import Key
from hansa.core.site import RunContext, Site, SupportsSite
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.data import FederatedData, from_parties
from hansa.errors import PlanError
from hansa.horizontal import FedAvg
from hansa.horizontal.engine.algorithm import Algorithm, fedavg_step
from hansa.horizontal.engine.server import Synchronous
from hansa.plan import Plan
from hansa.simulation.simulate import simulate
from hansa.testing.feature_checks import FEATURE_CHECKS
from hansa.testing.learner_trial import STEPS, GradientFunction, LearnerTrial


def check_learner(
    learner: Learner,
    data: FederatedData,
    *,
    tolerance: float = 1e-4,
    learning_rate: float | None = None,
    gradient: GradientFunction | None = None,
    programs: Mapping[str, Any] | None = None,
) -> None:
    """Check that a learner carries out each feature that it declares, and that plans which need another are rejected.

    For each declared :class:`~hansa.core.capabilities.Feature`, the learner trains for a few steps on the first party's
    examples, and its update must equal that of SGD in plain NumPy. Configure the learner so that such a reference exists:
    SGD with a constant learning rate, no gradient clipping, a small model without dropout or batch normalization, and a
    batch size below the party's number of examples. With DP-SGD, choose negligible noise and a clip norm that never binds.

    >>> from hansa.testing import LeastSquares, regression
    >>> check_learner(LeastSquares(), regression((12,)))

    Args:
        learner: the learner to check.
        data: data that the learner can train on. If the learner reads it by itself, the first party must have one batch.
        tolerance: the allowed difference, relative to the largest element of the reference's update.
        learning_rate: the learning rate of a learner that does not describe its optimizer, which must be plain SGD.
        gradient: ``(params, examples) -> flat gradient`` of the mean training loss, for the reference. By default it is
            taken from single steps of the learner, or else from the learner's method ``gradient``.
        programs: the commands of a learner that launches a script, as for :func:`hansa.simulate`.

    Raises:
        AssertionError: the learner breaks its declaration; the message names the feature and what it requires.
        ConfigError: the learner or the data is configured so that the check could not notice a fault.
    """
    _check_undeclared_features(learner)

    declared = [feature for feature in FEATURE_CHECKS if feature in get_capabilities(learner).features]
    if not declared:
        return

    with ExitStack() as cleanup:
        site = None
        if isinstance(learner, SupportsSite) and learner.uses_site:
            folder = Path(cleanup.enter_context(TemporaryDirectory()))
            cleanup.callback(learner.close)
            context = RunContext(programs=programs or {}, logs=folder / "logs")

            # Every training is round 1. A script would exit after each if that were the last round.
            site = Site(data.names[0], folder / "state", rounds=2, partition=(0, 1), run=context)

        trial = LearnerTrial(
            learner,
            learner.init(Key.root(0), data.example),
            data.shard(0).train,
            site=site,
            gradient=gradient,
            learning_rate=learning_rate,
            tolerance=tolerance,
        )
        if set(declared) - {Feature.TRAINING_LOSS}:
            _check_update_form(trial)
            _check_update_weight(trial)
            _check_plain_training(trial)
            _check_optimizer_state(trial, programs or {})

        for feature in declared:
            try:
                FEATURE_CHECKS[feature](trial)
            except AssertionError as error:
                remedy = f"Correct the learner, or remove Feature.{feature.name} from its capabilities()."
                raise AssertionError(f"{error} {remedy}") from None


@dataclass(frozen=True, kw_only=True)
class _NeedsFeature(Synchronous):
    """FedAvg, with the declaration that it needs one feature."""

    feature: str

    def requirements(self) -> Requirements:
        return Requirements(features={Feature[self.feature]})

    def algorithm(self, learner: Learner) -> Algorithm:
        return Algorithm(fedavg_step)


def _check_undeclared_features(learner: Learner) -> None:
    capabilities = get_capabilities(learner)
    accepted = []
    for feature in Feature:
        if feature in capabilities.features or feature in capabilities.emulated:
            continue
        try:
            Plan(_NeedsFeature(rounds=1, cohort=1, feature=feature.name), learner)
        except PlanError:
            continue
        accepted.append(feature.name)

    if accepted:
        raise AssertionError(
            f"{capabilities.name} does not declare {', '.join(accepted)}, yet a plan that needs them is not rejected. Give"
            " its class a method capabilities() that returns Capabilities(features=...)."
        )


def _check_update_form(trial: LearnerTrial) -> None:
    """Check what the later checks and the algorithms take for granted about the result of ``fit``."""
    update = trial.fit(trial.batch, **trial.request_steps(1))
    is_well_formed = isinstance(update, Update) and isinstance(update.delta, Tensor)
    if not is_well_formed:
        raise AssertionError(f"{trial.name}.fit must return Update(Tensor(delta), weight, scalars).")

    if trial.request_steps(1) and "steps" not in update.scalars:
        raise AssertionError(
            f"{trial.name}.fit must report the number of steps that it took as 'steps' in Update.scalars, because SCAFFOLD"
            " and FedNova divide by it."
        )


def _check_update_weight(trial: LearnerTrial) -> None:
    """Check that ``Update.weight`` can weight an average: it is positive and finite, and grows with the data."""
    meaning = (
        "It must be the number of training examples, or their total weight, because FedAvg weights the update by it."
    )
    weight = trial.fit(trial.examples).weight
    if not 0 < weight < math.inf:
        raise AssertionError(f"{trial.name}.fit returns Update.weight = {weight}. {meaning}")

    # Lazy data has no rows to select, and DP-SGD may hide the number of examples.
    count = len(trial.examples)
    if isinstance(trial.examples, LocalData) or trial.capabilities.uses_dp_sgd or count < 2:
        return

    half = trial.examples.subset(np.arange(count // 2))
    weight_of_half = trial.fit(half).weight
    if half.total < trial.examples.total and not weight_of_half < weight:
        raise AssertionError(
            f"{trial.name}.fit returns Update.weight = {weight_of_half} for {len(half)} examples, and {weight} for {count}."
            f" {meaning}"
        )


def _check_plain_training(trial: LearnerTrial) -> None:
    """Check that the reference describes the learner at all, so that a later difference is the fault of a feature."""
    request = trial.request_steps(STEPS)
    training = f"LocalWork.{next(iter(request))} = {STEPS}" if request else "its own settings"
    fault = (
        f"With {training}, {trial.name}.fit on one batch does not equal {trial.steps} steps of {trial.sgd}. Either it"
        " takes other steps than it declares, or it uses dropout, batch normalization, gradient clipping or another"
        " optimizer, which this check needs switched off."
    )
    trial.expect_close(trial.fit(trial.batch, **request).delta.array, trial.plain_delta, fault)


def _check_optimizer_state(trial: LearnerTrial, programs: Mapping[str, Any]) -> None:
    """Check that momentum carries over to the next round if, and only if, the learner declares that."""
    optimizer = trial.capabilities.optimizer
    if optimizer is None or not optimizer.momentum:
        return

    steps = int(trial.fit(trial.batch).scalars["steps"])
    gradients = [trial.make_gradient(trial.batch)] * steps
    first = trial.sgd.descend(trial.params.flat, gradients)
    second = trial.sgd.descend(first.model, gradients, velocity=first.velocity if optimizer.keeps_state else None)

    # The state is stored by the runtime, so this takes a whole run.
    with TemporaryDirectory() as folder:
        start = Path(folder) / "start.safetensors"
        model_file.write(start, trial.params)
        plan = Plan(FedAvg(rounds=2, cohort=1), trial.learner)
        data = from_parties({"party": Shard(trial.batch, trial.batch)})
        run = simulate(plan, data, inputs={"model": start}, workers=1, progress=False, programs=programs)

    trained = run.raise_if_failed().results["server"]
    behaviour = "carry over to the next round" if optimizer.keeps_state else "start at 0 in each round"
    fault = (
        f"{trial.name} declares OptimizerInfo.keeps_state = {optimizer.keeps_state}, so its momentum must {behaviour}."
    )
    trial.expect_close(trained.flat - trial.params.flat, second.model - trial.params.flat, fault)
