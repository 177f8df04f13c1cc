"""Which of a hub's finished runs may be deleted.

A run that another one names as its input holds the state from which that one starts or resumes. A model that stays on
the nodes needs the hub's record too, because a prediction and a fetch find the model through it.
"""

from __future__ import annotations

from itertools import islice

from hansa.deployment.identity.names import HUB
from hansa.deployment.store import ACTIVE, Record
from hansa.deployment.store.tables.runs import RunTable
from hansa.errors import ConfigError

_UNDER_WAY = ("queued", *ACTIVE)


def list_expired(table: RunTable, until: float, limit: int) -> list[Record]:
    """Return up to ``limit`` runs that had ended by ``until``, except those in use and those with a model on a node.

    A stopped or failed run can be resumed, so it uses its inputs until it expires itself.
    """
    resumable = [record for record in table.all(("stopped", "failed")) if (record.ended or 0.0) > until]
    users = [*table.all(_UNDER_WAY), *resumable]
    in_use = {run for user in users for run in user.described.earlier.values()}

    unused = (record for record in table.ended_before(until) if record.run not in in_use)
    expired = (record for record in unused if not _has_model_on_node(table, record))
    return list(islice(expired, limit))


def require_unused(table: RunTable, run: str) -> None:
    """Raise a ``ConfigError`` if a run in progress has ``run`` as an input."""
    for user in table.all(_UNDER_WAY):
        if run in user.described.earlier.values():
            raise ConfigError(
                f"run {run} is an input of run {user.run}, which is {user.status}; wait for its end, or end it with:"
                f" hansa stop {user.run}"
            )


def _has_model_on_node(table: RunTable, record: Record) -> bool:
    if record.status != "completed":
        return False

    seats = [seat for seat in table.seats(record.run) if seat.host != HUB and seat.answer == "accepted"]
    return any(record.described.keeps_model(seat.party) for seat in seats)
