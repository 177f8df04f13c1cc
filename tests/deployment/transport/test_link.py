"""Reliable delivery between two machines, over an in-memory pipe that breaks at seeded random points."""

from __future__ import annotations

import asyncio
import contextlib
import random
import tracemalloc
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from hansa.core.message import Message, decode, encode
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Mailbox, Parcel
from hansa.deployment.transport import link
from hansa.deployment.transport.link import Link
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import Batch, Farewell, Lane, Probe, Received, Refused, Sending
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import HansaError, LinkError, MalformedMessage, MessageRefused
from tests.deployment.federation import drive
from tests.deployment.store import databases
from tests.deployment.store.databases import open_sqlite

A, B = "00000000000000aa", "00000000000000bb"


class Endpoint:
    """One machine and its link. It acts as its own ingress."""

    def __init__(self, folder: Path, name: str, peer: str, largest: int = 1 << 40) -> None:
        self.name = name
        self.database = open_sqlite(folder / f"{name}.db")
        self.spool = Spool(folder / name)
        self.mailbox = Mailbox(self.database, self.spool)
        self.peer = peer
        self.link = Link(peer, self.database, self.mailbox, self.spool, self, largest, 1 << 40)
        self.sent: dict[str, list[bytes]] = defaultdict(list)
        self.taken: dict[str, list[bytes]] = defaultdict(list)
        self.order: list[tuple[str, int]] = []
        self.refusals: list[Refused] = []
        self.rejection = ""
        self.keep = True

    def admit(self, peer: str, sending: Sending) -> None:
        assert peer == self.peer
        if self.rejection:
            raise MessageRefused(self.rejection)

    def take(self, peer: str, parcel: Parcel) -> None:
        body = parcel.body
        if self.keep:
            content = body.inline if body.inline is not None else bytes(self.spool.map(body.blob))
            assert len(content) == body.size
            self.taken[parcel.run].append(content)
        self.order.append((parcel.run, parcel.seq))

    def refused(self, peer: str, refused: Refused) -> None:
        self.refusals.append(refused)

    def put(self, run: str, content: bytes, large: bool) -> None:
        body = Body("t", len(content), None if large else content, self.spool.write([content]) if large else "")
        self.mailbox.put(self.peer, run, "x", "y", body)
        self.sent[run].append(content)

    def close(self) -> None:
        self.database.close()


class Pipe:
    """A duplex pipe that breaks after ``cut_after`` packets. Writers block while ``capacity`` packets are in flight."""

    def __init__(self, rng: random.Random, cut_after: int | None, capacity: int = 4) -> None:
        self.rng = rng
        self.packets_left = cut_after
        self.cut = asyncio.Event()
        self.queues: tuple[asyncio.Queue[bytes], asyncio.Queue[bytes]] = (
            asyncio.Queue(capacity),
            asyncio.Queue(capacity),
        )
        self.seen: list[tuple[int, bytes]] = []
        self.arrived = [0, 0]

    async def write(self, direction: int, packet: bytes) -> None:
        for _ in range(self.rng.randrange(3)):
            await asyncio.sleep(0)
        if self.packets_left is not None:
            self.packets_left -= 1
            if self.packets_left < 0:
                self.cut.set()
        if self.cut.is_set():
            raise LinkError("cut")
        self.seen.append((direction, packet))
        await self.queues[direction].put(packet)

    async def read(self, direction: int) -> bytes | None:
        for _ in range(self.rng.randrange(3)):
            await asyncio.sleep(0)
        get, cut = asyncio.ensure_future(self.queues[direction].get()), asyncio.ensure_future(self.cut.wait())
        try:
            await asyncio.wait([get, cut], return_when=asyncio.FIRST_COMPLETED)
            if self.cut.is_set():
                return None
            self.arrived[direction] += piece_bytes([get.result()])
            return get.result()
        finally:
            get.cancel()
            cut.cancel()

    @property
    def sent(self) -> int:
        """The number of body bytes sent in pieces."""
        return piece_bytes([packet for _, packet in self.seen])


def piece_bytes(packets_: list[bytes]) -> int:
    """Return the total payload size of the pieces among these packets."""
    return sum(len(packets.read_piece(packet).data) for packet in packets_ if packets.is_piece(packet))


async def connect(left: Endpoint, right: Endpoint, pipe: Pipe) -> None:
    """Run one stream until the pipe breaks, or both ends have nothing unacknowledged."""
    ours, theirs = left.link.lanes(), right.link.lanes()

    async def end(link: Link, direction: int, lanes: list[Lane]) -> None:
        with contextlib.suppress(LinkError):
            await link.serve(lambda: pipe.read(1 - direction), lambda packet: pipe.write(direction, packet), lanes)
        pipe.cut.set()

    async def close_when_idle() -> None:
        while not pipe.cut.is_set():
            await asyncio.sleep(0)
            for machine in (left, right):
                machine.database.commit()
            if not any(list(machine.mailbox.waiting(machine.peer)) for machine in (left, right)):
                pipe.cut.set()

    async with asyncio.timeout(20):
        await asyncio.gather(end(left.link, 0, theirs), end(right.link, 1, ours), close_when_idle())


@pytest.fixture
def ends(tmp_path: Path) -> Iterator[tuple[Endpoint, Endpoint]]:
    left, right = Endpoint(tmp_path, "left", "right"), Endpoint(tmp_path, "right", "left")
    yield left, right
    left.close()
    right.close()


@pytest.mark.parametrize("seed", range(4))
def test_exactly_once_in_order_across_disconnects(
    seed: int, ends: tuple[Endpoint, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packets, "PIECE_BYTES", 100)
    rng = random.Random(seed)
    left, right = ends

    async def scenario() -> None:
        cuts, sent, arrived, sizes = 0, 0, 0, 0
        for _ in range(25):
            for _ in range(rng.randrange(4)):
                machine, run = rng.choice(ends), rng.choice(("", A, B))
                content = rng.randbytes(rng.randrange(1, 2000))
                large = bool(run) and rng.random() < 0.6
                sizes += len(content) if large else 0
                machine.put(run, content, large)
            pipe = Pipe(rng, rng.randrange(30))
            await connect(left, right, pipe)
            cuts += 1
            sent, arrived = sent + pipe.sent, arrived + sum(pipe.arrived)
        pipe = Pipe(rng, None)
        await connect(left, right, pipe)
        sent, arrived = sent + pipe.sent, arrived + sum(pipe.arrived)
        assert cuts == 25
        assert sent > arrived
        # Nothing that arrived is sent again.
        assert arrived == sizes

    drive(scenario())
    for ours, theirs in (ends, ends[::-1]):
        assert {run: item for run, item in theirs.taken.items() if item} == {
            run: item for run, item in ours.sent.items() if item
        }
        for run in (A, B, ""):
            numbers = [seq for item, seq in theirs.order if item == run]
            assert numbers == sorted(set(numbers))
        assert list(ours.mailbox.waiting(ours.peer)) == []
        assert list(ours.spool.folder.iterdir()) == []
        assert not ours.refusals


def test_interrupted_body_resumes_at_last_piece(
    ends: tuple[Endpoint, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packets, "PIECE_BYTES", 1000)
    left, right = ends

    async def scenario() -> None:
        content = random.Random(1).randbytes(100_000)
        left.put(A, content, large=True)
        first, second = Pipe(random.Random(0), 61), Pipe(random.Random(0), None)
        await connect(left, right, first)
        assert not right.taken
        await connect(left, right, second)
        assert right.taken[A] == [content]
        assert first.arrived[0] >= 50_000
        assert second.sent == 100_000 - first.arrived[0]

    drive(scenario())


def list_headers(packet: bytes) -> list[Sending]:
    message = decode(packet, (Sending, Batch), packets.MAX_PACKET)
    return message.parcels if isinstance(message, Batch) else [message]


def test_batches_stay_within_the_limits(ends: tuple[Endpoint, Endpoint]) -> None:
    left, right = ends

    async def scenario() -> None:
        for size in (*[1] * 40, *[1 << 16] * 5, 3 << 20, 3 << 20, 1):
            left.put("", bytes(size), large=False)
        pipe = Pipe(random.Random(0), None)
        await connect(left, right, pipe)
        counts = [len(list_headers(packet)) for direction, packet in pipe.seen if direction == 0]
        assert counts == [16, 16, 11, 2, 1, 1, 1]
        assert any(Batch.tag.encode() in packet for _, packet in pipe.seen)

    drive(scenario())
    assert right.taken[""] == left.sent[""]


def test_small_parcel_is_acknowledged_after_its_commit_and_with_the_reply(
    ends: tuple[Endpoint, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hansa.deployment.store.database.MAX_COMMIT_DELAY", 3600.0)
    _, right = ends

    async def scenario() -> None:
        inbox, outbox = asyncio.Queue[bytes | None](), asyncio.Queue[bytes]()
        serving = asyncio.ensure_future(right.link.serve(inbox.get, outbox.put, []))
        inbox.put_nowait(encode(Sending(A, 1, "x", "y", False, "t", 4, b"task")))
        for _ in range(20):
            await asyncio.sleep(0)
        assert right.taken[A] == [b"task"] and outbox.empty()
        right.put(A, b"reply", large=False)
        reply = Sending(A, 1, "x", "y", False, "t", 5, b"reply")
        assert decode(await outbox.get(), Batch) == Batch([Received(A, 1)], [reply])
        assert databases.read_committed(right.database, "SELECT sent, received FROM lanes") == [(1, 1)]
        inbox.put_nowait(None)
        await serving

    drive(scenario())


def test_control_first_and_no_head_of_line_blocking(
    ends: tuple[Endpoint, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packets, "PIECE_BYTES", 1 << 10)
    left, right = ends

    async def scenario() -> None:
        left.put(A, bytes(50 << 10), large=True)
        for number in range(3):
            left.put(B, b"%d" % number, large=False)
        for number in range(3):
            left.put("", b"%d" % number, large=False)
        pipe = Pipe(random.Random(0), None)
        await connect(left, right, pipe)
        runs = []
        for packet in (packet for direction, packet in pipe.seen if direction == 0):
            runs += ["piece"] if packets.is_piece(packet) else [header.run for header in list_headers(packet)]
        assert runs[:3] == ["", "", ""]
        # Round-robin: no lane sends twice while another is waiting.
        assert sorted(runs[3:5]) == sorted([A, B])
        assert runs[3:].index(B) <= 1
        last = len(runs) - 1 - runs[::-1].index(B)
        assert runs[:last].count("piece") <= 3
        assert runs.count("piece") == 50

    drive(scenario())


def test_large_bodies_share_stream_fairly(ends: tuple[Endpoint, Endpoint], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packets, "PIECE_BYTES", 1 << 10)
    left, right = ends

    async def scenario() -> None:
        left.put(A, bytes(40 << 10), large=True)
        left.put(B, bytes(40 << 10), large=True)
        pipe = Pipe(random.Random(0), None)
        await connect(left, right, pipe)
        runs = [packets.read_piece(packet).run for _, packet in pipe.seen if packets.is_piece(packet)]
        for length in range(1, 81):
            assert abs(runs[:length].count(A) - runs[:length].count(B)) <= 1

    drive(scenario())


@pytest.mark.slow
def test_large_body_uses_bounded_memory(ends: tuple[Endpoint, Endpoint]) -> None:
    left, right = ends
    right.keep = False

    async def scenario() -> None:
        draft = left.spool.draft()
        for _ in range(200):
            draft.write(bytes(1 << 20))
        left.mailbox.put("right", A, "x", "y", Body("t", 200 << 20, None, draft.finish()))
        pipe = Pipe(random.Random(0), None, capacity=2)
        pipe.seen = DiscardingList()
        tracemalloc.start()
        await connect(left, right, pipe)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert right.order == [(A, 1)]
        assert peak < 12 << 20

    drive(scenario())


class DiscardingList(list[tuple[int, bytes]]):
    """A list that discards what is appended."""

    def append(self, item: tuple[int, bytes], /) -> None:
        pass


def test_rejection_stops_transfer(ends: tuple[Endpoint, Endpoint], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packets, "PIECE_BYTES", 100)
    left, right = ends

    async def scenario() -> None:
        right.rejection = "not for you"
        right.mailbox.accept("left", A, 0)
        right.mailbox.put("left", A, "x", "y", Body("t", 1, b"1"))  # so that the lane is known here
        left.put(A, bytes(100_000), large=True)
        left.put(A, b"small", large=False)
        pipe = Pipe(random.Random(0), None)
        await connect(left, right, pipe)
        assert [(refused.seq, refused.reason) for refused in left.refusals] == [(1, "not for you"), (2, "not for you")]
        assert pipe.sent < 5000
        right.rejection = ""
        left.put(A, b"welcome", large=False)
        await connect(left, right, Pipe(random.Random(0), None))
        assert right.taken[A] == [b"welcome"]
        assert list(left.mailbox.waiting("right")) == []

    drive(scenario())


def test_oversized_body_is_rejected_before_storing(tmp_path: Path) -> None:
    left, right = Endpoint(tmp_path, "left", "right"), Endpoint(tmp_path, "right", "left", largest=1000)

    async def scenario() -> None:
        left.put(A, bytes(1001), large=True)
        left.put(A, bytes(1001), large=False)
        left.put(A, bytes(1000), large=False)
        await connect(left, right, Pipe(random.Random(0), None))
        assert [len(content) for content in right.taken[A]] == [1000]
        assert {refused.reason for refused in left.refusals} == {"message too large: 1001 bytes, limit 1000"}
        assert list(right.spool.folder.iterdir()) == []

    drive(scenario())
    left.close()
    right.close()


def test_run_end_cancels_transfer_on_either_side(
    ends: tuple[Endpoint, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packets, "PIECE_BYTES", 100)
    left, right = ends

    async def scenario() -> None:
        for ending_side in (left, right):
            left.put(A, bytes(50_000), large=True)
            await connect(left, right, Pipe(random.Random(0), 100))
            if ending_side is left:
                left.mailbox.drop(A)
            ending_side.link.forget(A)
            left.put(A, b"after", large=False)
            left.put(A, b"large and after" * 100, large=True)
            await connect(left, right, Pipe(random.Random(0), None))
            assert right.taken.pop(A) == [b"after", b"large and after" * 100]
            assert list(left.mailbox.waiting("right")) == []
            assert [path.name for path in right.spool.folder.iterdir()] == []

    drive(scenario())


def test_cancelled_transfers_do_not_count_towards_limit(
    ends: tuple[Endpoint, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packets, "PIECE_BYTES", 100)
    monkeypatch.setattr(link, "_MAX_PARTIAL_BODIES", 8)
    left, right = ends

    async def scenario() -> None:
        for number in range(12):
            run = f"{number:016x}"
            left.put(run, bytes(5_000), large=True)
            await connect(left, right, Pipe(random.Random(0), 20))
            left.mailbox.drop(run)
            for machine in ends:
                machine.link.forget(run)
        left.put(A, bytes(5_000), large=True)
        await connect(left, right, Pipe(random.Random(0), None))
        assert [len(content) for content in right.taken[A]] == [5_000]

    drive(scenario())


def test_lane_positions_are_committed_before_handshake(ends: tuple[Endpoint, Endpoint]) -> None:
    _, right = ends
    right.mailbox.accept("left", A, 3)
    assert right.database._open
    assert right.link.lanes() == [Lane(A, 3)]
    assert not right.database._open


async def feed(end: Endpoint, *messages: Message | bytes) -> tuple[str, list[Message]]:
    """Feed packets to an endpoint and close the stream. Return the closing reason and the endpoint's replies."""
    answers: list[Message] = []
    script = [message if isinstance(message, bytes) else encode(message) for message in messages]

    async def read() -> bytes | None:
        for _ in range(5):
            await asyncio.sleep(0)
        return script.pop(0) if script else None

    async def write(packet: bytes) -> None:
        if not packets.is_piece(packet):
            answer = decode(packet, packets.LINK, packets.MAX_PACKET)
            answers.extend([*answer.received, *answer.parcels] if isinstance(answer, Batch) else [answer])

    return await end.link.serve(read, write, []), answers


BODY = Sending(A, 1, "x", "y", False, "t", 300, None)
VIOLATIONS: dict[str, list[Message | bytes]] = {
    "piece without header": [packets.piece(A, 1, 0, b"abc")],
    "a piece of another number": [BODY, packets.piece(A, 2, 0, b"abc")],
    "a piece of another run": [BODY, packets.piece(B, 1, 0, b"abc")],
    "a gap": [BODY, packets.piece(A, 1, 1, b"abc")],
    "a piece again": [BODY, packets.piece(A, 1, 0, b"abc"), packets.piece(A, 1, 0, b"abc")],
    "more bytes than announced": [BODY, packets.piece(A, 1, 0, bytes(301))],
    "resumes unknown transfer": [Sending(A, 1, "x", "y", False, "t", 300, None, 7)],
    "wrong inline size": [Sending(A, 1, "x", "y", False, "t", 300, b"abc")],
    "large control message": [Sending("", 1, "", "", False, "t", 300, None)],
    "empty large body": [Sending(A, 1, "x", "y", False, "t", 0, None)],
    "acknowledges unsent message": [Received(A, 1)],
    "rejects unsent message": [Refused(A, 1, "no")],
    "a second hello": [packets.Hello(1, 1, "1", "i", "e" * 32, "", [])],
    "noise": [b"\x00" * 40],
    "an empty packet": [b""],
    "piece without data": [packets.piece(A, 1, 0, b"")],
}


@pytest.mark.parametrize("name", sorted(VIOLATIONS))
def test_protocol_violation_closes_only_the_stream(name: str, ends: tuple[Endpoint, Endpoint]) -> None:
    left, right = ends

    async def scenario() -> None:
        with pytest.raises(HansaError):
            await feed(right, *VIOLATIONS[name])
        assert not right.taken
        left.put(A, b"small", large=False)
        left.put(A, b"large" * 100, large=True)
        await connect(left, right, Pipe(random.Random(0), None))
        assert right.taken[A] == [b"small", b"large" * 100]

    drive(scenario())


def test_too_many_concurrent_bodies_close_stream(ends: tuple[Endpoint, Endpoint]) -> None:
    _, right = ends
    messages = [Sending(f"{number:016x}", 1, "x", "y", False, "t", 300, None) for number in range(65)]
    with pytest.raises(LinkError, match="more than 64 large bodies"):
        drive(feed(right, *messages))


def test_position_beyond_last_sent_is_rejected(ends: tuple[Endpoint, Endpoint]) -> None:
    left, _ = ends
    left.put(A, b"1", large=False)
    left.database.commit()

    async def silent() -> bytes | None:
        return None

    async def write(_: bytes) -> None:
        return None

    with pytest.raises(LinkError, match="older copy of its home"):
        drive(left.link.serve(silent, write, [Lane(A, 2)]))
    assert list(left.mailbox.waiting("right")) == [A]


def test_probe_and_farewell(ends: tuple[Endpoint, Endpoint]) -> None:
    _, right = ends

    async def scenario() -> None:
        reason, answers = await feed(right, Probe(7), Probe(8), Farewell("closing for the night"))
        assert reason == "closing for the night"
        assert answers == [Probe(7, answer=True), Probe(8, answer=True)]
        assert not right.link.probed.is_set()
        await feed(right, Probe(9, answer=True))
        assert right.link.probed.is_set()

    drive(scenario())


def test_duplicate_is_acknowledged_but_not_redelivered(ends: tuple[Endpoint, Endpoint]) -> None:
    _, right = ends
    message = Sending(A, 1, "x", "y", False, "t", 3, b"abc")

    async def scenario() -> None:
        _, answers = await feed(right, message, message)
        assert answers == [Received(A, 1)]
        right.rejection = "the run has ended"
        _, answers = await feed(right, message, Sending(A, 2, "x", "y", False, "t", 3, b"def"))
        assert answers == [Received(A, 1), Refused(A, 2, "the run has ended")]
        assert right.taken[A] == [b"abc"]

    drive(scenario())


def test_size_mismatch_raises_malformed_message(ends: tuple[Endpoint, Endpoint]) -> None:
    _, right = ends
    with pytest.raises(MalformedMessage):
        drive(feed(right, Sending(A, 1, "x", "y", False, "t", 300, b"abc")))


def test_double_cancellation_releases_send_slots(ends: tuple[Endpoint, Endpoint]) -> None:
    """Send slots are shared by the whole machine, so a leaked slot is lost to all peers."""
    left, _ = ends

    async def scenario() -> None:
        for run in (1, 2):
            left.put(f"{run:016x}", bytes(3 << 20), large=True)
        writing = asyncio.Event()

        async def read() -> bytes | None:
            await asyncio.get_running_loop().create_future()
            return None

        async def write(_: bytes) -> None:
            writing.set()
            await asyncio.get_running_loop().create_future()

        serving = asyncio.ensure_future(left.link.serve(read, write, []))
        await writing.wait()
        serving.cancel()
        await asyncio.sleep(0)  # it is now waiting for its reader and writer tasks
        serving.cancel()
        await asyncio.wait([serving])
        send_slots = left.link.send_slots
        assert [send_slots.enter(other, lambda: None) for other in ("a", "b")] == [True, True]

    asyncio.run(scenario())
