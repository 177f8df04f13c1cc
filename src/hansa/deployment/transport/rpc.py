"""gRPC configuration and error mapping: five methods, frames in Hansa's own codec, and mutual TLS only."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, BinaryIO, Final, TypeAlias

import grpc
import grpc.aio

from hansa.core.escaping import printable
from hansa.core.message import encode
from hansa.deployment.identity.certificates import HUB_TLS_NAME, tls_name
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.process.address import DEFAULT_ROUTE, Route
from hansa.deployment.process.limits import raise_file_limit
from hansa.deployment.process.tls import require_tls13
from hansa.deployment.transport.bridge import bridge
from hansa.deployment.transport.dialer import THE_HUB, Dialer
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import MAX_PACKET
from hansa.errors import (
    ConfigError,
    HansaError,
    IdentityError,
    LinkError,
    MessageError,
    NotAuthorized,
    StoreError,
    Unreachable,
    VersionMismatch,
)

SERVICE: Final = "hansa.Hub"
CALL: Final = f"/{SERVICE}/Call"
SUBMIT: Final = f"/{SERVICE}/Submit"
WATCH: Final = f"/{SERVICE}/Watch"
FETCH: Final = f"/{SERVICE}/Fetch"
LINK: Final = f"/{SERVICE}/Link"

MEMBER: Final = "hansa-member-bin"
"""Metadata key for the certificate of the member on whose behalf a console calls. A name could be reused after revocation."""
NO_REPORT: Final = ("hansa-report", "no")
"""The metadata of a fetch that needs no report, whose figures take seconds to draw."""
USER: Final = "hansa-user-bin"
"""Metadata key for the single sign-on user on whose behalf a console calls, as JSON."""

ERRORS: Final[dict[str, type[HansaError]]] = {
    kind.__name__: kind
    for kind in (ConfigError, IdentityError, NotAuthorized, MessageError, LinkError, VersionMismatch, StoreError)
}
"""The error classes that keep their type across an RPC; any other arrives as a LinkError."""
_MAX_ERROR_LINES: Final = 100
_MAX_ERROR_LINE_LENGTH: Final = 1000
"""How much of a peer's error message is kept."""
_MAX_REASON_LENGTH: Final = 300
"""How many characters of gRPC's reason for an unreachable peer are kept."""

_SHARED: Final[tuple[tuple[str, Any], ...]] = (
    ("grpc.max_receive_message_length", MAX_PACKET),
    ("grpc.max_send_message_length", MAX_PACKET),
    ("grpc.max_metadata_size", 8192),
    # With 16 KiB frames, 100 MB takes some 7,000 of them, and framing costs more than encryption.
    ("grpc.http2.max_frame_size", 1 << 20),
    ("grpc.http2.write_buffer_size", 1 << 20),
    # A slow peer still answers pings, so keepalive only drops dead ones.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 15_000),
    ("grpc.http2.ping_timeout_ms", 15_000),  # otherwise gRPC waits 60 s, despite the keepalive timeout
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
)
SERVER_OPTIONS: Final = (
    *_SHARED,
    # Fix the flow-control window to bound the hub's memory.
    ("grpc.http2.lookahead_bytes", 1 << 20),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.max_concurrent_streams", 16),
    # Two hubs on one port would share its connections, silently.
    ("grpc.so_reuseport", 0),
    # A connection whose handshake never ends is closed.
    ("grpc.server_handshake_timeout_ms", 10_000),
)
EXTRA_CONNECTIONS: Final = 1000
"""Connections allowed in addition to the nodes', for users and unauthenticated clients. The same number again is headroom
until idle connections are evicted.
"""
RESERVED_FILES: Final = 512
"""File descriptors reserved for the process itself, its database and its workers."""


def reserve_connections(nodes: int, *, files_each: int = 1) -> int:
    """Return the connection limit for ``nodes`` nodes, after raising the open-file limit to ``files_each`` for each."""
    desired = nodes + 2 * EXTRA_CONNECTIONS
    files = raise_file_limit(desired * files_each + RESERVED_FILES)

    # Under a low limit, the reserve takes no more than half of the files.
    files_for_connections = max(files // 2, files - RESERVED_FILES)
    return min(desired, files_for_connections // files_each)


def server_options(connections: int) -> tuple[tuple[str, Any], ...]:
    """Return the gRPC server options with a limit of ``connections``.

    gRPC counts a connection from its first packet and immediately closes new ones above the limit, so unauthenticated
    clients cannot exhaust the process's file descriptors.
    """
    return (*SERVER_OPTIONS, ("grpc.max_allowed_incoming_connections", connections))


_CLIENT: Final = (
    *_SHARED,
    # Keep gRPC's backoff short: callers have their own retry policy and need to fail fast.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.enable_http_proxy", 0),  # the dialer selects the proxy
)


def client_options(name: str) -> tuple[tuple[str, Any], ...]:
    """Return the gRPC client options for the TLS server name ``name``."""
    return (*_CLIENT, ("grpc.ssl_target_name_override", name))


_FAILOVER_KEEPALIVE: Final = {
    "grpc.keepalive_time_ms": 6_000,
    "grpc.keepalive_timeout_ms": 5_000,
    "grpc.http2.ping_timeout_ms": 5_000,
}
"""Faster keepalive for a client that can fail over to another hub. Servers allow one ping every 5 s."""
_FIXED_WINDOW: Final = {"grpc.http2.bdp_probe": 0, "grpc.http2.lookahead_bytes": 2 << 20}
"""Flow control without bandwidth probes. A probe is a ping, and its answer queues behind the download. On a slow link
it would time out if intermediaries buffer megabytes, or with the short timeout for failover.
"""


Opening: TypeAlias = "contextlib.AbstractAsyncContextManager[grpc.aio.Channel]"
"""A context manager that opens a channel, and closes it on exit."""


def channel(
    address: str,
    authority_pem: bytes,
    certificate_pem: bytes,
    key_pem: bytes,
    failover: bool = False,
    *,
    route: Route = DEFAULT_ROUTE,
    node: str = "",
) -> Opening:
    """Return a context manager for a channel to a hub or node, which connects on first use.

    Args:
        address: ``host:port``, or the URL of a hub's tunnel.
        authority_pem: the CA certificate.
        certificate_pem, key_pem: the client's certificate and private key.
        failover: whether the client can fail over to another hub if this one stops responding.
        route: this machine's proxy and CA settings.
        node: the name of the node at ``address``; empty for a hub.

    Raises:
        ConfigError: gRPC in this process is not restricted to TLS 1.3, or the address or the proxy is invalid.
    """
    require_tls13()
    dialer = Dialer(address, route, f"node '{node}'" if node else THE_HUB)
    credentials = grpc.ssl_channel_credentials(authority_pem, key_pem, certificate_pem)

    server_name = tls_name(node) if node else HUB_TLS_NAME
    options = dict(client_options(server_name))
    if failover:
        options |= _FAILOVER_KEEPALIVE
    if failover or not dialer.direct:
        options |= _FIXED_WINDOW

    return _open_channel(dialer, credentials, list(options.items()))


@contextlib.asynccontextmanager
async def _open_channel(
    dialer: Dialer, credentials: grpc.ChannelCredentials, options: list[tuple[str, Any]]
) -> AsyncIterator[grpc.aio.Channel]:
    # gRPC opens a direct connection itself, which saves copying every byte through Python.
    route = contextlib.nullcontext(str(dialer.target)) if dialer.direct else bridge(dialer)
    async with route as target, grpc.aio.secure_channel(target, credentials, options=options) as opened:
        yield opened


def channel_of(credentials: Credentials, address: str, *, node: str = "") -> Opening:
    """Return a context manager for a channel to a hub, or to ``node``, that authenticates with ``credentials``."""
    return channel(
        address,
        credentials.authority_pem,
        credentials.certificate.pem,
        credentials.tls_key_pem,
        failover=not node and len(credentials.addresses) > 1,
        route=credentials.route,
        node=node,
    )


def server_credentials(
    get_credentials: Callable[[], Credentials], *, get_anchors: Callable[[], bytes] = lambda: b""
) -> grpc.ServerCredentials:
    """Create mutual-TLS server credentials that pick up a renewed certificate without a restart.

    ``get_anchors`` returns the PEM certificates that the server trusts besides the CA.

    gRPC is given a new configuration only when the credentials have changed. Passing an equal one would build a TLS
    context for every handshake, and free the old one while handshakes still use it, which crashes the process.

    Raises:
        ConfigError: gRPC in this process is not restricted to TLS 1.3.
    """
    require_tls13()
    active = get_credentials()
    active_anchors = get_anchors()

    def configuration() -> Any:
        return grpc.ssl_server_certificate_configuration(
            [(active.tls_key_pem, active.certificate.pem)], root_certificates=active.authority_pem + active_anchors
        )

    def fetch_if_renewed() -> Any:
        nonlocal active, active_anchors
        latest = get_credentials()
        latest_anchors = get_anchors()
        if latest is active and latest_anchors == active_anchors:
            return None

        active = latest
        active_anchors = latest_anchors
        return configuration()

    return grpc.dynamic_ssl_server_credentials(configuration(), fetch_if_renewed, require_client_authentication=True)


LARGEST: Final = "hansa-largest-file"
"""Key of the hub's initial Submit metadata: the maximum file size in bytes. Clients wait for it before uploading, because
a rejection would not reach a client that is still sending.
"""
WANTED: Final = "hansa-wanted-checkpoints"
"""Key of the same metadata: the digests of the checkpoints to upload after the other files, in order, with commas."""
PART: Final = 1 << 20
"""Chunk size for file transfers, in bytes."""


async def file_parts(name: str, file: BinaryIO) -> AsyncIterator[bytes]:
    """Yield a file as one encoded frame per chunk."""
    # Reading one chunk ahead shows which is the last. An empty file still gives one frame.
    data = file.read(PART)
    while True:
        next_chunk = file.read(PART)
        yield encode(api.FilePart(name, data, last=not next_chunk))
        if not next_chunk:
            return
        data = next_chunk


def too_large(name: str, limit: int) -> ConfigError:
    """Return the error for an oversized model file, which the plan calls ``name``."""
    return ConfigError(
        f"[inputs] {name}: the file has more than {limit:,} bytes, the hub's limit for a model; its operator may raise [limits] max_message_size"
    )


Stream: TypeAlias = "grpc.aio.StreamStreamCall[bytes, bytes]"


def reader(read: Callable[[], Awaitable[Any]]) -> Callable[[], Awaitable[bytes | None]]:
    """Return a function that reads the packets of a gRPC stream; None at its end."""

    async def packet() -> bytes | None:
        frame = await read()
        return None if frame is grpc.aio.EOF else bytes(frame)

    return packet


@contextlib.contextmanager
def cancellable() -> Iterator[None]:
    """Make sure that cancelling the current task propagates out of a block that awaits gRPC.

    Until a call has started, gRPC awaits an internal task, which swallows the cancellation. If the call fails at that
    moment for another reason, gRPC raises only that error, and whoever cancelled this task would wait forever.
    """
    task = asyncio.current_task()
    assert task is not None

    before = task.cancelling()
    try:
        yield
    finally:
        if task.cancelling() > before:
            raise asyncio.CancelledError


def error_text(error: HansaError) -> str:
    """Serialize an error for the peer: its class name, if it is in :data:`ERRORS`, and its message."""
    # ERRORS lists a subclass after its base, so the search from its end finds the most specific class.
    for name, kind in reversed(ERRORS.items()):
        if isinstance(error, kind):
            return f"{name}: {error}"
    return f"LinkError: {error}"


def parse_error(text: str) -> HansaError:
    """Deserialize an error that the peer sent.

    >>> parse_error("IdentityError: the invitation was used already")
    IdentityError('the invitation was used already')
    """
    kind, colon, message = text.partition(": ")

    # The text is untrusted and may be printed to a terminal.
    lines = [printable(line, _MAX_ERROR_LINE_LENGTH) for line in message.splitlines()[:_MAX_ERROR_LINES]]
    if colon and kind in ERRORS:
        return ERRORS[kind]("\n".join(lines))
    return LinkError(printable(text, _MAX_ERROR_LINE_LENGTH))


class DeadlineExceeded(LinkError):
    """A call got no answer in time. For the first call on a channel, the connection itself may be at fault."""


def from_grpc(error: grpc.aio.AioRpcError, address: str) -> HansaError:
    """Convert a failed gRPC call into a HansaError."""
    # The status ABORTED carries one of Hansa's own errors, as error_text wrote it.
    code = error.code()
    if code is grpc.StatusCode.ABORTED:
        return parse_error(error.details() or "")

    details = printable(error.details() or "")
    if code is grpc.StatusCode.UNAVAILABLE:
        return Unreachable(f"{address} cannot be reached: {_explain_unavailable(details)}")
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return LinkError(f"{address} is out of resources: {details}")

    kind = DeadlineExceeded if code is grpc.StatusCode.DEADLINE_EXCEEDED else LinkError
    status = code.name.lower().replace("_", " ")
    return kind(f"RPC to {address} failed: {status}: {details}")


def _explain_unavailable(details: str) -> str:
    """Return gRPC's reason for an unreachable peer, shortened, with a hint if it points to a rejected certificate."""
    shortened = details[:_MAX_REASON_LENGTH]
    if any(word in details.lower() for word in ("certificate", "handshake", "ssl")):
        return (
            f"TLS handshake failed: one side rejected the other's certificate (hansa doctor shows which): {shortened}"
        )
    return shortened
