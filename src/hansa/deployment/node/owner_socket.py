"""The owner's control socket: a Unix domain socket in the node's home, restricted to the node's user.

Approval is the owner's decision, so it never passes through the hub: no hub message can approve a run or request a
model that stays on the node. The socket has mode 0600, in a directory with mode 0700. The node also checks the peer's
user ID (``SO_PEERCRED``, unix(7)), and rejects everyone but its own user and root.

A connection carries one request and one response, each a length-prefixed frame in Hansa's codec. This module has the
messages, the node's side (:func:`listening`) and the commands' side (:func:`ask`).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import asdict

from hansa.core.message import Message, decode, encode
from hansa.deployment.bundles.review import PendingBundle, ShowBundle, find_pending_bundle
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.machine.policy import importable
from hansa.deployment.node.approvals import Approval
from hansa.deployment.node.node import Node
from hansa.deployment.node.offers import PendingOffer
from hansa.deployment.node.run_facts import RunFacts
from hansa.deployment.process.listeners import local_socket, short_path
from hansa.deployment.process.logs import Log
from hansa.deployment.wire.api import Done, Problem, RecordBackup
from hansa.deployment.wire.packets import SOFTWARE
from hansa.deployment.wire.translation import is_unknown_request
from hansa.deployment.wire.worker_messages import Body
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
from hansa.privacy.statement import Statement

SOCKET: Final = "control.sock"
MAX_FRAME_BYTES: Final = 8 << 20
"""Maximum size of a request or response, in bytes."""
TIMEOUT: Final = 30.0
"""Connection timeout, in seconds."""
_LENGTH: Final = struct.Struct("<I")

M = TypeVar("M", bound=Message)


class ListAsked(Message, frozen=True, omit_defaults=True):
    """Request for the runs that await the owner's decision.

    ``details`` asks for the whole privacy statement and the run's facts, which the commands of 0.2.0 cannot decode.
    """

    tag = "hansa.control.list-asked/1"
    discloses = "only the caller's identity"

    details: bool = False


class Waiting(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A run awaiting the owner's decision, as the commands of 0.2.0 know it."""

    run: str
    name: str
    submitter: str
    data: str
    plan: str
    text: str = ""
    privacy: str = ""
    approvals: tuple[Approval, ...] = ()
    missing: tuple[str, ...] = ()
    before: str = ""
    statement: Statement | None = None


class PendingRun(Waiting, frozen=True):
    """A run awaiting the owner's decision; see :class:`hansa.deployment.node.offers.PendingOffer`."""

    facts: RunFacts | None = None


class Spent(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A dataset's privacy budget: the epsilon composed over its budgeted runs, the limit, and what the epsilon covers."""

    data: str
    epsilon: float
    limit: float
    scope: str = ""


class AskedList(Message, frozen=True):
    """The form of :class:`PendingList` that answers :class:`ListAsked` without ``details``."""

    tag = "hansa.control.asked-list/1"
    discloses = "this party's pending runs and its datasets' privacy spend, to its owner"

    runs: tuple[Waiting, ...]
    spent: tuple[Spent, ...] = ()


class PendingList(Message, frozen=True):
    """The pending runs, oldest first, and the privacy budgets of the node's datasets."""

    tag = "hansa.control.asked-list/2"
    discloses = AskedList.discloses

    runs: tuple[PendingRun, ...]
    spent: tuple[Spent, ...] = ()


class Approve(Message, frozen=True):
    """Request to approve a run, with one approver's signature if the node's policy names approvers."""

    tag = "hansa.control.approve/1"
    discloses = "only the caller's identity"

    run: str
    signature: str = ""


class Approved(Message, frozen=True):
    """Response to :class:`Approve`: the approvers still missing. If there are none, the run is accepted."""

    tag = "hansa.control.approved/1"
    discloses = "this node's approvers, to its owner"

    missing: tuple[str, ...] = ()


class Refuse(Message, frozen=True):
    """Request to refuse a run."""

    tag = "hansa.control.refuse/1"
    discloses = "only the caller's identity"

    run: str
    reason: str = ""


class Decide(Message, frozen=True):
    """Request to approve or refuse a run in the name of a user who logged in to the node's console by single sign-on."""

    tag = "hansa.control.decide/1"
    discloses = "the identity of the console's user, to this node's audit log"

    run: str
    user: OidcUser
    approve: bool
    reason: str = ""


class ShowKept(Message, frozen=True):
    """Request for the results of the node's programs in a run, and its party's last saved state."""

    tag = "hansa.control.show-kept/1"
    discloses = "only the caller's identity"

    run: str


class Kept(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A program's result: a :class:`~hansa.deployment.wire.worker_messages.Result` frame, inline or in the node's spool."""

    party: str
    body: Body


class KeptList(Message, frozen=True):
    """A run's local results, and everything needed to build the personalized model of the node's party.

    Args:
        results: the results of the node's programs.
        state: the party's last saved state, or None.
        party, role: the party and its role. The role is empty if the node hosts only other parties.
        plan: the plan that this node accepted, as TOML.
        code: the objects that the plan may import here, as for :func:`hansa.config.registry.importing_only`.
        data: the party's data binding; empty if ``node.toml`` has none.
    """

    tag = "hansa.control.kept-list/3"
    discloses = "this node's models and data locations, to its owner"

    results: tuple[Kept, ...]
    state: Kept | None = None
    party: str = ""
    role: str = ""
    plan: str = ""
    code: tuple[str, ...] = ()
    data: dict[str, Any] = {}


class AskProgram(Message, frozen=True):
    """Request to the node's program in a run.

    Args:
        run: the run's ID, or a unique prefix of it.
        kind, frame: the tag and frame of a message that has a ``round`` field.
    """

    tag = "hansa.control.ask-program/1"
    discloses = "the request to this party's own program"

    run: str
    kind: str
    frame: bytes


class ProgramAnswer(Message, frozen=True):
    """The frame of the program's answer."""

    tag = "hansa.control.program-answer/1"
    discloses = "a program's output for this party, to its owner"

    frame: bytes


_REQUESTS: Final = (ListAsked, Approve, Refuse, Decide, ShowKept, RecordBackup, AskProgram, ShowBundle)


@contextlib.asynccontextmanager
async def listening(home: Path, node: Node, log: Log) -> AsyncIterator[None]:
    """Serve the owner's requests to ``node`` for the duration of the context.

    Raises:
        StoreError: the socket cannot be created.
    """
    with local_socket(home / SOCKET) as listener:
        server = await asyncio.start_unix_server(partial(_serve_connection, node, log), sock=listener, limit=1 << 16)
        try:
            yield
        finally:
            server.close()
            await server.wait_closed()
            with contextlib.suppress(OSError):
                (home / SOCKET).unlink()


async def _serve_connection(node: Node, log: Log, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Read one request from the node's owner, and write the response."""
    try:
        with contextlib.suppress(TimeoutError, ConnectionError, asyncio.IncompleteReadError):
            async with asyncio.timeout(TIMEOUT):
                _require_owner(writer.get_extra_info("socket"))
                (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                if length > MAX_FRAME_BYTES:
                    return

                response = await _answer(node, await reader.readexactly(length))
                writer.write(_encode_with_length(response))
                await writer.drain()
    except NotAuthorized as error:
        log.warning("owner's socket refused", reason=str(error))
    finally:
        writer.close()


async def _answer(node: Node, frame: bytes) -> Message:
    """Return the response to a request's frame; a :class:`Problem` if it is undecodable or fails."""
    try:
        request = decode(frame, _REQUESTS, MAX_FRAME_BYTES)
    except MessageError as error:  # presumably a command of another release sent it
        return Problem("VersionMismatch", str(error))

    try:
        return await _dispatch(node, request)
    except (ConfigError, MessageError) as error:
        return Problem("ConfigError", str(error))
    except HansaError as error:
        return Problem("StoreError", str(error))


async def _dispatch(node: Node, request: Message) -> Message:
    """Carry out a request, and return its response."""
    if isinstance(request, ListAsked):
        return _list_offers(node, request.details)

    if isinstance(request, ShowKept):
        stored = _collect_results(node, request.run)
        if stored.results or stored.state:
            node.audit.append("fetched", run=request.run, by="owner")
        return stored

    if isinstance(request, ShowBundle):
        return _show_bundle(node, request.run)

    if isinstance(request, AskProgram):
        return ProgramAnswer(await node.owner_requests.ask(request.run, request.kind, request.frame))

    response = _apply_change(node, request)
    # Make the effect durable before acknowledging it.
    node.database.commit()
    return response


def _show_bundle(node: Node, run: str) -> PendingBundle:
    """Return a pending run's code bundle, judged by the allowlist of the policy that applies to the run."""

    def list_code(data: str, submitter: str, protocol: str) -> tuple[str, ...]:
        return node.settings.policy.select(data, submitter, protocol).allowlist

    return find_pending_bundle(node.settings.bundles, node.runs, run, list_code)


def _apply_change(node: Node, request: Message) -> Message:
    """Carry out a request that changes the node's state, and return the response."""
    if isinstance(request, Approve):
        return Approved(node.offers.approve(request.run, request.signature))

    if isinstance(request, RecordBackup):
        node.audit.append("backed-up", by="owner")
    elif isinstance(request, Refuse):
        node.offers.refuse(request.run, request.reason)
    elif isinstance(request, Decide) and request.approve:
        node.offers.approve(request.run, by=request.user.label)
    elif isinstance(request, Decide):
        node.offers.refuse(request.run, request.reason, by=request.user.label)
    return Done()


def _collect_results(node: Node, run: str) -> KeptList:
    """Return what the node stores for a run."""
    results = tuple(Kept(party, body) for party, body in node.runs.results(run).items())
    start = node.runs.start(run)
    described = node.runs.described(run)
    if start is None or described is None:
        return KeptList(results)

    role = next((role for role, names in start.roles.items() if node.name in names), "")

    state = None
    saved = node.journal.last_state(run, node.name)
    if saved is not None:
        _, body = saved
        state = Kept(node.name, body)

    return KeptList(
        results=results,
        state=state,
        party=node.name,
        role=role,
        plan=described.plan,
        code=importable(node.settings.policy),
        data=node.active_runs.serialize_binding(node.runs.offer(run), described.codebook),
    )


def _list_offers(node: Node, details: bool) -> PendingList | AskedList:
    """Return the pending runs and the privacy budgets; without ``details``, in the form that release 0.2.0 reads."""
    offers = node.offers.pending()
    spends = node.offers.spent()
    if details:
        runs = tuple(PendingRun(**asdict(_to_waiting(offer, offer.statement)), facts=offer.facts) for offer in offers)
        return PendingList(runs, tuple(Spent(spend.data, spend.epsilon, spend.limit, spend.scope) for spend in spends))

    # The commands of 0.2.0 can decode neither the statement's details nor the budget's scope.
    waiting = []
    for offer in offers:
        statement = None if offer.statement is None else offer.statement.without_details()
        waiting.append(_to_waiting(offer, statement))
    return AskedList(tuple(waiting), tuple(Spent(spend.data, spend.epsilon, spend.limit) for spend in spends))


def _to_waiting(offer: PendingOffer, statement: Statement | None) -> Waiting:
    return Waiting(
        run=offer.run,
        name=offer.name,
        submitter=offer.submitter,
        data=offer.data,
        plan=offer.plan,
        text=offer.text,
        privacy=offer.privacy,
        approvals=offer.approvals,
        missing=offer.missing,
        before=offer.before,
        statement=statement,
    )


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


def ask(home: Path, request: Message, answer: type[M]) -> M:
    """Send one request to the node running in ``home``, and return its response.

    Raises:
        Unreachable: no node is running there.
        ConfigError: the node rejects the request.
        VersionMismatch: the node runs an incompatible release.
    """
    path = home / SOCKET
    try:
        with contextlib.ExitStack() as stack:
            link = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
            link.settimeout(TIMEOUT)
            link.connect(stack.enter_context(short_path(path)))
            link.sendall(_encode_with_length(request))

            (length,) = _LENGTH.unpack(_recv_exactly(link, _LENGTH.size))
            if length > MAX_FRAME_BYTES:
                raise MessageError(f"response too large: {length} bytes, limit {MAX_FRAME_BYTES}")
            response = decode(_recv_exactly(link, length), (answer, Problem), MAX_FRAME_BYTES)
    except (MalformedMessage, UnknownMessage) as error:
        raise _version_mismatch(home, str(error)) from None
    except (FileNotFoundError, ConnectionRefusedError):
        raise Unreachable(f"no node is running in {home}; start it with: hansa node --home {home}") from None
    except PermissionError:
        raise NotAuthorized(f"the node in {home} belongs to another user; only its owner can control it") from None
    except (OSError, EOFError) as error:
        raise Unreachable(f"the node in {home} is not responding: {error}") from None

    if isinstance(response, Problem):
        if is_unknown_request(response, request):
            raise _version_mismatch(home, response.what)
        if response.kind == "ConfigError":
            raise ConfigError(response.what)
        raise StoreError(response.what)

    assert isinstance(response, answer)
    return response


def list_pending(home: Path) -> PendingList:
    """Return the pending runs and the privacy budgets of the node running in ``home``. Raises as :func:`ask` does."""
    try:
        return ask(home, ListAsked(details=True), PendingList)
    except VersionMismatch:  # a node of 0.2.0 that has not been restarted since the upgrade
        old = ask(home, ListAsked(), AskedList)
        return PendingList(tuple(PendingRun(**asdict(run)) for run in old.runs), old.spent)


def read_pending_bundle(home: Path, run: str) -> PendingBundle:
    """Return the code bundle of a pending run of the node running in ``home``. Raises as :func:`ask` does."""
    try:
        return ask(home, ShowBundle(run), PendingBundle)
    except VersionMismatch:  # a node of 0.2.0 is never offered a bundle
        return PendingBundle()


def _version_mismatch(home: Path, detail: str) -> VersionMismatch:
    """Return the error for an undecodable frame. This socket has no handshake, so the node's version is unknown."""
    return VersionMismatch(
        f"the node in {home} runs a release (such as 0.1.0) that is incompatible with this command's Hansa "
        f"{SOFTWARE}: restart the node to load the installed version ({detail})"
    )


def _encode_with_length(message: Message) -> bytes:
    frame = encode(message)
    return _LENGTH.pack(len(frame)) + frame


def _recv_exactly(link: socket.socket, count: int) -> bytes:
    buffer = bytearray()
    while len(buffer) < count:
        chunk = link.recv(count - len(buffer))
        if not chunk:
            raise EOFError("connection closed; only the node's owner may connect")
        buffer += chunk

    return bytes(buffer)
