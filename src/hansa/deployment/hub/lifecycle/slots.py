"""Which ``joining`` runs may hold run slots at their nodes.

A node reserves a run slot and the run's privacy cost when it accepts. Two rules keep such reservations from blocking
other runs, both by a :class:`~hansa.deployment.wire.packets.Standby` message:

- While a run waits for a person, the nodes that accepted it are on standby and reserve nothing. They answer again once
  the last approval has arrived.
- If two runs each hold a node that the other needs, the younger one yields (wound-wait: Rosenkrantz, Stearns and Lewis,
  ACM TODS 1978). The oldest run never yields, so there is neither deadlock nor starvation.

The hub and each node have two *pools* of slots: one for queries without code, and one for all other runs. Runs compete only
within a pool.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from hansa.deployment.identity.names import HUB
from hansa.deployment.store import Record, Seat
from hansa.deployment.wire.reasons import Busy, CalledUp, OnStandby, is_occupied


class Pool(NamedTuple):
    """A node's slots for one kind of run."""

    node: str
    kind: str


def find_pools(record: Record, nodes: Iterable[str]) -> set[Pool]:
    """Return the pool that a run uses at each of these nodes."""
    return {Pool(node, record.described.slot_kind) for node in nodes}


def select_competitors(record: Record, others: Iterable[Record]) -> list[Record]:
    """Return the runs that use the same pool at the hub as ``record``."""
    return [other for other in others if other.described.slot_kind == record.described.slot_kind]


def is_on_standby(seat: Seat) -> bool:
    """Return whether the seat's node has accepted, but has released its reservations."""
    return seat.answer == "accepted" and isinstance(seat.code, OnStandby)


def is_called_up(seat: Seat) -> bool:
    """Return whether the seat's node was asked to renew its reservations or to send its survey, and has not answered yet."""
    return seat.answer == "accepted" and isinstance(seat.code, CalledUp)


def is_held(seat: Seat) -> bool:
    """Return whether the seat's machine has accepted, and reserves a slot for the run."""
    return seat.answer == "accepted" and not is_on_standby(seat) and not is_called_up(seat)


def awaits_approval(seat: Seat) -> bool:
    """Return whether the seat's node has asked its owner."""
    return seat.answer == "pending" and not is_occupied(seat.code)


def needs_person(seat: Seat, connected: Callable[[str], bool]) -> bool:
    """Return whether a seat awaits its owner's approval, or its node went offline before its final answer."""
    if seat.answer in ("", "refused") or is_held(seat):
        return False
    return not connected(seat.host) or awaits_approval(seat)


def find_busy(seats: Sequence[Seat]) -> set[str]:
    """Return the nodes at which a run is waiting for a free slot."""
    return {seat.host for seat in seats if seat.answer == "pending" and isinstance(seat.code, Busy)}


def find_held(seats: Sequence[Seat]) -> set[str]:
    """Return the nodes that reserve a slot for a run."""
    return {seat.host for seat in seats if is_held(seat)} - {HUB}
