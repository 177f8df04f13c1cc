"""Obtains the record of any component, including a user's own that declares none."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

from hansa.core.capabilities.data_options import OPTIONS
from hansa.core.capabilities.features import Feature
from hansa.core.capabilities.learner_defaults import (
    limit_inherited_capabilities,
    make_default_capabilities,
    make_default_facts,
)
from hansa.core.capabilities.learner_facts import LearnerFacts
from hansa.core.capabilities.records import Capabilities, Requirements
from hansa.core.capabilities.stage_facts import StageFacts
from hansa.core.capabilities.updates import UpdateHandling
from hansa.core.capabilities.weights import WeightHandling
from hansa.core.extension_attributes import (
    defines,
    find_inherited_record,
    find_own_record,
    read_added_attributes,
    reject_ignored_attributes,
)
from hansa.core.introspection import find_declaration, implements, is_built_in
from hansa.core.learner import SupportsPredict
from hansa.core.privacy.events import is_mechanism
from hansa.core.site import uses_site

_WEIGHTS_UNDER_DP: Final = WeightHandling(
    "uniform", reason="differential privacy bounds every client's influence alike"
)
# A client knows its local or distributed noise, but must not act on it: its later updates would cancel the noise.
_UPDATES_UNDER_DP: Final = UpdateHandling("unknown", reason="adds noise")

_USUAL_STAGE_ATTRIBUTES: Final = (
    "min_parties",
    "layer_groups",
    "sparsifies",
    "max_weight",
    "constructions",
    "privacy_warnings",
    "estimation_rounds",
    "compute_noise_variance",
)
"""The fields of :class:`StageFacts` that repeat the attribute of the same name."""

# These attributes suggest a protection or a requirement, which only the given member can declare.
_IGNORED_IN_LEARNERS: Final = {
    "chooses_evaluation_data": "capabilities",
    "supported_options": "capabilities",
    "supported_work": "capabilities",
    "server_builds": "facts",
    "skip_secagg_mod": "facts",
    "release": "privacy_event",
}
_IGNORED_IN_PROTOCOLS: Final = {"reads_rows": "requirements", "supported_options": "requirements"}
_IGNORED_IN_STAGES: Final = {
    "faulty": "count_byzantine",
    "hides": "is_secure",
    "least": "count_min_updates",
    "noise_hint": "facts",
    "remembers": "is_stateful",
    "simultaneous": "needs_synchronous_rounds",
    "tell": "get_broadcast_settings",
}


def get_capabilities(learner: Any) -> Capabilities:
    """Return what a learner supports with its current settings.

    Raises:
        ConfigError: a user's learner states a limit or a protection in an attribute that Hansa does not read.
    """
    if not is_built_in(learner):
        reject_ignored_attributes(learner, _IGNORED_IN_LEARNERS)

    record = find_declaration(learner, "capabilities", Capabilities)
    if record is None:
        record = make_default_capabilities(learner)
    elif not is_built_in(learner) and not defines(learner, "capabilities"):
        record = limit_inherited_capabilities(learner, record)

    return replace(record, name=record.name or type(learner).__name__, predicts=implements(learner, SupportsPredict))


def get_learner_facts(learner: object) -> LearnerFacts:
    """Return what a learner declares about its settings."""
    if is_built_in(learner):
        return find_declaration(learner, "facts", LearnerFacts) or LearnerFacts()

    return find_own_record(learner, "facts", LearnerFacts) or make_default_facts(learner)


def list_requirements(protocol: Any, stages: Iterable[Any] = ()) -> list[Requirements]:
    """Return the records of a protocol, its own first, followed by those of the aggregation's stages.

    Raises:
        ConfigError: a user's component states a requirement in an attribute that Hansa does not read.
    """
    own = _get_requirements(protocol)
    if not is_built_in(protocol) and find_own_record(protocol, "requirements", Requirements) is None:
        reject_ignored_attributes(protocol, _IGNORED_IN_PROTOCOLS)
        own = _make_default_requirements(protocol, own)

    records = [own, *protocol.shared_requirements()]
    named = [replace(record, name=record.name or type(protocol).__name__) for record in records]
    return named + [get_stage_requirements(stage) for stage in stages]


def _make_default_requirements(protocol: Any, inherited: Requirements) -> Requirements:
    """Return the record of a user's protocol that declares none. What Hansa cannot know of it gives a warning."""
    assumed: set[Feature | str] = set(OPTIONS)
    if defines(protocol, "roles") or defines(protocol, "algorithm"):
        assumed.add("lazy")  # its code may read the rows

    optimizer = inherited.optimizer
    if defines(protocol, "algorithm"):  # it may replace the hooks whose needs it inherits from a built-in protocol
        assumed.update(inherited.features)
        if optimizer is not None:
            optimizer = replace(optimizer, is_advisory=True)

    allows_local_tensors = inherited.allows_local_tensors or defines(protocol, "list_personal_layers")
    return replace(inherited, assumed=assumed, optimizer=optimizer, allows_local_tensors=allows_local_tensors)


def get_stage_requirements(stage: Any) -> Requirements:
    """Return the record of one of an aggregation's stages."""
    record = _get_requirements(stage)
    if is_mechanism(stage):  # a pipeline treats all DP mechanisms alike, whatever they declare
        record = replace(record, weight_handling=_WEIGHTS_UNDER_DP, update_handling=_UPDATES_UNDER_DP)

    return replace(record, name=record.name or get_stage_facts(stage).name or type(stage).__name__)


def get_stage_facts(stage: object) -> StageFacts:
    """Return what one of an aggregation's stages declares about itself.

    A user's stage without a method ``facts`` has those of its base class, with the attributes that it adds under the names of
    the record's fields.

    Raises:
        ConfigError: a user's stage states a protection or a requirement in an attribute that Hansa does not read.
    """
    if is_built_in(stage):
        return find_declaration(stage, "facts", StageFacts) or StageFacts()

    members = {name: member for name, member in _IGNORED_IN_STAGES.items() if hasattr(type(stage), member)}
    reject_ignored_attributes(stage, members)

    declared = find_own_record(stage, "facts", StageFacts)
    if declared is not None:
        return declared

    # A site's share of the noise rests on the colluding fraction, and a subclass may mask in its own way.
    inherited = find_inherited_record(stage, "facts", StageFacts) or StageFacts()
    added = read_added_attributes(stage, _USUAL_STAGE_ATTRIBUTES)
    return replace(inherited, **added, name=getattr(stage, "called", inherited.name), max_colluding_fraction=None)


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
