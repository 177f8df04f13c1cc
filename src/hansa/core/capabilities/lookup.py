"""Obtains the record of any component, including one from another package that was written for an earlier release."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, Final

from hansa.core.capabilities.learner_facts import LearnerFacts
from hansa.core.capabilities.records import Capabilities, Requirements
from hansa.core.capabilities.stage_facts import StageFacts
from hansa.core.capabilities.updates import UpdateHandling
from hansa.core.capabilities.weights import WeightHandling
from hansa.core.introspection import find_declaration, implements, is_built_in
from hansa.core.learner import SupportsPredict
from hansa.core.privacy.events import is_mechanism
from hansa.core.services import Service
from hansa.core.site import uses_site

_WEIGHTS_UNDER_DP: Final = WeightHandling(
    "uniform", reason="differential privacy bounds every client's influence alike"
)
# A client knows its local or distributed noise, but must not act on it: its later updates would cancel the noise.
_UPDATES_UNDER_DP: Final = UpdateHandling("unknown", reason="adds noise")

# Each adapter reads the attributes by which a plugin declared the same things in earlier releases.
ADAPT_CAPABILITIES: Final[Service[Callable[[Any, Capabilities | None], Capabilities]]] = Service(
    "hansa._compat.facts.learners"
)
ADAPT_LEARNER_FACTS: Final[Service[Callable[[object], LearnerFacts]]] = Service("hansa._compat.facts.learners")
ADAPT_STAGE_FACTS: Final[Service[Callable[[object], StageFacts]]] = Service("hansa._compat.facts.stages")
ADAPT_REQUIREMENTS: Final[Service[Callable[[Any, list[Requirements]], list[Requirements]]]] = Service(
    "hansa._compat.declarations"
)


def get_capabilities(learner: Any) -> Capabilities:
    """Return what a learner supports with its current settings."""
    record = find_declaration(learner, "capabilities", Capabilities)
    if record is None or not is_built_in(learner):
        record = ADAPT_CAPABILITIES.load()(learner, record)

    return replace(record, name=record.name or type(learner).__name__, predicts=implements(learner, SupportsPredict))


def get_learner_facts(learner: object) -> LearnerFacts:
    """Return what a learner declares about its settings."""
    if is_built_in(learner):
        return find_declaration(learner, "facts", LearnerFacts) or LearnerFacts()

    return ADAPT_LEARNER_FACTS.load()(learner)


def list_requirements(protocol: Any, stages: Iterable[Any] = ()) -> list[Requirements]:
    """Return the records of a protocol, its own first, followed by those of the aggregation's stages."""
    records = [_get_requirements(protocol), *protocol.shared_requirements()]
    if not type(protocol).__module__.startswith("hansa."):  # it may still use the attributes of an earlier release
        records = ADAPT_REQUIREMENTS.load()(protocol, records)

    named = [replace(record, name=record.name or type(protocol).__name__) for record in records]
    return named + [get_stage_requirements(stage) for stage in stages]


def get_stage_requirements(stage: Any) -> Requirements:
    """Return the record of one of an aggregation's stages."""
    record = _get_requirements(stage)
    if is_mechanism(stage):  # a pipeline treats all DP mechanisms alike, whatever they declare
        record = replace(record, weight_handling=_WEIGHTS_UNDER_DP, update_handling=_UPDATES_UNDER_DP)

    return replace(record, name=record.name or get_stage_facts(stage).name or type(stage).__name__)


def get_stage_facts(stage: object) -> StageFacts:
    """Return what one of an aggregation's stages declares about itself."""
    if is_built_in(stage):
        return find_declaration(stage, "facts", StageFacts) or StageFacts()

    return ADAPT_STAGE_FACTS.load()(stage)


def needs_sites(protocol: Any, learner: Any) -> bool:
    """Return whether the parties need a :class:`~hansa.core.site.Site`, for the user's own code or an optimizer's state."""
    if protocol.driver:
        return True

    learners = [learner]
    for record in list_requirements(protocol):
        learners += record.further_learners.values()

    return any(uses_site(candidate) or _keeps_optimizer_state(candidate) for candidate in learners)


def _keeps_optimizer_state(learner: Any) -> bool:
    """Return whether the learner stores momentum or moments between rounds."""
    optimizer = get_capabilities(learner).optimizer
    return optimizer is not None and optimizer.keeps_state and optimizer.has_state


def _get_requirements(component: Any) -> Requirements:
    """Return what a protocol's or stage's method ``requirements`` declares, or an empty record."""
    return find_declaration(component, "requirements", Requirements) or Requirements()
