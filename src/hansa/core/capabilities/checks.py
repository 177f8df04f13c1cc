"""Applies :func:`~hansa.core.capabilities.conflicts.find_conflicts` to the components of a plan, and to one local training."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from hansa.core.capabilities.conflicts import find_conflicts
from hansa.core.capabilities.data_options import DataDescription
from hansa.core.capabilities.features import Feature, list_features
from hansa.core.capabilities.finding import Conflict
from hansa.core.capabilities.lookup import get_capabilities, list_requirements
from hansa.core.capabilities.records import Capabilities, Requirements
from hansa.core.learner import Learner, LocalWork
from hansa.errors import ConfigError, PlanError


def compare_components(
    protocol: Any, learner: Learner, *, stages: Iterable[Any] = (), data: DataDescription | None = None
) -> list[Conflict]:
    """Return the conflicts between a protocol, the learner, the aggregation's stages and, if it is known, the data."""
    offered = get_capabilities(learner) if "learner" in protocol.uses else None
    required = list_requirements(protocol, stages)
    conflicts = find_conflicts(required, offered, data)

    # A protocol without the plan's learner passes its own learners neither the examples nor their options.
    learner_data = None if offered is None else data
    for record in required:
        for setting, further in record.further_learners.items():
            conflicts += _compare_further_learner(setting, further, required, learner_data)

    return conflicts


def _compare_further_learner(
    setting: str, learner: Learner, required: Sequence[Requirements], data: DataDescription | None
) -> Iterator[Conflict]:
    """Yield the conflicts of a learner that the protocol holds in ``setting``, each under the name of that setting."""
    # The model of such a learner is never sent, so all its tensors are local already.
    offered = replace(get_capabilities(learner), has_local_tensors=False)
    independent_of_learner = find_conflicts(required, None, data)

    for conflict in find_conflicts(required, offered, data):
        if conflict not in independent_of_learner:
            place = conflict.setting.replace("learner", f"protocol.{setting}", 1)
            yield replace(conflict, setting=place, message=f"protocol.{setting}: {conflict.message}")


def check_components(
    protocol: Any, learner: Learner, *, stages: Iterable[Any] = (), data: DataDescription | None = None
) -> list[str]:
    """Reject components that do not fit together, as :func:`compare_components` finds; return the warnings.

    Raises:
        PlanError: they do not fit; it lists every reason.
    """
    conflicts = compare_components(protocol, learner, stages=stages, data=data)
    errors = [conflict.message for conflict in conflicts if conflict.severity == "error"]
    if errors:
        raise PlanError(errors)

    return [conflict.message for conflict in conflicts if conflict.severity == "warning"]


def list_notes(protocol: Any, stages: Iterable[Any]) -> dict[str, str]:
    """Return the notes on how the aggregation's stages change the protocol, by topic."""
    notes = {}
    for conflict in find_conflicts(list_requirements(protocol, stages), offered=None):
        if conflict.severity == "note":
            topic, _, _ = conflict.code.partition(".")
            notes[topic] = conflict.message
    return notes


def list_run_notes(protocol: Any, learner: Learner, stages: Iterable[Any] = ()) -> dict[str, str]:
    """Return :func:`list_notes` and the plan's warnings, so that the run's record keeps the messages that its submitter saw."""
    stages = list(stages)
    notes = list_notes(protocol, stages)

    conflicts = compare_components(protocol, learner, stages=stages)
    warnings = [conflict.message for conflict in conflicts if conflict.severity == "warning"]
    if warnings:
        notes["settings"] = "; ".join(warnings)
    return notes


def require_features(learner: Learner, features: Collection[Feature], name: str = "the algorithm") -> None:
    """Check that a learner offers the features that ``name`` is about to use.

    Raises:
        ConfigError: it does not.
    """
    capabilities = get_capabilities(learner)

    # Only the features are in question, so the record omits the settings that the other rules would report.
    offered = Capabilities(
        features=capabilities.features,
        assumed=capabilities.assumed,
        emulated=capabilities.emulated,
        limited_by=capabilities.limited_by,
        name=capabilities.name,
    )
    for conflict in find_conflicts([Requirements(features=features, name=name)], offered):
        if conflict.severity == "error":
            raise ConfigError(conflict.message)


def check_work(learner: Learner, work: LocalWork) -> None:
    """Check that a learner can carry out ``work``.

    A plan is checked before round 1, from what its algorithm declares. This catches a request that it did not declare.

    Raises:
        ConfigError: the learner would ignore a part of the work.
    """
    features = list_features(work)
    if features:
        require_features(learner, features)
