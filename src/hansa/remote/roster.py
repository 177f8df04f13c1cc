"""Adapts a plan to the nodes that will run it, just before it is submitted.

A plan may give a number of parties as a share, such as half of all sites. A node approves a plan by its digest, and its
policy checks the number of clients per round. The shares must therefore become numbers before any node is asked, and
the run must then invite exactly the nodes that were counted. Those nodes are the run's *roster*.

This module also fits the secure sum and the privacy budget to the roster. A submission holds its plan as tables, as TOML
text and as a parsed object, so each edit updates all three.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from operator import attrgetter
from typing import Final

from hansa import plan as plans
from hansa.config import schema
from hansa.config.toml import put
from hansa.core.plurals import format_count
from hansa.core.protocol import Protocol, get_protocol_facts
from hansa.core.terms import PartyShare
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.placement import Deployment
from hansa.deployment.wire.catalogue import NodeEntry
from hansa.errors import ConfigError, NotAuthorized, join_names
from hansa.plan.party_counts import allow_two_parties, list_shares, needs_full_quorum, resolve_shares
from hansa.plan.plan import count_population
from hansa.remote.plan_source import Notify, PlanSource

_CLIENT_ROLE: Final = "client"


def fix_roster(credentials: Credentials, source: PlanSource, notify: Notify) -> PlanSource:
    """Return the submission adapted to the federation's nodes, as the module's docstring describes.

    Raises:
        ConfigError: the plan is invalid with the federation's nodes.
    """
    if source.is_fitted:
        return source

    if list_shares(_read_protocol(source)) or list_shares(source.deployment):
        source = resolve_for_nodes(source, client.list_nodes(credentials), notify)
    source = _fit_quorum(credentials, source)
    return replace(_fit_stages(credentials, source), is_fitted=True)


def _fit_quorum(credentials: Credentials, source: PlanSource) -> PlanSource:
    """Require every site, if the plan states no quorum and its cohort is the number of clients that the run invites."""
    protocol = _read_protocol(source) if source.plan is None else source.plan.get_original("protocol")
    if not isinstance(protocol, Protocol) or get_protocol_facts(protocol).cohort is None:
        return source
    if "quorum" in source.table["protocol"]:
        return source

    try:
        clients = list_clients(source.deployment, client.list_nodes(credentials))
    except ConfigError, NotAuthorized:  # the hub will say if these prevent the run
        return source
    if not needs_full_quorum(protocol, len(clients)):
        return source

    table = deepcopy(dict(source.table))
    put(table, "protocol.quorum", 1.0)
    plan = source.plan
    if plan is not None:
        plan = replace(plan, protocol=replace(plan.get_original("protocol"), quorum=1.0))
    return replace(source, table=table, text=plans.to_toml(table), plan=plan)


def _fit_stages(credentials: Credentials, source: PlanSource) -> PlanSource:
    """Fit the secure sum and the DP noise to the number of clients that the run invites."""
    if source.plan is None:
        return source

    awaits_roster = source.plan.privacy is not None and source.plan.privacy.awaits_roster
    if not awaits_roster and allow_two_parties(source.plan.aggregation) is source.plan.aggregation:
        return source

    try:
        clients = list_clients(source.deployment, client.list_nodes(credentials))
    except ConfigError, NotAuthorized:  # the hub will say if these prevent the run
        return source

    # A budget may count only on the parties without which the run does not start.
    parties = len(clients)
    if awaits_roster and parties > 2:
        plan = count_population(source.plan, min(source.deployment.min_parties or parties, parties))
    else:
        plan = source.plan.for_parties(parties)
    if plan is source.plan:
        return source

    tables = plans.plain(plan)
    table = {**source.table, "aggregation": tables["aggregation"]}
    if awaits_roster:
        table["privacy"] = tables["privacy"]
    return replace(source, table=table, text=plans.to_toml(table), plan=plan)


def resolve_for_nodes(source: PlanSource, nodes: Sequence[NodeEntry], notify: Notify) -> PlanSource:
    """Replace a submission's shares of parties with numbers, and invite exactly the nodes that were counted."""
    clients = list_clients(source.deployment, nodes)
    minimum = source.deployment.min_parties
    if isinstance(minimum, PartyShare):
        minimum = minimum.of(len(clients))

    protocol = _read_protocol(source)
    if not list_shares(protocol):
        return source.place(min_parties=minimum)

    # A run that may start without some nodes must not count on those that are offline.
    offline = [node.name for node in nodes if node.name in clients and not node.connected]
    if offline and 0 < minimum <= len(clients) - len(offline):
        clients = [name for name in clients if name not in offline]
        notify(f"not invited, because they are offline: {join_names(offline)}")

    resolved: Protocol = resolve_shares(protocol, len(clients))
    plan = None if source.plan is None else replace(source.plan, protocol=resolved)
    notify(f"Fitted the plan to {format_count(len(clients), 'site')}")

    needed = resolved.terms().min_parties
    if 0 < minimum < needed <= len(clients):
        notify(f"the resolved plan needs {needed} sites to accept, so min_parties rises from {minimum}")
        minimum = needed

    # Only the shares are replaced. A setting that states its class's default must stay, or one that depends on the plan would apply.
    table = deepcopy(dict(source.table))
    if isinstance(table["protocol"], str):
        table["protocol"] = {"name": table["protocol"]}
    for name in list_shares(protocol):
        put(table, f"protocol.{name}", attrgetter(name)(resolved))
    if plan is not None and plan.has_default_aggregation and len(clients) == 1:  # it gets no secure sum
        table["aggregation"] = plans.plain(plan)["aggregation"]

    source = replace(source, table=table, text=plans.to_toml(table), plan=plan)
    if _CLIENT_ROLE in source.deployment.roles:
        return source.place(min_parties=minimum, roles={_CLIENT_ROLE: clients})
    return source.place(min_parties=minimum, parties=clients)


def _read_protocol(source: PlanSource) -> object:
    """Return the plan's protocol, even if this machine lacks the learner's library. The hub reports an invalid one."""
    if source.plan is not None:
        return source.plan.protocol
    return schema.read(Protocol, source.table.get("protocol"), "protocol", lambda *_: None)


def list_clients(deployment: Deployment, nodes: Sequence[NodeEntry]) -> list[str]:
    """Return the names of the nodes that will be the run's clients.

    If the deployment names no clients, they are all invited nodes that have no other role.
    """
    placement = deployment.roles.get(_CLIENT_ROLE)
    if placement is not None and placement.nodes:
        return list(dict.fromkeys(placement.nodes))

    named = {name for role in deployment.roles.values() for name in role.nodes}
    invited = dict.fromkeys(deployment.parties or [node.name for node in nodes])
    clients = [name for name in invited if name not in named]
    if not clients:
        raise ConfigError(
            "no node is left to be a client; name some with --parties, or invite one with: hansa invite NAME"
        )
    return clients
