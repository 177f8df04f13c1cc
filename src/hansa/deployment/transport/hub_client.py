"""The hub's RPC client: unary requests, plan submission, event streams, file downloads and enrolment."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar, final

import grpc
import grpc.aio
import msgspec

from hansa.config.bundles.format import DIGEST
from hansa.config.checkpoints.archive import pack_archive
from hansa.core.message import Message, decode, encode
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.enrolment import Enrolment, joined
from hansa.deployment.identity.invitation import Invitation
from hansa.deployment.identity.names import HUB
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.transport import rpc
from hansa.deployment.transport.leader_discovery import find_leader
from hansa.deployment.transport.reachability import (
    combine_failures,
    diagnose_connection,
    diagnose_member,
    shown_certificate,
)
from hansa.deployment.transport.settings import apply_node_network, read_node_network
from hansa.deployment.transport.shared_connection import connect_or_reuse
from hansa.deployment.wire import api, packets
from hansa.deployment.wire.fleet_releases import ReleaseFile
from hansa.deployment.wire.versions import require_same_protocol
from hansa.errors import (
    ConfigError,
    HansaError,
    IdentityError,
    LinkError,
    NotAuthorized,
    Unreachable,
    VersionMismatch,
)

M = TypeVar("M", bound=Message)

REQUEST_TIMEOUT: Final = 30.0
"""Default request timeout, in seconds."""
SUBMIT_TIMEOUT: Final = 3600.0
"""Timeout for a submission. The hub reads its plan, which may import large libraries, after the owner's earlier ones."""
_HANDSHAKE_TIMEOUT: Final = 10.0
"""Timeout for a greeting, in seconds."""

FILES: Final = frozenset(
    (
        "model.safetensors",
        "best.safetensors",
        "metrics.jsonl",
        "metrics.csv",
        "parties.csv",
        "messages.json",
        "report.html",
        "plan.toml",
        "status.json",
        "codebook.toml",
        "environment.json",
        "code.bundle",
    )
)
"""Allowlist of the file names that a hub may send for a run."""


@final
class Caller:
    """A client connected to a hub. Create one with :func:`calling`.

    Args:
        channel, address: the gRPC channel to the hub, and the hub's address.
        member: PEM certificate of the member on whose behalf an operator's console calls; empty to call as itself.
        user: likewise, a single sign-on user.
    """

    def __init__(
        self, channel: grpc.aio.Channel, address: str, member: str = "", *, user: OidcUser | None = None
    ) -> None:
        self._channel = channel
        metadata: list[tuple[str, str | bytes]] = []
        if user is not None:
            metadata.append((rpc.USER, msgspec.json.encode(user)))
        elif member:
            metadata.append((rpc.MEMBER, member.encode()))
        self._metadata = tuple(metadata)
        self.address = address

    async def ask(self, request: Message, answer: type[M], seconds: float = REQUEST_TIMEOUT) -> M:
        """Send a request and return the response.

        Raises:
            HansaError: the hub is unreachable, or rejected the request with this error class.
        """
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(rpc.CALL)
        try:
            with rpc.cancellable():
                frame = await method(encode(request), timeout=seconds, metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            raise rpc.from_grpc(error, self.address) from None

        response = decode(frame, (answer, api.Problem), packets.MAX_PACKET)
        if isinstance(response, api.Problem):
            rejection = rpc.parse_error(f"{response.kind}: {response.what}")
            rejection.code = response.code
            raise rejection

        assert isinstance(response, answer)
        return response

    async def greet(self, seconds: float = _HANDSHAKE_TIMEOUT) -> api.Greeting:
        """Exchange versions with the hub. Its answer also names the identity as which it treats the caller.

        Raises:
            VersionMismatch: the hub speaks another protocol version.
            HansaError: as in :meth:`ask`.
        """
        greeting = await self.ask(api.Greet(packets.SOFTWARE, packets.PROTOCOL), api.Greeting, seconds)
        require_same_protocol(greeting, sender="the hub", receiver="this machine")
        return greeting

    async def submit(self, request: api.Submit | ReleaseFile, files: Mapping[str, Path]) -> api.Submitted:
        """Submit a plan and upload its initial model files and its code bundle, keyed by their names in the plan.

        A key that is a digest has the folder of a checkpoint, which is uploaded only if the hub asks for it.

        Raises:
            HansaError: as in :meth:`ask`.
            OSError: a file cannot be read.
        """
        checkpoints = {name: path for name, path in files.items() if DIGEST.fullmatch(name)}
        files = {name: path for name, path in files.items() if name not in checkpoints}

        method: grpc.aio.StreamUnaryMultiCallable[bytes, bytes] = self._channel.stream_unary(rpc.SUBMIT)
        with contextlib.ExitStack() as stack:
            handles = {name: stack.enter_context(path.open("rb")) for name, path in sorted(files.items())}

            # gRPC runs the generator below once `call` exists. It cannot raise to this caller, so for an oversized file it
            # sets `rejection` and ends the upload, and the error of the failed call is replaced by that.
            rejection: HansaError | None = None

            async def frames() -> AsyncIterator[bytes]:
                nonlocal rejection
                yield encode(request)

                # The hub first answers with its limit for a file; see rpc.LARGEST.
                metadata = dict(iter(await call.initial_metadata()))  # in grpcio 1.66, its keys() are pairs
                max_bytes = str(metadata.get(rpc.LARGEST, ""))
                if not max_bytes.isdecimal():
                    return  # the hub refuses the plan

                oversized = [name for name, path in files.items() if path.stat().st_size > int(max_bytes)]
                if oversized:
                    rejection = rpc.too_large(oversized[0], int(max_bytes))
                    return

                for name, file in handles.items():
                    async for part in rpc.file_parts(name, file):
                        yield part

                for digest in filter(None, str(metadata.get(rpc.WANTED, "")).split(",")):
                    if digest not in checkpoints:
                        rejection = ConfigError(f"the plan loads {digest[:80]!a}; list that model in [checkpoints]")
                        return
                    for chunk in pack_archive(checkpoints[digest]):
                        yield encode(api.FilePart(digest, chunk, last=False))
                    yield encode(api.FilePart(digest, b"", last=True))

            call = method(frames(), metadata=self._metadata)
            try:
                with rpc.cancellable():
                    frame = await call
            except grpc.aio.AioRpcError as error:
                raise rejection or rpc.from_grpc(error, self.address) from None

        return decode(frame, api.Submitted, packets.MAX_PACKET)

    async def events(self, run: str, after: int = 0, follow: bool = True) -> AsyncIterator[api.Event]:
        """Stream a run's events, starting after event number ``after``.

        Raises:
            HansaError: as in :meth:`ask`.
        """
        method: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = self._channel.unary_stream(rpc.WATCH)
        call = method(encode(api.ReadEvents(run, after, follow)), metadata=self._metadata)
        frames = aiter(call)
        try:
            while (frame := await self._next(frames)) is not None:
                yield decode(frame, api.Event, packets.MAX_PACKET)
        finally:
            call.cancel()

    async def fetch(self, run: str, folder: Path, model: bool = True, *, report: bool = True) -> list[Path]:
        """Download a run's files into the existing ``folder`` and return their paths.

        ``model`` and ``report`` say whether the caller needs those files.

        Raises:
            HansaError: as in :meth:`ask`, or the hub sent a file name that is not in :data:`FILES`.
        """
        method: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = self._channel.unary_stream(rpc.FETCH)
        written: list[Path] = []
        metadata = self._metadata if report else (*self._metadata, rpc.NO_REPORT)
        call = method(encode(api.Fetch(run, model)), metadata=metadata)
        frames = aiter(call)
        try:
            while (frame := await self._next(frames)) is not None:
                part = decode(frame, api.FilePart, packets.MAX_PACKET)
                if part.name not in FILES:
                    raise IdentityError(f"the hub sent an unexpected file name: {part.name[:80]!r}")

                # The parts of a file arrive in order, and one file after the other.
                path = folder / part.name
                is_first_part = not written or written[-1] != path
                with path.open("wb" if is_first_part else "ab") as file:
                    file.write(part.data)
                if is_first_part:
                    written.append(path)
        finally:
            call.cancel()

        return written

    async def _next(self, frames: AsyncIterator[bytes]) -> bytes | None:
        """Return the next frame of a streaming call, or None at its end.

        Each wait has its own cancellation guard: between frames the consumer runs, and may catch a cancellation.

        Raises:
            HansaError: as in :meth:`ask`.
        """
        try:
            with rpc.cancellable():
                return await anext(frames, None)
        except grpc.aio.AioRpcError as error:
            raise rpc.from_grpc(error, self.address) from None


@contextlib.asynccontextmanager
async def calling(credentials: Credentials) -> AsyncIterator[Caller]:
    """Connect to the hub in ``credentials``, trying the leader first if there are several.

    Raises:
        Unreachable: no hub responds; the message gives the failure at each address.
        IdentityError: the client's or the hub's certificate was rejected.
        VersionMismatch: the hub speaks another protocol version.
    """
    credentials = credentials.reload_if_due(time.time())  # a long command may outlast the certificate that it loaded
    identity = (credentials.certificate.pem, credentials.addresses, credentials.member, credentials.user)
    async with connect_or_reuse(identity, partial(_connect, credentials)) as caller:
        yield caller


@contextlib.asynccontextmanager
async def _connect(credentials: Credentials) -> AsyncIterator[Caller]:
    """Open a new connection for :func:`calling`, and check the hub's version."""
    failures: dict[str, LinkError] = {}
    addresses: Sequence[str] = credentials.addresses
    if len(addresses) > 1:
        leader = await find_leader(addresses, credentials.authority_pem, route=credentials.route)
        addresses = sorted(addresses, key=lambda address: address != leader)  # the leader first

    for address in addresses:
        async with rpc.channel_of(credentials, address) as channel:
            caller = Caller(channel, address, credentials.member, user=credentials.user)
            try:
                await caller.greet()
            except VersionMismatch:
                raise
            except LinkError as error:  # another hub may have taken over from one that is down or stopping
                failures[address] = error
                continue

            # This hub answers, so no other is tried, whatever happens in the caller's block.
            yield caller
            return

    # A diagnosis can take seconds, so it waits until no address is left that might answer.
    diagnoses = [_diagnose_failure(credentials, address, error) for address, error in failures.items()]
    raise combine_failures(await asyncio.gather(*diagnoses))


async def _diagnose_failure(credentials: Credentials, address: str, error: LinkError) -> HansaError:
    """Return the cause of a failed greeting. gRPC gives none if the hub did not answer."""
    if isinstance(error, Unreachable | rpc.DeadlineExceeded):
        return await diagnose_member(credentials, address)
    return error


async def join(home: Path, invitation: Invitation, now: float) -> Credentials:
    """Enrol with an invitation and return the credentials.

    Private keys are generated locally and never sent. Reusing an invitation in the same home returns the same
    credentials. If ``home`` already has a ``node.toml``, its hub addresses and proxy apply.

    *Guarantees*: a call that is interrupted before the certificate is persisted can be retried. After a rejection,
    keys that the hub cannot have certified are deleted.

    Raises:
        IdentityError: the invitation is invalid, or the hub rejected it.
        Unreachable: the hub does not respond.
        VersionMismatch: the hub speaks another protocol version.
    """
    hubs, route = read_node_network(home)
    existing = joined(home, invitation, now)
    if existing is not None:
        return apply_node_network(existing)

    # While the hub may have certified the new keys in an earlier request, a rejection alone must not delete them.
    enrolment = Enrolment.begin(home, invitation, now)
    maybe_certified = enrolment.again
    failures: list[HansaError] = []
    for address in hubs or invitation.addresses:
        async with rpc.channel(
            address, invitation.authority_pem, invitation.certificate.pem, invitation.key_pem, route=route
        ) as channel:
            hub = Caller(channel, address)
            try:
                await hub.greet()
                certified = await hub.ask(api.Enrol(enrolment.request()), api.Certified)
            except IdentityError, NotAuthorized, ConfigError:
                if not maybe_certified or await _accepts_client(hub):
                    enrolment.give_up()
                raise
            except Unreachable:
                maybe_certified = True  # the request may have arrived and only the response been lost
                failure = await diagnose_connection(
                    address, invitation.authority_pem, invitation.certificate.pem, invitation.key_pem, route=route
                )
                failures.append(failure)
                continue

            credentials = apply_node_network(enrolment.finish(certified.certificate, now))
            await _pin_hub(credentials, address)
            return credentials

    raise combine_failures(failures)


async def _pin_hub(member: Credentials, address: str) -> None:
    """Pin the hub's keys, which verify its audit log. Best effort: a node that fails here pins them in its first run."""
    with contextlib.suppress(HansaError):
        certificate = await shown_certificate(
            address, member.authority_pem, member.certificate.pem, member.tls_key_pem, route=member.route
        )
        if certificate.sealing is not None:
            member.pins().pin(HUB, certificate.sealing)


async def _accepts_client(hub: Caller) -> bool:
    """Return whether the hub authenticates this client, in which case a rejection was about the request itself.

    A hub with a wrong clock rejects every client, but may still return a certificate that it issued earlier.
    """
    try:
        await hub.greet()
    except HansaError:
        return False
    return True
