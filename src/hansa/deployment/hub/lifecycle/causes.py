"""Why a run failed, and which party is responsible.

A :class:`~hansa.deployment.store.Seat` is an invited party with its machine's answer to the run's offer: "accepted",
"refused", "pending", or empty if there is none yet. An ``Ending`` holds a run's cause of failure and a remedy.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from hansa.deployment.hub.placement import resolve_dataset
from hansa.deployment.hub.resuming.constraints import find_constraint
from hansa.deployment.hub.run_events import Ending, failed, request_of
from hansa.deployment.process.metrics import ERRORS
from hansa.deployment.store import Record, Seat
from hansa.deployment.wire.events import MAX_LISTED, join_names
from hansa.deployment.wire.packets import Trouble
from hansa.deployment.wire.reasons import (
    SUBMIT_AGAIN,
    DataMismatch,
    DatasetNotBound,
    Obstacles,
    PolicyViolation,
    StateOutdated,
    format_aside,
    is_occupied,
    omit_locations,
    split_refusal,
)
from hansa.deployment.wire.worker_messages import Described

SECONDARY_ERRORS: Final = ("QuorumNotReached", "DeadlineExpired")
"""The errors with which a program fails because another party did."""
TRANSIENT_ERRORS: Final = ("StoreError", "OversizedMessage")
"""The errors that a machine reports while the program continues: a full disk, and a dropped progress report."""


def needs_everyone(plan: Described) -> bool:
    """Return whether a plan is vertical: its parties hold different columns, so it tolerates no dropout."""
    terms = plan.summary.terms
    n_data_roles = sum(role.owns for role in plan.roles.values())
    return n_data_roles > 1 and terms.quorum == 1 and terms.cohort is None


def is_irreplaceable(plan: Described, party: str) -> bool:
    """Return whether a run cannot continue without a party, however many others remain.

    That holds for every party of a vertical plan, for the server, and for a role that must not collude with the server,
    such as the second server of ``two_server_sum``. A fleet needs its helper in any case. An edge server is subject to its parent's quorum.
    """
    if needs_everyone(plan):
        return True
    role = plan.roles[plan.role_of(party)]
    return not role.many and (role.starts or bool(role.apart) or plan.summary.terms.has_devices)


def explain_shortfall(plan: Described, seats: Sequence[Seat], absent: Collection[str]) -> str:
    """Return why no round can reach its quorum without the ``absent`` parties, or "" if one can."""
    terms = plan.summary.terms
    clients = [seat.party for seat in seats if plan.is_one_of_several(seat.party)]
    eligible = [party for party in clients if terms.named is None or party in terms.named]
    n_remaining = sum(party not in absent for party in eligible)
    if terms.has_devices:  # one gateway can deliver all reports of a round
        return "" if n_remaining else "no gateway is left"

    quorum = terms.min_contributions(clients)
    if n_remaining >= quorum:
        return ""
    if n_remaining:
        return f"only {n_remaining} left, but a round needs {quorum}"

    return "no site is left"


def label_failure(kind: str) -> str:
    """Return the metrics label for a program error."""
    return kind if kind in ERRORS else "program"


def to_ending(trouble: Trouble) -> Ending:
    """Return the end of a run that fails with a program's error."""
    return failed(label_failure(trouble.kind), trouble.cause, trouble.party, trouble.remedy, trouble.round)


def explain_missing(record: Record, seats: Sequence[Seat], missing: Sequence[Seat]) -> Ending:
    """Return the end of a run that cannot start because the ``missing`` parties did not accept."""
    plan = record.described
    request = request_of(record)

    # The cause names only the first few, so single-party roles come first, and then the parties that refused.
    missing = sorted(missing, key=lambda seat: (plan.is_one_of_several(seat.party), seat.answer != "refused"))
    reasons = _describe_answers(missing)

    if needs_everyone(plan):
        cause = f"a vertical run needs all its sites: {reasons}"
        remedy = "contact their owners, or name other nodes in [deployment.roles]"
    elif not plan.is_one_of_several(missing[0].party):
        cause = f"the run cannot start without its {missing[0].party}: {reasons}"
        role = missing[0].party if plan.summary.terms.has_devices else "server"
        remedy = f"contact the node's owner, or place the {role} elsewhere"
    else:
        clients = [seat for seat in seats if plan.is_one_of_several(seat.party)]
        n_accepted = sum(seat.answer == "accepted" and seat not in missing for seat in clients)
        n_required = request.least or len(clients)
        has_mismatch = any(isinstance(seat.code, DataMismatch) for seat in missing)
        outcome = "can take part" if has_mismatch else "accepted"
        cause = f"{n_accepted} of {len(clients)} sites {outcome} and {n_required} are required: {reasons}"
        n_undecided = sum(seat.answer in ("", "pending") and seat not in missing for seat in clients)
        if n_undecided:
            cause += f"; {n_undecided} had not decided yet"

        remedy = (
            "contact their owners, exclude them by naming the others with --parties, or set a lower --min-parties; "
            "both hansa resume and hansa submit take these options"
        )
        constraint = None if record.round is None else find_constraint(plan)
        if constraint is not None and not constraint.allows_leaving:
            remedy = (
                "contact their owners, or submit the plan again without them, since this run cannot change its sites"
            )
        if plan.summary.queries and plan.summary.expense is None:
            remedy += (
                ". Answers with and without a site reveal its part, so the owners must approve any query whose columns"
                " were already asked of other sites"
            )

    # What the parties answered may suggest a more specific remedy.
    dataset = _find_rejected_dataset(record, seats, missing)
    if any(isinstance(seat.code, StateOutdated) for seat in missing):
        remedy = SUBMIT_AGAIN
    elif dataset is not None:
        option = "--data NAME" if dataset == request.data else "data in [deployment.roles]"
        remedy = f"the run asked for the dataset {dataset!r}; if the nodes call theirs otherwise, name it with {option}"
        if not needs_everyone(plan) and plan.is_one_of_several(missing[0].party):
            remedy += ". If only some sites have it, name those with --parties"
    elif len(missing) >= sum(plan.is_one_of_several(seat.party) for seat in seats) and all(map(_cites_policy, missing)):
        remedy = (
            "change the plan as the refusal says and submit it again; or, once the owners have changed node.toml, "
            f"run: hansa resume {record.run}"
        )
    elif all(seat.answer != "refused" for seat in missing):
        remedy = f"once they are ready, ask them again with: hansa resume {record.run}; or {remedy}"

    responsible = missing[0].party if len(missing) == 1 else ""
    return failed("joining", cause, responsible, remedy)


def _cites_policy(seat: Seat) -> bool:
    return isinstance(seat.code, PolicyViolation | Obstacles)


def _find_rejected_dataset(record: Record, seats: Sequence[Seat], missing: Sequence[Seat]) -> str | None:
    """Return the name of a dataset that one of the ``missing`` nodes does not offer, or None if all refused otherwise."""
    request = request_of(record)
    hosts = {seat.party: seat.host for seat in seats}
    rejected = {
        resolve_dataset(seat.host, record.described, request, hosts) for seat in missing if _rejects_dataset(seat)
    }

    requested = [role.data for role in request.roles.values() if role.data] + [request.data]
    return next((name for name in requested if name in rejected), None)


def _rejects_dataset(seat: Seat) -> bool:
    """Return whether a node refused because it does not bind the dataset, or because its policy does not list it."""
    return any(
        isinstance(obstacle, DatasetNotBound) or (isinstance(obstacle, PolicyViolation) and obstacle.setting == "data")
        for obstacle in split_refusal(seat.code, seat.reason)
    )


def _describe_answers(seats: Sequence[Seat]) -> str:
    """Describe the first few answers, and count the rest. The parties that refuse for the same reasons share a clause."""
    seats_by_answer: dict[tuple[str, str], list[Seat]] = {}
    for seat in seats:
        is_refusal = seat.answer == "refused" and not isinstance(seat.code, DataMismatch)
        answer = ("" if is_refusal else seat.party, omit_locations(seat.code, seat.reason))
        seats_by_answer.setdefault(answer, []).append(seat)

    groups = list(seats_by_answer.values())
    description = "; ".join(_describe_answer(group) for group in groups[:MAX_LISTED])
    if len(groups) > MAX_LISTED:
        description += f"; and {sum(map(len, groups[MAX_LISTED:]))} more"
    return description


def _describe_answer(seats: Sequence[Seat]) -> str:
    """Say why invited parties with the same answer are missing, as a clause that names their machines."""
    name = join_names([seat.host if seat.party == seat.host else f"{seat.host} ({seat.party})" for seat in seats])
    seat = seats[0]
    if seat.answer == "accepted":
        return f"{name} accepted, but then stopped answering"
    if seat.answer == "pending" and is_occupied(seat.code):
        return f"{name} is {seat.reason}"
    if seat.answer == "pending":
        return f"the owner of {name} has not approved it in time"

    if isinstance(seat.code, DataMismatch):
        return f"{name} is excluded{format_aside(seat.reason)}"

    description = f"{name} refused" if seat.answer else f"{name} did not answer"
    if seat.reason:
        description += format_aside(omit_locations(seat.code, seat.reason) if len(seats) > 1 else seat.reason)
    return description
