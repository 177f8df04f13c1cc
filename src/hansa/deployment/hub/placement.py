"""Run placement: assigns each party a role, a host machine and a dataset.

Three flags of a plan's role decide its placement. ``many`` marks a multi-party role, such as the clients; ``owns`` a role
whose parties hold data; and ``starts`` a self-starting one, such as the server, whose program starts with the run rather than on a
first message.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

from msgspec.structs import replace

from hansa.config.toml import tables_of
from hansa.core.initial_model import GRAPHS
from hansa.deployment.hub.coordinators import require_valid_hosts
from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.identity.names import HUB
from hansa.deployment.wire.api import RolePlacement, Submit
from hansa.deployment.wire.reasons import TooFewParties
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError, nearest
from hansa.plan.exported_learner import find_original_learner

MAX_JOIN_WINDOW: Final = 86400.0
"""The longest join window that a submitter may request, in seconds."""


@final
@dataclass(frozen=True)
class Assignment:
    """The parties of a run.

    Args:
        hosts: the machine of each party.
        roles: the role of each party.
    """

    hosts: dict[str, str]
    roles: dict[str, str]


def place(plan: Described, request: Submit, nodes: Collection[str]) -> Assignment:
    """Assign the roles of a plan to machines, as the request specifies.

    A party in a multi-party role is named after its node, and the only party of any other role after the role. Roles
    without data default to the machine that hosts the server.

    Args:
        plan: the submitted plan.
        request: names nodes for roles, or leaves them to the defaults.
        nodes: the federation's nodes, and the submitter's coordinators.

    Raises:
        ConfigError: a role or node is unknown, a data-owning role has no node, two parties would have the same name, or
            two parties that must be separated would share a machine.
    """
    _require_known_names(plan, request, nodes)
    _require_exported_model(plan)

    hosts: dict[str, str] = {}
    roles: dict[str, str] = {}
    for role, machines in _choose_machines(plan, request, nodes):
        _require_valid_machines(plan, role, machines)
        is_multi_party = plan.roles[role].many
        for machine in machines:
            party = machine if is_multi_party else role
            if is_multi_party and plan.reserves_name(party):
                raise ConfigError(
                    f"the node {party!r} has the name of one of the plan's roles, so messages could not tell them apart;"
                    f" exclude that node, or invite it again under another name, such as '{party}-1'"
                )
            if party in hosts:
                raise ConfigError(f"duplicate party name {party!r}: exclude that node, or rename it")
            hosts[party] = machine
            roles[party] = role

    assignment = Assignment(hosts, roles)
    _require_inputs_at_server(plan, assignment)
    _require_separation(plan, assignment)
    require_valid_hosts(plan, hosts)
    return assignment


def _require_exported_model(plan: Described) -> None:
    """Check that a fleet's model comes with the graphs that its devices run."""
    if not plan.summary.terms.has_devices or not plan.summary.learner:
        return

    if GRAPHS not in plan.files or find_original_learner(tables_of(plan.plan)) is None:
        raise ConfigError(
            "the model of a fleet must be exported for its devices; submit the plan with hansa submit or"
            " Federation.submit"
        )


def _list_named_nodes(plan: Described, request: Submit) -> list[str]:
    """Return the nodes that the request names for specific roles."""
    placements = [request.roles[role] for role in plan.roles if role in request.roles]
    return [node for placement in placements for node in placement.nodes]


def _require_known_names(plan: Described, request: Submit, nodes: Collection[str]) -> None:
    """Check that the plan has every role, and the federation every node, that the request names."""
    if not nodes:
        raise ConfigError("this federation has no nodes yet; invite one with: hansa invite NAME")

    for role in request.roles:
        if role not in plan.roles:
            raise ConfigError(f"the plan's protocol has no role {role!r}; {nearest(role, plan.roles)}")

    for machine in (*_list_named_nodes(plan, request), *request.parties, request.server):
        if machine not in nodes and machine != HUB:
            raise ConfigError(f"unknown node {machine!r}; see: hansa members")


def _choose_machines(plan: Described, request: Submit, nodes: Collection[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield each role with its machines: those that the request names for it, or else the role's default."""
    named_nodes = set(_list_named_nodes(plan, request))
    default_nodes = [node for node in nodes if not is_coordinator_name(node)]
    if plan.driver:  # a standing coordinator contributes data only if the submitter names it as a party
        default_nodes = [node for node in default_nodes if node != request.server]

    invited_nodes = dict.fromkeys(request.parties or default_nodes)
    free_nodes = [node for node in invited_nodes if node not in named_nodes]

    for name, role in plan.roles.items():
        placement = request.roles.get(name)
        if placement is not None and placement.nodes:
            machines = list(dict.fromkeys(placement.nodes))
        elif role.many:
            # The first multi-party role without named nodes takes all that are left.
            machines = free_nodes
            free_nodes = []
        elif role.owns:
            machines = []  # only the submitter can know which node has this role's data
        else:
            machines = [request.server]
        yield name, machines


def _require_valid_machines(plan: Described, role: str, machines: Sequence[str]) -> None:
    """Check that a role has as many machines as it takes, and that they can have the data that it needs."""
    is_multi_party = plan.roles[role].many
    owns_data = plan.roles[role].owns

    if plan.roles[role].serves_devices and (not machines or HUB in machines):
        raise ConfigError(
            f"the role '{role}' needs a node that serves devices; invite one with: hansa invite NAME, start it with: hansa"
            f" gateway, and if the federation has other nodes, name it as in {_format_role_example(role)}"
        )
    if not machines and is_multi_party:
        raise ConfigError(f"no node is left for the role '{role}': name some, or invite one with: hansa invite NAME")
    if not machines:
        raise ConfigError(f"the role '{role}' owns data: name its node, as in {_format_role_example(role)}")
    if not is_multi_party and len(machines) > 1:
        raise ConfigError(f"the role '{role}' takes a single party, but {len(machines)} nodes are named for it")
    if owns_data and HUB in machines:
        raise ConfigError(f"the hub owns no data; name nodes for the role '{role}'")


def _require_inputs_at_server(plan: Described, assignment: Assignment) -> None:
    """Check that the self-starting parties can read the plan's model files, which the hub passes on only to a server."""
    if not plan.files:
        return

    for party, host in assignment.hosts.items():
        role = plan.roles[assignment.roles[party]]
        is_self_starting = role.starts
        if is_self_starting and host != HUB and plan.summary.terms.has_devices:
            raise ConfigError(
                f"a fleet's model is uploaded to the hub, so '{party}' cannot run on {host}; omit --server"
            )
        if is_self_starting and role.owns:
            first_input = next(iter(plan.files))
            message = (
                f"[inputs] {first_input}: model files are uploaded to the hub, but '{party}' runs on {host}; "
                "use a protocol with a server, or an earlier run as the input"
            )
            if plan.bundle:
                message += ". A plan with a code bundle always uploads its initial model"
            raise ConfigError(message)


def _require_separation(plan: Described, assignment: Assignment) -> None:
    """Check that no two parties that must not collude share a machine."""
    plan_with_parties = replace(plan, cast=assignment.roles)  # `cast` maps each party to its role.
    colocated = plan_with_parties.together(assignment.hosts)
    if colocated is None:
        return

    party, peer = colocated
    if plan.summary.terms.has_devices:
        machine = "the hub" if assignment.hosts[party] == HUB else f"the node {assignment.hosts[party]}"
        raise ConfigError(
            f"the {party} would share {machine} with the {assignment.roles[peer]}, whose operator could then remove the noise"
            f" or read single reports; name a node of another organisation, as in {_format_role_example(party)}. If your"
            " apps allow a single operator, set independent_helper = false in the stage helper_sum instead"
        )
    raise ConfigError(
        f"'{party}' and '{peer}' must run on machines of different operators: name a node for one of them, as in"
        f" {_format_role_example(party)}"
    )


def _format_role_example(role: str) -> str:
    return f'[deployment.roles] {role} = {{ nodes = ["NAME"] }}'


def require_enough(plan: Described, request: Submit, parties: Sequence[str]) -> None:
    """Check that the plan can start both with all invited parties and with only ``min_parties`` of them.

    Args:
        plan: the submitted plan.
        request: the submission, with its minimum number of parties and its join window.
        parties: the invited parties of the multi-party roles.

    Raises:
        ConfigError: there would be too few parties, or a number in the request is out of range.
    """
    terms = plan.summary.terms
    for party in terms.named or ():
        if party not in parties:
            raise ConfigError(
                f"the plan's sampling names {party!r}, which is not invited: add it to --parties, or remove it "
                "from the plan"
            )

    n_invited = len(parties)
    requested_minimum = request.least
    join_window = request.seconds
    if not 0 <= requested_minimum <= n_invited:
        raise ConfigError(f"min_parties must be between 0 and the {n_invited} invited sites, not {requested_minimum}")
    if not 0 <= join_window <= MAX_JOIN_WINDOW:
        raise ConfigError(f"the join window must be between 0 and {MAX_JOIN_WINDOW:g} seconds, not {join_window}")

    # The plan counts all data owners. That includes those of single-party roles, such as a guest, who always take part.
    min_parties = requested_minimum or n_invited  # 0 requires all
    single_owners = [role for role in plan.roles.values() if role.owns and not role.many]
    if min_parties + len(single_owners) < terms.min_parties:
        raise ConfigError.from_code(
            TooFewParties(needed=terms.min_parties, invited=n_invited, min_parties=min_parties, setting=terms.setting)
        )


def resolve_dataset(machine: str, plan: Described, request: Submit, hosts: Mapping[str, str]) -> str:
    """Return the name of the dataset that a machine binds for a run.

    Raises:
        ConfigError: the machine's roles require different datasets.
    """
    datasets = set()
    for role in plan.roles_at(machine, hosts):
        if plan.roles[role].owns:
            placement = request.roles.get(role, RolePlacement())
            datasets.add(placement.data or request.data)

    if len(datasets) > 1:
        raise ConfigError(
            f"the roles on '{machine}' need the datasets {' and '.join(sorted(datasets))}, but a node binds one "
            "dataset per run"
        )
    return datasets.pop() if datasets else request.data


def list_file_receivers(plan: Described, hosts: Mapping[str, str]) -> set[str]:
    """Return the nodes to which the hub must send the plan's model files, because a server starts from them there."""
    if not plan.files:
        return set()
    return {host for party, host in hosts.items() if host != HUB and plan.roles[plan.role_of(party)].starts}
