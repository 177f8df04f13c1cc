"""Two servers on one port: the front server handles its own paths, whatever the upstream server does."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from hansa.deployment.process.http_server import HttpServer
from hansa.deployment.process.tcp_proxy import Relay
from hansa.monitoring.app import PATHS, App
from tests.deployment.process.raw_http import LONG, connect, exchange, get, run, status


@pytest.mark.parametrize("wait", [0.0, pytest.param(1.2, marks=pytest.mark.slow)])
def test_proxied_stream_is_exempt_from_timeout_and_limit(tmp_path: Path, wait: float) -> None:
    requests: list[bytes] = []

    async def upstream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        while line := await reader.readline():
            writer.write(line.upper())
            await writer.drain()
        writer.close()

    async def test() -> None:
        relay = Relay(tmp_path / "behind.sock", PATHS)
        front = HttpServer("127.0.0.1:0", App(list, str), timeout=1.0 if wait else LONG, connections=1, relay=relay)
        async with front:
            assert status(await exchange(front, get("/runs"))) == 503  # the upstream server is not running yet
            server = await asyncio.start_unix_server(upstream, tmp_path / "behind.sock")
            reader, writer = await connect(front)
            writer.write(get("/runs"))
            for word in (b"one\n", b"two\n"):
                writer.write(word)
                assert await reader.readline() == word.upper()
                assert (await exchange(front, get("/healthz"))).endswith(b"alive\n")
                await asyncio.sleep(wait)  # longer than the front server's timeout
            writer.close()
            assert requests == [get("/runs")]
            server.close()

    run(test)


def test_shutdown_closes_proxied_connections(tmp_path: Path) -> None:
    async def test() -> None:
        started = asyncio.Event()

        async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            started.set()
            await reader.read()
            writer.close()

        server = await asyncio.start_unix_server(silent, tmp_path / "behind.sock")
        relay = Relay(tmp_path / "behind.sock", PATHS)
        async with HttpServer("127.0.0.1:0", App(list, str), relay=relay) as front:
            reader, writer = await connect(front)
            writer.write(get("/runs"))
            await started.wait()
        assert await reader.read() == b""
        writer.close()
        server.close()

    run(test)


def test_public_host_header_cannot_reach_metrics(tmp_path: Path) -> None:

    async def test() -> None:
        relay = Relay(tmp_path / "none.sock", PATHS, "https://hub.example.org")
        async with HttpServer("127.0.0.1:0", App(list, str), relay=relay) as front:
            for host in ("hub.example.org", "Hub.Example.org:443", "hub.example.org."):
                request = f"GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()
                assert status(await exchange(front, request)) == 503, host  # proxied, but the console is not running
            two_hosts = b"GET /metrics HTTP/1.1\r\nHost: x\r\nHost: hub.example.org\r\n\r\n"
            assert status(await exchange(front, two_hosts)) == 400
            assert status(await exchange(front, b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1:9464\r\n\r\n")) == 200

    run(test)


def test_idle_proxied_connections_are_evicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hansa.deployment.process.tcp_proxy.MAX_CONNECTIONS", 2)

    async def upstream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"here\n")
        await reader.read()
        writer.close()

    async def test() -> None:
        server = await asyncio.start_unix_server(upstream, tmp_path / "behind.sock")
        async with HttpServer("127.0.0.1:0", App(list, str), relay=Relay(tmp_path / "behind.sock", PATHS)) as front:
            waiting = []
            for _ in range(3):
                waiting.append(await connect(front))
                waiting[-1][1].write(get("/runs"))
                assert await waiting[-1][0].readline() == b"here\n"
            assert await waiting[0][0].read() == b""  # the oldest was evicted
            for _, writer in waiting:
                writer.close()
        server.close()

    run(test)
