"""Byte streams that can be stacked: TCP, TLS and WebSocket.

A tunnel through an HTTPS proxy nests three TLS sessions, one inside WebSocket frames, which asyncio's transports cannot
express. TLS and WebSocket are therefore driven through their sans-I/O interfaces.

*Guarantees*: a stream reads only when its consumer asks for data, and :func:`splice` asks only when the other side has
drained. A connection thus buffers a few times :data:`READ_BYTES`, whatever the size of the transfer.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
import time
from collections.abc import Iterable
from typing import Final, Protocol, final

from websockets import protocol as websocket
from websockets.frames import Frame, Opcode
from websockets.typing import Subprotocol

READ_BYTES: Final = 1 << 18
"""Maximum size of one read from a socket."""
FRAME_BYTES: Final = 1 << 16
"""Maximum size of a WebSocket message. Each unauthenticated client can make the hub buffer one."""
SUBPROTOCOL: Final = Subprotocol("hansa.tls.v1")
"""The WebSocket subprotocol: the binary messages, concatenated, are the bytes of one TCP connection to the hub."""
STALL_TIMEOUT: Final = 120.0
"""Seconds for which a receiver may accept no data. gRPC's keepalive has given such a connection up by then."""
FLUSH_TIMEOUT: Final = 5.0
"""Seconds for sending the last buffered bytes when a connection ends."""
_EMPTY_FRAME_BURST = 100
_EMPTY_FRAMES_PER_SECOND = 20
_TLS_RECORD_BYTES: Final = 1 << 14

WEBSOCKET_LOGGER: Final = logging.Logger("websockets", logging.CRITICAL)
"""A silent logger outside the hierarchy: the library would log every connection, and at debug level every frame."""


class Stream(Protocol):
    """A bidirectional byte stream. Its methods raise :class:`OSError` when the connection fails."""

    @property
    def socket(self) -> SocketStream:
        """The bottom layer, which does the flow control and closes the connection."""
        ...

    async def read(self) -> bytes:
        """Return the next bytes; empty at the end of the stream."""
        ...

    def write(self, data: bytes) -> None:
        """Queue bytes for sending."""
        ...


@final
class SocketStream:
    """A TCP or Unix connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @property
    def socket(self) -> SocketStream:
        """This stream."""
        return self

    @property
    def backlog(self) -> int:
        """The number of queued bytes that the operating system has not accepted yet."""
        return self._writer.transport.get_write_buffer_size()

    @property
    def local_address(self) -> tuple[str, int]:
        """This end's IP address and port."""
        host, port = self._writer.get_extra_info("sockname")[:2]
        return host, port

    async def read(self) -> bytes:
        """Return the next bytes; empty at the end of the stream."""
        return await self._reader.read(READ_BYTES)

    def write(self, data: bytes) -> None:
        """Queue bytes for sending. After a failure they are dropped, and the next read or drain reports it."""
        if data and not self._writer.is_closing():
            self._writer.write(data)

    async def drain(self) -> None:
        """Wait until the backlog is small."""
        async with asyncio.timeout(STALL_TIMEOUT if self.backlog else None):
            await self._writer.drain()

    async def flush(self) -> None:
        """Wait until the backlog is empty."""
        self._writer.transport.set_write_buffer_limits(0)
        await self._writer.drain()

    def abort(self) -> None:
        """Close the connection, discarding the backlog."""
        self._writer.transport.abort()


@final
class TlsStream:
    """The client's side of a TLS session over another stream. Call :meth:`handshake` first.

    The session does no I/O itself. It takes ciphertext from the buffer ``_incoming``, and raises ``SSLWantReadError``
    when that runs empty. It puts ciphertext into ``_outgoing``, which each method then writes to the inner stream.
    """

    def __init__(self, inner: Stream, context: ssl.SSLContext, server_name: str) -> None:
        self._inner = inner
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server_name)

    @property
    def socket(self) -> SocketStream:
        """The bottom layer."""
        return self._inner.socket

    @property
    def peer_certificate(self) -> bytes:
        """The server's certificate, as DER."""
        return self._session.getpeercert(binary_form=True) or b""

    async def handshake(self) -> None:
        """Complete the handshake.

        Raises:
            ssl.SSLError: the server's certificate or its messages are invalid.
            OSError: the connection failed or was closed.
        """
        while True:
            try:
                return self._session.do_handshake()
            except ssl.SSLWantReadError:
                pass
            finally:
                self._inner.write(self._outgoing.read())
            if not await self._receive():
                raise ConnectionResetError("closed during the TLS handshake")

    async def read(self) -> bytes:
        """Return the next bytes; empty at the end of the stream."""
        records: list[bytes] = []
        while True:
            # Decrypt all complete records. An empty one means that the peer has sent close_notify.
            try:
                while record := self._session.read(_TLS_RECORD_BYTES):
                    records.append(record)
                return b"".join(records)
            except ssl.SSLWantReadError:
                self._inner.write(self._outgoing.read())  # such as the answer to a key update

            # Wait for more ciphertext only if there is nothing to return yet.
            if records:
                return b"".join(records)
            if not await self._receive():
                return b""

    def write(self, data: bytes) -> None:
        """Queue bytes for sending."""
        if data:
            self._session.write(data)
            self._inner.write(self._outgoing.read())

    async def _receive(self) -> bool:
        """Pass the inner stream's next bytes to the session; return False at the end of that stream."""
        data = await self._inner.read()
        self._incoming.write(data)
        return bool(data)


@final
class WebSocketStream:
    """Either side of an open WebSocket connection (RFC 6455), as a byte stream.

    Args:
        inner: the stream that carries the frames.
        protocol: the connection's state after the opening handshake.
        early: the events that arrived together with the handshake.
    """

    def __init__(self, inner: Stream, protocol: websocket.Protocol, early: Iterable[websocket.Event] = ()) -> None:
        self._inner = inner
        self._protocol = protocol
        self._events = list(early)
        self._opened = self._last_write = time.monotonic()
        self._empty_frames = 0

    @property
    def socket(self) -> SocketStream:
        """The bottom layer."""
        return self._inner.socket

    async def read(self) -> bytes:
        """Return the payload of the next frames; empty at the end of the stream."""
        payload = self._take_payload()
        while not payload and self._protocol.state is websocket.State.OPEN:
            data = await self._inner.read()
            if not data:
                break

            self._protocol.receive_data(data)
            self._events = self._protocol.events_received()
            replies = b"".join(self._protocol.data_to_send())
            if not self.socket.backlog:  # a peer that pings without reading must not grow the backlog
                self._inner.write(replies)
            payload = self._take_payload()

        return payload

    def _take_payload(self) -> bytes:
        """Consume the received events, and return their binary payload. A flood of frames without any is an error."""
        events = self._events
        self._events = []

        payloads = []
        for frame in events:
            if isinstance(frame, Frame) and frame.opcode in (Opcode.BINARY, Opcode.CONT) and frame.data:
                payloads.append(frame.data)
            else:
                self._empty_frames += 1

        # Frames without payload never reach gRPC, so its limits do not apply to them.
        age = time.monotonic() - self._opened
        if self._empty_frames > _EMPTY_FRAME_BURST + _EMPTY_FRAMES_PER_SECOND * age:
            raise ConnectionAbortedError("too many WebSocket frames without payload")
        return b"".join(payloads)

    def write(self, data: bytes) -> None:
        """Queue bytes for sending. Once the peer has closed the connection they are dropped."""
        if self._protocol.state is websocket.State.OPEN:
            for start in range(0, len(data), FRAME_BYTES):
                self._protocol.send_binary(data[start : start + FRAME_BYTES])
            self._send()

    async def keep_alive(self, interval: float) -> None:
        """Ping whenever nothing was sent for ``interval`` seconds, so that no intermediary sees an idle connection.

        A missing pong is not an error: it may be queued behind a large model. gRPC's keepalive detects dead peers.
        """
        while self._protocol.state is websocket.State.OPEN:
            if time.monotonic() - self._last_write >= interval:
                self._protocol.send_ping(b"")
                self._send()
            await asyncio.sleep(self._last_write + interval - time.monotonic())

    def _send(self) -> None:
        self._last_write = time.monotonic()
        self._inner.write(b"".join(self._protocol.data_to_send()))


async def splice(first: Stream, second: Stream) -> None:
    """Copy bytes in both directions until either stream ends or fails. The caller closes both."""
    tasks = [asyncio.ensure_future(_copy(first, second)), asyncio.ensure_future(_copy(second, first))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)

    # A failed connection is an ordinary end. Any other exception is passed on.
    for outcome in outcomes:
        if isinstance(outcome, Exception) and not isinstance(outcome, OSError):
            raise outcome

    # The last bytes of one side may still be queued for the other, and closing the connection would discard them.
    for stream in (first, second):
        with contextlib.suppress(OSError):
            async with asyncio.timeout(FLUSH_TIMEOUT):
                await stream.socket.flush()


async def _copy(source: Stream, sink: Stream) -> None:
    while data := await source.read():
        sink.write(data)
        await sink.socket.drain()
