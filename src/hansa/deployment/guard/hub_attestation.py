"""Remote attestation of the hub, if a node's policy requires it: once per connection, and again for each run's plan.

**Experimental**: supported for compatibility, but not under further development.

gRPC does not expose the server's certificate to a client. The node therefore obtains the hub's certificate in a
separate TLS handshake, and pins it as the only trust root of the gRPC channel. All traffic on the channel, including
after a reconnection, goes to the holder of the key to which the evidence is bound.

For each run, the hub's machine attests to the digest of the plan that it holds under the run's ID. A node thus joins
only the plan that the attested machine runs. After a reconnection or failover the machine is attested again, but not
the plans of the runs in progress.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from typing import Final, final

import grpc.aio

from hansa.crypto.attestation import NONCE_BYTES, bound_data
from hansa.deployment.guard.policy.attestation import RequiredEvidence
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.transport import rpc
from hansa.deployment.transport.hub_client import Caller, calling
from hansa.deployment.transport.reachability import shown_certificate
from hansa.deployment.wire import api
from hansa.errors import IdentityError, LinkError, Unreachable

RETRY_DELAY: Final = 1.0
"""Seconds before retrying an attestation request that the hub did not answer."""


@final
class AttestedHub:
    """A node's connection to its hub, attested if the policy requires it.

    Args:
        required: the evidence that the node's policy requires.
        clock: returns the POSIX time.
    """

    def __init__(self, required: RequiredEvidence, clock: Callable[[], float]) -> None:
        self._required = required
        self._clock = clock
        self._connected = asyncio.Event()
        # These two are valid while the event is set.
        self._hub: Caller
        self._hub_tls_key: bytes

    @contextlib.asynccontextmanager
    async def connection(self, credentials: Credentials, address: str) -> AsyncIterator[grpc.aio.Channel]:
        """Yield a channel to the hub at ``address``, after verifying any required attestation evidence.

        Args:
            credentials: the node's credentials.
            address: ``host:port``.

        Raises:
            TrustError: the evidence is invalid.
            HansaError: the hub has no evidence, or is unreachable.
        """
        if not self._required.platform:
            async with rpc.channel_of(credentials, address) as channel:
                yield channel
            return

        async with self._open_attested(credentials, address) as (channel, tls_key):
            self._hub = Caller(channel, address)
            self._hub_tls_key = tls_key
            self._connected.set()
            try:
                yield channel
            finally:
                self._connected.clear()

    @contextlib.asynccontextmanager
    async def calling(self, credentials: Credentials, address: str) -> AsyncIterator[Caller]:
        """Yield a client on a new channel: to the hub at ``address`` once it is attested, or to any if none need be.

        Raises:
            TrustError, HansaError: as for :meth:`connection`.
        """
        if not self._required.platform:
            async with calling(credentials) as hub:
                yield hub
            return

        async with self._open_attested(credentials, address) as (channel, _):
            yield Caller(channel, address)

    @contextlib.asynccontextmanager
    async def _open_attested(
        self, credentials: Credentials, address: str
    ) -> AsyncIterator[tuple[grpc.aio.Channel, bytes]]:
        """Yield a channel that is pinned to the attested TLS key, and that key."""
        try:
            certificate = await shown_certificate(
                address,
                credentials.authority_pem,
                credentials.certificate.pem,
                credentials.tls_key_pem,
                route=credentials.route,
            )
        except IdentityError as error:  # anyone on the network path can cause this, so it must be retryable
            raise Unreachable(str(error)) from None

        multiple_hubs = len(credentials.addresses) > 1
        async with rpc.channel(
            address,
            certificate.pem,
            credentials.certificate.pem,
            credentials.tls_key_pem,
            multiple_hubs,
            route=credentials.route,
        ) as channel:
            await self._verify(Caller(channel, address), certificate.tls)
            yield channel, certificate.tls

    async def verify_plan(self, run: str, plan: str) -> None:
        """Verify fresh evidence that the hub holds this plan for a run. Waits while the hub is unreachable.

        Args:
            run: the run's ID.
            plan: the digest of the plan that the node was offered.

        Raises:
            TrustError: the evidence is invalid.
            HansaError: the hub refuses to provide it.
        """
        if not self._required.platform:
            return

        while True:
            await self._connected.wait()
            try:
                await self._verify(self._hub, self._hub_tls_key, run, plan)
                return
            except LinkError:
                await asyncio.sleep(RETRY_DELAY)

    async def _verify(self, hub: Caller, key: bytes, run: str = "", plan: str = "") -> None:
        """Request evidence, and verify that it binds a fresh nonce, the hub's TLS key and the plan's digest."""
        nonce = secrets.token_bytes(NONCE_BYTES)
        evidence = await hub.ask(api.Attest(nonce, run), api.Evidence)
        self._required.verify(evidence, bound_data(nonce, key, plan), datetime.fromtimestamp(self._clock(), UTC))
