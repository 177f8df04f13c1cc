"""The entries of a networked run's status that a simulation lacks: its hub's status, its machines and its datasets."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hansa.artifacts.records import MAX_MEMBERS
from hansa.deployment.hub.run_events import request_of
from hansa.deployment.store import Record
from hansa.deployment.wire.api import Participant, RolePlacement, RunView
from hansa.deployment.wire.timeline import Timeline
from hansa.deployment.wire.waiting import describe_answer, describe_state, has_left


def list_datasets(record: Record) -> dict[str, str]:
    """Return the name of the dataset that the nodes of each data-owning role were asked for."""
    request = request_of(record)
    datasets = {}
    for name, role in record.described.roles.items():
        if role.owns:
            datasets[name] = request.roles.get(name, RolePlacement()).data or request.data
    return datasets


def describe_deployment(
    record: Record, view: RunView, participants: Sequence[Participant], timeline: Timeline
) -> dict[str, Any]:
    """Return the entries to merge into ``status.json``; :mod:`hansa.reporting.facts` reads them.

    ``participants`` include those of earlier attempts, whereas ``view`` has the answers to the latest offer.
    """
    plan = record.described
    datasets = list_datasets(record)

    # The roles of one party come first, so that the limit never cuts off a server.
    seats = sorted(participants, key=lambda seat: plan.is_one_of_several(seat.party))[:MAX_MEMBERS]
    roles = {seat.party: plan.role_of(seat.party) for seat in seats}

    if view.status == "joining":
        latest = {seat.party: describe_answer(view, seat) for seat in view.participants}
        answers = {party: latest.get(party, "not invited again") for party in roles}
    else:
        answers = {seat.party: describe_answer(view, seat) for seat in seats if has_left(seat)}

    return {
        "status": record.status,
        "began": timeline.began or view.created,
        "deployment": {
            "started": timeline.began is not None or record.status == "running",
            "state": describe_state(view),
            "answers": answers,
            "changes": [str(change) for change in timeline.changes],
            "hosts": {seat.party: seat.host for seat in seats},
            "roles": roles,
            "datasets": {party: datasets[role] for party, role in roles.items() if role in datasets},
        },
    }
