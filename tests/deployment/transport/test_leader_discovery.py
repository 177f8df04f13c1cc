"""Nodes and users find the leader among several hubs, even if a paused hub keeps its connections open."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from hansa.deployment.identity.authority import Authority
from hansa.deployment.node import node as node_module
from hansa.deployment.process.address import Address
from hansa.deployment.transport.hub_client import calling
from hansa.deployment.transport.leader_discovery import find_leader
from tests.deployment.federation import drive, federation


class Relay:
    """A TCP proxy to a hub. While ``passes`` is clear, it acts like a paused hub: it accepts but sends nothing."""

    def __init__(self) -> None:
        self.address = ""
        self.passes = asyncio.Event()
        self.dialled = asyncio.Queue[None]()

    async def copy(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(1 << 16):
                await self.passes.wait()
                target.write(data)
        finally:
            target.close()


@contextlib.asynccontextmanager
async def relayed(hub: Address) -> AsyncIterator[Relay]:
    relay, tasks, writers = Relay(), set(), []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relay.dialled.put_nowait(None)
        writers.append(writer)
        tasks.add(asyncio.current_task())
        with contextlib.suppress(asyncio.CancelledError, OSError):
            source, target = await asyncio.open_connection(hub.host, hub.port)
            writers.append(target)
            tasks.update(asyncio.create_task(relay.copy(*pair)) for pair in ((reader, target), (source, writer)))

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    relay.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield relay
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for writer in writers:  # a task that is cancelled before it starts closes nothing
            writer.transport.abort()


@pytest.mark.slow
def test_node_fails_over_only_from_unresponsive_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_module, "PROBE_INTERVAL", 0.01)
    monkeypatch.setattr(node_module, "FAILOVER_TIMEOUT", 0.2)

    async def scenario() -> None:
        async with (
            federation(tmp_path, start=["node-0"]) as fed,
            relayed(fed.address) as first,
            relayed(fed.address) as second,
        ):
            node = fed.nodes["node-0"]
            await fed.cut("node-0")
            first.passes.set()
            node.credentials = replace(node.credentials, addresses=(second.address, first.address))
            running = asyncio.create_task(node.run())
            await node.connected.wait()
            assert node.dialled == first.address
            second.passes.set()
            for _ in range(4):
                await second.dialled.get()
            assert node.dialled == first.address and node.connected.is_set()
            first.passes.clear()
            await fed.until(lambda: node.dialled == second.address and node.connected.is_set(), "the node fails over")
            async with calling(node.credentials) as hub:
                assert hub.address == second.address
            running.cancel()
            await asyncio.wait([running])

    drive(scenario())


def test_leader_must_authenticate_with_federation_ca(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed, relayed(fed.address) as paused:
            ca_pem, address = fed.hub.authority.certificate_pem, str(fed.address)
            other_ca_pem = Authority.create(tmp_path / "stranger", "another", fed.clock()).certificate_pem
            assert await find_leader([paused.address, "127.0.0.1:1", "nowhere", address], ca_pem) == address
            assert await find_leader([address], other_ca_pem) == ""
            assert await find_leader([paused.address, "127.0.0.1:1"], ca_pem, seconds=0.05) == ""

    drive(scenario())
