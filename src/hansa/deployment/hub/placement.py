"""Run placement: assigns each party a role, a host machine and a dataset."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, final

from msgspec.structs import replace

from hansa.deployment.identity.names import HUB
from hansa.deployment.wire.api import RolePlacement, Submit
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError, nearest

MAX_JOIN_WINDOW: Final = 86400.0
"""The longest join window that a submitter may request, in seconds."""


@final
@dataclass(frozen=True)
class Assignment:
    """The parties of a run.

    Args:
        hosts: the machine of each party.
        cast: the role of each party.
    """

    hosts: dict[str, str] = field(default_factory=dict)
    cast: dict[str, str] = field(default_factory=dict)


def place(plan: Described, request: Submit, nodes: Collection[str]) -> Assignment:
    """Assign the roles of a plan to machines, as the request specifies.

    A party in a multi-party role is named after its node, and the only party of any other role after the role. Roles
    without data default to the machine that hosts the server.

    Args:
        plan: the submitted plan.
        request: names nodes for roles, or leaves them to the defaults.
        nodes: the federation's nodes.

    Raises:
        ConfigError: a role or node is unknown, a data-owning role has no node, two parties would have the same name, or
            two parties that must be separated would share a machine.
    """
    if not nodes:
        raise ConfigError("this federation has no nodes yet; invite one with: hansa invite NAME")

    requested = {name: request.roles.get(name, RolePlacement()) for name in plan.roles}
    unknown = [name for name in request.roles if name not in plan.roles]
    if unknown:
        raise ConfigError(f"the plan's protocol has no role {unknown[0]!r}; {nearest(unknown[0], plan.roles)}")

    named = [name for item in requested.values() for name in item.nodes]
    unknown_nodes = [name for name in (*named, *request.parties, request.server) if name not in nodes and name != HUB]
    if unknown_nodes:
        raise ConfigError(f"unknown node {unknown_nodes[0]!r}; see: hansa members")

    placed = Assignment()
    unassigned = [name for name in dict.fromkeys(request.parties or nodes) if name not in named]
    for name, role in plan.roles.items():
        machines = tuple(dict.fromkeys(requested[name].nodes))
        if role.many:
            machines = machines or tuple(unassigned)
            unassigned = [node for node in unassigned if node not in machines]
        elif not machines and not role.owns:
            machines = (request.server,)

        _require_usable(name, role.many, role.owns, machines)
        for machine in machines:
            party = machine if role.many else name
            if party in placed.hosts or (role.many and party in plan.roles):
                raise ConfigError(f"duplicate party name {party!r}: exclude that node, or rename it")
            placed.hosts[party] = machine
            placed.cast[party] = name

    remote_starters = [
        party for party, host in placed.hosts.items() if host != HUB and plan.roles[placed.cast[party]].starts
    ]
    if plan.files and remote_starters:
        raise ConfigError(
            f"[inputs] {next(iter(plan.files))}: model files are uploaded to the hub, but '{remote_starters[0]}' "
            f"runs on {placed.hosts[remote_starters[0]]}; place it on the hub, or use an earlier run as the input"
            + (". A plan with a code bundle always uploads its initial model" if plan.bundle else "")
        )

    colocated = replace(plan, cast=placed.cast).together(placed.hosts)
    if colocated is not None:
        item, peer = colocated
        raise ConfigError(
            f"'{item}' and '{peer}' must run on machines of different operators: name a node for one of them, as in"
            f' [deployment.roles] {item} = {{ nodes = ["NAME"] }}'
        )

    return placed


def _require_usable(role: str, many: bool, owns: bool, machines: tuple[str, ...]) -> None:
    if not machines:
        raise ConfigError(
            f"no node is left for the role '{role}': name some, or invite one with: hansa invite NAME"
            if many
            else f"the role '{role}' owns data: name its node, as in [deployment.roles] {role} = {{ nodes = [\"NAME\"] }}"
        )
    if not many and len(machines) > 1:
        raise ConfigError(f"the role '{role}' takes a single party, but {len(machines)} nodes are named for it")
    if owns and HUB in machines:
        raise ConfigError(f"the hub owns no data; name nodes for the role '{role}'")


def require_enough(plan: Described, request: Submit, parties: Sequence[str]) -> None:
    """Check that the plan can start both with all invited parties and with only ``min_parties`` of them.

    Raises:
        ConfigError: there would be too few parties, or a number in the request is out of range.
    """
    terms = plan.summary.terms
    absent = [name for name in terms.named or () if name not in parties]
    if absent:
        raise ConfigError(
            f"the plan's sampling names {absent[0]!r}, which is not invited: add it to --parties, or remove it "
            "from the plan"
        )
    if not 0 <= request.least <= len(parties):
        raise ConfigError(f"min_parties must be between 0 and the {len(parties)} invited parties, not {request.least}")
    if not 0 <= request.seconds <= MAX_JOIN_WINDOW:
        raise ConfigError(f"the join window must be between 0 and {MAX_JOIN_WINDOW:g} seconds, not {request.seconds}")

    n_invited = len(parties)
    min_parties = request.least or len(parties)
    n_single_owners = sum(role.owns and not role.many for role in plan.roles.values())  # such as a guest
    if terms.needs <= min_parties + n_single_owners:
        return

    requirement = f"[protocol] {terms.setting} = {terms.needs}" if terms.setting else "the plan"
    if terms.setting:
        hint = f"set {terms.setting} to {min_parties} or less (--set protocol.{terms.setting}={min_parties}), or "
    else:
        hint = ""

    if terms.needs > n_invited:
        invited_text = f"{n_invited} {'is' if n_invited == 1 else 'are'} invited"
        raise ConfigError(f"{requirement} needs {terms.needs} parties, and {invited_text}: {hint}invite more parties")

    raise ConfigError(
        f"{requirement} needs {terms.needs} parties, but with --min-parties {min_parties} the run could start "
        f"with fewer: {hint}raise --min-parties to {terms.needs}"
    )


def resolve_dataset(machine: str, plan: Described, request: Submit, hosts: Mapping[str, str]) -> str:
    """Return the name of the dataset that a machine binds for a run.

    Raises:
        ConfigError: the machine's roles require different datasets.
    """
    roles = {plan.role_of(party) for party, host in hosts.items() if host == machine}
    names = {
        (request.roles[role].data if role in request.roles else "") or request.data
        for role in roles
        if plan.roles[role].owns
    }
    if len(names) > 1:
        raise ConfigError(
            f"the roles on '{machine}' need the datasets {' and '.join(sorted(names))}, but a node binds one "
            "dataset per run"
        )

    return names.pop() if names else request.data
