"""State shared by all simulated parties: the virtual clock, the event queues and message routing.

Events that are due now run in FIFO order, with one exception: when calls to one method on one model fill several
batches, each batch waits for the messages triggered by the previous one. Memory therefore holds the results of one
batch, not of a whole cohort. Future events wait in a heap ordered by (time, order). Nothing here reads the wall clock
or uses unkeyed randomness.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from hashlib import blake2b
from heapq import heapify, heappush
from typing import Any, Final, TypeAlias, final

from hansa.core.disclosure import OutputChecker
from hansa.core.message import Message
from hansa.core.party import SecureSumEmulation
from hansa.core.protocol import OBSERVER, OWNER, Role
from hansa.core.rng import Key, KeyDeriver
from hansa.errors import RunError
from hansa.simulation.engine.batching import Batching
from hansa.simulation.engine.journal import Journal
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.network import Network

DELIVER, COMPUTED, WOKEN, TIMER, CRASH, RESTART, REDELIVER = range(7)
"""Event codes: message delivery, compute result, end of a sleep, receive timeout, crash, restart, and redelivery of an
invitation that the party's previous program left unread."""

Seat: TypeAlias = tuple[str, str, int]
"""A party's name, role and index in that role's roster."""

Incoming: TypeAlias = tuple[str, Message]
"""A (sender, message) pair."""

DelayedInvitation: TypeAlias = tuple[float, Seat, Incoming]
"""An invitation's arrival time, its receiver, and the invitation with its sender."""

DueEvent: TypeAlias = tuple[int, Any, Any]
"""An event's code, target and payload. It is a plain tuple, like a seat, because every message creates one.

- ``DELIVER`` and ``REDELIVER`` have the receiver's :data:`Seat` and an :data:`Incoming`.
- ``COMPUTED``, ``WOKEN`` and ``TIMER`` have the waiting party and its job, coroutine or timer; see :func:`is_stale`.
- ``CRASH`` and ``RESTART`` have the party's name and, for a crash that is followed by a restart, its delay.
"""

FutureEvent: TypeAlias = tuple[float, int, int, Any, Any]
"""An event's time and tie-breaker, followed by the fields of a :data:`DueEvent`."""

_MAX_CACHED_SEATS: Final = 10_000
"""The size limit of the seat cache. Parties beyond it are looked up in the rosters each time."""

_MAX_STALE_TIMERS: Final = 64
"""The number of stale timers tolerated in the heap; below it, compaction costs more than it saves."""


def is_stale(code: int, target: Any, payload: Any) -> bool:
    """Return whether an event is stale because its party has finished or is now waiting for something else."""
    if code == TIMER:
        return target.timer is not payload
    if code == WOKEN:
        return target.coroutine is not payload
    return code == COMPUTED and target.job is not payload


@final
class Runtime:
    """State shared by all parties of a simulated run.

    Args:
        roles: the protocol's roles.
        rosters: party names by role.
        key: the root of the run's public randomness.
        batching: executes compute calls.
        network: models delays, losses and crashes; None delivers every message instantly.
        log: records every message.
        observe: called with each message sent to the observer.
        agreement, inputs: see :class:`~hansa.core.party.Party`; ``inputs`` is keyed by party.
        amnesia: whether to restart every self-starting program from its state at each save.
        on_save: called with the name of a self-starting party after it saves.
        journals: the roles whose programs keep a journal, so that they can be restored from a snapshot.
        record: the parties whose journals are retained for :func:`hansa.simulation.replay`.
    """

    __slots__ = (
        "_accepting",
        "_secret_hasher",
        "agreement",
        "amnesia",
        "answers",
        "batching",
        "caches",
        "clock",
        "delayed_invitations",
        "exact_scores",
        "heap",
        "inputs",
        "journals",
        "key",
        "keys",
        "log",
        "multi_party_rosters",
        "network",
        "observe",
        "on_save",
        "order",
        "output_checker",
        "ready",
        "recorded",
        "refused",
        "results",
        "roles",
        "rosters",
        "seats",
        "secure_sum_emulation",
        "sequence",
        "signing_key",
        "stale_timers",
        "states",
    )

    def __init__(
        self,
        roles: Mapping[str, Role],
        rosters: Mapping[str, Sequence[str]],
        key: Key,
        batching: Batching,
        network: Network | None,
        log: MessageLog,
        observe: Callable[[str, Message], None],
        agreement: bytes,
        inputs: Mapping[str, Mapping[str, Message]],
        amnesia: bool,
        on_save: Callable[[str], None],
        journals: Collection[str],
        record: Collection[str],
        noise_key: bytes = b"",
    ) -> None:
        self.roles = roles
        self.rosters = rosters
        self.key = key
        self.keys = KeyDeriver(key)
        self.batching = batching
        self.network = network
        self.log = log
        self.observe = observe
        self.agreement = agreement
        self.inputs = inputs
        self.amnesia = amnesia
        self.on_save = on_save
        self.journals = frozenset([*journals, *record])
        self.recorded: dict[str, list[Journal]] = {name: [] for name in record}
        self.output_checker: OutputChecker | None = None

        # Each party's last saved state.
        self.states: dict[str, Message] = {}

        # The volatile memory of each party that has asked for it.
        self.caches: dict[str, dict[str, Any]] = {}

        # How the run emulates secure sums, if it does. The scheduler sets it.
        self.secure_sum_emulation: SecureSumEmulation | None = None

        # Vertical protocols derive their noise from signatures, so these must be as secret as the parties' other secrets.
        self.signing_key = Key.of_secret(noise_key) if noise_key else key

        # Copying a keyed hash is cheaper than keying a new one.
        self._secret_hasher = blake2b(digest_size=32, key=noise_key or key.digest, person=b"hansa.secret")

        # The virtual time, in seconds.
        self.clock = 0.0

        # Counts network messages and heap events; it keys the random draws for fault injection.
        self.sequence = 0

        # Tie-breaker for simultaneous events.
        self.order = 0

        # The events that are due now.
        self.ready: deque[DueEvent] = deque()

        # Compute results that are due now but run only when the ready queue is empty.
        self.results: deque[DueEvent] = deque()

        # The events that are due later.
        self.heap: list[FutureEvent] = []

        # The invitations that were scheduled for later since the clock last advanced.
        self.delayed_invitations: list[DelayedInvitation] = []

        # The number of stale timers in the heap.
        self.stale_timers = 0

        # Counts of rejected messages, keyed by (sender role, message class, receiver role).
        self.refused: dict[tuple[str, str, str], int] = {}

        # What parties sent to their owners.
        self.answers: dict[str, list[Message]] = {}
        # By party, the metrics and their number of examples that a privacy budget kept it from sending.
        self.exact_scores: dict[str, tuple[Mapping[str, float], int]] = {}

        # The cache of `accepting`.
        self._accepting: dict[tuple[str, type[Message]], frozenset[str]] = {}

        # The seat cache: single-party roles, the observer, the owner and parties that were already looked up.
        self.seats: dict[str, Seat] = {name: (name, name, 0) for name, role in roles.items() if not role.multi_party}
        self.seats |= {name: (name, name, 0) for name in (OBSERVER, OWNER)}
        self.multi_party_rosters = [(name, rosters[name]) for name, role in roles.items() if role.multi_party]

    def find(self, name: str) -> Seat:
        """Return the seat of the party called ``name``.

        Raises:
            RunError: no party has that name.
        """
        seat = self.seats.get(name)
        if seat is not None:
            return seat

        for role, names in self.multi_party_rosters:
            try:
                seat = name, role, names.index(name)
            except ValueError:
                continue
            if len(self.seats) < _MAX_CACHED_SEATS:
                self.seats[name] = seat
            return seat

        raise RunError(f"no party is named {name!r}", remedy="send only to parties in the roster")

    def copy_cache(self, name: str) -> dict[str, bytes]:
        """Return the entries of a party's cache that journals and snapshots keep."""
        if name not in self.caches:
            return {}
        return {key: value for key, value in self.caches[name].items() if isinstance(value, bytes)}

    def derive_secret(self, name: str, number: int, label: str, indices: tuple[int, ...]) -> bytes:
        """Return a party's secret. It depends on the program's id ``number``, so that a new program gets fresh secrets."""
        hasher = self._secret_hasher.copy()
        hasher.update(f"{name}\0{number}\0{label}\0{indices}".encode())
        return hasher.digest()

    def accepting(self, sender: str, kind: type[Message]) -> frozenset[str]:
        """Return the roles that accept messages of a class from the role ``sender``."""
        accepting_roles = self._accepting.get((sender, kind))
        if accepting_roles is None:
            roles = (name for name, role in self.roles.items() if sender in role.receives.get(kind, ()))
            accepting_roles = self._accepting[sender, kind] = frozenset(roles)
        return accepting_roles

    def schedule(self, time: float, code: int, target: Any, payload: Any, order: int | None = None) -> None:
        """Schedule an event at a virtual time, after the events already scheduled for then unless ``order`` is given."""
        if time <= self.clock:
            self.ready.append((code, target, payload))
            return

        if order is None:
            self.order += 1
            order = self.order

        self.sequence += 1
        heappush(self.heap, (time, order, code, target, payload))

    def transmit(self, seat: Seat, incoming: Incoming, size: int) -> Sequence[float]:
        """Pass a message of ``size`` bytes to the network, schedule its deliveries at ``seat``, and return their times."""
        network = self.network
        assert network is not None
        to, _, _ = seat
        sender, message = incoming

        self.sequence += 1
        arrivals = network.arrivals(self.clock, self.sequence, sender, to, size, type(message))
        for time in arrivals:
            self.schedule(time, DELIVER, seat, incoming)

        # A party with a round clock measures how long each of the others takes to answer it.
        clocks = network.clocks
        if sender in clocks:
            clocks[sender].asked(to, self.clock)
        elif to in clocks and arrivals:
            clocks[to].answered(sender, arrivals[0], "")
        return arrivals

    def transmit_invitation(self, seat: Seat, invitation: Incoming, size: int) -> None:
        """Like :meth:`transmit`, and note the deliveries that are delayed, whose training can start early."""
        for time in self.transmit(seat, invitation, size):
            if time > self.clock:
                self.delayed_invitations.append((time, seat, invitation))

    def reject(self, sender: str, kind: type[Message], receiver: str) -> None:
        """Drop and count a message that the receiver's role does not accept from the sender's."""
        route = (sender, kind.__name__, receiver)
        self.refused[route] = self.refused.get(route, 0) + 1

    def close(self, name: str, journal: Journal) -> None:
        """Archive the journal of a program that has saved or finished, if its party is recorded."""
        if name in self.recorded:
            self.recorded[name].append(journal.without_results())

    def count_stale_timer(self) -> None:
        """Count a stale timer, and compact the heap once stale timers make up more than half of it."""
        self.stale_timers += 1
        if self.stale_timers > _MAX_STALE_TIMERS and 2 * self.stale_timers > len(self.heap):
            self.heap[:] = [event for event in self.heap if not is_stale(*event[2:])]
            heapify(self.heap)
            self.stale_timers = 0
