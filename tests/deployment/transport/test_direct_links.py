"""Direct streams between two nodes: one at a time for each peer, and again after a restart."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hansa.core.message import encode
from hansa.deployment.process.address import Address, Route
from hansa.deployment.process.logs import Log
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox
from hansa.deployment.transport import direct_links as direct
from hansa.deployment.transport.direct_links import DirectLinks
from hansa.deployment.transport.link import Link
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import PROTOCOL, Hello
from tests.deployment.adversarial.helpers import capture_logs
from tests.deployment.federation import drive, federation

HELLO = encode(Hello(PROTOCOL, PROTOCOL, "0", "one", "e" * 32, "", []))
GOSSIP = '[protocol]\nname = "d_psgd"\nrounds = 20\ntopology = "ring"\n[learner]\nname = "linear"\n'


class FakeStream:
    """A peer's stream that sends its hello and then nothing."""

    def __init__(self) -> None:
        self.packets = [HELLO]

    async def read(self) -> bytes:
        if not self.packets:
            await asyncio.get_running_loop().create_future()
        return self.packets.pop()

    async def write(self, _: bytes) -> None:
        await asyncio.sleep(0)  # let another stream connect


def test_concurrent_streams_from_one_peer_leave_one_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two streams on one link would interleave, and closing either would disconnect the other."""

    async def scenario() -> None:
        database, spool = Database(tmp_path / "node.db"), Spool(tmp_path / "spool")
        credentials: Any = SimpleNamespace(identity=SimpleNamespace(federation="trial", name="me"))
        ingress: Any = None
        peers = DirectLinks(
            database, Mailbox(database, spool), spool, ingress, lambda: credentials, lambda _: True, lambda *_: frozenset(), "two",
            1 << 20, Log("node"), lambda: 0.0,
        )  # fmt: skip
        caller = SimpleNamespace(identity=SimpleNamespace(name="peer"))
        monkeypatch.setattr(peers, "_authenticate", lambda _: caller)
        serve, served, max_served = Link.serve, 0, 0

        async def counting_serve(
            link: Link, read: Any, write: Callable[[bytes], Awaitable[None]], lanes: Iterable[Any]
        ) -> str:
            nonlocal served, max_served
            served += 1
            max_served = max(max_served, served)
            try:
                return await serve(link, read, write, lanes)
            finally:
                served -= 1

        monkeypatch.setattr(Link, "serve", counting_serve)
        calls: list[Any] = [FakeStream() for _ in range(5)]
        tasks = [asyncio.ensure_future(peers._handle_call(None, call)) for call in calls]
        for _ in range(500):  # event loop iterations; each stream needs a few
            await asyncio.sleep(0)
        open_tasks = [task for task in tasks if not task.done()]
        assert (len(open_tasks), served, max_served) == (1, 1, 1)
        assert peers._get_link("peer").connected.is_set()
        await peers.close()
        await asyncio.gather(*tasks, return_exceptions=True)
        database.close()

    drive(scenario())


def test_unexpected_dial_error_is_logged_and_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a run that needs this stream would hang without a log entry."""
    monkeypatch.setattr(direct, "INITIAL_BACKOFF", 0.001)

    async def scenario() -> None:
        database, spool = Database(tmp_path / "node.db"), Spool(tmp_path / "spool")
        credentials: Any = SimpleNamespace(
            authority_pem=None, tls_key_pem=None, certificate=SimpleNamespace(pem=None), route=Route()
        )
        ingress: Any = None
        peers = DirectLinks(
            database, Mailbox(database, spool), spool, ingress, lambda: credentials, lambda _: True, lambda *_: frozenset(), "two",
            1 << 20, Log("node"), lambda: 0.0,
        )  # fmt: skip
        tries, reconnected = 0, asyncio.Event()

        async def open_stream(*_: object, **__: object) -> str:
            nonlocal tries
            tries += 1
            if tries < 3:
                raise RuntimeError("unexpected failure")
            reconnected.set()
            return str(await asyncio.get_running_loop().create_future())

        monkeypatch.setattr(direct, "open_stream", open_stream)
        with capture_logs() as lines:
            peers.connect("a", {"b": "127.0.0.1:1"}, {"a", "b"})
            await reconnected.wait()
        logged = [fields for _, event, fields in lines if event == "no direct link"]
        assert len(logged) == 2 and all("unexpected failure" in fields["traceback"] for fields in logged)
        await peers.close()
        database.close()

    drive(scenario())


@pytest.mark.parametrize("is_port_taken", [False, True])
@pytest.mark.slow
def test_run_continues_after_restart_of_node_on_port_zero(tmp_path: Path, is_port_taken: bool) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            name = fed.names[0]
            settings = replace(fed.settings(name), listen=Address("127.0.0.1", 0))
            await fed.stop_node(name)
            former = (await fed.start_node(name, settings)).direct_links.address
            run = await fed.submit(GOSSIP)
            await fed.until(lambda: run in fed.nodes[name].active)
            await fed.stop_node(name, crash=True)  # which may lose the run's start, so that the hub sends it again
            assert (await fed.view(run)).status == "running"
            with capture_logs() as lines, socket.create_server((former.host, former.port * is_port_taken)):
                address = (await fed.start_node(name, settings)).direct_links.address
                await fed.until(lambda: run in fed.nodes[name].active)
            warned = [fields["address"] for _, event, fields in lines if event == "peers dial a former address"]
            assert (address != former, warned) == (is_port_taken, [str(former)] * is_port_taken)
            if is_port_taken:  # follow the warning's remedy
                await fed.caller.ask(api.StopRun(run), api.Done)
                await fed.end(run)
                await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            view = await fed.end(run)
            assert view.status == "completed", view.cause

    drive(scenario())


@pytest.mark.parametrize(("content", "port"), [(b"7402\n", 7402), (b"70000", 0), (b"\xff", 0), (b"", 0)])
def test_damaged_port_file_is_ignored(tmp_path: Path, content: bytes, port: int) -> None:
    (tmp_path / "port").write_bytes(content)
    assert direct._read_port(tmp_path / "port") == port
