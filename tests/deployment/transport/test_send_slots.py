"""Large bodies are sent a few at a time in FIFO order, and a slow peer blocks nobody."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Mailbox
from hansa.deployment.transport.link import Link
from hansa.deployment.transport.send_slots import SendSlots
from hansa.deployment.wire import packets
from hansa.deployment.wire.worker_messages import Body
from tests.deployment.federation import drive
from tests.deployment.store.databases import open_sqlite

RUN = "00000000000000aa"
MIB = 1 << 20


@given(st.integers(1, 4), st.lists(st.tuples(st.booleans(), st.integers(0, 6)), max_size=60))
def test_slots_match_fifo_model(width: int, calls: list[tuple[bool, int]]) -> None:
    """Compare with a reference model: a list of slot holders and a FIFO queue."""
    send_slots, woken = SendSlots(width), list[int]()
    holders, queue = list[int](), list[int]()

    def wake(transfer: int) -> Callable[[], None]:
        return lambda: woken.append(transfer)

    for enters, transfer in calls:
        woken.clear()
        if enters:
            entered = send_slots.enter(transfer, wake(transfer))
            if transfer not in holders and len(holders) < width:
                holders.append(transfer)
            assert entered == (transfer in holders)
            if not entered and transfer not in queue:
                queue.append(transfer)
            assert woken == []
        else:
            send_slots.leave(transfer)
            expected = []
            if transfer in queue:
                queue.remove(transfer)
            if transfer in holders:
                holders.remove(transfer)
                if queue:
                    holders.append(queue[0])
                    expected = [queue.pop(0)]
            assert woken == expected
        assert len(holders) <= width


def test_slow_peer_loses_slot(tmp_path: Path) -> None:
    async def scenario() -> None:
        send_slots, woken = SendSlots(1, slow=0.01), asyncio.Event()
        assert send_slots.enter("slow", lambda: None)
        assert not send_slots.enter("next", woken.set)
        with send_slots.sending("slow"):
            await woken.wait()
        assert send_slots.enter("next", lambda: None)

    drive(scenario(), 5)


def test_fast_peer_keeps_slot(tmp_path: Path) -> None:
    async def scenario() -> None:
        send_slots, woken = SendSlots(1, slow=3600.0), asyncio.Event()
        assert send_slots.enter("quick", lambda: None)
        assert not send_slots.enter("next", woken.set)
        for _ in range(3):
            with send_slots.sending("quick"):
                await asyncio.sleep(0)
        assert not woken.is_set()

    drive(scenario(), 5)


class Sender:
    """A machine with links to several peers. Each peer accepts packets only while its event is set."""

    def __init__(self, folder: Path, peers: int, send_slots: SendSlots) -> None:
        self.database = open_sqlite(folder / "x.db")
        self.spool = Spool(folder / "spool")
        self.mailbox = Mailbox(self.database, self.spool)
        self.pieces: list[str] = []
        self.accepting = {f"node-{number}": asyncio.Event() for number in range(peers)}
        self.links = {
            peer: Link(peer, self.database, self.mailbox, self.spool, self, 1 << 40, 1 << 40, send_slots=send_slots)
            for peer in self.accepting
        }
        for event in self.accepting.values():
            event.set()

    def admit(self, *_: object) -> None:
        return

    take = admit

    def refused(self, *_: object) -> None:
        raise AssertionError("unexpected rejection")

    def put(self, peer: str, size: int) -> None:
        content = bytes(size)
        self.mailbox.put(peer, RUN, "x", "y", Body("t", size, None, self.spool.write([content], size)))
        self.database.commit()

    def serve(self, peer: str) -> asyncio.Task[str]:
        async def read() -> bytes | None:
            await asyncio.get_running_loop().create_future()
            return None

        async def write(packet: bytes) -> None:
            await self.accepting[peer].wait()
            if packets.is_piece(packet):
                self.pieces.append(peer)

        return asyncio.ensure_future(self.links[peer].serve(read, write, []))

    async def stall_first_peer(self) -> list[asyncio.Task[str]]:
        """Queue a body for each peer, and stall the first peer while it holds the slot."""
        for peer in self.accepting:
            self.put(peer, 3 * MIB)
        self.accepting["node-0"].clear()
        tasks = [self.serve(peer) for peer in self.accepting]
        for _ in range(20):
            await asyncio.sleep(0)
        return tasks

    async def until(self, condition: Callable[[], bool]) -> None:
        while True:
            if condition():
                return
            await asyncio.sleep(0.0005)

    async def close(self, *tasks: asyncio.Task[str]) -> None:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self.database.close()


def test_bodies_are_sent_sequentially(tmp_path: Path) -> None:
    async def scenario() -> None:
        sender = Sender(tmp_path, 4, SendSlots(1, slow=3600.0))
        for peer in sender.accepting:
            sender.put(peer, 3 * MIB)
        tasks = [sender.serve(peer) for peer in sender.accepting]
        await sender.until(lambda: len(sender.pieces) == 12)
        assert sender.pieces == [peer for peer in sender.accepting for _ in range(3)]
        await sender.close(*tasks)

    drive(scenario())


def test_stalled_peer_blocks_nobody(tmp_path: Path) -> None:
    async def scenario() -> None:
        sender = Sender(tmp_path, 3, SendSlots(1, slow=0.01))
        for peer in sender.accepting:
            sender.put(peer, 3 * MIB)
        sender.accepting["node-0"].clear()
        tasks = [sender.serve(peer) for peer in sender.accepting]
        await sender.until(lambda: len(sender.pieces) == 6)
        assert "node-0" not in sender.pieces
        sender.accepting["node-0"].set()
        await sender.until(lambda: len(sender.pieces) == 9)
        await sender.close(*tasks)

    drive(scenario())


def test_closed_stream_releases_slot(tmp_path: Path) -> None:
    async def scenario() -> None:
        sender = Sender(tmp_path, 2, SendSlots(1, slow=3600.0))
        tasks = await sender.stall_first_peer()
        assert sender.pieces == []
        tasks[0].cancel()
        await sender.until(lambda: sender.pieces == ["node-1"] * 3)
        await sender.close(*tasks)

    drive(scenario())


def test_ended_run_releases_slot(tmp_path: Path) -> None:
    async def scenario() -> None:
        sender = Sender(tmp_path, 2, SendSlots(1, slow=3600.0))
        tasks = await sender.stall_first_peer()
        sender.mailbox.drop(RUN, "node-0")
        sender.links["node-0"].forget(RUN)
        await sender.until(lambda: sender.pieces == ["node-1"] * 3)
        await sender.close(*tasks)

    drive(scenario())


def test_withdrawn_body_leaves_queue(tmp_path: Path) -> None:
    async def scenario() -> None:
        sender = Sender(tmp_path, 3, SendSlots(1, slow=3600.0))
        tasks = await sender.stall_first_peer()
        sender.mailbox.drop(RUN, "node-1")
        sender.links["node-1"].forget(RUN)
        sender.accepting["node-0"].set()
        await sender.until(lambda: sender.pieces == ["node-0"] * 3 + ["node-2"] * 3)
        await sender.close(*tasks)

    drive(scenario())
