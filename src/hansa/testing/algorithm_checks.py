"""The conformance check of an algorithm: its ``requirements`` say what it really asks of a learner."""

from __future__ import annotations

import dataclasses
import functools
import importlib.util
import warnings
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest import mock

import numpy as np

from hansa.core.capabilities import (
    FULL_BATCH,
    Capabilities,
    Feature,
    compare_components,
    get_capabilities,
    get_learner_facts,
    list_features,
    list_overridden_settings,
    list_requirements,
)
from hansa.core.examples import Examples, Shard
from hansa.core.learner import Learner, LocalWork
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import FederatedData, from_parties
from hansa.errors import ConfigError
from hansa.horizontal import FedAvg
from hansa.learners import MLP, SGD
from hansa.plan import Plan
from hansa.simulation.run import Run
from hansa.simulation.simulate import try_simulate
from hansa.testing.contents import arrays
from hansa.testing.learner_variants import Variant, list_variants, replace_setting

_FEATURES: Final = 4
_CLASSES: Final = 3
_ROUNDING: Final = 1e-5
"""The relative change of the models below which a setting has had no effect."""
_SMALL_DECAY: Final = 1e-4
_SMALL_CHANGE: Final = 1e-2
"""The relative change that :data:`_SMALL_DECAY` may cause. SGD would need learning rates that sum to 100 to reach it."""


def check_algorithm(
    protocol: Protocol,
    learners: Sequence[Learner] | None = None,
    *,
    data: FederatedData | None = None,
    **settings: Any,
) -> None:
    """Check that an algorithm declares what it asks of a learner, and that it drops none of the learner's settings.

    With each learner, it checks in short simulations that:

    1. a learner that lacks one of the declared features is rejected before round 1;
    2. a learner with only the declared features receives no other request;
    3. the algorithm makes each override that it declares, and declares each that it makes;
    4. each training setting that changes FedAvg's result also changes this one, or else the user is told;
    5. a small weight decay changes the result only a little, or is rejected.

    That takes a few dozen runs, so give the protocol two or three rounds.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, regression
    >>> check_algorithm(hs.FedProx(rounds=2, cohort=2, mu=0.1), [LeastSquares()], data=regression((9, 14)))

    Args:
        protocol: the algorithm, with its settings.
        learners: dataclasses that the algorithm accepts. By default, those that it accepts of a small ``MLP`` and, if
            PyTorch is installed, a small ``Torch`` network with dropout.
        data: the parties' data. By default it has 4 features and 3 classes, and each party lacks one class.
        settings: further arguments for :func:`hansa.simulate`. ``workers`` and ``progress`` have no effect, because the
            check observes the learner in this process.

    Raises:
        AssertionError: the algorithm breaks its declaration; the message says how to correct that.
        ConfigError: the algorithm rejects one of ``learners``, or all default ones.
    """
    if data is None:
        terms = protocol.terms()
        data = _make_data(max(3, terms.min_parties, terms.cohort or 0))

    for learner in _select_default_learners(protocol) if learners is None else learners:
        trial = _AlgorithmTrial(protocol, learner, data, settings)
        trial.check_missing_features()
        trial.check_requests()
        trial.check_settings()
        trial.check_small_weight_decay()


def _make_data(parties: int) -> FederatedData:
    """Return label-skewed data, with sizes that differ and are no multiple of the default learners' batch size."""
    generator = Key.root(0).child("check_algorithm").generator()
    centres = generator.normal(size=(_CLASSES, _FEATURES))

    shards = {}
    for party in range(parties):
        size = 19 + 8 * (party % 2)
        y = (party + np.arange(size) % 2) % _CLASSES
        x = centres[y] + generator.normal(size=(size, _FEATURES))
        examples = Examples(x.astype(np.float32), y)
        shards[f"client-{party}"] = Shard(examples, examples)

    return from_parties(shards)


def _make_network() -> Any:
    from torch import nn

    return nn.Sequential(nn.Linear(_FEATURES, 6), nn.Tanh(), nn.Dropout(0.2), nn.Linear(6, _CLASSES))


def _select_default_learners(protocol: Protocol) -> list[Learner]:
    candidates: list[Learner] = [MLP(hidden=(6,), classes=_CLASSES, optimizer=SGD(0.05), batch_size=8)]
    if importlib.util.find_spec("torch") is not None:
        from hansa.learners import Torch

        candidates.append(Torch(model=_make_network, optimizer=SGD(0.05), batch_size=8, engine="sequential"))

    accepted = [learner for learner in candidates if _find_rejection(protocol, learner) is None]
    if not accepted:
        rejection = _find_rejection(protocol, candidates[-1])
        raise ConfigError(f"check_algorithm: pass learners that the algorithm accepts; by default, {rejection}")
    return accepted


def _find_rejection(protocol: Protocol, learner: Learner) -> ConfigError | None:
    try:
        Plan(protocol, learner)
    except ConfigError as error:
        return error
    return None


@contextmanager
def _offering_only(learner: Learner, features: Collection[Feature]) -> Iterator[None]:
    """Let the learner's class declare other features. A wrapper would hide the learner's optional methods."""
    declare = getattr(type(learner), "capabilities", None)
    record = dataclasses.replace(get_capabilities(learner), features=features, assumed=frozenset())

    def capabilities(self: Learner) -> Capabilities:
        return record if declare is None else dataclasses.replace(declare(self), features=features)

    with mock.patch.object(type(learner), "capabilities", capabilities, create=True):
        yield


@contextmanager
def _recording_works(learner: Learner) -> Iterator[list[LocalWork]]:
    """Collect each ``LocalWork`` that the methods ``fit`` and ``fit_many`` of the learner's class receive from outside."""
    recorded: list[LocalWork] = []
    depth = 0

    def record_calls(method: Any) -> Any:
        @functools.wraps(method)
        def call(self: Learner, params: Any, data: Any, work: Any, *arguments: Any, **keywords: Any) -> Any:
            nonlocal depth
            if depth == 0:  # one of the two methods usually calls the other
                recorded.extend([work] if isinstance(work, LocalWork) else work)

            depth += 1
            try:
                return method(self, params, data, work, *arguments, **keywords)
            finally:
                depth -= 1

        return call

    kind = type(learner)
    with ExitStack() as patches:
        for name in ("fit", "fit_many"):
            if hasattr(kind, name):
                patches.enter_context(mock.patch.object(kind, name, record_calls(getattr(kind, name))))
        yield recorded


def _read_overrides(work: LocalWork) -> dict[str, object]:
    """Return the learner's settings that ``work`` replaces, in the form of ``Requirements.overrides``."""
    values = {
        "epochs": work.epochs,
        "steps": work.steps,
        "batch_size": FULL_BATCH if work.full_batch else work.batch_size,
    }
    return {name: value for name, value in values.items() if value is not None}


def _describe_failure(run: Run) -> str:
    """Return why the run or one of its parties failed; empty if none did."""
    if run.status == "failed":
        return run.cause
    return str(run.failures[0]) if run.failures else ""


def _read_models(run: Run) -> Array:
    """Return the final models and the parties' states as one vector, or the losses if the run keeps neither."""
    owners = [*sorted(run.results.items()), *sorted(run.states.items())]
    vectors = [array.ravel() for _, value in owners for array in arrays(value) if array.dtype.kind == "f"]
    if vectors:
        return np.concatenate(vectors)
    return np.array([value for name, value in sorted(run.metrics.items()) if "loss" in name])


def _measure_change(before: Array, after: Array) -> float:
    if before.shape != after.shape:
        return np.inf
    return float(np.linalg.norm(after - before) / np.linalg.norm(before))


class _AlgorithmTrial:
    """The checks of :func:`check_algorithm` for one learner."""

    def __init__(self, protocol: Protocol, learner: Learner, data: FederatedData, settings: dict[str, Any]) -> None:
        self.protocol = protocol
        self.learner = learner
        self.data = data
        self.settings = settings

        self.required = list_requirements(protocol)
        self.name = self.required[0].name
        self.features = {feature for record in self.required for feature in record.features}
        self.baseline = self._train(learner)

    def _simulate(self, protocol: Protocol, learner: Learner) -> Run:
        with warnings.catch_warnings(action="ignore"):  # the checks read the conflicts behind them
            settings: dict[str, Any] = self.settings | {"workers": 1, "progress": False}
            return try_simulate(Plan(protocol, learner), self.data, **settings)

    def _train(self, learner: Learner) -> Array:
        run = self._simulate(self.protocol, learner)
        failure = _describe_failure(run)
        if failure:
            raise AssertionError(
                f"{self.name} accepts {type(learner).__name__} before round 1, but then fails: {failure}"
            )
        return _read_models(run)

    def check_missing_features(self) -> None:
        """Check that a plan is rejected if its learner lacks one of the declared features."""
        offered = set(get_capabilities(self.learner).features)
        for feature in self.features:
            with _offering_only(self.learner, offered - {feature}):
                if _find_rejection(self.protocol, self.learner) is None:
                    raise AssertionError(
                        f"{self.name} declares Feature.{feature.name}, but a learner without it is not rejected."
                        " requirements() must return the same record each time, from the protocol's settings alone."
                    )

    def check_requests(self) -> None:
        """Check that the algorithm's requests match its declared features and overrides."""
        # An algorithm may use more where a learner offers more, so the learner offers only what is declared.
        offered = get_capabilities(self.learner)
        waivers = {record.optimizer.waived_by for record in self.required if record.optimizer is not None}
        features = self.features | {feature for feature in offered.features if feature in waivers}
        remedy = "Add what is missing to Requirements.features in its method requirements()."

        with _offering_only(self.learner, features), _recording_works(self.learner) as works:
            try:
                cause = _describe_failure(self._simulate(self.protocol, self.learner))
            except ConfigError as error:
                cause = str(error)

        undeclared = {feature for work in works for feature in list_features(work)} - features
        if undeclared:
            names = ", ".join(sorted(f"Feature.{feature.name}" for feature in undeclared))
            raise AssertionError(f"{self.name} asks the learner for {names}, which it does not declare. {remedy}")
        if cause:
            raise AssertionError(
                f"{self.name} fails with a learner that has only the declared features: {cause}. {remedy}"
            )

        self._check_overrides([_read_overrides(work) for work in works if work.round])

    def _check_overrides(self, requests: Sequence[dict[str, object]]) -> None:
        """Compare the declared overrides with those of the trainings in the rounds."""
        if not requests:  # the algorithm trains by itself, so only check_settings can judge it
            return

        overrides = list_overridden_settings(self.required, get_capabilities(self.learner))
        declared = {name: override.value for name, override in overrides.items()}
        for name in ("epochs", "steps", "batch_size"):
            values = [request.get(name) for request in requests]
            if name not in declared and None not in values:
                raise AssertionError(
                    f"{self.name} replaces the learner's {name} in every training, but does not declare that. Add"
                    f" {{{name!r}: {values[0]!r}}} to Requirements.overrides, so that the user is warned."
                )

            # A declared value may also be a description, such as a list of choices.
            is_literal = isinstance(declared.get(name), int) or declared.get(name) == FULL_BATCH
            if is_literal and declared[name] not in values:
                raise AssertionError(
                    f"{self.name} declares that it trains with {name} = {declared[name]}, but no LocalWork asks for that."
                    " Correct the work, or Requirements.overrides."
                )

    def check_settings(self) -> None:
        """Check that each training setting changes the result, or that a conflict names it."""
        for variant in list_variants(self.learner):
            if self._is_reported(variant):
                continue

            run = self._simulate(self.protocol, variant.learner)
            failure = _describe_failure(run)
            has_effect = not failure and _measure_change(self.baseline, _read_models(run)) > _ROUNDING
            if has_effect or not self._matters_to_fedavg(variant):
                continue

            setting = f"the setting {variant.setting} = {variant.value} of {type(self.learner).__name__}"
            if failure:
                raise AssertionError(f"{self.name} accepts {setting} before round 1, but then fails: {failure}")
            raise AssertionError(
                f"{self.name} ignores {setting}, and the user is not told. Let the learner run the training, with"
                " LocalWork(round=local.round) so that its schedule applies, or declare the setting in"
                " Requirements.overrides or Requirements.optimizer."
            )

    def _is_reported(self, variant: Variant) -> bool:
        """Return whether the user is told that the variant's setting cannot take effect."""
        if _find_rejection(self.protocol, variant.learner) is not None:
            return True

        overrides = list_overridden_settings(self.required, get_capabilities(variant.learner))
        if variant.setting.partition(".")[0] in overrides:
            return True  # also if the value happens to equal the algorithm's, so that there is no conflict
        if variant.setting == "drop_last" and "steps" in overrides:
            return True  # it concerns the end of an epoch, which the declared steps need not reach

        conflicts = compare_components(self.protocol, variant.learner)
        return any(conflict.setting.startswith(f"learner.{variant.setting}") for conflict in conflicts)

    def _matters_to_fedavg(self, variant: Variant) -> bool:
        """Return whether FedAvg runs with the setting and is changed by it, on this model and data."""
        fedavg = FedAvg(rounds=min(2, self.protocol.terms().rounds or 2), cohort=len(self.data))
        before, after = (self._simulate(fedavg, learner) for learner in (self.learner, variant.learner))
        return not _describe_failure(after) and _measure_change(_read_models(before), _read_models(after)) > _ROUNDING

    def check_small_weight_decay(self) -> None:
        """Check that weight decay acts on the model alone, and not on values that the algorithm has hidden in it."""
        optimizer = get_learner_facts(self.learner).optimizer
        if not isinstance(optimizer, SGD) or not dataclasses.is_dataclass(self.learner):
            return

        decayed = replace_setting(self.learner, "optimizer.weight_decay", optimizer.weight_decay + _SMALL_DECAY)
        if _find_rejection(self.protocol, decayed) is not None:
            return

        change = _measure_change(self.baseline, self._train(decayed))
        if not change <= _SMALL_CHANGE:
            raise AssertionError(
                f"A weight decay of {_SMALL_DECAY:g} changes the result of {self.name} by {change:.0%}. That happens if an"
                " algorithm writes large values into the weights; use LocalWork.logit_offsets or a loss term instead, or"
                " declare OptimizerConstraint(allows_weight_decay=False)."
            )
