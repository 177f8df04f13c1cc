"""Conversion of the plan descriptions that 0.1.0 stored with each run.

A description is what a hub or node knows of a plan without loading it: its roles, terms and message classes.

The fields are converted, and the plan is not described again, because that would import the plan's learner and the
user's code into the hub or node process. Neither has to be installed any more for a finished run.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from hansa.core.message import fields_of
from hansa.core.terms import Terms
from hansa.deployment.wire.plan_summary import PlanSummary, Safeguards, StageSummary
from hansa.deployment.wire.worker_messages import Described, RoleSummary

_NEW_TAGS: Final = {"hansa.train-task/1": "hansa.train-task/2", "hansa.evaluate-task/1": "hansa.evaluate-task/2"}


def upgrade_description(frame: bytes, parties: Iterable[str]) -> Described:
    """Return the description in a frame of 0.1.0, with the role of each of the run's ``parties``.

    In 0.1.0 exactly one role had several parties, and only they owned data. Any other party was named after its role.

    Raises:
        MalformedMessage, LookupError, TypeError, ValueError: the frame is damaged.
    """
    old = fields_of(frame)
    roles: dict[str, dict[str, bool]] = old["roles"]
    multi_party_roles = [name for name, role in roles.items() if role["many"]]

    role_summaries = {}
    for name, role in roles.items():
        # A role verified the signatures of all other roles, and those of its own if its parties were peers.
        vouched = tuple(other for other in roles if other != name or role["peers"])
        role_summaries[name] = RoleSummary(
            role["many"], role["starts"], role["peers"], vouched=vouched, owns=role["many"]
        )

    party_roles = {}
    for party in parties:
        is_named_after_role = party in roles and party not in multi_party_roles
        party_roles[party] = party if is_named_after_role else multi_party_roles[0]

    return Described(
        plan=old["plan"],
        name=old["name"],
        summary=_upgrade_summary(old),
        roles=role_summaries,
        classes={_NEW_TAGS.get(tag, tag): disclosure for tag, disclosure in old["classes"].items()},
        cast=party_roles,
    )


def _upgrade_summary(described: dict[str, Any]) -> PlanSummary:
    """Return the plan's summary, by which a node's policy judges it, from the fields of a description of 0.1.0."""
    old = described["terms"]
    named = None if old["named"] is None else tuple(old["named"])
    terms = Terms(
        rounds=described["rounds"],
        timeout=old["deadline"],
        cohort=old["drawn"],
        quorum=old["quorum"],
        sampling="all" if old["drawn"] is None or named is not None else "other",
        named=named,
        min_parties=described["needed"],
        setting=described["setting"],
    )

    return PlanSummary(
        digest=old["digest"],
        protocol=old["protocol"],
        learner=old["learner"],
        stages=msgspec.convert(old["stages"], tuple[StageSummary, ...]) if old["gathers"] else (),  # if it aggregates
        served=old["served"],
        terms=terms,
        safeguards=Safeguards(terms.quorum),
        code=tuple(old["code"]),
    )
