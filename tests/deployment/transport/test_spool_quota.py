"""Per-peer spool quotas: a flooding peer is throttled, and cannot starve the others."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.message import encode
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Mailbox, Parcel
from hansa.deployment.transport import link as link_module
from hansa.deployment.transport.link import Link
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import Refused, Sending
from hansa.errors import LinkError
from tests.deployment.store.databases import open_sqlite

CAPACITY = 1000


class Hub:
    """A hub that relays every message to two offline receivers."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.numbers: dict[str, int] = {}
        self.failed: dict[str, str] = {}
        self.loop = asyncio.Runner()
        self.open()

    def open(self) -> None:
        self.database = open_sqlite(self.folder / "hub.db")
        self.spool = Spool(self.folder / "spool")
        self.mailbox = Mailbox(self.database, self.spool)
        self.links: dict[str, Link] = {}

    def admit(self, peer: str, sending: Sending) -> None:
        return

    def take(self, peer: str, parcel: Parcel) -> None:
        self.mailbox.put("away", parcel.run, parcel.sender, parcel.receiver, parcel.body)
        self.mailbox.put("away too", parcel.run, parcel.sender, parcel.receiver, parcel.body)

    def refused(self, peer: str, refused: Refused) -> None:
        raise AssertionError

    def fail_for_space(self, run: str, cause: str) -> None:
        self.failed[run] = cause

    def link(self, peer: str, whole: bool = False) -> Link:
        if peer not in self.links:
            self.links[peer] = Link(
                peer, self.database, self.mailbox, self.spool, self, CAPACITY, CAPACITY, whole=whole
            )
        return self.links[peer]

    def send(self, peer: str, size: int, pieces: bool = True, whole: bool = False) -> str:
        """Send a body from ``peer``, or only its header. Return the rejection, or an empty string."""
        number = self.numbers[peer] = self.numbers.get(peer, 0) + 1
        run = f"{number:016x}"
        link = self.link(peer, whole)
        script = [encode(Sending(run, 1, "x", "y", True, "t/1", size, None))]
        if pieces:
            script.append(packets.piece(run, 1, 0, b"x" * size))

        async def read() -> bytes | None:
            return script.pop(0) if script else None

        async def write(packet: bytes) -> None:
            return None

        async def stream() -> None:
            await link.serve(read, write, [])

        try:
            self.loop.run(stream())
        except LinkError as error:
            return str(error)
        finally:
            self.database.commit()
        return ""

    def usage(self, peer: str) -> int:
        """Return the spool bytes charged to a peer."""
        rows = self.database.read("SELECT SUM(size) FROM blobs JOIN blob_sources USING (name) WHERE peer = ?", peer)
        return int(rows[0][0] or 0) + self.mailbox.incoming.get(peer, 0)

    def close(self) -> None:
        self.database.close()
        self.loop.close()


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[Hub]:
    instance = Hub(tmp_path / "hub")
    yield instance
    instance.close()


@pytest.mark.parametrize("pieces", [True, False], ids=["whole bodies", "announced and never sent"])
def test_flooder_gets_at_most_half(hub: Hub, pieces: bool) -> None:
    refused = [hub.send("flood", 50, pieces) for _ in range(40)]
    assert [bool(rejection) for rejection in refused] == [False] * 10 + [True] * 30
    assert "'flood' holds 500 bytes" in refused[-1] and "quota exceeded" in refused[-1]
    assert hub.usage("flood") == 500
    # Another peer can still use all the remaining space.
    assert hub.send("modest", 500) == ""
    assert "spool is full" in hub.send("third", 1)


def test_two_flooders_leave_a_third(hub: Hub) -> None:
    for _ in range(100):
        hub.send("flood", 20)
        hub.send("deluge", 20)
    assert hub.usage("flood") + hub.usage("deluge") <= 680
    assert hub.send("modest", 320) == ""


def test_single_body_may_fill_spool(hub: Hub) -> None:
    assert hub.send("large", CAPACITY) == ""
    assert "spool is full" in hub.send("large", 1)


def test_many_peers_may_fill_spool(hub: Hub) -> None:
    assert [hub.send(f"node-{number}", 100) for number in range(10)] == [""] * 10
    assert "spool is full" in hub.send("node-0", 1)


def test_quota_is_freed_after_delivery(hub: Hub) -> None:
    while not hub.send("flood", 100):
        pass
    assert hub.usage("flood") == 500
    hub.mailbox.acknowledge("away", f"{1:016x}", 9)
    hub.database.commit()
    assert hub.usage("flood") == 500, "a second receiver still needs it"
    assert hub.send("flood", 100) != ""
    hub.mailbox.acknowledge("away too", f"{1:016x}", 9)
    hub.database.commit()
    assert hub.send("flood", 100) == ""
    hub.mailbox.drop(f"{2:016x}")
    assert hub.send("flood", 100) == ""
    for number in range(1, 40):
        hub.mailbox.drop(f"{number:016x}")
    assert hub.database.read("SELECT * FROM blob_sources") == []
    assert hub.send("flood", CAPACITY) == ""


def test_abandoned_transfer_frees_quota(hub: Hub) -> None:
    while not hub.send("flood", 100, pieces=False):
        pass
    announced = len(list(hub.spool.folder.iterdir()))
    assert (hub.usage("flood"), announced) == (500, 5)
    for number in range(1, 6):
        hub.link("flood").forget(f"{number:016x}")
    assert hub.usage("flood") == 0
    assert hub.send("flood", CAPACITY) == ""


def test_quota_survives_restart(hub: Hub) -> None:
    while not hub.send("flood", 50):
        pass
    hub.database.close()
    hub.open()
    assert hub.send("flood", 50) != ""
    assert hub.send("modest", 500) == ""


def test_wait_for_the_space_of_other_runs_is_long_but_ends(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "CHECKPOINT_PATIENCE", 0.0)
    hub.numbers["first"] = 100
    assert hub.send("first", 800) == ""
    assert "retry later" in hub.send("second", 300) and not hub.failed

    monkeypatch.setattr(link_module, "ROOM_PATIENCE", 0.0)
    assert hub.send("second", 300) == "", "the stream stays open"
    (cause,) = hub.failed.values()
    assert "other messages fill [limits] spool of 1 kB" in cause
    assert hub.usage("second") == 0


def test_hub_may_use_whole_node_spool(hub: Hub) -> None:
    assert [hub.send("hub", 250, whole=True) for _ in range(4)] == [""] * 4
    assert "spool is full" in hub.send("hub", 1, whole=True)


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 400), st.booleans()), max_size=25))
@pytest.mark.slow
def test_admission_matches_quota_rule(actions: list[tuple[str, int, bool]]) -> None:

    with tempfile.TemporaryDirectory() as folder:
        hub = Hub(Path(folder) / "hub")
        for peer, size, pieces in actions:
            before = {name: hub.usage(name) for name in "abc"}
            free = CAPACITY - sum(before.values())
            rejection = hub.send(peer, size, pieces)
            assert bool(rejection) == (size > free or bool(before[peer] and before[peer] + size > free - size))
            assert hub.usage(peer) == before[peer] + (0 if rejection else size)
        hub.close()
