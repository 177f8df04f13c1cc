"""Which changes of its parties a plan's checkpoint survives.

Most servers refer to their clients by name, and treat one that is missing as a dropout. This module lists the exceptions.
The hub imports no plan, so it reads them from the plan's description and its resolved text.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from hansa.config.toml import tables_of
from hansa.core.terms import share_of
from hansa.crypto.secagg.thresholds import MIN_CLIENTS
from hansa.deployment.wire.worker_messages import Described
from hansa.reporting.facts import get_table


class Constraint(NamedTuple):
    """Why no party may join a run that has started, and unless ``allows_leaving``, why none may leave it either."""

    reason: str
    allows_leaving: bool = False


class Minimum(NamedTuple):
    """The fewest parties of the multi-party role with which a run can continue, and what needs so many."""

    parties: int
    reason: str


def find_constraint(plan: Described) -> Constraint | None:
    """Return what ties a started run of this plan to its parties, or None if they may change freely."""
    name = _get_protocol_name(plan)
    settings = get_table(tables_of(plan.plan), "protocol")

    if sum(role.owns for role in plan.roles.values()) > 1:
        return Constraint("each site of a vertical run holds its own columns and its own part of the state")
    if settings.get("placement") == "links" or settings.get("grouping") == "links":
        return Constraint("the sites were placed by their measured links")
    if name != "d_psgd" and any(role.peers and role.starts for role in plan.roles.values()):
        return Constraint("the peers' states are consistent only over the set of peers that began")

    # A run of queries alone begins again with the new parties, but that would discard a driver's training.
    if plan.summary.driver_queries and not plan.summary.only_queries:
        return Constraint("the sums of its driver's queries with and without a site would reveal that site's")
    if name == "boosting" and plan.uses_secure_aggregation:
        return Constraint("secure sums of histograms with and without a site would reveal that site's")
    if name == "boosting":
        return Constraint("a new site would lack the bins and scores of the earlier trees", allows_leaving=True)

    if _get_name(settings.get("sampling")) == "weighted":
        return Constraint("its sampling weights refer to the sites by position")
    if get_table(settings, "evaluation").get("held_out_clients"):
        return Constraint("its held-out clients would be drawn again, also among those that have trained")
    if any(stage.name == "secure_groups" for stage in plan.summary.stages):
        return Constraint("secure_groups would form other groups, and their sums could be subtracted from the earlier")
    if get_table(settings, "attribution").get("method") == "comfedsv":
        return Constraint("comfedsv values only the sites of the first round", allows_leaving=True)
    return None


def find_minimum(plan: Described, *, has_checkpoint: bool) -> Minimum:
    """Return how many parties the next attempt at a run needs; ``has_checkpoint`` says whether it has reported a round."""
    terms = plan.summary.terms
    single_owners = sum(role.owns and not role.many for role in plan.roles.values())
    needed = terms.min_parties - single_owners

    if plan.dp_unit == "client":
        minimum = Minimum(needed, "its privacy accounting, whose epsilon would be too low for fewer")
    elif has_checkpoint and terms.setting == "cohort" and terms.cohort == needed and plan.summary.expense is None:
        # The server treats the missing clients as dropouts; see `_fit_cohort` in horizontal/engine/server.py.
        minimum = Minimum(share_of(needed, terms.quorum), f"its quorum of {terms.quorum:g} in a round of {needed}")
    else:
        setting = "clients per round (cohort)" if terms.setting == "cohort" else terms.setting
        minimum = Minimum(needed, f"its {setting or 'plan'}")

    allows_two = any(stage.get("two_parties") for stage in tables_of(plan.plan).get("aggregation", ()))
    min_summands = 2 if allows_two else MIN_CLIENTS
    if plan.uses_secure_aggregation and minimum.parties < min_summands:
        return Minimum(min_summands, "its secure aggregation")
    return minimum


def _get_protocol_name(plan: Described) -> str:
    return plan.summary.protocol


def _get_name(component: object) -> object:
    """Return the name of a component, which a plan writes as a string or as a table."""
    return component.get("name") if isinstance(component, Mapping) else component
