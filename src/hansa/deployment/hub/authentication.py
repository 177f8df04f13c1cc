"""Authentication of the callers of the hub's service, and the handling of the calls that it rejects.

The *caller* is the holder of the TLS certificate. The *actor* (``who``) is the identity whose rights apply: the caller
itself, or the logged-in user for whom an operator's console calls. A streaming call ends as soon as the certificate of
either expires or is revoked.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final, TypeAlias, final

import grpc
import grpc.aio

from hansa.core.out_of_memory import REMEDY, is_out_of_memory
from hansa.deployment.hub import membership
from hansa.deployment.hub.authorization import Resource, allow
from hansa.deployment.hub.hub import Hub
from hansa.deployment.identity.certificates import Certificate
from hansa.deployment.identity.key_proof import read_proof
from hansa.deployment.identity.oidc_users import Actor
from hansa.deployment.process.rate_limit import Rates
from hansa.deployment.transport import rpc
from hansa.deployment.transport.idle_connections import IdleConnections
from hansa.errors import ConfigError, HansaError, IdentityError, NotAuthorized

MAX_AUDITED_DENIALS_PER_MINUTE: Final = 30
"""Maximum denials audited per member and minute. Each audit write blocks all other callers on the disk."""
_MAX_CACHED_CERTIFICATES: Final = 10_000
INTERNAL_ERROR: Final = "internal error in the hub; its log has the traceback"

Context: TypeAlias = "grpc.aio.ServicerContext[bytes, bytes]"


def describe_internal_error(error: Exception) -> str:
    """Return what a caller may know of an error that the hub did not expect."""
    return f"the hub ran out of memory; {REMEDY}" if is_out_of_memory(error) else INTERNAL_ERROR


@final
class Interrupter:
    """Lets the hub end the current task's RPC, and remembers why. That tells it from a caller who has disconnected."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self.reason = ""

    def close(self, reason: str) -> None:
        """Cancel the task."""
        self.reason = reason
        self._task.cancel()


@final
class Authenticator:
    """Identifies callers, aborts their streams on errors, and logs and audits refusals."""

    def __init__(self, hub: Hub, connections: IdleConnections) -> None:
        self._hub = hub
        self._connections = connections
        self._certificate_cache: dict[bytes, Certificate] = {}
        self._audited_denials = Rates(MAX_AUDITED_DENIALS_PER_MINUTE, hub.clock, "member")

    def authenticate(self, context: Context) -> Certificate:
        """Authenticate the caller, and return its TLS client certificate.

        Raises:
            IdentityError: the certificate is not valid in this federation.
        """
        self._connections.count(context)
        pems = list(context.auth_context().get("x509_pem_cert", ()))
        if len(pems) != 1:
            raise IdentityError("no client certificate; join the federation first")

        # The cache saves verifying the signature. Revocation and expiry are checked at every call.
        (pem,) = pems
        certificate = self._certificate_cache.get(pem)
        if certificate is None:
            certificate = self._hub.verified(pem)
            if len(self._certificate_cache) > _MAX_CACHED_CERTIFICATES:
                self._certificate_cache.clear()
            self._certificate_cache[pem] = certificate
        elif certificate.identity.kind != "invited" and not self._hub.members.is_valid(certificate.serial):
            return self._hub.verified(pem)  # raises if the certificate was revoked

        certificate.require_valid(self._hub.clock())
        return certificate

    def find_expired_caller(self, context: Context) -> Certificate | None:
        """Return the expired certificate of a caller who has connected with a proof of its key; None for any other caller.

        Only a renewal may use the result. :meth:`authenticate` rejects such a caller, because the CA did not sign its proof.

        Raises:
            IdentityError: the certificate cannot be renewed.
        """
        pems = list(context.auth_context().get("x509_pem_cert", ()))
        if len(pems) != 1 or pems[0] in self._certificate_cache:
            return None

        proof = read_proof(pems[0])
        if proof is None:
            return None

        self._connections.count(context)
        name, tls = proof
        return self._hub.grace_period.admit(name, tls)

    def find_actor(self, caller: Certificate, context: Context) -> Actor:
        """Return the member or single sign-on user on whose behalf an operator's console acts, or else the caller.

        Raises:
            NotAuthorized: the caller may not represent other members.
            IdentityError: the member's certificate is revoked, expired or malformed.
        """
        # A console names the identity for which it acts in the call's metadata.
        represented = {}
        for key, value in context.invocation_metadata() or ():
            if key in (rpc.MEMBER, rpc.USER):
                represented[key] = value.encode() if isinstance(value, str) else value

        if represented:
            allow(caller.identity.kind, caller.identity.name, "represent", Resource("member"))

        if rpc.USER in represented:
            return membership.admit_user(self._hub.members, self._hub.settings.oidc, caller, represented[rpc.USER])

        who = self._hub.verified(represented[rpc.MEMBER]) if represented else caller
        membership.record_visit(self._hub.members, who, self._hub.clock())
        return who

    @contextlib.asynccontextmanager
    async def authenticated_stream(self, context: Context) -> AsyncIterator[tuple[Certificate, Actor]]:
        """Yield the caller of a streaming RPC and its actor. Abort on an error, or if either certificate becomes invalid.

        A cancellation during a generator's ``yield`` would bypass this context, and the caller would never get a status.
        The handler must therefore send with ``context.write``.
        """
        # If a first write carried the metadata and was cancelled, the abort would send it again, which gRPC refuses.
        await context.send_initial_metadata(())

        caller = await self.authenticate_or_abort(context)
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(self.abort_on_error(caller, context))
            await stack.enter_async_context(self.while_valid(caller))
            who = self.find_actor(caller, context)
            if who is not caller:
                await stack.enter_async_context(self.while_valid(who))
            yield caller, who

    async def authenticate_or_abort(self, context: Context) -> Certificate:
        """Authenticate the caller of a streaming RPC, or abort the RPC."""
        try:
            return self.authenticate(context)
        except IdentityError as error:
            self.record_refusal(None, context, error)
            await context.abort(grpc.StatusCode.ABORTED, rpc.error_text(error))
            raise

    @contextlib.asynccontextmanager
    async def abort_on_error(self, who: Certificate, context: Context) -> AsyncIterator[None]:
        """Abort the RPC with the message of any error raised in the block."""
        try:
            yield
        except HansaError as error:
            self.record_refusal(who, context, error)
            await context.abort(grpc.StatusCode.ABORTED, rpc.error_text(error))
        except grpc.aio.BaseError:
            return  # the caller has gone
        except Exception as error:
            self._hub.log.failed("internal error in RPC", error, peer=who.identity.name)
            await context.abort(grpc.StatusCode.ABORTED, f"LinkError: {describe_internal_error(error)}")

    @contextlib.asynccontextmanager
    async def while_valid(self, who: Actor) -> AsyncIterator[None]:
        """Cancel the block when the caller's certificate expires or is revoked.

        Raises:
            IdentityError: the certificate is no longer valid.
        """
        interrupter = Interrupter()
        with self._hub.streaming(who, interrupter.close):
            try:
                yield
            except asyncio.CancelledError:
                if not interrupter.reason:
                    raise  # the caller disconnected
                raise IdentityError(interrupter.reason) from None

    def record_refusal(self, who: Certificate | None, context: Context, error: HansaError) -> None:
        """Count and log a rejected request, and audit it if access was denied."""
        peer = None if who is None else who.identity.name
        address = self._connections.address_of(context)
        kind = type(error).__name__
        self._hub.metrics.refusals.add(kind)

        log = self._hub.log.info if isinstance(error, ConfigError) else self._hub.log.warning
        log("refused", peer=peer, address=address, kind=kind, reason=str(error))
        if not isinstance(error, NotAuthorized | IdentityError):
            return

        # Every denial is answered, but audit writes are rate-limited so that they cannot stall other callers.
        n_suppressed = self._audited_denials.take(peer or address)  # None if this denial is over the limit
        if n_suppressed is not None:
            extra_fields = {"left_out": n_suppressed} if n_suppressed else {}
            self._hub.audit.append("refused", peer=peer or "", address=address, reason=str(error), **extra_fields)
