"""The owner's control socket: a Unix domain socket in the node's home, restricted to the node's user.

Approval is the owner's decision, so it never passes through the hub: no hub message can approve a run or request a
model that stays on the node. The socket has mode 0600, in a directory with mode 0700. The node also checks the peer's
user ID (``SO_PEERCRED``, unix(7)), and rejects everyone but its own user and root.

Windows has a named pipe instead (:mod:`hansa.deployment.node.owner_pipe`). This module has the
node's end (:func:`listening`) and the commands' end (:func:`ask`). The messages are in
:mod:`hansa.deployment.node.owner_messages`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from hansa.core.message import Message, decode, encode
from hansa.core.platforms import WINDOWS
from hansa.deployment.bundles.review import (
    CheckHardware,
    CheckRequirements,
    HardwareReport,
    PendingBundle,
    RequirementWarning,
    ShowBundle,
)
from hansa.deployment.guard.standing.owner_messages import ListStanding, StandingList
from hansa.deployment.node import owner_pipe
from hansa.deployment.node.owner_frames import LENGTH, MAX_FRAME_BYTES, TIMEOUT, Link, encode_with_length, receive_frame
from hansa.deployment.node.owner_messages import (
    OWNER_REQUESTS,
    ListAsked,
    OwnerRequest,
    PendingList,
)
from hansa.deployment.process.listeners import local_socket, short_path
from hansa.deployment.process.logs import Log
from hansa.deployment.store.tables.bundles import StandingApproval
from hansa.deployment.wire.api import Problem
from hansa.deployment.wire.packets import SOFTWARE
from hansa.errors import (
    ConfigError,
    HansaError,
    MalformedMessage,
    MessageError,
    NotAuthorized,
    StoreError,
    UnknownMessage,
    Unreachable,
    VersionMismatch,
)

if TYPE_CHECKING:
    from hansa.deployment.node.node import Node

SOCKET: Final = "control.sock"

_Handler = Callable[[Message], Awaitable[Message]]


@contextlib.asynccontextmanager
async def listening(home: Path, node: Node, log: Log) -> AsyncIterator[None]:
    """Serve the owner's requests to ``node`` for the duration of the context.

    Raises:
        StoreError: the socket cannot be created.
    """
    # The handlers import the whole node, which would slow the start of every command that only asks.
    from hansa.deployment.node.owner_handlers import handle_owner_request

    handle = partial(handle_owner_request, node)
    if WINDOWS:
        async with owner_pipe.listening(home, partial(_answer, handle), log):
            yield
        return

    with local_socket(home / SOCKET) as listener:
        server = await asyncio.start_unix_server(partial(_serve_connection, handle, log), sock=listener, limit=1 << 16)
        try:
            yield
        finally:
            server.close()
            await server.wait_closed()
            with contextlib.suppress(OSError):
                (home / SOCKET).unlink()


async def _serve_connection(
    handle: _Handler, log: Log, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Read one request from the node's owner, and write the response."""
    try:
        with contextlib.suppress(TimeoutError, ConnectionError, asyncio.IncompleteReadError):
            async with asyncio.timeout(TIMEOUT):
                _require_owner(writer.get_extra_info("socket"))
                (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
                if length > MAX_FRAME_BYTES:
                    return

                response = await _answer(handle, await reader.readexactly(length))
                writer.write(encode_with_length(response))
                await writer.drain()
    except NotAuthorized as error:
        log.warning("owner's socket refused", reason=str(error))
    finally:
        writer.close()


async def _answer(handle: _Handler, frame: bytes) -> Message:
    """Return the response to a request's frame; a :class:`Problem` if it is undecodable or fails."""
    try:
        envelope = decode(frame, OwnerRequest, MAX_FRAME_BYTES)
    except MessageError as error:
        return Problem("VersionMismatch", str(error))

    if envelope.software != SOFTWARE:
        return Problem("VersionMismatch", f"Hansa {SOFTWARE}")

    try:
        return await handle(decode(envelope.frame, OWNER_REQUESTS, MAX_FRAME_BYTES))
    except (ConfigError, MessageError) as error:
        return Problem("ConfigError", str(error))
    except HansaError as error:
        return Problem("StoreError", str(error))


def _require_owner(peer: socket.socket) -> None:
    """Check that the peer process belongs to the node's owner.

    On platforms other than Linux, file permissions are the only protection.

    Raises:
        NotAuthorized: the peer is neither the node's user nor root.
    """
    if sys.platform == "linux":
        # The option is a C struct of three integers: the process ID, the user ID and the group ID.
        credentials = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        _, user, _ = struct.unpack("3i", credentials)
        if user not in (os.geteuid(), 0):
            raise NotAuthorized(f"UID {user} is not this node's owner (UID {os.geteuid()})")


def ask[M: Message](home: Path, request: Message, answer: type[M], *, subclasses: tuple[type[M], ...] = ()) -> M:
    """Send one request to the node running in ``home``, and return its ``answer`` or one of the ``subclasses``.

    Raises:
        Unreachable: no node is running there.
        ConfigError: the node rejects the request.
        VersionMismatch: the node runs another version of Hansa than this program.
    """
    envelope = OwnerRequest(SOFTWARE, encode(request))
    try:
        with _connecting(home) as link:
            link.sendall(encode_with_length(envelope))
            response = decode(receive_frame(link), (answer, *subclasses, Problem), MAX_FRAME_BYTES)
    except MalformedMessage, UnknownMessage:
        raise _version_mismatch(home, "another version of Hansa") from None
    except FileNotFoundError, ConnectionRefusedError:
        raise Unreachable(f"no node is running in {home}; start it with: hansa node --home {home}") from None
    except PermissionError:
        raise NotAuthorized(f"the node in {home} belongs to another user; only its owner can control it") from None
    except (OSError, EOFError) as error:
        raise Unreachable(f"the node in {home} is not responding: {error}") from None

    if isinstance(response, Problem):
        if response.kind == "VersionMismatch":
            raise _version_mismatch(home, response.what)
        if response.kind == "ConfigError":
            raise ConfigError(response.what)
        raise StoreError(response.what)

    assert isinstance(response, answer)
    return response


@contextlib.contextmanager
def _connecting(home: Path) -> Iterator[Link]:
    """Yield a connection to the node in ``home``."""
    if WINDOWS:
        with owner_pipe.connecting(home) as pipe:
            yield pipe
        return

    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as link, short_path(home / SOCKET) as name:
        link.settimeout(TIMEOUT)
        link.connect(name)
        yield link


def list_pending(home: Path) -> PendingList:
    """Return the pending runs and the privacy budgets of the node running in ``home``. Raises as :func:`ask` does."""
    return ask(home, ListAsked(), PendingList)


def read_pending_bundle(home: Path, run: str) -> PendingBundle:
    """Return the code bundle of a pending run of the node running in ``home``. Raises as :func:`ask` does."""
    return ask(home, ShowBundle(run), PendingBundle)


def check_requirements(home: Path, run: str) -> str:
    """Return which of a pending run's requirements the node's launcher lacks. Raises as :func:`ask` does."""
    return ask(home, CheckRequirements(run), RequirementWarning).text


def check_hardware(home: Path, run: str) -> str:
    """Return which GPUs and threads a pending run's code gets. Raises as :func:`ask` does."""
    return ask(home, CheckHardware(run), HardwareReport).text


def list_standing(home: Path) -> tuple[StandingApproval, ...]:
    """Return the standing approvals of bundles of the node running in ``home``. Raises as :func:`ask` does."""
    return ask(home, ListStanding(), StandingList).approvals


def _version_mismatch(home: Path, running: str) -> VersionMismatch:
    """Return the error for a node that is ``running`` another version, as it does between an upgrade and its restart."""
    return VersionMismatch(
        f"the node in {home} runs {running}, and this command is Hansa {SOFTWARE}; restart it, so that it loads the"
        " installed version"
    )
