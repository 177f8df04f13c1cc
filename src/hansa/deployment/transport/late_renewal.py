"""A member's side of the renewal of an expired certificate; :mod:`hansa.deployment.hub.grace_period` has the hub's."""

from __future__ import annotations

from collections.abc import Callable

from hansa.deployment.identity.certificates import date
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.csr import make_request
from hansa.deployment.identity.key_proof import make_proof
from hansa.deployment.identity.keys import tls_key_from_pem
from hansa.deployment.transport import rpc
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.transport.reachability import combine_failures, shown_certificate
from hansa.deployment.wire import api
from hansa.errors import HansaError, IdentityError, LinkError, Unreachable


async def renew_expired(credentials: Credentials, clock: Callable[[], float]) -> Credentials:
    """Have the hub renew an expired certificate, store the new one, and return the new credentials.

    The new certificate has the same TLS key. If the answer is lost, that key is thus still the member's newest, and the
    request can be repeated. A member that may renew its certificate should replace the key afterwards.

    Raises:
        IdentityError: a hub of this federation refused the renewal.
        LinkError: no hub answered; the renewal may succeed later.
    """
    failures: list[HansaError] = []
    for address in credentials.addresses:
        try:
            pem = await _request_from(address, credentials, clock())
        except LinkError as error:
            failures.append(error)
        else:
            return credentials.replace_certificate(pem, tls_key_from_pem(credentials.tls_key_pem), clock())

    raise combine_failures(failures)


async def _request_from(address: str, credentials: Credentials, now: float) -> bytes:
    """Return the new certificate from the hub at one address. Raises as :func:`renew_expired` does."""
    try:
        return await _send_request(address, credentials)
    except Unreachable:
        await _require_running_hub(address, credentials)

    # A hub that does not accept the proof only closes the connection. This one may just have started, so it is asked again.
    try:
        return await _send_request(address, credentials)
    except Unreachable:
        await _require_running_hub(address, credentials)

    setting = "node_grace_period" if credentials.identity.kind == "node" else "user_grace_period"
    raise IdentityError(
        f"the certificate of {credentials.identity} expired on {date(credentials.certificate.not_after)}, the local time"
        f" is {date(now)}, and the hub at {address} does not renew it: its [certificates] {setting} is over, the member"
        " was revoked, or a newer certificate has replaced this one; ask the operator for a new invitation"
    )


async def _send_request(address: str, credentials: Credentials) -> bytes:
    """Connect with a proof of the expired certificate's key, and return the hub's answer to a renewal."""
    name = credentials.identity.name
    key = tls_key_from_pem(credentials.tls_key_pem)
    proof = make_proof(key, name)
    request = api.Renew(make_request(name, key, credentials.sealing))

    async with rpc.channel(
        address, credentials.authority_pem, proof, credentials.tls_key_pem, route=credentials.route
    ) as channel:
        certified = await Caller(channel, address).ask(request, api.Certified)
    return certified.certificate


async def _require_running_hub(address: str, credentials: Credentials) -> None:
    """Check that this federation's hub completes its side of a TLS handshake at an address.

    Raises:
        Unreachable: it does not. Anyone on the network path can cause that, so it is never a final refusal.
    """
    try:
        await shown_certificate(
            address,
            credentials.authority_pem,
            credentials.certificate.pem,
            credentials.tls_key_pem,
            route=credentials.route,
        )
    except IdentityError as error:
        raise Unreachable(str(error)) from None
