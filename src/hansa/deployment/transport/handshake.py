"""The handshake of a long-lived stream: the client sends Hello, the server replies Welcome, then both serve the link.

Besides its protocol version, each side states how far it has received on each *lane*, the ordered channel of one run, so
that delivery resumes there; see :mod:`hansa.deployment.transport.link`. These positions hold only for one *epoch* of the
sender's database, so the Hello also names the epoch to which they refer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import grpc
import grpc.aio

from hansa.core.message import decode, encode
from hansa.deployment.transport import rpc
from hansa.deployment.transport.link import Link
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import Hello, Lane, Welcome
from hansa.errors import LinkError, Unreachable

HELLO_TIMEOUT: Final = 10.0
"""Timeout for the client's first packet, in seconds."""
WELCOME_TIMEOUT: Final = 30.0
"""Timeout for connecting and receiving the Welcome, in seconds. After that, keepalive pings detect a dead peer."""


def hello(instance: str, link: Link) -> Hello:
    """Build the Hello packet of the process ``instance``."""
    mailbox = link.mailbox
    return Hello(
        protocol=packets.PROTOCOL,
        oldest=packets.PROTOCOL,
        software=packets.SOFTWARE,
        instance=instance,
        epoch=mailbox.epoch,
        known=mailbox.epoch_of(link.peer),
        lanes=link.lanes(),
    )


def welcome(federation: str, time: float, link: Link) -> Welcome:
    """Build the reply to a Hello."""
    return Welcome(
        protocol=packets.PROTOCOL,
        software=packets.SOFTWARE,
        federation=federation,
        time=time,
        epoch=link.mailbox.epoch,
        lanes=link.lanes(),
    )


def lanes_received(hello: Hello, link: Link) -> list[Lane]:
    """Return the client's receive position on each lane, or none if they refer to an earlier epoch of this mailbox."""
    return hello.lanes if hello.known == link.mailbox.epoch else []


async def read_hello(read: Callable[[], Awaitable[bytes | None]]) -> Hello:
    """Read a client's Hello. The caller checks its protocol version.

    Raises:
        LinkError, MessageError: it timed out, or the packet is not a Hello.
    """
    try:
        async with asyncio.timeout(HELLO_TIMEOUT):
            packet = await read()
    except TimeoutError:
        raise LinkError(f"handshake timed out: no Hello within {HELLO_TIMEOUT:g} s") from None

    if packet is None:
        raise LinkError("stream closed before the Hello")

    return decode(packet, Hello, packets.MAX_PACKET)


async def open_stream(
    channel: grpc.aio.Channel,
    method: str,
    address: str,
    instance: str,
    link: Link,
    accept: Callable[[Welcome], Awaitable[None] | None],
) -> str:
    """Open a stream, serve it until it ends, and return the peer's reason for closing it.

    Args:
        channel: the gRPC channel.
        method: the gRPC method.
        address: the peer's address, for error messages.
        instance: this process's instance ID.
        link: the local end of the link.
        accept: called with the Welcome; raises if the peer is not the expected machine.

    Raises:
        HansaError: the peer rejected the stream or is unreachable.
    """
    with rpc.cancellable():
        return await _serve(channel.stream_stream(method)(), address, instance, link, accept)


async def _serve(
    call: rpc.Stream, address: str, instance: str, link: Link, accept: Callable[[Welcome], Awaitable[None] | None]
) -> str:
    """Do the client's side of the handshake, and serve the link; gRPC's errors are converted to Hansa's."""
    read = rpc.reader(call.read)
    try:
        reply = await _exchange_greetings(call, read, hello(instance, link), address)
        accepting = accept(reply)
        if accepting is not None:
            await accepting

        reason = await link.serve(read, call.write, reply.lanes)
        if call.done():
            status = await _status(call)
            if status.code() is not grpc.StatusCode.OK:
                raise rpc.from_grpc(status, address)
        return reason
    except grpc.aio.AioRpcError as error:
        raise rpc.from_grpc(error, address) from None
    except asyncio.InvalidStateError as error:
        raise Unreachable(f"{address} cannot be reached: {error}") from None
    finally:
        call.cancel()


async def _exchange_greetings(
    call: rpc.Stream, read: Callable[[], Awaitable[bytes | None]], greeting: Hello, address: str
) -> Welcome:
    """Send the Hello, and return the Welcome. If the stream ends instead, raise the error that its status gives."""
    try:
        async with asyncio.timeout(WELCOME_TIMEOUT):
            await call.write(encode(greeting))
            first_packet = await read()
    except TimeoutError:
        raise Unreachable(f"handshake timed out: {address} sent nothing within {WELCOME_TIMEOUT:g} s") from None

    if first_packet is None:
        raise rpc.from_grpc(await _status(call), address)
    return decode(first_packet, Welcome, packets.MAX_PACKET)


async def _status(call: rpc.Stream) -> grpc.aio.AioRpcError:
    """Return the final status of a call in the form that ``rpc.from_grpc`` takes, even if it is OK."""
    no_metadata = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(await call.code(), no_metadata, no_metadata, details=await call.details())
