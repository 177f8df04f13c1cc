"""Which ``joining`` runs may hold run slots at their nodes.

A node reserves a run slot and the run's privacy cost when it accepts. Two rules keep such reservations from blocking
other runs, both by a :class:`~hansa.deployment.wire.packets.Standby` message:

- While a run waits for a person, the nodes that accepted it are on standby and reserve nothing. They answer again once
  the last approval has arrived.
- If two runs each hold a node that the other needs, the younger one yields (wound-wait: Rosenkrantz, Stearns and Lewis,
  ACM TODS 1978). The oldest run never yields, so there is neither deadlock nor starvation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from hansa.deployment.identity.names import HUB
from hansa.deployment.store import Seat
from hansa.deployment.wire.packets import BUSY
from hansa.deployment.wire.waiting import LOADING

ON_STANDBY: Final = "on standby"
"""The ``reason`` of an accepted seat whose node has released its reservations."""
CALLED_UP: Final = "called up"
"""The ``reason`` of an accepted seat whose node was asked to reserve again, and has not answered yet."""


def is_held(seat: Seat) -> bool:
    """Return whether the seat's machine has accepted, and reserves a slot for the run."""
    return seat.answer == "accepted" and not seat.reason


def awaits_approval(seat: Seat) -> bool:
    """Return whether the seat's node has asked its owner."""
    return seat.answer == "pending" and not seat.reason.startswith(BUSY)


def needs_person(seat: Seat, connected: Callable[[str], bool]) -> bool:
    """Return whether a seat awaits its owner's approval, or its node went offline before its final answer."""
    if seat.answer in ("", "refused") or is_held(seat):
        return False
    return not connected(seat.host) or awaits_approval(seat)


def find_busy(seats: Sequence[Seat]) -> set[str]:
    """Return the nodes at which a run is waiting for a free slot."""
    pending = (seat for seat in seats if seat.answer == "pending")
    return {seat.host for seat in pending if seat.reason.startswith(BUSY) and seat.reason != LOADING}


def find_held(seats: Sequence[Seat]) -> set[str]:
    """Return the nodes that reserve a slot for a run."""
    return {seat.host for seat in seats if is_held(seat)} - {HUB}
