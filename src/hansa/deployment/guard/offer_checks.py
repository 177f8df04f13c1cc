"""Validation of a run's ``Offer`` and ``Start`` messages against each other, the plan and the node's policy.

The hub names the parties and their machines. A malicious hub could name itself as every party, change the parties
after the owner's approval, or start with so few that the aggregate is one party's update. These checks reject each case.

A message's ``roles`` lists the parties of each role, and an offer's ``hosts`` gives each party's machine. Data owners with
which this node exchanges no message may stay unnamed; ``others`` only counts them by role.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from typing import Final

from hansa.core.terms import HELPER
from hansa.deployment.bundles.admission import require_acceptable, require_sandbox
from hansa.deployment.guard.driver_runs import require_valid_coordinator
from hansa.deployment.guard.policy import Policy, RunRequest, check_peers, list_obstacles
from hansa.deployment.guard.policy.budget_checks import require_bounded_persons
from hansa.deployment.guard.policy.refusal import collect_into, refuse_if_any
from hansa.deployment.guard.source_checks import apply_bound_task, list_source_obstacles, names_persons
from hansa.deployment.guard.submitted_code import explain_refused_code, refuses_code
from hansa.deployment.identity.coordinator_names import to_policy_name
from hansa.deployment.identity.names import HUB, party_name
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.wire.charges import make_placeholders
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.reasons import DatasetNotBound, Obstacle
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import IdentityError, MessageRefused, PolicyRefused

MAX_WAITING_RUNS: Final = 1000
"""Maximum number of runs waiting at a node, for a slot or for approval."""


def require_new(offer: Offer, previous: Offer | None, state: str, waiting: int) -> None:
    """Check that an offer can be considered now. A new offer never replaces one that was approved or accepted.

    Args:
        offer: the new offer.
        previous: the run's previous offer, or None if the run is unknown.
        state: the run's state on this node, or an empty string if it is unknown.
        waiting: the number of runs waiting on this node.

    Raises:
        MessageRefused: the offer is a replay, its run is in progress, its terms have changed, or too many runs wait.
    """
    if previous is not None and offer.attempt <= previous.attempt:
        raise MessageRefused(
            f"attempt {offer.attempt} of run {offer.run} was already offered; the first offer remains valid"
        )
    if state in ("approved", "accepted", "started"):
        raise MessageRefused(f"run {offer.run} is in progress on this node; it must end before it is offered again")

    if previous is None:
        if waiting >= MAX_WAITING_RUNS:
            raise MessageRefused(f"offer queue full: {waiting} runs are already waiting on this node")
        return

    # Otherwise the owner could review the first offer and approve the second under the same run ID.
    if _approved_terms(offer) != _approved_terms(previous):
        raise MessageRefused(
            f"run {offer.run} was previously offered with a different plan, submitter or dataset; submit a new run"
        )
    if offer.inputs != previous.inputs or _moves_party(offer, previous):
        raise MessageRefused(
            f"run {offer.run} was previously offered with other input runs, or with a party on another machine; "
            "submit a new run"
        )


def _approved_terms(offer: Offer) -> tuple[str, ...]:
    """Return the terms that an owner approves, which later attempts at the run must not change."""
    return offer.digest, offer.plan, offer.name, offer.submitter, offer.data


def _moves_party(offer: Offer, previous: Offer) -> bool:
    """Return whether an offer places a party, such as the server, on another machine than the previous offer did."""
    return any(previous.hosts.get(party, host) != host for party, host in offer.hosts.items())


def require_consistent(offer: Offer, plan: Described, me: str) -> None:
    """Check that an offer is consistent with its plan.

    Args:
        offer: the offer.
        plan: the offered plan, as described by this node's own worker.
        me: this node's name.

    Raises:
        MessageRefused: the offer's roles, machines or certificates do not match the plan.
    """
    if set(offer.roles) != set(plan.roles):
        raise MessageRefused("invalid offer: its roles differ from the roles of its plan")
    if set(offer.inputs) != set(plan.earlier):
        raise MessageRefused("invalid offer: its input runs differ from the plan's inputs")

    _require_valid_roles(offer, plan)
    _require_valid_machines(offer, plan, me)
    require_valid_coordinator(offer, plan)
    _require_known_contacts(offer, plan, me)


def _require_valid_roles(offer: Offer, plan: Described) -> None:
    """Check that each party has one role and one machine, and the name that its role requires."""
    parties = list(chain.from_iterable(offer.roles.values()))
    if len(set(parties)) != len(parties) or set(parties) != set(offer.hosts):
        raise MessageRefused("invalid offer: each party must have exactly one role and one machine")

    for role, names in offer.roles.items():
        if plan.roles[role].many:
            if any(plan.reserves_name(party) or offer.hosts[party] != party for party in names):
                raise MessageRefused("invalid offer: a data-owning party must run on its own machine")
        elif names != (role,):
            raise MessageRefused(f"invalid offer: role {role} must be held by a single party of the same name")


def _require_valid_machines(offer: Offer, plan: Described, me: str) -> None:
    """Check that the machines have valid names, keep apart the parties that must be apart, and include this node."""
    try:
        for host in set(offer.hosts.values()) - {HUB}:
            party_name(host)
    except IdentityError as error:
        raise MessageRefused(f"invalid offer: invalid machine name: {error}") from None

    colocated = plan.together(offer.hosts)
    if colocated is not None:
        first, second = colocated
        raise MessageRefused(f"invalid offer: {first} and {second} must run on separate machines")
    if me not in offer.hosts.values():
        raise MessageRefused("invalid offer: no party runs on this node")


def _require_known_contacts(offer: Offer, plan: Described, me: str) -> None:
    """Check that the offer identifies every machine and party that this node exchanges messages with."""
    local_roles = plan.roles_at(me, offer.hosts)
    partners = plan.partners(local_roles, offer.hosts)
    if set(offer.certificates) != (partners | {HUB}) - {me}:
        raise MessageRefused(
            "invalid offer: it must include the certificates of exactly the machines that this node communicates with"
        )

    contact_roles = plan.contacts(local_roles)
    for role in offer.others:  # the roles whose parties are only counted
        may_stay_unnamed = role in plan.roles and plan.roles[role].many and role not in contact_roles
        if not may_stay_unnamed:
            raise MessageRefused("invalid offer: it must name all parties that this node communicates with")


def require_as_offered(start: Start, offer: Offer, me: str) -> None:
    """Check that a run starts as offered: with this node's parties, and with no change except fewer data owners.

    Raises:
        MessageRefused: the run starts with other parties, or without one of this node's.
    """
    if set(start.roles) != set(offer.roles):
        raise MessageRefused("invalid start: the roles differ from the offer")

    for role, names in start.roles.items():
        if len(set(names)) != len(names) or not set(names) <= set(offer.roles[role]):
            raise MessageRefused(f"invalid start: the parties in role {role} differ from the offer")

    if any(count > offer.others.get(role, 0) for role, count in start.others.items()):
        raise MessageRefused("invalid start: more parties than were offered")

    starting_parties = set(chain.from_iterable(start.roles.values()))
    local_parties = {party for party, host in offer.hosts.items() if host == me}
    if not local_parties <= starting_parties:
        raise MessageRefused("invalid start: it omits a party of this node")

    named_machines = set(start.addresses) | set(start.epochs)
    if not named_machines <= set(offer.hosts.values()):
        raise MessageRefused("invalid start: it has addresses or epochs of unknown machines")


def select_policy(settings: NodeSettings, offer: Offer, plan: Described | None) -> Policy:
    """Return the policy that applies to an offer; ``plan`` is None if it could not be parsed, and so will be refused."""
    protocol = "" if plan is None else plan.summary.protocol
    return settings.policy.select(offer.data, offer.submitter, protocol)


def require_allowed(policy: Policy, offer: Offer, plan: Described, roster: Offer | Start, me: str) -> None:
    """Raise ``PolicyRefused`` if :func:`list_policy_obstacles` finds any."""
    refuse_if_any(list_policy_obstacles(policy, offer, plan, roster, me))


def list_offer_obstacles(
    settings: NodeSettings,
    offer: Offer,
    plan: Described,
    me: str,
    *,
    is_rehearsal: bool = False,
) -> list[Obstacle]:
    """Return the obstacles that follow from the settings of the node ``me`` alone, as far as the submitter may know them.

    A rehearsal predicts the decision of other machines, so this machine's operating system plays no part in it.
    """
    if find_data_owner(offer, plan, me):
        plan = apply_bound_task(settings.data.get(offer.data), plan)

    obstacles = list_policy_obstacles(settings.policy, offer, plan, roster=offer, me=me)
    if not settings.policy.grants(offer.data, offer.submitter):
        return obstacles

    # The other obstacles would ask the owner for changes to node.toml that cannot help.
    if refuses_code(me) and not is_rehearsal and (reason := explain_refused_code(plan)):
        return [reason]

    with collect_into(obstacles):
        require_gateway(settings, offer, plan, me)
    if not is_rehearsal:
        with collect_into(obstacles):
            require_sandbox(settings.bundles, offer)
    with collect_into(obstacles):
        require_bundle_allowed(settings, offer, plan)
    if find_data_owner(offer, plan, me):
        obstacles += _find_missing_bindings(settings, offer, plan)
        if offer.data in settings.data:
            policy = select_policy(settings, offer, plan)
            obstacles += list_source_obstacles(policy, settings.data[offer.data], plan, me)

        if offer.data in settings.data and names_persons(settings.data[offer.data], plan):
            with collect_into(obstacles):
                require_bounded_persons(settings.policy, plan.summary, plan.statement, offer.data)

    return obstacles


def _find_missing_bindings(settings: NodeSettings, offer: Offer, described: Described) -> Iterator[Obstacle]:
    """Yield the run's dataset and the programs that its plan launches, unless ``node.toml`` defines them."""
    if offer.data not in settings.data:
        yield DatasetNotBound(offer.data)

    for program in described.summary.safeguards.programs:
        if program not in settings.programs:
            yield (
                f"no program named {program!r} is defined in node.toml; its owner must add [programs.{program}]"
                " with a command"
            )


def list_policy_obstacles(
    policy: Policy, offer: Offer, plan: Described, roster: Offer | Start, me: str
) -> list[Obstacle]:
    """Return why the policy of the node ``me`` forbids a run with the data owners in ``roster``."""
    data_owners = (*_list_data_owners(plan, roster), *make_placeholders(roster))

    # The policy is checked for each machine that runs a server, or once without one if the plan has none.
    servers = {offer.hosts[name] for name, role in plan.roles.items() if not role.owns and not role.many}
    helper = offer.hosts.get(HELPER, "") if plan.summary.terms.has_devices else ""
    if helper == me:  # a helper's owner need not list that node itself
        servers = servers - {me} or servers

    obstacles = []
    for server in sorted(servers) or [""]:
        request = RunRequest(
            offer.run, offer.digest, offer.submitter, offer.data, data_owners, server, helper=helper, party=me
        )
        obstacles += list_obstacles(policy, plan.summary, request, claims=plan.statement.dp if plan.statement else ())
    return obstacles


def _list_data_owners(plan: Described, roster: Offer | Start) -> list[str]:
    """Return the named parties whose role owns data."""
    owners: list[str] = []
    for role, parties in roster.roles.items():
        if plan.roles[role].owns:
            owners += parties
    return owners


def find_data_owner(offer: Offer, plan: Described, me: str) -> str:
    """Return the party that uses this node's data in a run; empty if there is none.

    A client is named after its node, but a single party, such as the guest of a vertical run, is named after its role.
    """
    local_owners = (party for party in _list_data_owners(plan, offer) if offer.hosts[party] == me)
    return next(local_owners, "")


def require_bundle_allowed(settings: NodeSettings, offer: Offer, plan: Described) -> None:
    """Check an offer's code bundle; see :func:`hansa.deployment.bundles.admission.require_acceptable`."""
    policy = select_policy(settings, offer, plan)
    require_acceptable(settings.bundles, offer, plan, code=policy.allowlist, min_batch_size=policy.min_batch_size)


def require_gateway(settings: NodeSettings, offer: Offer, plan: Described, me: str) -> None:
    """Check that this node serves devices, if the offer gives it a role that receives from them.

    Raises:
        PolicyRefused: it does not.
    """
    if settings.gateway.listen is not None:
        return

    for role, parties in offer.roles.items():
        if plan.roles[role].serves_devices and any(offer.hosts[party] == me for party in parties):
            raise PolicyRefused(
                f"the role {role} serves devices, but node {me} is no gateway; start it with `hansa gateway`, or name "
                f"the gateways in the plan: [deployment.roles] {role} = {{ nodes = [...] }}"
            )


def require_listed_peers(
    policy: Policy,
    offer: Offer,
    plan: Described,
    me: str,
    fingerprint: Callable[[Mapping[str, str]], Mapping[str, str]],
) -> None:
    """Check that the policy's ``peers``, if it has any, lists every node whose messages or signatures this node accepts.

    :func:`require_consistent` ensures that the offer has a certificate for each of them. The other data owners stay
    anonymous only if the node shares no secure sum with them.

    Args:
        policy: the node's policy.
        offer, plan, me: as for :func:`require_consistent`.
        fingerprint: maps the machines' certificates to their key fingerprints.

    Raises:
        PolicyRefused: a node is not listed or presents another key, or the hub acts as a data owner.
    """
    if not policy.peers:
        return

    # The hub need not be listed as a relay or a server, but it must be if it would count as a data owner.
    hub_owns_data = any(offer.hosts[party] == HUB for party in _list_data_owners(plan, offer))
    exempt = {me} if hub_owns_data else {me, HUB}
    certificates = {name: pem for name, pem in offer.certificates.items() if name not in exempt}
    fingerprints = fingerprint(certificates)
    check_peers(policy, {to_policy_name(name, offer.submitter): keys for name, keys in fingerprints.items()})
