"""Which offline sites a run needs, as far as the hub can tell from what its plan declares."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from hansa.core.terms import share_of
from hansa.crypto.secagg.thresholds import min_summands
from hansa.deployment.hub.lifecycle.causes import is_irreplaceable
from hansa.deployment.store import Seat
from hansa.deployment.store.tables.runs import FAILED, LEFT
from hansa.deployment.wire.versions import uses_secure_aggregation
from hansa.deployment.wire.worker_messages import Described


def find_needed_nodes(plan: Described, seats: Sequence[Seat], offline: Collection[str]) -> tuple[str, ...]:
    """Return the ``offline`` nodes for which a run must wait. If it lacks its quorum, some of them may suffice.

    A party that has finished, failed or left is never waited for.
    """
    absent = [seat for seat in seats if seat.host in offline and not seat.finished]
    if not absent or not plan.can_pause:
        return ()

    needed = {seat.host for seat in absent if is_irreplaceable(plan, seat.party)}

    named = plan.summary.terms.named
    clients = [seat for seat in seats if plan.is_one_of_several(seat.party) and (named is None or seat.party in named)]
    needed |= _find_lacking(clients, offline, _count_required(plan, [seat.party for seat in clients]))

    single_parties = [seat for seat in seats if not plan.is_one_of_several(seat.party)]
    edges = [seat for seat in single_parties if not is_irreplaceable(plan, seat.party)]
    if edges and plan.statement is not None and not plan.summary.terms.skips:
        edge_quorum = plan.statement.settings.get("protocol", {}).get("edge_quorum", 0.0)
        needed |= _find_lacking(edges, offline, share_of(len(edges), edge_quorum))

    return tuple(sorted(needed))


def _find_lacking(seats: Sequence[Seat], offline: Collection[str], required: int) -> set[str]:
    """Return the offline nodes of these parties, unless the ``required`` number of parties remain without them."""
    remaining = [seat for seat in seats if seat.finished not in (FAILED, LEFT)]
    absent = [seat for seat in remaining if seat.host in offline and not seat.finished]
    if len(remaining) - len(absent) >= required:
        return set()
    return {seat.host for seat in absent}


def _count_required(plan: Described, clients: Sequence[str]) -> int:
    """Return how many of a run's clients must be online for it to go on."""
    terms = plan.summary.terms
    if terms.skips:  # the plan has chosen to skip a round that misses its quorum
        return 1

    is_secure = uses_secure_aggregation(plan)
    if plan.waits_for == "all" or (plan.waits_for == "all_if_secure" and is_secure):
        return len(clients)

    cohort = terms.target_contributions(clients)
    required = terms.min_contributions(clients)
    if is_secure:
        required = max(required, min(cohort, min_summands(cohort, _find_corrupt_fraction(plan))))

    # A sampled round that needs its whole cohort would fail as soon as it drew an offline site.
    if terms.sampling in ("uniform", "turns") and required == cohort:
        return len(clients)

    # If every site is asked but no two are aggregated, the quorum is a share of the roster.
    safeguards = plan.summary.safeguards
    has_server = plan.summary.served
    if terms.sampling == "all" and terms.cohort == 1 and has_server and safeguards is not None:
        return share_of(len(clients), safeguards.quorum)

    # A held-out site does not count towards the sites that must train.
    return required + (terms.held_out or 0)


def _find_corrupt_fraction(plan: Described) -> float:
    """Return the fraction of clients whose collusion the plan's secure sum withstands."""
    settings = (stage.find_number("max_colluding_fraction") for stage in plan.summary.stages)
    return max((fraction or 0.0 for _, fraction in settings), default=0.0)
