"""Decides whether a run must pause for nodes that are offline, or can go on without them.

:mod:`.absences` asks :func:`find_needed_nodes` when nodes disconnect or return. The hub does not run the protocol's code
for this, so it judges by the plan's description alone. A run needs an offline node in three cases:

1. The node hosts a party that nobody can replace, such as the server, or any party of a vertical plan.
2. It hosts a client, and too few clients are online for a round.
3. It hosts an edge server of a hierarchical plan, and too few edge servers are online.

For example, let every round ask all of five clients, with a quorum of 0.8. The run goes on while one is offline. If two
are, both count as needed, although the return of either ends the pause.

A :class:`~hansa.deployment.store.Seat` is a participant of the run. Its ``party`` is its name in the run, its ``host`` is
the node that runs it, and ``finished`` is 0 until it has succeeded, failed or left.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from hansa.core.terms import share_of
from hansa.crypto.secagg.thresholds import min_summands
from hansa.deployment.hub.lifecycle.causes import is_irreplaceable
from hansa.deployment.store import Seat
from hansa.deployment.store.tables.runs import FAILED, LEFT
from hansa.deployment.wire.worker_messages import Described


def find_needed_nodes(plan: Described, seats: Sequence[Seat], offline: Collection[str]) -> tuple[str, ...]:
    """Return the ``offline`` nodes for which a run must wait. If it lacks only its quorum, it can resume before all return.

    A party that has finished, failed or left is never waited for.
    """
    absent = _select_absent(seats, offline)
    if not absent or not plan.can_pause:
        return ()

    needed = {seat.host for seat in absent if is_irreplaceable(plan, seat.party)}
    needed |= _find_needed_client_nodes(plan, seats, offline)
    needed |= _find_needed_edge_nodes(plan, seats, offline)
    return tuple(sorted(needed))


def _select_absent(seats: Sequence[Seat], offline: Collection[str]) -> list[Seat]:
    """Return the participants that still have work to do, but whose node is offline."""
    return [seat for seat in seats if seat.host in offline and not seat.finished]


def _find_needed_client_nodes(plan: Described, seats: Sequence[Seat], offline: Collection[str]) -> set[str]:
    """Return the clients' offline nodes if too few clients remain for a round, and otherwise none."""
    clients = [seat for seat in seats if plan.is_one_of_several(seat.party)]

    # If the plan names the clients that contribute, no other can replace them.
    contributors = plan.summary.terms.named
    if contributors is not None:
        clients = [seat for seat in clients if seat.party in contributors]

    n_required = _count_required_clients(plan, [seat.party for seat in clients])
    return _find_nodes_for_quorum(clients, offline, n_required)


def _find_needed_edge_nodes(plan: Described, seats: Sequence[Seat], offline: Collection[str]) -> set[str]:
    """Return the edge servers' offline nodes if the rest miss the plan's ``edge_quorum``, and otherwise none."""
    # The description does not mark edge servers. They are the parties that are neither clients nor irreplaceable.
    non_clients = [seat for seat in seats if not plan.is_one_of_several(seat.party)]
    edges = [seat for seat in non_clients if not is_irreplaceable(plan, seat.party)]
    if not edges or plan.summary.terms.skips:
        return set()

    # Only the privacy statement holds the protocol's settings, and a stored description may have none.
    if plan.statement is None:
        return set()

    protocol_settings = plan.statement.settings.get("protocol", {})
    n_required = share_of(len(edges), protocol_settings.get("edge_quorum", 0.0))
    return _find_nodes_for_quorum(edges, offline, n_required)


def _find_nodes_for_quorum(seats: Sequence[Seat], offline: Collection[str], n_required: int) -> set[str]:
    """Return the offline nodes of these parties, unless ``n_required`` parties remain without them."""
    remaining = [seat for seat in seats if seat.finished not in (FAILED, LEFT)]
    absent = _select_absent(remaining, offline)

    n_available = len(remaining) - len(absent)
    if n_available >= n_required:
        return set()
    return {seat.host for seat in absent}


def _count_required_clients(plan: Described, clients: Sequence[str]) -> int:
    """Return how many of a run's clients must be online for it to go on."""
    terms = plan.summary.terms
    if terms.skips:  # the plan has chosen to skip a round that misses its quorum
        return 1

    # Some protocols need all their sums to be over the same clients.
    is_secure = plan.uses_secure_aggregation
    if plan.waits_for == "all" or (plan.waits_for == "all_if_secure" and is_secure):
        return len(clients)

    # A round aims at a cohort of updates, and needs its quorum of them. A secure sum may need more to hide each one.
    cohort_size = terms.target_contributions(clients)
    n_updates = terms.min_contributions(clients)
    if is_secure:
        secure_minimum = min_summands(cohort_size, _find_colluding_fraction(plan))
        n_updates = max(n_updates, min(cohort_size, secure_minimum))

    # A sampled round that needs its whole cohort would fail as soon as it drew an offline client.
    samples_fixed_cohort = terms.sampling in ("uniform", "turns")
    if samples_fixed_cohort and n_updates == cohort_size:
        return len(clients)

    # A server may ask every client but use each reply by itself, as in cross-site evaluation. The cohort is then 1, and
    # the quorum is a share of all clients instead.
    uses_replies_singly = terms.sampling == "all" and terms.cohort == 1
    has_server = plan.summary.served
    if uses_replies_singly and has_server:
        return share_of(len(clients), plan.summary.safeguards.quorum)

    # Held-out clients only evaluate, so they come on top of those that must train.
    n_held_out = terms.held_out or 0
    return n_updates + n_held_out


def _find_colluding_fraction(plan: Described) -> float:
    """Return the fraction of clients whose collusion the plan's secure sum withstands."""
    fractions = []
    for stage in plan.summary.stages:
        fraction = stage.numbers.get("max_colluding_fraction")
        fractions.append(fraction or 0.0)
    return max(fractions, default=0.0)
