"""Helpers for adversarial tests: invalid certificates, raw sockets, a scripted node and log capture."""

from __future__ import annotations

import contextlib
import logging
import socket
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

import grpc
import grpc.aio
import msgspec

from hansa.core.message import Message, decode, encode
from hansa.deployment.identity import Authority, Credentials, SealingKeys, make_request, make_tls_key, read_request
from hansa.deployment.identity.certificates import read_undated
from hansa.deployment.identity.keys import private_pem
from hansa.deployment.identity.names import MemberKind
from hansa.deployment.transport import rpc
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import Hello, Lane, Sending, Welcome
from tests.deployment.federation import Federation

FEDAVG_PLAN = """
name = "trial"
seed = 7
[protocol]
name = "fedavg"
rounds = 2
cohort = 2
[learner]
name = "softmax"
batch_size = 8
optimizer = { name = "sgd", learning_rate = 0.1 }
"""


@dataclass(frozen=True)
class TlsIdentity:
    """A TLS client identity in PEM form."""

    authority_pem: bytes
    certificate_pem: bytes
    key_pem: bytes


def issue_identity(
    authority: Authority, name: str, kind: MemberKind = "node", issued: float = 0.0, lifetime: float = 600.0
) -> TlsIdentity:
    """Issue a certificate valid from ``issued`` seconds from now, without registering it at the hub."""
    key = make_tls_key()
    request = read_request(make_request(name, key, SealingKeys.make()))
    pem = authority.issue_member(request, kind, name, time.time() + issued, lifetime)
    return TlsIdentity(authority.certificate_pem, pem, private_pem(key))


def tls_identity(credentials: Credentials) -> TlsIdentity:
    """Return the TLS identity in ``credentials``."""
    return TlsIdentity(credentials.authority_pem, credentials.certificate.pem, credentials.tls_key_pem)


def as_credentials(fed: Federation, identity: TlsIdentity, sealing: SealingKeys) -> Credentials:
    """Wrap a TLS identity as credentials for the hub client."""
    data = read_undated(identity.certificate_pem, identity.authority_pem)
    return Credentials(fed.folder, identity.authority_pem, data, identity.key_pem, sealing, (str(fed.address),))


def client_context(identity: TlsIdentity | None, folder: Path) -> ssl.SSLContext:
    """Return a client TLS context that does not verify the server."""
    connection = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    connection.check_hostname, connection.verify_mode = False, ssl.CERT_NONE
    connection.set_alpn_protocols(["h2"])
    if identity is not None:
        file = folder / "shown.pem"
        file.write_bytes(identity.key_pem + identity.certificate_pem)
        connection.load_cert_chain(file)
    return connection


def read_until_closed(connection: socket.socket, max_bytes: int = 1 << 20) -> int:
    """Read until the peer closes and return the byte count. Raises if the socket times out first."""
    count = 0
    while count < max_bytes:
        try:
            data = connection.recv(65536)
        except ConnectionResetError, ssl.SSLError:
            return count
        if not data:
            return count
        count += len(data)
    raise AssertionError(f"more than {max_bytes} bytes sent to an unauthenticated client")


def connect_tcp(port: int, timeout: float = 20.0) -> socket.socket:
    """Open a TCP connection to a loopback port."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=timeout)
    connection.settimeout(timeout)
    return connection


@contextlib.asynccontextmanager
async def channel(fed: Federation, held: TlsIdentity) -> AsyncIterator[grpc.aio.Channel]:
    """Open a gRPC channel to the hub with an arbitrary TLS identity."""
    async with rpc.channel(str(fed.address), held.authority_pem, held.certificate_pem, held.key_pem) as connection:
        yield connection


def unbatch(packet: bytes) -> list[Message]:
    """Decode a link packet into the messages that it stands for."""
    message = decode(packet, packets.LINK)
    return [*message.received, *message.parcels] if isinstance(message, packets.Batch) else [message]


class ScriptedNode:
    """A node whose link stream the test drives packet by packet."""

    def __init__(self, stream: Any) -> None:
        self.stream = stream
        self.unread: list[Message] = []

    async def send(self, packet: bytes | Message) -> None:
        """Send one packet."""
        await self.stream.write(packet if isinstance(packet, bytes) else encode(packet))

    async def receive(self, *kinds: type[Message]) -> Message:
        """Return the next packet of one of these types, skipping others."""
        while True:
            while not self.unread:
                packet = await self.stream.read()
                assert packet is not grpc.aio.EOF, f"{await self.stream.code()}: {await self.stream.details()}"
                self.unread = [] if packets.is_piece(packet) else unbatch(packet)
            message = self.unread.pop(0)
            if not kinds or isinstance(message, kinds):
                return message

    async def read_abort(self) -> str:
        """Wait for the hub to abort the stream, and return its error message."""
        with contextlib.suppress(grpc.aio.AioRpcError):
            while await self.stream.read() is not grpc.aio.EOF:
                pass
        code, details = await self.stream.code(), await self.stream.details()
        assert code is grpc.StatusCode.ABORTED, (code, details)
        return str(details)


def hello(lanes: list[Lane] | None = None, instance: str = "puppet", **changed: Any) -> Hello:
    """Return a valid Hello, with ``changed`` overriding its fields."""
    defaults = Hello(packets.PROTOCOL, packets.PROTOCOL, "0", instance, "e" * 32, "", lanes or [])
    return Hello(**{**{name: getattr(defaults, name) for name in defaults.__struct_fields__}, **changed})


@contextlib.asynccontextmanager
async def scripted_node(
    fed: Federation, held: TlsIdentity, first: bytes | Message | None = None
) -> AsyncIterator[ScriptedNode]:
    """Open a link stream and send ``first``, or by default complete the normal handshake."""
    async with channel(fed, held) as connection:
        stream: Any = connection.stream_stream(rpc.LINK)()
        node = ScriptedNode(stream)
        try:
            if first is None:
                await node.send(hello())
                await node.receive(Welcome)
            else:
                # The hub may reject the stream before the write completes; the next read then reports why.
                with contextlib.suppress(grpc.aio.AioRpcError):
                    await node.send(first)
            yield node
        finally:
            stream.cancel()


@contextlib.contextmanager
def capture_logs() -> Iterator[list[tuple[str, str, dict[str, Any]]]]:
    """Collect log records as (logger, event, fields)."""
    lines: list[tuple[str, str, dict[str, Any]]] = []

    class ListHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            fields = dict(record.__dict__.get("fields", {}))
            if record.exc_info:
                fields["traceback"] = str(record.exc_info[1])
            lines.append((record.name.removeprefix("hansa."), record.getMessage(), fields))

    handler, root, hansa_logger = ListHandler(), logging.getLogger(), logging.getLogger("hansa")
    before = hansa_logger.level
    root.addHandler(handler)
    hansa_logger.setLevel(logging.INFO)
    try:
        yield lines
    finally:
        root.removeHandler(handler)
        hansa_logger.setLevel(before)


def assert_no_traceback(lines: list[tuple[str, str, dict[str, Any]]]) -> None:
    """Assert that no unexpected exception was logged."""
    # gRPC's poller complains about the event loops of earlier tests.
    lines = [line for line in lines if line[2].get("traceback") != "Event loop is closed"]
    unexpected = [
        line for line in lines if "traceback" in line[2] or line[0] in ("asyncio", "grpc", "grpc._cython.cygrpc")
    ]
    assert not unexpected, unexpected


async def assert_still_serving(fed: Federation) -> None:
    """Assert that two honest nodes can still complete a run."""
    names = [name for name in fed.names if name in fed.nodes][:2]
    run = await fed.submit(FEDAVG_PLAN, parties=tuple(names), least=2)
    view = await fed.end(run)
    assert view.status == "completed", (view.status, view.cause, view.party)


def load_credentials(fed: Federation, name: str) -> Credentials:
    return replace(Credentials.load(fed.folder / name, fed.clock()), addresses=(str(fed.address),))


@contextlib.asynccontextmanager
async def connect_as(fed: Federation, name: str, **fields: Any) -> AsyncIterator[ScriptedNode]:
    """Open a link stream as ``name``, raising the hub's error if it is rejected."""
    try:
        async with scripted_node(fed, tls_identity(load_credentials(fed, name)), hello(**fields)) as node:
            assert isinstance(await node.stream.read(), bytes)
            yield node
    except grpc.aio.AioRpcError as error:
        raise rpc.from_grpc(error, str(fed.address)) from None


def forge_frame(kind: type[Message], /, **fields: Any) -> bytes:
    """Encode arbitrary ``fields`` under the tag of ``kind``, bypassing validation."""

    forged_type = msgspec.defstruct(
        "Forged",
        [(name, Any) for name in fields],
        bases=(Message,),
        frozen=True,
        namespace={"tag": kind.tag, "discloses": "-"},
    )
    return encode(cast(Message, forged_type(**fields)))


def sending(**changed: Any) -> bytes:
    defaults: dict[str, Any] = {
        "run": "", "seq": 1, "sender": "", "receiver": "", "sealed": False, "kind": "t/1", "size": 1, "inline": b"x", "offset": 0,
    }  # fmt: skip
    return forge_frame(Sending, **{**defaults, **changed})
