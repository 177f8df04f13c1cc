"""Leader discovery among a federation's hubs.

Standby hubs do not listen, and a paused or partitioned hub completes no TLS handshake. A hub that authenticates is
therefore either the leader, or a former leader that is about to notice that it has been replaced.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from hansa.deployment.identity.certificates import HUB_TLS_NAME
from hansa.deployment.process.address import DEFAULT_ROUTE, Route
from hansa.deployment.transport.dialer import Dialer
from hansa.deployment.transport.streams import TlsStream
from hansa.errors import HansaError

HANDSHAKE_TIMEOUT: Final = 3.0
"""Timeout for the TLS handshakes, in seconds."""


async def find_leader(
    addresses: Sequence[str], authority_pem: bytes, seconds: float = HANDSHAKE_TIMEOUT, *, route: Route = DEFAULT_ROUTE
) -> str:
    """Return the address of the first hub to complete a TLS handshake, or "" on timeout.

    Args:
        addresses: the hubs' addresses, dialled concurrently.
        authority_pem: the CA certificate.
        seconds: the overall timeout.
        route: this machine's proxy and CA settings.
    """
    attempts = [asyncio.ensure_future(_try_handshake(address, authority_pem, route)) for address in addresses]
    try:
        async with asyncio.timeout(seconds):
            for attempt in asyncio.as_completed(attempts):
                leader = await attempt
                if leader:
                    return leader
    except TimeoutError:
        pass
    finally:
        for task in attempts:
            task.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)

    return ""


async def _try_handshake(address: str, authority_pem: bytes, route: Route) -> str:
    """Return ``address`` if a hub completes a TLS handshake there, else ""."""
    try:
        async with Dialer(address, route).connect() as stream:
            await TlsStream(stream, _context(authority_pem), HUB_TLS_NAME).handshake()
    except HansaError, OSError:  # the connection to this address reports the reason
        return ""
    return address


@lru_cache(maxsize=8)
def _context(authority_pem: bytes) -> ssl.SSLContext:
    """Build a TLS context that authenticates the hub and presents no client certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["h2"])
    context.load_verify_locations(cadata=authority_pem.decode("ascii"))
    return context
