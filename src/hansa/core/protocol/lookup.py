"""Obtains the facts of any protocol, including a user's own that declares none."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from hansa.core.extension_attributes import (
    find_inherited_record,
    find_own_record,
    read_added_attributes,
    reject_ignored_attributes,
)
from hansa.core.introspection import find_declaration, is_built_in
from hansa.core.privacy.construction import KEY_LEVELS
from hansa.core.protocol.base import Protocol
from hansa.core.protocol.facts import BatchFacts, EvaluationFacts, ProtocolFacts, VerticalFacts

_USUAL_ATTRIBUTES: Final = (
    "cohort",
    "over_selection",
    "leaf_means",
    "reads_source",
    "reads_float64",
    "handles_gaps",
    "count_leaf_rows",
)
"""The fields of :class:`ProtocolFacts` that repeat the attribute of the same name."""
_IGNORED_ATTRIBUTES: Final = (
    "analysis_count",
    "check_shard",
    "differential_privacy",
    "list_row_sets",
    "minibatch_size",
    "outline_outputs",
    "record_level_dp",
    "subqueries",
)
"""The attributes that suggest a protection which only a method ``facts`` can declare."""


def get_protocol_facts(protocol: Protocol) -> ProtocolFacts:
    """Return what a protocol declares with its current settings.

    A user's protocol without a method ``facts`` has those of its base class, with the settings that it adds under their
    usual names.

    >>> from hansa import FedAvg
    >>> get_protocol_facts(FedAvg(rounds=5, cohort=10, quorum=0.8)).lowest_quorum
    0.8

    Raises:
        ConfigError: such a protocol states a protection in an attribute that Hansa does not read.
    """
    if is_built_in(protocol):
        return protocol.facts()

    declared = find_own_record(protocol, "facts", ProtocolFacts)
    if declared is not None:
        return declared

    reject_ignored_attributes(protocol, dict.fromkeys(_IGNORED_ATTRIBUTES, "facts"))
    inherited = find_inherited_record(protocol, "facts", ProtocolFacts) or ProtocolFacts()
    return _add_settings(protocol, _drop_relaxations(inherited))


def _drop_relaxations(facts: ProtocolFacts) -> ProtocolFacts:
    """Return a base class's facts without those that relax a node's checks, because a subclass may train in its own way."""
    return replace(
        facts,
        batches=facts.batches and replace(facts.batches, sampling="epochs"),
        noise=facts.noise and replace(facts.noise, bounds_persons=False),
        vertical=replace(facts.vertical, uses_labels=True),
    )


def _add_settings(protocol: Any, facts: ProtocolFacts) -> ProtocolFacts:
    """Return the facts with the settings that the protocol adds to those of its base class."""
    changes = read_added_attributes(protocol, _USUAL_ATTRIBUTES)
    added = read_added_attributes(
        protocol, ("batch_size", "drop_last", "learners", "evaluation", "stop", "constructions")
    )

    quorums = read_added_attributes(protocol, ("quorum", "edge_quorum")).values()
    changes["lowest_quorum"] = min(
        [facts.lowest_quorum, *(quorum for quorum in quorums if isinstance(quorum, int | float))]
    )

    if "batch_size" in added:
        size = added["batch_size"] if isinstance(added["batch_size"], int) else None
        changes["batches"] = BatchFacts(size=size, drops_last=bool(added.get("drop_last")))
    if "learners" in added:
        changes["party_learners"] = added["learners"]
    if "evaluation" in added:
        changes["evaluation"] = find_declaration(added["evaluation"], "facts", EvaluationFacts)
    if getattr(added.get("stop"), "ends", False):
        changes["stopping_metric"] = added["stop"].metric
    if "constructions" in added:
        changes["constructions"] = (*added["constructions"], *(facts.constructions or ()))

    for setting, level in read_added_attributes(protocol, ("encryption", "level", "security_level")).items():
        if isinstance(level, str) and level in KEY_LEVELS:  # the attribute may have any type
            changes["key_level"] = (setting, level)

    return replace(facts, **changes, vertical=_add_vertical_settings(protocol, facts.vertical))


def _add_vertical_settings(protocol: Any, facts: VerticalFacts) -> VerticalFacts:
    changes = read_added_attributes(protocol, ("label_epsilon", "review_ids", "share_reasons"))
    added = read_added_attributes(protocol, ("align", "test"))

    if "align" in added:
        changes["alignment"] = added["align"]
        changes["review_ids"] = getattr(added["align"], "review_ids", None)
    if "test" in added:
        changes["test_fraction"] = added["test"]

    return replace(facts, **changes)
