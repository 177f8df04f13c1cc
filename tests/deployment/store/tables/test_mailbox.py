"""The mailbox delivers each message exactly once and in order, and deletes blobs when their last reference goes."""

from __future__ import annotations

import random
import shutil
import tempfile
from collections import defaultdict
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.deployment.store import Mailbox
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import Unavailable
from tests.deployment.store.tables.mailboxes import Machine

pytestmark = pytest.mark.usefixtures("engine")

RUNS = ("", "00000000000000aa", "00000000000000bb")


class LossyLink:
    """Machine A sends to B over an unreliable stream; B stores each accepted message in the same transaction."""

    def __init__(self, folder: Path) -> None:
        self.a, self.b = Machine(folder / "a"), Machine(folder / "b")
        self.put: dict[str, list[int]] = defaultdict(list)
        self.waiting: dict[str, list[int]] = defaultdict(list)
        self.next: dict[str, int] = {}
        self.wire: list[tuple[str, int, str]] = []
        self.acks: list[tuple[str, int]] = []
        self.count = 0
        self.reconnect()

    def reconnect(self) -> None:
        self.b.database.commit()
        self.wire, self.acks = [], []
        received = self.b.mailbox.lanes("a", 10)
        for run, seq in received.items():
            self.a.mailbox.acknowledge("b", run, seq)
        self.next = {run: received.get(run, 0) for run in RUNS}

    def do_put(self, run: str, large: bool) -> None:
        self.count += 1
        self.a.mailbox.put("b", run, "x", "y", self.a.body(self.count, large))
        self.waiting[run].append(self.count)

    def commit(self) -> None:
        self.a.database.commit()
        for run, numbers in self.waiting.items():
            self.put[run] += numbers
        self.waiting.clear()

    def send(self, run: str) -> None:
        self.commit()
        parcel = self.a.mailbox.next("b", run, self.next[run])
        if parcel is None:
            return
        self.next[run] = parcel.seq
        body = parcel.body
        text = body.inline if body.inline is not None else bytes(self.a.spool.map(body.blob))
        self.wire.append((run, parcel.seq, text.decode()))

    def receive(self, twice: bool) -> None:
        if not self.wire:
            return
        run, seq, text = self.wire.pop(0)
        for _ in range(1 + twice):
            if self.b.mailbox.accept("a", run, seq):
                self.b.database.write(
                    "INSERT INTO deliveries (run, party, sender, tag, size, blob) VALUES (?, 'y', 'x', ?, 0, '')",
                    run,
                    text,
                )
            self.b.database.after_commit(lambda: self.acks.append((run, seq)))

    def acknowledge(self) -> None:
        self.b.database.commit()
        while self.acks:
            self.a.mailbox.acknowledge("b", *self.acks.pop(0))

    def taken(self) -> dict[str, list[int]]:
        messages: dict[str, list[int]] = defaultdict(list)
        for run, text in self.b.database.read("SELECT run, tag FROM deliveries ORDER BY number"):
            messages[run].append(int(text))
        return messages


ACTIONS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.sampled_from(RUNS), st.booleans()),
        st.tuples(st.just("send"), st.sampled_from(RUNS)),
        st.tuples(st.just("receive"), st.booleans()),
        st.tuples(st.sampled_from(("acknowledge", "reconnect", "commit", "crash a", "crash b"))),
    ),
    max_size=60,
)


@pytest.mark.slow
@given(ACTIONS)
def test_delivery_is_exactly_once_and_ordered_under_faults(actions: list[tuple[str, ...]]) -> None:
    folder = Path(tempfile.mkdtemp())
    try:
        world = LossyLink(folder)
        for action, *arguments in actions:
            if action == "put":
                world.do_put(arguments[0], bool(arguments[1]))
            elif action == "send":
                world.send(arguments[0])
            elif action == "receive":
                world.receive(bool(arguments[0]))
            elif action == "crash a":
                world.a.crash()
                world.waiting.clear()  # what was not committed was never accepted
                world.reconnect()
            elif action == "crash b":
                world.b.crash()
                world.reconnect()
            else:
                getattr(world, action)()
            for run, numbers in world.taken().items():
                assert numbers == world.put[run][: len(numbers)]
        world.commit()
        world.reconnect()
        for run in RUNS:
            for _ in world.put[run]:
                world.send(run)
                world.receive(twice=True)
        world.acknowledge()
        assert {run: numbers for run, numbers in world.taken().items() if numbers} == {
            run: numbers for run, numbers in world.put.items() if numbers
        }
        world.a.database.commit()
        assert list(world.a.mailbox.waiting("b")) == []
        assert world.a.database.read("SELECT * FROM blobs") == []
        world.a.crash()  # the startup sweep deletes the files of uncommitted puts
        assert world.a.files() == set()
        for machine in (world.a, world.b):
            machine.database.close()
    finally:
        shutil.rmtree(folder)


@given(
    st.lists(st.sampled_from(("put b", "put c", "put other", "ack b", "ack c", "drop", "drop b", "crash")), max_size=25)
)
def test_shared_blob_is_deleted_with_last_reference(actions: list[str]) -> None:
    folder = Path(tempfile.mkdtemp())
    try:
        machine = Machine(folder / "a")
        body = machine.body(1, large=True)
        machine.mailbox.put("z", RUNS[2], "x", "y", body)  # holds a reference until the end
        machine.database.commit()
        for action in actions:
            if action.startswith("put"):
                peer = action.removeprefix("put ")
                machine.mailbox.put(peer, RUNS[1], "x", "y", body if peer != "other" else machine.body(2, large=True))
            elif action.startswith("ack"):
                peer = action.removeprefix("ack ")
                parcel = machine.mailbox.next(peer, RUNS[1], 0)
                if parcel is not None:
                    machine.mailbox.acknowledge(peer, RUNS[1], parcel.seq)
            elif action == "crash":
                machine.crash()
            else:
                machine.mailbox.drop(RUNS[1], "b" if action == "drop b" else None)
            machine.database.commit()
            ((refs,),) = machine.database.read("SELECT refs FROM blobs WHERE name = ?", body.blob)
            ((rows,),) = machine.database.read("SELECT count(*) FROM outbox WHERE blob = ?", body.blob)
            assert refs == rows
            needed = {blob for (blob,) in machine.database.read("SELECT DISTINCT blob FROM outbox WHERE blob != ''")}
            assert machine.files() == needed
        machine.mailbox.drop(RUNS[1])
        machine.mailbox.acknowledge("z", RUNS[2], 1)
        machine.database.commit()
        assert machine.files() == set()
        machine.database.close()
    finally:
        shutil.rmtree(folder)


def apply_change(mailbox: Mailbox, action: str, peer: str, run: str) -> object:
    """Change a lane in one of the ways that a mailbox offers, and return the answer."""
    sent = mailbox.sent(peer, run)
    received = mailbox.lanes(peer, 10).get(run, 0) if action in ("accept", "repeat") else 0
    changes = {
        "put": lambda: mailbox.put(peer, run, "x", "y", Body("t", 1, b"%d" % (sent % 2))),
        "put large": lambda: mailbox.put(peer, run, "x", "y", Body("t", 70_000, bytes(70_000)), sealed=True),
        "acknowledge": lambda: mailbox.acknowledge(peer, run, sent),
        "acknowledge some": lambda: mailbox.acknowledge(peer, run, sent - 1),
        "accept": lambda: mailbox.accept(peer, run, received + 2),
        "repeat": lambda: mailbox.accept(peer, run, received),
        "discard": lambda: mailbox.discard(peer, run, [sent]),
        "withdraw": lambda: mailbox.withdraw(peer, ["t"], lambda frame: frame == b"1"),
        "drop": lambda: mailbox.drop(run, peer),
        "end": lambda: mailbox.end_run(run),
        "reset": lambda: mailbox.reset(peer, keep=[run]),
    }
    return changes[action]()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_cached_lanes_equal_the_stored_ones(tmp_path: Path, seed: int) -> None:
    """The reference commits each change and is then opened again, so that it keeps nothing in memory."""
    frequent = ["put"] * 8 + ["acknowledge"] * 4
    rare = ["put large", "acknowledge some", "accept", "repeat", "discard", "withdraw", "drop", "end", "reset"]
    lanes = [(peer, run) for peer in "bc" for run in RUNS[:2]]
    generator = random.Random(seed)
    cached = Machine(tmp_path / "cached")
    reference = Machine(tmp_path / "reference")

    for _ in range(400):
        change = (generator.choice(frequent + rare), *generator.choice(lanes))
        assert apply_change(cached.mailbox, *change) == apply_change(reference.mailbox, *change)

        reference.database.commit()
        reference.mailbox = Mailbox(reference.database, reference.spool)
        for lane in lanes:
            assert cached.mailbox.sent(*lane) == reference.mailbox.sent(*lane)
            assert cached.mailbox.has_lane(*lane) == reference.mailbox.has_lane(*lane)
            assert cached.mailbox.list_next(*lane, 1, 3) == reference.mailbox.list_next(*lane, 1, 3)

    cached.database.commit()
    cached.crash()
    for query in ("SELECT peer, run, sent, received FROM lanes", "SELECT peer, run, seq FROM outbox"):
        assert sorted(cached.database.read(query)) == sorted(reference.database.read(query))
    cached.database.close()
    reference.database.close()


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path / "m")


def test_blob_is_deleted_only_after_commit(machine: Machine) -> None:
    body = machine.body(1, large=True)
    machine.mailbox.put("b", RUNS[1], "x", "y", body)
    machine.database.commit()
    machine.mailbox.acknowledge("b", RUNS[1], 1)
    assert machine.files() == {body.blob}
    machine.crash()  # the acknowledgement was lost, so the parcel goes out again: its file must be there
    parcel = machine.mailbox.next("b", RUNS[1], 0)
    assert parcel is not None
    assert bytes(machine.spool.map(parcel.body.blob)) == b"1"
    machine.database.close()


def test_pinned_blob_stays_until_unpinned(machine: Machine) -> None:
    body = machine.body(1, large=True)
    machine.mailbox.pin(body.blob)
    machine.mailbox.hold(body)
    machine.mailbox.release(body.blob)
    machine.database.commit()
    assert machine.files() == {body.blob}
    machine.mailbox.unpin(body.blob)
    assert machine.files() == set()
    machine.database.close()


def test_listener_is_notified_only_after_commit(machine: Machine) -> None:
    notified: list[str] = []
    machine.mailbox.listen("b", notified.append)
    machine.mailbox.put("b", RUNS[1], "x", "y", Body("t", 1, b"1"))
    machine.mailbox.put("c", RUNS[1], "x", "y", Body("t", 1, b"1"))
    assert notified == []
    machine.database.commit()
    assert notified == [RUNS[1]]
    machine.mailbox.listen("b", None)
    machine.mailbox.put("b", RUNS[2], "x", "y", Body("t", 1, b"1"))
    machine.database.commit()
    assert notified == [RUNS[1]]
    machine.database.close()


def test_sequence_numbers_are_not_reused_after_drop(machine: Machine) -> None:
    for _ in range(3):
        machine.mailbox.put("b", RUNS[1], "x", "y", Body("t", 1, b"1"))
    machine.mailbox.drop(RUNS[1])
    machine.mailbox.put("b", RUNS[1], "x", "y", Body("t", 1, b"2"))
    parcel = machine.mailbox.next("b", RUNS[1], 0)
    assert parcel is not None
    assert parcel.seq == 4
    machine.database.close()


def test_drop_spares_other_runs_and_peers(machine: Machine) -> None:
    for peer in ("b", "c"):
        for run in RUNS:
            machine.mailbox.put(peer, run, "x", "y", Body("t", 1, b"1"))
    machine.mailbox.drop(RUNS[1], "b")
    assert set(machine.mailbox.waiting("b")) == {RUNS[0], RUNS[2]}
    assert set(machine.mailbox.waiting("c")) == set(RUNS)
    machine.mailbox.drop(RUNS[1])
    assert set(machine.mailbox.waiting("c")) == {RUNS[0], RUNS[2]}
    machine.database.close()


def test_envelope_counters_are_per_pair_and_durable(machine: Machine) -> None:
    assert [machine.mailbox.next_number("r/1", "x", "y") for _ in range(3)] == [1, 2, 3]
    assert machine.mailbox.next_number("r/1", "y", "x") == 1
    assert machine.mailbox.next_number("r/2", "x", "y") == 1
    machine.database.commit()
    machine.mailbox.next_number("r/1", "x", "y")
    machine.crash()
    assert machine.mailbox.last_number("r/1", "x", "y") == 3
    assert machine.mailbox.last_number("r/1", "x", "z") == 0
    machine.database.close()


def test_sweep_deletes_only_unreferenced_blobs(machine: Machine) -> None:
    needed, stray = machine.body(1, large=True), machine.body(2, large=True)
    half = machine.spool.draft(10)
    half.write(b"half")
    machine.mailbox.put("b", RUNS[1], "x", "y", needed)
    machine.database.commit()
    with machine.database.transaction():
        machine.mailbox.sweep()
    assert machine.files() == {needed.blob}
    assert stray.blob not in {path.name for path in machine.spool.folder.iterdir()}
    half._close()
    machine.database.close()


def test_lane_listing_always_includes_control_lane(machine: Machine) -> None:
    machine.mailbox.accept("b", "", 5)
    for number in range(30):
        machine.mailbox.accept("b", f"{number:016x}", 1)
    lanes = machine.mailbox.lanes("b", 10)
    assert len(lanes) == 10
    assert lanes[""] == 5
    assert f"{29:016x}" in lanes
    machine.database.close()


def test_fenced_hub_sweeps_nothing(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    accepted = machine.body(1, large=True)

    def replaced() -> None:
        raise Unavailable("another hub has taken over")

    monkeypatch.setattr(machine.database.engine, "commit", replaced)
    with pytest.raises(Unavailable), machine.database.transaction():
        machine.mailbox.sweep()
    assert machine.files() == {accepted.blob}
    machine.database.close()
