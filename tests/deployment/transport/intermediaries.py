"""An HTTP CONNECT proxy that can require a password, inspect TLS, and record or modify what it relays."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from bench.deployment.ingress import issue_certificate

SOURCE = "127.0.0.7"
"""The address from which a proxy with ``source=SOURCE`` connects. Linux has it on loopback."""


@pytest.fixture(autouse=True)
def no_proxy_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)


@dataclass
class ConnectProxy:
    """Connects every request to the same port on loopback, so it alone can resolve names such as ``hub.invalid``.

    Args:
        login: the required ``user:password``.
        answer: sent in place of connecting; empty to stay silent.
        inspection: terminates the client's TLS, and opens a new session to the server.
        modify: called with the direction ("up" or "down") and each chunk; returns the chunk to relay.
        rate: its bandwidth in each direction, in bytes per second; 0 for no limit.
        source: the local address of its outbound connections.
    """

    login: str = ""
    answer: bytes | None = None
    inspection: ssl.SSLContext | None = None
    modify: Callable[[str, bytes], bytes] = lambda _, chunk: chunk
    rate: float = 0
    source: str = "127.0.0.1"
    address: str = ""
    targets: list[str] = field(default_factory=list)
    transcripts: list[tuple[str, bytearray]] = field(default_factory=list)
    _writers: list[asyncio.StreamWriter] = field(default_factory=list)
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)

    @property
    def url(self) -> str:
        return f"http://{self.address}"

    def cut(self) -> None:
        """Reset every connection."""
        for writer in self._writers:
            writer.transport.abort()
        self._writers.clear()

    @contextlib.asynccontextmanager
    async def running(self, tls: ssl.SSLContext | None = None) -> AsyncIterator[ConnectProxy]:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._writers.append(writer)
            self._tasks.append(asyncio.create_task(self._serve(reader, writer)))

        async with await asyncio.start_server(accept, "127.0.0.1", 0, ssl=tls) as server:
            self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            try:
                yield self
            finally:
                server.close()
                for task in self._tasks:
                    task.cancel()
                await asyncio.gather(*self._tasks, return_exceptions=True)
                self.cut()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            method, target = head.decode().split()[:2]
            self.targets.append(target)
            if self.answer is not None:
                writer.write(self.answer)
                await reader.read()
                return
            if self.login and b"Basic " + base64.b64encode(self.login.encode()) + b"\r\n" not in head:
                writer.write(b'HTTP/1.1 407 Who\r\nProxy-Authenticate: Basic realm="x"\r\nContent-Length: 0\r\n\r\n')
                return
            assert method == "CONNECT"
            try:
                far_reader, far_writer = await asyncio.open_connection(
                    "127.0.0.1", int(target.rpartition(":")[2]), local_addr=(self.source, 0)
                )
            except OSError:
                writer.write(b"HTTP/1.1 502 Bad Gateway\r\n\r\n")
                return
            self._writers.append(far_writer)
            with contextlib.closing(far_writer):
                writer.write(b"HTTP/1.0 200 Connection established\r\n\r\n")
                if self.inspection is not None:
                    await _start_tls(writer, self.inspection)
                    await _start_tls(far_writer, ssl._create_unverified_context(), server_hostname="localhost")
                await asyncio.gather(self._relay("up", reader, far_writer), self._relay("down", far_reader, writer))

    async def _relay(self, direction: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        transcript = bytearray()
        self.transcripts.append((direction, transcript))
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while (chunk := await reader.read(1 << 16)) and not writer.is_closing():
                transcript += chunk
                writer.write(self.modify(direction, chunk))
                await writer.drain()
                if self.rate:
                    await asyncio.sleep(len(chunk) / self.rate)


async def _start_tls(writer: asyncio.StreamWriter, context: ssl.SSLContext, **options: str) -> None:
    """Upgrade a stream to TLS, or raise ``ConnectionResetError`` if the connection is cut during the handshake."""
    plain_transport = writer.transport
    try:
        await writer.start_tls(context, **options)
    finally:
        # After such a cut, asyncio leaves the writer without a transport. Its finalizer would then raise during
        # whichever later test happens to collect it.
        if writer.transport is None:
            writer._transport = plain_transport
            raise ConnectionResetError


def make_server_context(folder: Path, issuer: str, *hosts: str) -> tuple[Path, ssl.SSLContext]:
    """Return the PEM file of a new CA, and a context that serves its certificate for ``hosts``."""
    ca_file, server_file = issue_certificate(folder, issuer, *hosts)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(server_file)
    return ca_file, context


def extract_payload(transcript: bytes) -> bytes:
    """Return the unmasked binary payload of one direction of a WebSocket, decoded by hand after RFC 6455, 5.2."""
    data, payload, at = bytes(transcript).partition(b"\r\n\r\n")[2], bytearray(), 0
    while at + 2 <= len(data):
        opcode, masked, length = data[at] & 15, data[at + 1] >> 7, data[at + 1] & 127
        extended = {126: 2, 127: 8}.get(length, 0)
        length = int.from_bytes(data[at + 2 : at + 2 + extended], "big") if extended else length
        at += 2 + extended + 4 * masked
        mask = data[at - 4 : at] if masked else bytes(4)
        if opcode in (0, 2):
            payload += bytes(byte ^ mask[i % 4] for i, byte in enumerate(data[at : at + length]))
        at += length
    return bytes(payload)


def list_record_types(payload: bytes) -> list[int]:
    """Return the content type of each TLS record (RFC 8446, 5.1), asserting that there is nothing else."""
    types, at = [], 0
    while at + 5 <= len(payload):
        assert payload[at + 1 : at + 3] in (b"\x03\x01", b"\x03\x03")
        types.append(payload[at])
        at += 5 + int.from_bytes(payload[at + 3 : at + 5], "big")
    return types
