"""The simulator's implementation of :class:`~hansa.core.party.Party`: effects queue events and suspend the program.

An effect, such as a send or a receive, returns an awaitable of one of two kinds. A completed one (``_SENT``, ``_done``,
``_failed``) lets the program continue at once. ``_PENDING`` suspends it, until the scheduler resumes it with the result
of the event that the effect has queued. These methods run for every message, which is why they avoid further calls.

A *seat* is a party's name, role and index in its roster, and ``incoming`` is a (sender, message) pair. A program keeps a
*journal* of its effects' results if a checkpoint may have to restore it. While it is replayed from that journal, each
effect returns the recorded result at once, and a send that was already made is *swallowed*.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Iterator, Mapping
from operator import itemgetter
from types import coroutine
from typing import Any, Final, TypeVar, cast, final

import numpy as np

from hansa.core.examples import Examples, Shard
from hansa.core.message import Message, decode, encode, wire_size
from hansa.core.party import (
    BatchReceiver,
    Party,
    SecureSumEmulation,
    Senders,
    accepts,
    format_senders,
    is_due,
)
from hansa.core.protocol import OBSERVER, OWNER
from hansa.core.replay import Kind
from hansa.core.rng import Key
from hansa.errors import DeadlineExpired, RunError
from hansa.simulation.engine import signing
from hansa.simulation.engine.batching import Job
from hansa.simulation.engine.journal import RECOMPUTE, Journal, JournalMismatch, Step, divergence_error
from hansa.simulation.engine.runtime import COMPUTED, DELIVER, TIMER, WOKEN, Incoming, Runtime, Seat

R = TypeVar("R")

RESTART_PROGRAM: Final = object()
"""Sentinel that a program yields after a save to have the scheduler restart it from the saved state."""
PRECOMPUTED: Final = Job(int, ())
"""The job of a program whose next compute call has already run; the scheduler resumes it with the outcome."""
_NO_INPUTS: Final[Mapping[str, Message]] = {}
_EMPTY: Final = Examples(np.zeros((0, 1)), np.zeros(0))
_NO_DATA: Final = Shard(_EMPTY, _EMPTY)


@coroutine
def _done(value: Any) -> Generator[Any, Any, Any]:
    """Complete an effect immediately with ``value``."""
    return value
    yield  # makes this a generator


@coroutine
def _failed(error: Exception) -> Generator[Any, Any, Any]:
    """Raise ``error`` from an effect."""
    try:
        raise error
    finally:
        del error  # its traceback holds this frame, and the cycle would keep the program's frames and their models
    yield  # makes this a generator


@final
class _Sent(tuple[()]):
    """A completed effect with no result. Every send awaits one, so it is a tuple: awaiting it runs no Python bytecode."""

    __slots__ = ()
    __await__ = tuple.__iter__


@final
class _Pending:
    """A pending effect: the program is suspended until the scheduler sends in the result."""

    __slots__ = ("mark",)

    def __init__(self, mark: object = None) -> None:
        """``mark`` is what the program yields to the scheduler: None, or :data:`RESTART_PROGRAM`."""
        self.mark = mark

    def __await__(self) -> Generator[Any, Any, Any]:
        return (yield self.mark)


_SENT: Final[Awaitable[None]] = cast(Any, _Sent())
_PENDING: Final = _Pending()
_RESTART_PROGRAM: Final = _Pending(RESTART_PROGRAM)


@final
class Inbox:
    """A program's unread messages, queued per class so that receiving one class does not scan the others."""

    __slots__ = ("arrived", "queues")

    def __init__(self) -> None:
        self.arrived = 0  # the number of messages so far, which orders them across the queues
        self.queues: dict[type[Message], deque[tuple[int, Incoming]]] = {}  # an empty queue is removed

    def put(self, incoming: Incoming) -> None:
        """Append a message."""
        self.arrived += 1
        self.queues.setdefault(type(incoming[1]), deque()).append((self.arrived, incoming))

    def take(
        self, kind: type[Message] | tuple[type[Message], ...], sender: Senders, until: int | None = None
    ) -> Incoming | None:
        """Remove and return the oldest matching message, or None; see :meth:`hansa.core.party.Party.recv`."""
        # Find the oldest among the first matches of each class: its arrival number, its queue and its position there.
        oldest = self.arrived + 1
        position = 0
        best_kind = None
        for queue_kind, queue in self.queues.items():
            first_arrived, _ = queue[0]
            if first_arrived >= oldest or not issubclass(queue_kind, kind):
                continue

            for index, (arrived, (source, message)) in enumerate(queue):
                if accepts(sender, source) and is_due(until, message):
                    if arrived < oldest:
                        oldest = arrived
                        position = index
                        best_kind = queue_kind
                    break

        if best_kind is None:
            return None

        queue = self.queues[best_kind]
        _, incoming = queue[position]
        del queue[position]
        if not queue:
            del self.queues[best_kind]

        return incoming

    def __iter__(self) -> Iterator[Incoming]:
        """Iterate over all messages in arrival order."""
        entries = [entry for queue in self.queues.values() for entry in queue]
        return iter([incoming for _, incoming in sorted(entries, key=itemgetter(0))])


@final
class SimulatedParty(Party):
    """A party with a running program.

    Args:
        runtime: the state shared by all parties.
        seat: the party's name, role and roster index.
        data: its shard.
        saved: its last saved state.
        number: the program instance's id; a new instance, such as one after a crash, gets a new id.
        invitation: the invitation that starts the program.
    """

    __slots__ = (
        "accepting",
        "agreement",
        "coroutine",
        "data",
        "deadline",
        "inbox",
        "inputs",
        "invitation",
        "job",
        "journal",
        "kind",
        "last_sent",
        "name",
        "number",
        "order",
        "receiver",
        "role",
        "roster",
        "runtime",
        "saved",
        "seat",
        "sender",
        "size",
        "timer",
        "until",
    )

    # The pending receive, if any: message classes, sender, latest round, deadline and the deadline's tie-breaker.
    kind: type[Message] | tuple[type[Message], ...] | None
    sender: Senders
    until: int | None
    deadline: float | None
    order: int
    # Consumes messages in batches during the pending receive.
    receiver: BatchReceiver | None
    # The wire size of the last message sent, and the roles that accept it.
    size: int
    accepting: frozenset[str]

    def __init__(
        self,
        runtime: Runtime,
        seat: Seat,
        data: Shard,
        saved: Message | None,
        number: int,
        invitation: Incoming | None = None,
    ) -> None:
        name, role, _ = seat
        self.runtime = runtime
        self.seat = seat
        self.name = name
        self.role = runtime.roles[role]
        self.data = data
        self.roster = runtime.rosters
        self.agreement = runtime.agreement
        self.inputs = runtime.inputs.get(name, _NO_INPUTS)
        self.saved = saved
        self.number = number

        # The invitation is stored separately so that most programs never allocate an inbox.
        self.invitation = invitation
        self.inbox: Inbox | None = None
        self.kind = None
        self.receiver = None

        # The (deadline, order) of the timer in the heap, which may belong to a receive that has completed.
        self.timer: tuple[float, int] | None = None
        self.job: Job | None = None
        self.coroutine: Coroutine[Any, Any, Any] | None = None

        # The last message sent, cached because broadcasts send one object many times.
        self.last_sent: Message | None = None
        self.journal: Journal | None = None
        if runtime.journals and (role in runtime.journals or name in runtime.journals):
            self.journal = Journal(number, runtime.clock, saved, cache=runtime.copy_cache(name))

    @property
    def keeps_session_keys(self) -> bool:
        return True

    async def score_in_rehearsal(self, measure: Callable[[], Awaitable[tuple[Mapping[str, float], int]]]) -> None:
        self.runtime.exact_scores[self.name] = await measure()

    @property
    def cache(self) -> dict[str, Any]:
        return self.runtime.caches.setdefault(self.name, {})

    @property
    def secure_sum_emulation(self) -> SecureSumEmulation | None:
        return self.runtime.secure_sum_emulation

    def has_lost_messages_since(self, agreement: bytes) -> bool:
        return False  # a snapshot has them, also if the agreement has changed because the run was extended

    def send(self, to: str, message: Message) -> Awaitable[None]:
        runtime = self.runtime
        seat = runtime.seats.get(to)
        if seat is None:
            seat = self._find_receiver(to, message)

        _, own_role, _ = self.seat
        _, receiver_role, _ = seat
        if self.last_sent is not message:
            self.last_sent = message
            self.size = wire_size(message)
            self.accepting = runtime.accepting(own_role, type(message))

        if self.journal is not None and self.journal.swallow(to, message, self.size):
            return _SENT

        runtime.log.note(runtime.clock, self.name, to, message, self.size)
        if receiver_role not in self.accepting:
            # The observer and the owner are not parties, so no role accepts on their behalf.
            if to == OBSERVER:
                runtime.observe(self.name, message)
            elif to == OWNER:
                runtime.answers.setdefault(self.name, []).append(message)
            else:
                runtime.reject(own_role, type(message), receiver_role)
        elif runtime.network is None:
            runtime.ready.append((DELIVER, seat, (self.name, message)))
        elif type(message) in runtime.roles[receiver_role].invitations:
            runtime.transmit_invitation(seat, (self.name, message), self.size)
        else:
            runtime.transmit(seat, (self.name, message), self.size)

        return _SENT

    async def send_many(self, parties: Iterable[str], message: Message) -> None:
        runtime = self.runtime
        names = list(parties)
        seats = self._find_common_route(names, message)
        if not seats:
            await super().send_many(names, message)
            return

        count = len(names)
        size = wire_size(message)
        runtime.log.note_many(
            time=runtime.clock,
            senders=[self.name] * count,
            receivers=names,
            messages=[message] * count,
            sizes=[size] * count,
        )

        # The scheduler recognizes a broadcast by the identity of `incoming`.
        incoming = (self.name, message)
        if runtime.network is None:
            runtime.ready.extend([(DELIVER, seat, incoming) for seat in seats])
            return

        _, role, _ = seats[0]
        is_invitation = type(message) in runtime.roles[role].invitations
        transmit = runtime.transmit_invitation if is_invitation else runtime.transmit
        for seat in seats:
            transmit(seat, incoming, size)

    def _find_common_route(self, names: list[str], message: Message) -> list[Seat]:
        """Return the parties' seats if all have one role, which accepts the message; else an empty list."""
        runtime = self.runtime
        if self.journal is not None:
            return []

        cached = runtime.seats
        try:
            seats = [cached[name] if name in cached else runtime.find(name) for name in names]
        except RunError:
            return []

        _, own_role, _ = self.seat
        roles = {seat[1] for seat in seats}  # each seat's role; unpacking would cost an allocation per client
        if len(roles) == 1 and roles <= runtime.accepting(own_role, type(message)):
            return seats
        return []

    def recv_batched(self, kind: Any, *, within: float, receiver: BatchReceiver) -> Awaitable[Any]:
        effect = self.recv(kind, within=within)
        if effect is _PENDING:
            self.receiver = receiver
        return effect

    def recv(
        self, kind: Any, *, within: float | None, sender: Senders = None, until: int | None = None
    ) -> Awaitable[Any]:
        journal = self.journal
        step = None if journal is None else self._replay_step("took", "expired")
        if step is not None:
            if step.kind == "took":
                return _done(step.value)
            return _failed(self._timeout_error(kind, sender))

        # Take a message that has already arrived. The invitation is the oldest.
        incoming = None
        if self.invitation is not None:
            inviter, invitation = self.invitation
            is_unfiltered = sender is None and until is None
            if isinstance(invitation, kind) and (
                is_unfiltered or (accepts(sender, inviter) and is_due(until, invitation))
            ):
                incoming = self.invitation
                self.invitation = None
        if incoming is None and self.inbox is not None:
            incoming = self.inbox.take(kind, sender, until)

        if incoming is not None:
            if journal is not None:
                journal.steps.append(Step(self.runtime.clock, "took", incoming))
            return _done(incoming)

        # Otherwise wait for one.
        self.kind = kind
        self.sender = sender
        self.until = until

        if within is None:
            self.deadline = None
        elif within <= 0:
            return _failed(self.expire())
        else:
            runtime = self.runtime
            deadline = runtime.clock + within
            self.deadline = deadline
            runtime.order += 1
            self.order = runtime.order

            # A timer that is due no later stays in the heap. When it fires, the scheduler sets it to this deadline.
            if self.timer is None:
                self.arm_timer(deadline)
            else:
                timer_deadline, _ = self.timer
                if timer_deadline > deadline:
                    runtime.count_stale_timer()
                    self.arm_timer(deadline)

        return _PENDING

    def compute(self, function: Callable[..., R], *arguments: object) -> Awaitable[R]:
        step = None if self.journal is None else self._replay_step("computed")
        if step is not None:
            if step.value is RECOMPUTE:
                return _done(function(*arguments))
            if isinstance(step.value, Exception):
                return _failed(step.value)
            return _done(step.value)

        if self.job is PRECOMPUTED:
            return _PENDING

        runtime = self.runtime
        job = runtime.batching.submit(function, arguments)
        self.job = job

        seconds = 0.0 if runtime.network is None else runtime.network.compute_seconds(self.name, arguments)
        if seconds > 0:
            runtime.schedule(runtime.clock + seconds, COMPUTED, self, job)
        elif job.deferred or runtime.results:
            # Queue behind pending results, so that a cohort's second training calls are batched like its first.
            runtime.results.append((COMPUTED, self, job))
        else:
            runtime.ready.append((COMPUTED, self, job))

        return _PENDING

    def save(self, state: Message) -> Awaitable[None]:
        runtime = self.runtime
        if runtime.amnesia:  # the program restarts after each save, from no more than its encoded state
            state = decode(encode(state), type(state))

        journal = self.journal
        self.saved = state
        runtime.states[self.name] = state

        if self.timer is not None:
            # A restored program starts here, so later timeouts must not depend on timers set before the save.
            self.timer = None
            runtime.count_stale_timer()

        if not self.role.starts:  # only the saves of self-starting programs trigger checkpoints
            return _SENT

        # A self-starting program's journal runs from one save to the next, so a replay ends here.
        if journal is not None:
            if journal.past is not None:  # the program is being replayed
                return _RESTART_PROGRAM
            runtime.close(self.name, journal)
            self.journal = Journal(self.number, runtime.clock, state, cache=runtime.copy_cache(self.name))

        runtime.on_save(self.name)
        return _RESTART_PROGRAM if runtime.amnesia else _SENT

    def now(self) -> float:
        return self.runtime.clock

    def sleep(self, seconds: float) -> Awaitable[None]:
        if self.journal is not None and self._replay_step("woke") is not None:
            return _SENT
        runtime = self.runtime
        runtime.schedule(runtime.clock + max(0.0, seconds), WOKEN, self, self.coroutine)
        return _PENDING

    def rng(self, label: str, *indices: int) -> Key:
        return self.runtime.keys.child(f"{self.name}/{label}", indices)

    def secret(self, label: str, *indices: int) -> bytes:
        return self.runtime.derive_secret(self.name, self.number, label, indices)

    def sign(self, label: str, data: bytes) -> Awaitable[bytes]:
        return _done(signing.sign(self.runtime.signing_key, self.name, label, data))

    def verify(self, party: str, label: str, data: bytes, signature: bytes) -> None:
        signing.verify(self.runtime.signing_key, party, label, data, signature)

    def put(self, incoming: Incoming) -> None:
        """Buffer a message that the program is not waiting for."""
        if self.inbox is None:
            self.inbox = Inbox()
        self.inbox.put(incoming)

    def unread(self) -> list[Incoming]:
        """Return the unread messages in arrival order."""
        invitation = [] if self.invitation is None else [self.invitation]
        return invitation if self.inbox is None else [*invitation, *self.inbox]

    def describe_wait(self) -> str:
        """Describe what the program is waiting for. Checkpoints store this string, so its wording is fixed."""
        if self.job is not None:
            return "a result"
        if self.kind is None:
            return "time"
        return _describe_receive(self.kind, self.sender)

    def expire(self) -> DeadlineExpired:
        """Time out the pending receive and return the error to raise in the program."""
        error = self._timeout_error(self.kind, self.sender)
        self.kind = None
        self.receiver = None
        if self.journal is not None:
            self.journal.steps.append(Step(self.runtime.clock, "expired"))
        return error

    def replay(self, journal: Journal) -> bool:
        """Replay the program to the end of its journal; return True if it then waits, False if it saves or returns.

        Raises:
            RunError: the program diverges from its journal.
            Exception: anything the program itself raises.
        """
        journal.rewind()
        self.journal = journal
        self.saved = journal.saved
        self.runtime.clock = journal.since
        self.runtime.caches[self.name] = dict(journal.cache)

        program = self.role.program(self)
        self.coroutine = program
        try:
            try:
                is_waiting = program.send(None) is not RESTART_PROGRAM
            except StopIteration:
                is_waiting = False
            journal.finish()
        except JournalMismatch as error:
            raise divergence_error(self.name, error) from None

        return is_waiting

    def release(self) -> None:
        """Release a finished program's memory, since queued events may still reference this object."""
        if self.timer is not None:
            self.timer = None
            self.runtime.count_stale_timer()

        self.coroutine = None
        self.job = None
        self.kind = None
        self.saved = None
        self.last_sent = None
        self.journal = None
        self.invitation = None
        self.inbox = None
        self.data = _NO_DATA
        self.receiver = None

    def _find_receiver(self, to: str, message: Message) -> Seat:
        """Look up a receiver's seat; an unknown name is an error of this party."""
        try:
            return self.runtime.find(to)
        except RunError:
            text = f"sent {type(message).__name__} to {to!r}, but no party has that name"
            raise RunError(text, party=self.name, remedy="send only to parties in the roster") from None

    def _replay_step(self, *kinds: Kind) -> Step | None:
        """Return the next journalled step during replay and advance the clock to it; otherwise return None."""
        assert self.journal is not None
        step = self.journal.step(*kinds)
        if step is not None:
            self.runtime.clock = step.time
        return step

    def arm_timer(self, deadline: float) -> None:
        """Schedule the timeout of the pending receive."""
        self.timer = (deadline, self.order)
        self.runtime.schedule(deadline, TIMER, self, self.timer, self.order)

    def _timeout_error(self, kind: Any, sender: Senders) -> DeadlineExpired:
        """Return the error of a receive that timed out."""
        return DeadlineExpired(f"no {_describe_receive(kind, sender)} by {self.runtime.clock:g} s", party=self.name)


def _describe_receive(kind: type[Message] | tuple[type[Message], ...] | None, sender: Senders) -> str:
    """Name the message classes and the senders that a receive waits for."""
    kinds = kind if isinstance(kind, tuple) else (kind,)
    names = " or ".join(cls.__name__ for cls in kinds if cls is not None) or "a message"
    return names + format_senders(sender)
