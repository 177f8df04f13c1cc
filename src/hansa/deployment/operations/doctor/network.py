"""Checks of the hub's port and addresses, and of the connection to it: reachability, clocks and versions."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hansa.deployment.client import credentials_at, is_free, listens_at
from hansa.deployment.identity.certificates import BACKDATE
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.deployment.process.address import Address, TunnelUrl
from hansa.deployment.transport import hub_client
from hansa.deployment.transport.dialer import Dialer
from hansa.deployment.transport.reachability import diagnose_member
from hansa.deployment.transport.settings import apply_node_network
from hansa.deployment.wire import api
from hansa.errors import HansaError, IdentityError, Unreachable, VersionMismatch

MAX_CLOCK_SKEW: Final = 60.0
"""Clock skew, in seconds, above which a warning is reported."""
_GREETING_TIMEOUT: Final = 10.0
"""Seconds that a hub has to answer a greeting."""


def check_port(home: Path, settings: HubSettings) -> Iterator[Diagnostic]:
    """Check whether the hub is running, and if not, whether its port is free."""
    address = settings.listen
    last = listens_at(home)
    if not address.port and last is not None:  # with port 0, the hub reuses its last port
        address = Address(address.host, last.port)

    if not address.port or is_free(address):
        yield Diagnostic("ok", "port", f"the hub is not running, and {settings.listen} is free")
    else:
        yield from _check_busy_port(home, settings, address)


def _check_busy_port(home: Path, settings: HubSettings, address: Address) -> Iterator[Diagnostic]:
    """Find out whether this hub is what listens at ``address``, by greeting it as the operator, and try its tunnels."""
    local_address = address.local
    try:
        credentials = credentials_at(home)
    except HansaError:  # reported by a separate finding
        yield Diagnostic("ok", "port", f"{address} is in use, possibly by this hub")
        return

    try:
        greeting = asyncio.run(_greet(credentials, str(local_address)))
    except VersionMismatch as error:
        yield Diagnostic("problem", "versions", str(error))
        return
    except HansaError as error:
        yield Diagnostic("problem", "port", f"{address} is in use by something other than this hub: {error}")
        return

    yield Diagnostic(
        "ok", "port", f"this hub is running at {local_address} and accepts {greeting.kind} '{greeting.name}'"
    )
    for url in (settings.address, *settings.extra_addresses):
        if isinstance(url, TunnelUrl):
            yield _check_ingress(credentials, str(url))


def _check_ingress(operator: Credentials, url: str) -> Diagnostic:
    """Call the hub at its public URL. A failure is only a warning, since this machine may have no route to it."""
    try:
        asyncio.run(_greet(operator, url))
    except HansaError as error:
        return Diagnostic("warning", "tunnel", str(error))
    return Diagnostic("ok", "tunnel", f"{url} leads to this federation's hub")


def check_remote_hub(credentials: Credentials) -> Iterator[Diagnostic]:
    """Call the hub at each of its addresses, and compare its clock and its version with this machine's."""
    for address in credentials.addresses:
        try:
            greeting = asyncio.run(_greet(credentials, address))
        except HansaError as error:
            text = str(error)
            if isinstance(error, Unreachable) and Dialer(address, credentials.route).direct:
                text += f"; if its address has changed, {_describe_address_change(credentials)}"
            yield Diagnostic("problem", f"hub {address}", text)
            continue

        proxy = Dialer(address, credentials.route).proxy
        route = f" through {proxy}" if proxy else ""
        identity = f"{greeting.kind} '{greeting.name}'"
        text = f"reachable{route}, federation '{greeting.federation}', authenticated as {identity}"
        yield Diagnostic("ok", f"hub {address}", text)
        yield _check_clock(greeting)
        yield Diagnostic(
            "ok", "versions", f"the hub has Hansa {greeting.software} and speaks protocol {greeting.protocol}"
        )


def _describe_address_change(credentials: Credentials) -> str:
    """Say where a member enters the hub's new address. A node's ``hubs`` overrides those of its invitation."""
    if credentials.identity.kind == "node":
        return f'set hubs = ["HOST:PORT"] at the top of {credentials.home / "node.toml"}'
    return f"edit {credentials.home / 'identity' / 'hub.json'}"


def check_clock_via_hub(home: Path) -> Iterator[Diagnostic]:
    """Contact the hub to determine whether the certificate has expired or the local clock is wrong."""
    try:
        credentials = apply_node_network(Credentials.load(home, time.time(), even_expired=True))
    except HansaError:
        return
    for address in credentials.addresses:
        error = asyncio.run(diagnose_member(credentials, address))
        # The hub's rejection of the certificate only confirms the finding that led here.
        if not isinstance(error, IdentityError):
            yield Diagnostic("problem", f"hub {address}", str(error))


async def _greet(credentials: Credentials, address: str) -> api.Greeting:
    """Return the greeting of the hub at an address.

    Raises:
        HansaError: the hub is unreachable, or rejects the request.
    """
    from hansa.deployment.transport import rpc

    async with rpc.channel_of(credentials, address) as channel:
        try:
            return await hub_client.Caller(channel, address).greet(_GREETING_TIMEOUT)
        except Unreachable, rpc.DeadlineExceeded:
            pass

    # The call gives no reason for the failure, so a separate probe finds one.
    raise await diagnose_member(credentials, address)


def _check_clock(greeting: api.Greeting) -> Diagnostic:
    skew = greeting.time - time.time()
    direction = "ahead of" if skew > 0 else "behind"
    text = f"the hub's clock is {abs(skew):,.0f} s {direction} this one"

    if abs(skew) > BACKDATE:
        return Diagnostic("problem", "clock", f"{text}, so certificates are rejected; synchronize both with NTP")
    if abs(skew) > MAX_CLOCK_SKEW:
        return Diagnostic("warning", "clock", f"{text}; synchronize both with NTP")
    return Diagnostic("ok", "clock", f"within {MAX_CLOCK_SKEW:g} s of the hub's")
