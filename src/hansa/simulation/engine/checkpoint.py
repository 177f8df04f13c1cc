"""Checkpointing: snapshots of a whole simulated federation, from which a run resumes with identical results.

Coroutines cannot be serialized, but deterministic ones can be replayed (see :mod:`hansa.core.replay`). A snapshot
therefore stores the journal of every running program, and the pending events. Restoring replays each program from the
start of its journal and then rebuilds the event queues.

A snapshot is taken while one party, the *starter*, saves its state. That party needs no journal: it starts again from the
saved state. Messages, states and computed values are stored once each in a *message table*, and referred to by index.
The file holds the length of the :class:`Snapshot`, the snapshot itself, and then the frames of that table.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Any, Final, TypeAlias, final

import msgspec

from hansa.core.message import Frame, Message, decode, encode, parts
from hansa.core.params import Params
from hansa.core.protocol import Role
from hansa.core.replay import Computed, Kind
from hansa.errors import HansaError, MessageError, ResumeError
from hansa.simulation.engine.journal import RECOMPUTE, Journal, Step, divergence_error
from hansa.simulation.engine.message_log import Traffic
from hansa.simulation.engine.party import SimulatedParty
from hansa.simulation.engine.runtime import COMPUTED, DELIVER, REDELIVER, TIMER, WOKEN, DueEvent, FutureEvent, is_stale
from hansa.simulation.engine.scheduler import Scheduler

Piece: TypeAlias = bytes | memoryview

LENGTH_PREFIX_BYTES: Final = 16
"""The size of the length prefix in bytes; 16 preserves the 16-byte alignment of the tensors that follow."""

_NONE: Final = -1
"""The message-table index that means "no message"."""


class StoredStep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A serialized journal step; ``value`` is the message-table index of its message or computed value."""

    time: float
    kind: Kind
    sender: str = ""
    value: int = _NONE


class Standing(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The serialized state of a running program. Messages are given by their index in the message table.

    Args:
        name, number: the party, and the id of the program instance.
        since, saved, steps, sent: its journal; see :class:`~hansa.simulation.engine.journal.Journal`.
        first: whether the first unread message is the program's invitation.
        unread: the sender and the message of each unread delivery.
        waits: what it is waiting for, in words.
        order, timer: the tie-breaker of the pending receive's deadline, and the (deadline, order) of its timer.
        outcome: the result of the pending compute call, if its batch was already closed.
    """

    name: str
    number: int
    since: float
    saved: int
    steps: list[StoredStep]
    sent: list[tuple[str, bytes]]
    first: bool
    unread: list[tuple[str, int]]
    waits: str
    order: int
    timer: tuple[float, int] | None
    outcome: int


class Event(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A serialized runtime event: a message delivery, or a party's compute result, wake-up, timeout, crash or restart."""

    time: float
    order: int
    code: int
    party: str
    sender: str = ""
    message: int = _NONE
    restart: float | None = None


class Snapshot(Message, frozen=True):
    """The state of a federation between two events. Messages are given by their index in the message table.

    Args:
        digest: the run's fingerprint.
        clock, sequence, order: the runtime's virtual time and counters.
        begun, stale: the scheduler's counts of started programs and of late messages.
        refused: the sender role, message class, receiver role and count of the rejected messages.
        starter, number, unread: the party that was saving, the id of its program instance, and its unread messages.
        sizes: the size of each frame of the message table, which follows the snapshot.
        states: each party's last saved state.
        standing: all other running programs.
        ready, results, later: the runtime's two queues of due events, and its heap of future ones.
        finished: the result of each self-starting program that has ended.
        down: the parties that have crashed and not restarted.
        traffic: the numbers of messages and bytes so far, by message class.
    """

    tag = "hansa.snapshot/2"
    discloses = "everything: it stays on the simulating machine"

    digest: str
    clock: float
    sequence: int
    order: int
    begun: int
    stale: int
    refused: list[tuple[str, str, str, int]]
    starter: str
    number: int
    unread: list[tuple[str, int]]
    sizes: list[int]
    states: dict[str, int]
    standing: list[Standing]
    ready: list[Event]
    results: list[Event]
    later: list[Event]
    finished: dict[str, int]
    down: list[str]
    traffic: dict[str, tuple[int, int]]


class Ended(Message, frozen=True):
    """The stored result of a finished program."""

    tag = "hansa.ended/1"
    discloses = "nothing: it stays on the simulating machine"

    params: Params | None


class Caches(Message, frozen=True):
    """What a snapshot keeps of each party's cache. It is the last frame of the table."""

    tag = "hansa.caches/1"
    discloses = "simulated keys: it stays on the simulating machine"

    entries: dict[str, dict[str, bytes]]


@final
class _TableWriter:
    """The message table of a snapshot that is being taken. A message that several parties share is written once.

    Attributes:
        pieces: the buffers of all frames, in order.
        sizes: the size of each frame.
    """

    def __init__(self) -> None:
        self.pieces: list[Piece] = []
        self.sizes: list[int] = []
        self._indices: dict[int, int] = {}  # by the message's object id
        self._referenced: list[Message] = []  # kept alive, since Python may reuse the id of a freed object

    def put(self, message: Message) -> int:
        """Add a message and return its index."""
        index = self._indices.get(id(message))
        if index is None:
            index = len(self.sizes)
            self._indices[id(message)] = index
            pieces = parts(message)
            self.pieces += pieces
            self.sizes.append(sum(map(len, pieces)))
            self._referenced.append(message)

        return index

    def put_computed(self, outcome: object) -> int:
        """Store a computed value. Types that :class:`~hansa.core.replay.Computed` cannot hold are recomputed instead."""
        computed = Computed.of(outcome)
        return self.put(computed) if isinstance(computed, Computed) else _NONE


@final
class _TableReader:
    """The message table of a snapshot that is being restored. Each frame is decoded once, so messages are shared again."""

    def __init__(self, frames: Sequence[memoryview]) -> None:
        self._frames = frames
        self._decoded: dict[int, Message] = {}  # by index
        self._models: dict[bytes, Params] = {}  # by digest

    def get(self, index: int, kinds: Iterable[type[Message]]) -> Message:
        """Decode the message at an index."""
        if index not in self._decoded:
            self._decoded[index] = self._intern_models(decode(self._frames[index], kinds))
        return self._decoded[index]

    def get_computed(self, index: int) -> Any:
        """Return what :meth:`_TableWriter.put_computed` stored."""
        return RECOMPUTE if index == _NONE else Computed.value(self.get(index, [Computed]))

    def get_caches(self) -> Caches:
        """Return the parties' caches."""
        return decode(self._frames[-1], Caches)

    def _intern_models(self, message: Message) -> Message:
        """Intern equal models, because batching groups parties by the identity of their model object."""
        fields = msgspec.structs.asdict(message)
        interned = {}
        for name, value in fields.items():
            if isinstance(value, Params):
                digest = blake2b(value.flat.tobytes()).digest()
                interned[name] = self._models.setdefault(digest, value)

        return msgspec.structs.replace(message, **interned) if interned else message


def take(scheduler: Scheduler, starter: str, digest: str) -> list[Piece]:
    """Take a snapshot while ``starter`` saves. The returned buffers are zero-copy views of the parties' messages.

    Args:
        scheduler: the running federation.
        starter: the party that is saving; after a restore it starts from that state.
        digest: the run's fingerprint, checked on restore.
    """
    runtime = scheduler.runtime
    messages = _TableWriter()
    saving = scheduler.parties[starter]

    # Programs are replayed in the stored order, so this order lets their compute calls form the same batches again.
    job_positions = {id(job): index for index, job in enumerate(scheduler.batching.jobs())}
    parties = [party for name, party in scheduler.parties.items() if name != starter]
    parties.sort(key=lambda party: job_positions.get(id(party.job), -1))

    snapshot = Snapshot(
        digest=digest,
        clock=runtime.clock,
        sequence=runtime.sequence,
        order=runtime.order,
        begun=scheduler.programs_started,
        stale=scheduler.stale,
        refused=[(*route, count) for route, count in runtime.refused.items()],
        starter=starter,
        number=saving.number,
        unread=[(sender, messages.put(message)) for sender, message in saving.unread()],
        standing=[_serialize_program(scheduler, party, messages) for party in parties],
        ready=_serialize_due_events(runtime.ready, runtime.clock, messages),
        results=_serialize_due_events(runtime.results, runtime.clock, messages),
        later=_serialize_future_events(runtime.heap, messages),
        states={name: messages.put(state) for name, state in scheduler.states.items()},
        finished={
            name: messages.put(Ended(result if isinstance(result, Params) else None))
            for name, result in scheduler.results.items()
        },
        down=sorted(scheduler.network.down) if scheduler.network is not None else [],
        traffic={name: (traffic.messages, traffic.nbytes) for name, traffic in scheduler.log.traffic().items()},
        sizes=messages.sizes,  # the table's own list, which grows with it
    )

    # A running program is replayed, so it needs the cache with which it began.
    caches = {name: runtime.copy_cache(name) for name in runtime.caches}
    caches |= {party.name: party.journal.cache for party in parties if party.journal is not None}
    messages.put(Caches({name: entries for name, entries in caches.items() if entries}))

    header = encode(snapshot)

    return [len(header).to_bytes(LENGTH_PREFIX_BYTES, "little"), header, *messages.pieces]


def restore(scheduler: Scheduler, content: Frame, digest: str, mismatch_message: str) -> None:
    """Restore a snapshot into a fresh scheduler, so that its ``run()`` resumes from there.

    Args:
        scheduler: a scheduler that has not run.
        content: the snapshot.
        digest: the fingerprint of the resuming run.
        mismatch_message: the error message for a snapshot from a different run.

    Raises:
        ResumeError: the snapshot is from a different run, or is corrupt.
        RunError: a program diverges from its journal.
    """
    view = memoryview(content)
    header_end = LENGTH_PREFIX_BYTES + int.from_bytes(view[:LENGTH_PREFIX_BYTES], "little")
    try:
        snapshot = decode(view[LENGTH_PREFIX_BYTES:header_end], Snapshot)
        if snapshot.digest != digest:
            raise ResumeError(mismatch_message)

        offsets = accumulate(snapshot.sizes, initial=header_end)
        messages = _TableReader([view[start:end] for start, end in pairwise(offsets)])
        _restore(scheduler, snapshot, messages)
    except MessageError as error:
        raise ResumeError(f"the checkpoint is damaged: {error}; restart the run from scratch") from None


def _restore(scheduler: Scheduler, snapshot: Snapshot, messages: _TableReader) -> None:
    """Replay the running programs, and then restore the states, counters and events, in this order."""
    for name, index in snapshot.finished.items():
        ended = messages.get(index, [Ended])
        assert isinstance(ended, Ended)
        scheduler.results[name] = ended.params
        scheduler.unfinished.discard(name)

    scheduler.runtime.caches.update(messages.get_caches().entries)
    for program_state in snapshot.standing:
        _replay_program(scheduler, program_state, messages)

    # The replay has saved states, advanced counters and queued events. The snapshot's replace them.
    for name, index in snapshot.states.items():
        scheduler.states[name] = _load_state(scheduler, name, index, messages)
    _restore_counters(scheduler, snapshot)
    _restore_events(scheduler, snapshot, messages)

    # Scheduler.run() starts the party that was saving.
    kinds = _get_role(scheduler, snapshot.starter).receives
    unread = [(sender, messages.get(index, kinds)) for sender, index in snapshot.unread]
    scheduler.restored = (snapshot.starter, snapshot.number, unread)


def _restore_counters(scheduler: Scheduler, snapshot: Snapshot) -> None:
    """Restore the virtual clock, the counters, and the set of crashed parties."""
    scheduler.log.before = {name: Traffic(*counts) for name, counts in snapshot.traffic.items()}
    scheduler.programs_started = snapshot.begun
    scheduler.stale = snapshot.stale
    if scheduler.network is not None:
        scheduler.network.down.update(snapshot.down)

    runtime = scheduler.runtime
    runtime.clock = snapshot.clock
    runtime.sequence = snapshot.sequence
    runtime.order = snapshot.order
    runtime.refused.update({(sender, kind, to): count for sender, kind, to, count in snapshot.refused})


def _restore_events(scheduler: Scheduler, snapshot: Snapshot, messages: _TableReader) -> None:
    """Replace the three event queues by the snapshot's. The events refer to programs, which must have been replayed."""
    runtime = scheduler.runtime
    runtime.ready.clear()
    runtime.results.clear()
    runtime.heap.clear()
    runtime.stale_timers = 0

    runtime.ready.extend(_deserialize_event(scheduler, event, messages) for event in snapshot.ready)
    runtime.results.extend(_deserialize_event(scheduler, event, messages) for event in snapshot.results)
    for event in snapshot.later:
        heapq.heappush(runtime.heap, (event.time, event.order, *_deserialize_event(scheduler, event, messages)))


def _serialize_program(scheduler: Scheduler, party: SimulatedParty, messages: _TableWriter) -> Standing:
    """Return the stored form of a running program."""
    journal = party.journal
    assert journal is not None

    # A closed batch cannot be formed again after a restore, so it is run now and its outcome is stored.
    outcome = _NONE
    job = party.job
    if job is not None and job.batch is not None and job.batch.closed:
        scheduler.batching.run(job.batch)
        outcome = messages.put_computed(job.outcome)

    return Standing(
        name=party.name,
        number=party.number,
        since=journal.since,
        saved=_NONE if journal.saved is None else messages.put(journal.saved),
        steps=[_serialize_step(step, messages) for step in journal.steps],
        sent=journal.sent,
        first=party.invitation is not None,
        unread=[(sender, messages.put(message)) for sender, message in party.unread()],
        waits=party.describe_wait(),
        order=0 if party.timer is None else party.order,
        timer=party.timer,
        outcome=outcome,
    )


def _serialize_step(step: Step, messages: _TableWriter) -> StoredStep:
    """Return the stored form of a journal step, and add its message or value to the table."""
    if step.kind == "took":
        sender, message = step.value
        return StoredStep(step.time, step.kind, sender, messages.put(message))
    if step.kind == "computed":
        return StoredStep(step.time, step.kind, value=messages.put_computed(step.value))
    return StoredStep(step.time, step.kind)


def _deserialize_step(step: StoredStep, kinds: Iterable[type[Message]], messages: _TableReader) -> Step:
    """Return a journal step; ``kinds`` are the message classes that its party receives."""
    if step.kind == "took":
        return Step(step.time, step.kind, (step.sender, messages.get(step.value, kinds)))
    if step.kind == "computed":
        return Step(step.time, step.kind, messages.get_computed(step.value))
    return Step(step.time, step.kind)


def _serialize_due_events(queue: Iterable[DueEvent], now: float, messages: _TableWriter) -> list[Event]:
    """Return the stored form of a queue's events, without those that would have no effect any more."""
    return [_serialize_event(now, 0, event, messages) for event in queue if not is_stale(*event)]


def _serialize_future_events(heap: Iterable[FutureEvent], messages: _TableWriter) -> list[Event]:
    """Like :func:`_serialize_due_events`, for the heap. The events are sorted by time and order."""
    events = []
    for time, order, code, target, payload in sorted(heap, key=itemgetter(0, 1)):
        if not is_stale(code, target, payload):
            events.append(_serialize_event(time, order, (code, target, payload), messages))
    return events


def _serialize_event(time: float, order: int, event: DueEvent, messages: _TableWriter) -> Event:
    """Return the stored form of an event, which names its party instead of referring to its program."""
    code, target, payload = event
    if code in (DELIVER, REDELIVER):
        receiver, _, _ = target
        sender, message = payload
        return Event(time=time, order=order, code=code, party=receiver, sender=sender, message=messages.put(message))

    if isinstance(target, str):  # a crash or a restart
        return Event(time, order, code, target, restart=payload)
    return Event(time, order, code, target.name)


def _deserialize_event(scheduler: Scheduler, event: Event, messages: _TableReader) -> DueEvent:
    """Return an event that refers to the restored programs."""
    if event.code in (DELIVER, REDELIVER):
        seat = scheduler.runtime.find(event.party)
        message = messages.get(event.message, _get_role(scheduler, event.party).receives)
        return event.code, seat, (event.sender, message)

    # The scheduler acts on such an event only if its payload is the very object that the party currently holds.
    if event.code in (COMPUTED, TIMER, WOKEN):
        party = scheduler.parties[event.party]
        payloads = {COMPUTED: party.job, TIMER: party.timer, WOKEN: party.coroutine}
        return event.code, party, payloads[event.code]

    return event.code, event.party, event.restart  # a crash or a restart


def _replay_program(scheduler: Scheduler, program_state: Standing, messages: _TableReader) -> None:
    """Replay one program to its snapshot position, reusing recorded results and suppressing recorded sends."""
    party = scheduler.create(scheduler.runtime.find(program_state.name), program_state.number)
    kinds = party.role.receives
    steps = [_deserialize_step(step, kinds, messages) for step in program_state.steps]
    saved = None
    if program_state.saved != _NONE:
        saved = _load_state(scheduler, program_state.name, program_state.saved, messages)

    cache = scheduler.runtime.copy_cache(party.name)
    journal = Journal(program_state.number, program_state.since, saved, steps, program_state.sent, cache=cache)
    try:
        is_waiting = party.replay(journal)
    except HansaError:
        raise
    except Exception as error:
        raise divergence_error(party.name, f"it raised {type(error).__name__}: {error}") from error

    if not is_waiting:
        raise divergence_error(party.name, f"it waited for {program_state.waits}, but now has saved or ended")

    current_wait = party.describe_wait()
    if program_state.waits != current_wait:
        raise divergence_error(party.name, f"it waited for {program_state.waits}, but now waits for {current_wait}")

    journal.resent.clear()
    _restore_pending(scheduler, party, program_state, messages)


def _restore_pending(
    scheduler: Scheduler, party: SimulatedParty, program_state: Standing, messages: _TableReader
) -> None:
    """Give a replayed program what its journal does not hold: its unread messages, its timer and a pending result."""
    unread = [(sender, messages.get(index, party.role.receives)) for sender, index in program_state.unread]
    party.invitation = unread.pop(0) if program_state.first else None
    for incoming in unread:
        party.put(incoming)

    party.order = program_state.order
    party.timer = program_state.timer
    if program_state.outcome != _NONE and party.job is not None:
        scheduler.batching.set_outcome(party.job, messages.get_computed(program_state.outcome))


def _load_state(scheduler: Scheduler, name: str, index: int, messages: _TableReader) -> Message:
    """Decode a party's saved state from the table."""
    return messages.get(index, _get_role(scheduler, name).state_kinds)


def _get_role(scheduler: Scheduler, party: str) -> Role:
    _, role, _ = scheduler.runtime.find(party)
    return scheduler.roles[role]
