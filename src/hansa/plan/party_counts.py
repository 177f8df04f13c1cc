"""The settings that depend on the number of parties, above all those that are a :class:`~hansa.core.terms.PartyShare`.

Noise, thresholds and policies all depend on the cohort's size. The shares are therefore replaced by numbers once, when
the run's parties are known, and the parties agree on the resulting plan. No program ever sees a share.
"""

from __future__ import annotations

import dataclasses
from functools import reduce
from operator import or_
from typing import Any

from hansa.config.schema import list_setting_fields
from hansa.config.stated import is_stated
from hansa.core.capabilities import get_stage_facts
from hansa.core.pipeline import stages
from hansa.core.protocol import Aggregation, Protocol, get_protocol_facts
from hansa.core.terms import PartyShare
from hansa.errors import ConfigError


def list_shares(component: object) -> list[str]:
    """Return the dotted names of a component's settings that are shares, including those of its nested components."""
    names = []
    for name, value in _read_settings(component).items():
        if isinstance(value, PartyShare):
            names.append(name)
        names += [f"{name}.{inner}" for inner in list_shares(value)]
    return names


def resolve_shares(component: Any, parties: int) -> Any:
    """Return a component with each share replaced by its number of this many parties.

    Raises:
        ConfigError: the numbers are invalid for the component.
    """
    settings = _read_settings(component)
    changes = {name: resolve_shares(value, parties) for name, value in settings.items() if list_shares(value)}

    # Clients that only evaluate cannot be drawn into a cohort.
    evaluation = (settings | changes).get("evaluation")
    eligible = parties - getattr(evaluation, "n_held_out", 0)

    for name, value in settings.items():
        if isinstance(value, PartyShare) and name != "quorum":
            is_protocol = isinstance(component, Protocol)
            changes[name] = component.resolve_share(value, eligible) if is_protocol else value.of(eligible)

    resolved = dataclasses.replace(component, **changes) if changes else component
    if isinstance(settings.get("quorum"), PartyShare):
        return dataclasses.replace(resolved, quorum=_resolve_quorum(settings["quorum"], resolved))
    return resolved


def _resolve_quorum(share: PartyShare, protocol: Protocol) -> float:
    """Return the fraction of the protocol's cohort that meets both the share's fraction and its minimum."""
    terms = protocol.terms()
    cohort = terms.cohort or len(terms.named or ())
    if share.at_least > cohort:
        raise ConfigError(
            f"the quorum needs at least {share.at_least} sites, but a round has {cohort}; add sites, or raise protocol.cohort"
        )
    return max(share.fraction, share.at_least / cohort)


def needs_full_quorum(protocol: Protocol, parties: int | None = None) -> bool:
    """Return whether a protocol leaves its quorum open, and invites every party to each round.

    A smaller quorum would then let the run complete although some site has never trained.

    Args:
        protocol: the protocol as its user wrote it.
        parties: the number of the run's parties; None if it is not known yet.
    """
    if "quorum" not in _read_settings(protocol) or is_stated(protocol, "quorum"):
        return False

    terms = protocol.terms()
    facts = get_protocol_facts(protocol)
    expects_dropouts = terms.skips or terms.has_devices or facts.over_selection > 1
    if expects_dropouts or protocol.driver:
        return False
    if terms.sampling == "all":
        return True
    if terms.sampling in ("poisson", "any"):  # these cohorts have no fixed size
        return False

    if isinstance(facts.cohort, PartyShare):
        return facts.cohort.fraction == 1
    held_out = facts.evaluation.n_held_out if facts.evaluation else 0
    return parties is not None and facts.cohort == parties - held_out


def _read_settings(component: object) -> dict[str, Any]:
    if not dataclasses.is_dataclass(component) or isinstance(component, type):
        return {}
    return {field.name: getattr(component, field.name) for field in list_setting_fields(component)}


def allow_two_parties(aggregation: Aggregation[Any, Any]) -> Aggregation[Any, Any]:
    """Return the aggregation for a cohort of two, which a secure sum must state; the same object if nothing changes."""
    parts = list(stages(aggregation))
    allowed = [
        part
        if get_stage_facts(part).allows_two_parties in (None, True)
        else dataclasses.replace(part, two_parties=True)
        for part in parts
    ]
    return aggregation if allowed == parts else reduce(or_, allowed)
