"""Reliable, resumable delivery over the long-lived stream between two machines.

The stream multiplexes one lane (ordered channel) per run. A parcel (queued message) stays in the sender's mailbox
until the receiver has stored it durably, so a broken stream loses nothing. On reconnecting, both ends exchange their
position on each lane and resume from there, even within a large body. Lanes are scheduled round-robin, one piece at a
time, so that one run's model does not block other runs.

A parcel is sent as a ``Sending`` header. A small body is *inline* in that header. A large one is a file in the spool, and
follows in *pieces*; the receiver writes them to a *draft* file. The receiver answers with ``Received`` or ``Refused``,
either of which acknowledges the lane up to that sequence number. The lane with the empty name carries control messages.

:meth:`Link.serve` runs two tasks. ``_write_loop`` sends what is queued, whenever ``_wake`` is set, and ``_read_loop``
dispatches the peer's packets to the ``_on_`` methods, which end in ``_deliver``. Before it sends a large body, a lane
takes a *send slot* (:class:`SendSlots`), which limits how many such bodies the machine sends at once.

Most of a small message's cost is per commit and per packet. Its receipt is therefore committed lazily, usually together
with the reply, and the acknowledgement is then sent in the reply's packet. The same holds for a body of a single piece.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import secrets
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol, TypeAlias, final

from hansa.config.units import format_size
from hansa.core.message import Message, decode, encode
from hansa.core.platforms import release_pages
from hansa.deployment.process.spool import Draft, Spool
from hansa.deployment.store import Database, Mailbox, Parcel
from hansa.deployment.transport.send_slots import SendSlots
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import Batch, Farewell, Lane, Piece, Probe, Received, Refused, Sending
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import LinkError, MalformedMessage, MessageError, MessageRefused, OversizedMessage, TrustError

Read = Callable[[], Awaitable[bytes | None]]
Write = Callable[[bytes], Awaitable[None]]

_MAX_PARTIAL_BODIES: Final = 64
"""Maximum number of large bodies in flight from one peer; each run has at most one."""
_MAX_QUEUED_MESSAGES: Final = 1024
"""Maximum number of messages queued for a peer. The stream is closed if the peer provokes more replies than it reads."""
_MAX_BATCH_BYTES: Final = 1 << 18
"""Maximum total size of the bodies in a batch."""
_CONTROL_LANE: Final = ""
"""The lane for messages that belong to no run's programs."""
CHECKPOINT_PATIENCE: Final = 10.0
"""Seconds for which a body waits for the space that its own run holds, in case a checkpoint is about to free it."""
ROOM_PATIENCE: Final = 3600.0
"""Seconds for which a body waits for any other space. Two runs that wait for each other's would never get it."""


Refusal: TypeAlias = MessageError | TrustError
"""An error that rejects a single parcel: the peer receives the error message, and the stream continues."""


class Ingress(Protocol):
    """The application's side of a link, which accepts or rejects each parcel.

    Raising a :data:`Refusal` rejects the parcel. Any other error closes the stream.
    """

    def admit(self, peer: str, sending: Sending) -> None:
        """Check a parcel's header before any of its body is read."""
        ...

    def take(self, peer: str, parcel: Parcel) -> None:
        """Process a complete parcel, within the current database transaction."""
        ...

    def refused(self, peer: str, refused: Refused) -> None:
        """Handle the peer's rejection of a parcel that this machine sent."""
        ...

    def fail_for_space(self, run: str, cause: str) -> None:
        """End a run that has lost a parcel, because the spool cannot hold it."""
        ...


@final
@dataclass
class _Outgoing:
    """The send state of a lane, including the large body in flight.

    Args:
        sent: the sequence number of the last parcel that was sent completely.
        partial_seq, offset: the peer has the first ``offset`` bytes of parcel number ``partial_seq``, from this stream or
            an earlier one.
        parcel, data: the parcel whose large body is being sent, and that body; None between such parcels.
    """

    sent: int
    partial_seq: int = 0
    offset: int = 0
    parcel: Parcel | None = None
    data: mmap.mmap | None = None


@final
@dataclass
class _Incoming:
    """A large body that is being received.

    Args:
        parcel, sending: the parcel, still without its body, and the header that announced it.
        draft: the file that the pieces are written to. It is None if the body was rejected; the entry then stays only so
            that the pieces that are still in flight are recognized and discarded.
        offset: the number of bytes received.
    """

    parcel: Parcel
    sending: Sending
    draft: Draft | None
    offset: int = 0


@final
@dataclass
class Link:
    """The local end of the link to one peer. It outlives the streams that carry it.

    Args:
        peer: the remote machine's name.
        database, mailbox, spool: the storage for parcels.
        ingress: accepts or rejects each parcel.
        largest: maximum body size, in bytes.
        room: spool capacity in bytes. A peer that would exceed it, or its quota of it, has to wait and retry. A body
            for which waiting does not help fails its run.
        whole: whether this peer may use the entire capacity, as a node's hub may, since it relays all other parties.
        send_slots: limits concurrent large sends across the machine; by default, across this link only.
    """

    peer: str
    database: Database
    mailbox: Mailbox
    spool: Spool
    ingress: Ingress
    largest: int
    room: int
    whole: bool = False
    send_slots: SendSlots = field(default_factory=SendSlots)

    # By run: the send state of its lane, and the large body that is being received on it.
    _lanes: dict[str, _Outgoing] = field(default_factory=dict)
    _incoming: dict[str, _Incoming] = field(default_factory=dict)
    _awaiting_room: dict[str, float] = field(default_factory=dict)  # since when its next large body has found no space

    # What waits to be written: lanes that may have parcels, transient messages, and the acknowledgement of each lane.
    _ready_lanes: deque[str] = field(default_factory=deque)
    _messages: deque[Message] = field(default_factory=deque)
    _pending_acks: dict[str, int] = field(default_factory=dict)
    _wake: asyncio.Event = field(default_factory=asyncio.Event)

    # The peer's liveness.
    _signs_of_life: int = 0  # counts the packets from the peer, and the packets with parcels that were written to it
    heard_farewell: bool = field(default=False, init=False)  # whether the peer ended the last stream in order
    connected: asyncio.Event = field(default_factory=asyncio.Event)
    probed: asyncio.Event = field(default_factory=asyncio.Event)  # set when the peer answers a probe

    def lanes(self) -> list[Lane]:
        """Return the receive position on each lane, for the stream handshake."""
        self.database.commit()  # the peer deletes the parcels that this acknowledges
        received = self.mailbox.lanes(self.peer, packets.MAX_LANES - len(self._incoming))
        for run in self._incoming:
            received.setdefault(run, 0)
        return [Lane(run, seq, *self._get_partial_position(run)) for run, seq in received.items()]

    def greet(self, epoch: str, keep: Collection[str] = ()) -> bool:
        """Record the epoch, the ID of its database, with which the peer connects, and return whether it has changed.

        If it has, the peer's lanes are reset, except those of the runs in ``keep``.

        Raises:
            LinkError: the peer has already moved on from this epoch.
        """
        if not self.mailbox.greet(self.peer, epoch, keep):
            return False
        for run in set(self._incoming) - set(keep):
            self._abandon(run)
        return True

    async def serve(self, read: Read, write: Write, received: Iterable[Lane]) -> str:
        """Send and receive over one stream until it ends, and return the peer's reason for closing it.

        Args:
            read: returns the next packet, or None at the end of the stream.
            write: sends one packet, with backpressure.
            received: the peer's receive position on each lane, from its handshake.

        Raises:
            LinkError, MalformedMessage: the peer violated the protocol.
            StoreError: there is no disk space for an incoming parcel.
        """
        self._resume_lanes(received)
        self._wake.set()
        self.mailbox.listen(self.peer, self._mark_ready)
        self.connected.set()

        tasks = [
            asyncio.ensure_future(self._read_loop(read)),
            asyncio.ensure_future(self._write_loop(write)),
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                reason = task.result()
                if reason:
                    return reason
            return ""
        finally:
            self.connected.clear()
            self.mailbox.listen(self.peer, None)
            for task in tasks:
                task.cancel()

            try:
                await asyncio.gather(*tasks, return_exceptions=True)
            finally:  # release the send slots even if cancelled again, because other links wait for them
                for run, lane in self._lanes.items():
                    lane.data = None
                    self.send_slots.leave((self.peer, run))

    def _resume_lanes(self, received: Iterable[Lane]) -> None:
        """Drop the last stream's state, and continue each lane from the position that the peer reports."""
        self.heard_farewell = False
        self._messages.clear()
        self._ready_lanes.clear()
        self._lanes.clear()
        self._pending_acks.clear()

        # A rejected body is not resumed on a new stream.
        for run in self._list_rejected_runs():
            del self._incoming[run]

        for lane in received:
            last = self.mailbox.sent(self.peer, lane.run)
            if lane.received > last:
                raise LinkError(
                    f"sequence number mismatch: {self.peer} reports receiving {lane.received}, but the last sent was "
                    f"{last}. One side was rolled back to an older copy of its home, or is malicious. After a rollback, "
                    "run hansa backup on that home, then hansa restore."
                )
            self._lanes[lane.run] = _Outgoing(sent=lane.received, partial_seq=lane.partial, offset=lane.offset)
            self.mailbox.acknowledge(self.peer, lane.run, lane.received)

        self._ready_lanes.extend(self.mailbox.waiting(self.peer))

    def send(self, message: Message) -> None:
        """Queue a transient message, which is lost if the stream breaks."""
        self._messages.append(message)
        self._wake.set()

    async def answers(self, seconds: float) -> bool:
        """Return whether the peer is alive: within ``seconds``, it answers a probe or sends or accepts any packet.

        Other traffic counts because on a slow connection the probe may be queued behind a large body.
        """
        before = self._signs_of_life
        try:
            async with asyncio.timeout(seconds):
                # A message queued before the stream is up would be lost.
                await self.connected.wait()
                self.probed.clear()
                self.send(Probe(secrets.randbits(63)))
                await self.probed.wait()
        except TimeoutError:
            return self._signs_of_life > before

        return True

    def forget(self, run: str) -> None:
        """Cancel the large transfers of a finished run: stop sending, and reject the body being received."""
        lane = self._lanes.get(run)
        if lane is not None and lane.parcel is not None:
            self._finish_send(run, lane)

        self.send_slots.leave((self.peer, run))  # the lane may be waiting for a slot
        self._awaiting_room.pop(run, None)

        transfer = self._incoming.get(run)
        if transfer is not None and transfer.draft is not None:
            self._abandon(run)
            self._reject_large_body(transfer.parcel, transfer.sending, MessageRefused("the run has ended"))

    def _mark_ready(self, run: str) -> None:
        """Queue a lane that may have something to send, and wake the write loop."""
        if run not in self._ready_lanes:
            self._ready_lanes.append(run)
        self._wake.set()

    def _get_partial_position(self, run: str) -> tuple[int, int]:
        """Return the sequence number of a lane's partly received body and its bytes so far; zeros if there is none."""
        transfer = self._incoming.get(run)
        if transfer is None or transfer.draft is None:
            return 0, 0
        return transfer.parcel.seq, transfer.offset

    # Sending

    async def _write_loop(self, write: Write) -> str:
        """Write acknowledgements, messages and parcels, in that priority. End after a Farewell, with its reason."""
        while True:
            await self._wake.wait()
            self._wake.clear()

            while self._pending_acks or self._messages or self._ready_lanes:
                # Commit before each packet, so that a crash cannot undo what the peer knows. Lazy writes need not precede
                # a parcel, which is never queued lazily, or an acknowledgement, which is queued after its commit. Before
                # a message everything is committed, since a Farewell must not overtake the acknowledgements.
                if self._messages:
                    self.database.commit()
                else:
                    self.database.commit_if_due()

                batch = self._next_batch() if not self._messages else None
                if batch is not None and batch.parcels:
                    await self._write_on_lane(write, batch.parcels[0].run, encode(batch))
                elif batch is not None:
                    await write(encode(batch))
                elif self._pending_acks:
                    run, seq = self._pending_acks.popitem()
                    await write(encode(Received(run, seq)))
                elif self._messages:
                    message = self._messages.popleft()
                    await write(encode(message))
                    if isinstance(message, Farewell):
                        return message.reason
                elif self._ready_lanes:
                    await self._send_next(write)

    def _next_lane(self) -> str:
        """Return the ready lane to serve next. The control lane goes first: its messages about a run precede the run's own."""
        if _CONTROL_LANE in self._ready_lanes:
            return _CONTROL_LANE
        return self._ready_lanes[0]

    def _next_batch(self) -> Batch | None:
        """Take the pending acknowledgements and the next lane's leading headers; None if there are none."""
        ack_count = min(len(self._pending_acks), packets.MAX_BATCH)
        acks = [Received(*self._pending_acks.popitem()) for _ in range(ack_count)]
        headers = self._take_headers(self._next_lane()) if self._ready_lanes else []
        return Batch(acks, headers) if acks or headers else None

    def _take_headers(self, run: str) -> list[Sending]:
        """Return the headers of a lane that fit one batch, of which only the last may announce a large body.

        The lane is requeued if it has more to send.
        """
        lane = self._lanes.setdefault(run, _Outgoing(sent=0))
        if lane.parcel is not None:
            return []

        parcels = self.mailbox.list_next(self.peer, run, lane.sent, packets.MAX_BATCH)
        headers = []
        size = 0
        for parcel in parcels:
            size += len(parcel.body.inline or b"")
            if lane.parcel is not None or size > _MAX_BATCH_BYTES or not self._begin_send(lane, parcel):
                break
            headers.append(_make_header(parcel, lane))

        if headers:
            if lane.parcel is None:  # a slot that was granted during a stalled write would never be given up
                self.send_slots.leave((self.peer, run))
            self._ready_lanes.remove(run)
            may_have_more = lane.parcel is not None or len(headers) < len(parcels) or len(parcels) == packets.MAX_BATCH
            if may_have_more:
                self._ready_lanes.append(run)

        return headers

    async def _send_next(self, write: Write) -> None:
        """Send one packet from the next lane in round-robin order, and requeue the lane unless it had nothing to send."""
        run = self._next_lane()
        self._ready_lanes.remove(run)
        lane = self._lanes.setdefault(run, _Outgoing(sent=0))

        if lane.parcel is None:
            packet = self._next_header(run, lane)
        else:
            packet = self._next_piece(run, lane, lane.parcel)
        if packet is not None:
            self._ready_lanes.append(run)
            await self._write_on_lane(write, run, packet)

    async def _write_on_lane(self, write: Write, run: str, packet: bytes) -> None:
        """Write a packet of a lane, which loses its send slot if the peer is slow to accept it."""
        with self.send_slots.sending((self.peer, run)):
            await write(packet)
        self._signs_of_life += 1

    def _next_header(self, run: str, lane: _Outgoing) -> bytes | None:
        """Return the header packet of a lane's next parcel, with the body if it is inline; None if none can be sent."""
        parcel = self.mailbox.next(self.peer, run, lane.sent)
        if parcel is None:
            self.send_slots.leave((self.peer, run))  # it may still hold one for a parcel that was withdrawn
            return None
        return encode(_make_header(parcel, lane)) if self._begin_send(lane, parcel) else None

    def _begin_send(self, lane: _Outgoing, parcel: Parcel) -> bool:
        """Advance a lane to its next parcel, whose header the caller then sends. Return False if it has to wait."""
        run = parcel.run

        # Only a large body needs a send slot. The lane may still hold one for a parcel that was withdrawn.
        if parcel.body.inline is not None:
            self.send_slots.leave((self.peer, run))
            lane.sent = parcel.seq
            return True

        # If no slot is free, the lane is made ready again when its turn comes.
        if not self.send_slots.enter((self.peer, run), partial(self._mark_ready, run)):
            return False

        lane.data = self.spool.map(parcel.body.blob)
        lane.parcel = parcel
        is_resumed = lane.partial_seq == parcel.seq and lane.offset < parcel.body.size
        if not is_resumed:
            lane.partial_seq = parcel.seq
            lane.offset = 0
        return True

    def _next_piece(self, run: str, lane: _Outgoing, parcel: Parcel) -> bytes:
        """Return the next piece of the large body in flight."""
        assert lane.data is not None
        start = lane.offset
        end = min(lane.offset + packets.PIECE_BYTES, parcel.body.size)
        with memoryview(lane.data) as data, data[start:end] as part:
            packet = packets.piece(run, parcel.seq, start, part)

        # Sent pages are not read again, but would count as this process's memory for as long as the file is mapped.
        page_start = start - start % mmap.PAGESIZE
        release_pages(lane.data, page_start, end - page_start)
        lane.offset = end
        if end == parcel.body.size:
            self._finish_send(run, lane)

        return packet

    def _finish_send(self, run: str, lane: _Outgoing) -> None:
        """End the transfer of a lane's large body, complete or not, and free its send slot."""
        assert lane.parcel is not None
        lane.sent = lane.parcel.seq
        lane.parcel = None
        lane.data = None
        self.send_slots.leave((self.peer, run))

    # Receiving

    async def _read_loop(self, read: Read) -> str:
        """Handle the peer's packets until the stream ends. Return the reason of its Farewell, or "" without one."""
        while True:
            packet = await read()
            if packet is None:
                return ""

            self._signs_of_life += 1
            if len(self._messages) > _MAX_QUEUED_MESSAGES:
                raise LinkError(f"{self.peer} is not reading its replies; closing the stream")

            if packets.is_piece(packet):
                completed = self._on_piece(packets.read_piece(packet))
                if completed is not None:
                    parcel, sending = completed
                    await self.spool.share(parcel.body.blob)  # before it counts as received
                    # Check again: a parcel that was admitted when its transfer began may be rejected by now.
                    self._on_complete(parcel, sending)
                continue

            message = decode(packet, packets.LINK, packets.MAX_PACKET)
            if isinstance(message, Batch):
                for ack in message.received:
                    self._on_ack(ack.run, ack.seq)
                for header in message.parcels:
                    self._on_header(header)
            elif isinstance(message, Sending):
                self._on_header(message)
            elif isinstance(message, Received):
                self._on_ack(message.run, message.seq)
            elif isinstance(message, Refused):
                is_new = self._on_ack(message.run, message.seq)
                if is_new:
                    self.ingress.refused(self.peer, message)
            elif isinstance(message, Probe):
                if message.answer:
                    self.probed.set()
                else:
                    self.send(Probe(message.nonce, answer=True))
            elif isinstance(message, Farewell):
                self.heard_farewell = True
                return message.reason
            else:
                raise LinkError(f"unexpected {type(message).__name__} from {self.peer} after the handshake")

    def _on_ack(self, run: str, seq: int) -> bool:
        """Record the peer's cumulative acknowledgement up to ``seq``, and return whether it is new."""
        # The peer may refuse a large body before it has all of it, so the parcel in flight counts as sent.
        lane = self._lanes.get(run)
        if lane is None:
            last = 0
        elif lane.parcel is None:
            last = lane.sent
        else:
            last = lane.parcel.seq

        if lane is None or seq > last:
            raise LinkError(f"invalid acknowledgement: {self.peer} acknowledged {seq}, but the last sent was {last}")

        if lane.parcel is not None and lane.parcel.seq <= seq:
            self._finish_send(run, lane)

        with self.database.lazily:  # if this is lost, the next handshake repeats it
            return self.mailbox.acknowledge(self.peer, run, seq)

    def _on_header(self, sending: Sending) -> None:
        """Deliver a parcel whose body is inline, or prepare to receive its large body."""
        body = Body(sending.kind, sending.size, sending.inline)
        parcel = Parcel(sending.run, sending.seq, sending.sender, sending.receiver, sending.sealed, body)
        if sending.inline is not None:
            if len(sending.inline) != sending.size:
                raise MalformedMessage(
                    f"body size mismatch: header says {sending.size} bytes, got {len(sending.inline)}"
                )
            self._on_complete(parcel, sending)
        else:
            self._on_large_header(parcel, sending)

    def _on_complete(self, parcel: Parcel, sending: Sending) -> None:
        """Check and deliver a parcel whose whole body has arrived."""
        refusal = self._check_header(sending)

        # A run's parcel can be committed with its reply, unless it is so large that its sender should free the file soon.
        is_urgent = sending.run == _CONTROL_LANE or sending.size > packets.PIECE_BYTES
        with contextlib.nullcontext() if is_urgent else self.database.lazily:
            self._deliver(parcel, refusal)

    def _on_large_header(self, parcel: Parcel, sending: Sending) -> None:
        """Begin, resume or reject the transfer of a large body, whose pieces follow."""
        if sending.size < 1 or sending.run == _CONTROL_LANE:
            raise MalformedMessage("invalid large body: it is empty, or on the control lane")

        refusal = self._check_header(sending)
        previous = self._incoming.get(sending.run)
        if previous is not None:
            is_resumed = previous.parcel == parcel and previous.offset == sending.offset and previous.draft is not None
            if is_resumed and refusal is None:
                return  # the transfer resumes at this offset
            self._abandon(sending.run)

        if refusal is not None:
            # The entries of rejected bodies are limited too, so the oldest gives way.
            rejected_runs = self._list_rejected_runs()
            if len(rejected_runs) >= _MAX_PARTIAL_BODIES:
                del self._incoming[rejected_runs[0]]
            self._reject_large_body(parcel, sending, refusal)
            return

        if sending.offset:
            raise LinkError(f"{self.peer} resumed an unknown transfer at offset {sending.offset}")

        try:
            self.mailbox.require_room(self.peer, sending.size, self.room, self.whole)
        except LinkError:
            cause = self._explain_lasting_lack_of_room(sending)
            if not cause:
                raise  # This closes the stream, and the peer sends the body again on the next one.

            self._awaiting_room.pop(sending.run)
            self._reject_large_body(parcel, sending, OversizedMessage(cause))
            self.ingress.fail_for_space(sending.run, cause)
            return

        self._awaiting_room.pop(sending.run, None)
        in_flight = sum(transfer.draft is not None for transfer in self._incoming.values())
        if in_flight >= _MAX_PARTIAL_BODIES:
            raise LinkError(f"{self.peer} has more than {_MAX_PARTIAL_BODIES} large bodies in flight")

        self._incoming[sending.run] = _Incoming(parcel, sending, self.spool.draft(sending.size))
        self._update_incoming_bytes()

    def _explain_lasting_lack_of_room(self, sending: Sending) -> str:
        """Return why a body that the spool has just turned away will never fit; empty if a retry may succeed."""
        now = time.monotonic()
        waited = now - self._awaiting_room.setdefault(sending.run, now)
        message = f"a message of {format_size(sending.size)}"
        limit = f"[limits] spool of {format_size(self.room)}"

        if sending.size > self.room:
            return f"{message} exceeds {limit}"

        fits_alone = self.mailbox.fits_beside_journal(self.peer, sending.run, sending.size, self.room, self.whole)
        if not fits_alone and waited >= CHECKPOINT_PATIENCE:
            return f"{message} does not fit into {limit} beside the other messages of its round"
        if waited >= ROOM_PATIENCE:
            return f"{message} has waited for an hour, because other messages fill {limit}"
        return ""

    def _reject_large_body(self, parcel: Parcel, sending: Sending, refusal: Refusal) -> None:
        """Refuse a large body, and arrange for :meth:`_on_piece` to discard its pieces that are still in flight."""
        self._incoming[parcel.run] = _Incoming(parcel, sending, draft=None)
        self._deliver(parcel, refusal)

    def _list_rejected_runs(self) -> list[str]:
        """Return the runs whose incoming large body was rejected, in the order of their entries."""
        return [run for run, transfer in self._incoming.items() if transfer.draft is None]

    def _on_piece(self, piece: Piece) -> tuple[Parcel, Sending] | None:
        """Append a piece to the body being received; once it is complete, return the parcel and its header."""
        run = piece.run
        transfer = self._incoming.get(run)
        if transfer is None or transfer.parcel.seq != piece.seq:
            raise LinkError(f"{self.peer} sent a piece of a body without its header")
        if transfer.draft is None:
            return None

        parcel = transfer.parcel
        end = piece.offset + len(piece.data)
        if piece.offset != transfer.offset or end > parcel.body.size:
            raise LinkError(f"piece offset mismatch: {self.peer} sent {piece.offset}, expected {transfer.offset}")

        transfer.draft.write(piece.data)
        transfer.offset = end
        if end < parcel.body.size:
            return None

        del self._incoming[run]
        self._update_incoming_bytes()
        body = Body(parcel.body.tag, parcel.body.size, None, transfer.draft.finish())
        completed = Parcel(parcel.run, parcel.seq, parcel.sender, parcel.receiver, parcel.sealed, body)

        return completed, transfer.sending

    def _check_header(self, sending: Sending) -> Refusal | None:
        """Check a parcel's header, and return the rejection, if any, for :meth:`_deliver` to send."""
        try:
            if sending.size > self.largest:
                raise OversizedMessage(f"message too large: {sending.size} bytes, limit {self.largest}")
            self.ingress.admit(self.peer, sending)
        except (MessageError, TrustError) as error:
            return error
        return None

    def _deliver(self, parcel: Parcel, refusal: Refusal | None) -> None:
        """Deliver a parcel unless it is rejected, and reply to the peer once the outcome is durable."""
        self.mailbox.pin(parcel.body.blob)
        # No state is stored for a lane that the peer made up.
        is_made_up_lane = refusal is not None and not self.mailbox.has_lane(self.peer, parcel.run)
        if not is_made_up_lane:
            is_new = self.mailbox.accept(self.peer, parcel.run, parcel.seq)  # This also advances the lane.
            if not is_new:
                refusal = None  # It is a duplicate, which was accepted or refused when it first arrived.
                self.database.expedite()
            elif refusal is None:
                try:
                    with self.mailbox.brought_by(self.peer):
                        self.ingress.take(self.peer, parcel)
                except (MessageError, TrustError) as error:
                    refusal = error

        self.mailbox.unpin(parcel.body.blob)  # the application holds the file by now, if it needs it
        if refusal is None:
            self.database.after_commit(lambda: self._queue_ack(parcel.run, parcel.seq))
        else:
            answer = Refused(parcel.run, parcel.seq, packets.sentence(str(refusal)))
            self.database.after_commit(lambda: self.send(answer))
            self.database.expedite()

    def _queue_ack(self, run: str, seq: int) -> None:
        """Queue a lane's acknowledgement. It is cumulative, so it replaces one that was not sent yet."""
        self._pending_acks[run] = seq
        self._wake.set()

    def _abandon(self, run: str) -> None:
        """Give up the large body that is being received on a lane, and delete its draft."""
        transfer = self._incoming.pop(run)
        self._update_incoming_bytes()
        if transfer.draft is not None:
            with contextlib.suppress(Exception):
                transfer.draft.abandon()

    def _update_incoming_bytes(self) -> None:
        """Tell the mailbox how much spool space this peer's unfinished bodies will take."""
        sizes = [transfer.parcel.body.size for transfer in self._incoming.values() if transfer.draft is not None]
        self.mailbox.incoming[self.peer] = sum(sizes)


def _make_header(parcel: Parcel, lane: _Outgoing) -> Sending:
    return Sending(
        run=parcel.run,
        seq=parcel.seq,
        sender=parcel.sender,
        receiver=parcel.receiver,
        sealed=parcel.sealed,
        kind=parcel.body.tag,
        size=parcel.body.size,
        inline=parcel.body.inline,
        offset=lane.offset if parcel.body.inline is None else 0,
    )
