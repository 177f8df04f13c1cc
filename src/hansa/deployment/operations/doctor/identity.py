"""Checks of certificates and of single sign-on."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

from hansa.deployment.guard.ledger.copies import MARKER_FILE
from hansa.deployment.identity.certificates import date
from hansa.deployment.identity.credentials import Credentials, get_pins_file
from hansa.deployment.node.witness import SEEN
from hansa.deployment.oidc.settings import CALLBACK_PATH, OidcSettings
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.deployment.process.address import DEFAULT_ROUTE, Route
from hansa.errors import HansaError, StoreError


def check_certificate(credentials: Credentials) -> Diagnostic:
    """Report until when a member's certificate is valid, and warn once its renewal is due."""
    identity = credentials.identity
    until = credentials.certificate.not_after
    if credentials.renew_due(time.time()):
        renewal_hints = {
            "node": "it is renewed while the node runs",
            "operator": "the next command renews it; the hub also renews its founding operator's",
        }
        hint = renewal_hints.get(
            identity.kind, "the next command renews it if the hub allows that; otherwise ask for a new invitation"
        )
        return Diagnostic("warning", "certificate", f"{identity}, until {date(until)}: {hint}")

    return Diagnostic("ok", "certificate", f"{identity}, until {date(until)}")


def check_hub_certificate(credentials: Credentials) -> Diagnostic:
    """Report until when the hub's own certificate is valid."""
    certificate = credentials.certificate
    if not certificate.not_before <= time.time() <= certificate.not_after:
        text = f"not valid at {date(time.time())}; if the clock is right, the hub reissues it at startup"
        return Diagnostic("warning", "hub certificate", text)

    return Diagnostic("ok", "hub certificate", f"until {date(certificate.not_after)}; the hub renews it automatically")


def check_pins(credentials: Credentials) -> Iterator[Diagnostic]:
    """Yield a problem if a member's pinned keys are damaged, or if a node has lost them."""
    try:
        require_pins(credentials.home)
        credentials.pins()
    except HansaError as error:
        yield Diagnostic("problem", "pinned keys", str(error))


def require_pins(home: Path) -> None:
    """Check that a node that has pinned keys still has them.

    Raises:
        StoreError: their file is missing.
    """
    # A node pins the hub's keys before it cosigns a checkpoint or starts a run.
    has_pinned = any((home / name).exists() for name in (SEEN, MARKER_FILE))
    file = get_pins_file(home)
    if has_pinned and not file.exists():
        raise StoreError(
            f"{file} is missing, so this node would not notice if the keys of the hub or of another node had been"
            " replaced; restore the file from a backup. To pin the keys that the node sees next instead, create it"
            " with the content {} and access for its owner only (chmod 600)"
        )


def check_oidc(
    settings: OidcSettings, home: Path, route: Route = DEFAULT_ROUTE, console: str = ""
) -> Iterator[Diagnostic]:
    """Check the provider's metadata and keys, and the client's credentials. ``console`` is its URL, if known."""
    if not settings.issuer:
        return

    redirect_uri = (console.rstrip("/") or "http://127.0.0.1:8080") + CALLBACK_PATH
    try:
        settings.require_usable(home)
        from hansa.deployment.oidc.provider import Provider

        provider = Provider(settings, home, route)
        provider.fetch_keys()
        provider.check_client(redirect_uri)
    except HansaError as error:
        yield Diagnostic("problem", "single sign-on", str(error))
        return

    target = redirect_uri if console else f"{CALLBACK_PATH} at the console's address"
    yield Diagnostic(
        "ok", "single sign-on", f"{settings.issuer} answers; the redirect URI to register there is {target}"
    )
