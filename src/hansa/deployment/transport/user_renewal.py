"""Renewal of the certificates of operators, submitters and observers while they are still valid.

These members run no daemon. So each request to the hub renews a certificate that is due, and a process that may be idle for
long, such as a console or a watch, does so in the background. Several processes may share a home: the hub accepts every
certificate until it expires, and each process takes over the one that it finds there.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Final

from hansa.deployment.blocking import run_blocking
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.csr import make_request
from hansa.deployment.identity.keys import make_tls_key
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.errors import HansaError

_ATTEMPTS: Final = 10
"""The least number of attempts that fit between the time at which a renewal is due and the certificate's expiry."""
_MAX_INTERVAL: Final = 600.0
"""Maximum seconds between two attempts."""

_last_attempts: Final[dict[int, float]] = {}
"""By serial number, when this process last asked for a renewal. A client that polls must not repeat a refused request."""


async def renew_if_due(credentials: Credentials, hub: hub_client.Caller) -> None:
    """Renew a user's certificate if it is due. It is still valid after a failure, so a later request tries again."""
    now = time.time()
    credentials = credentials.reload_if_due(now)
    if not _should_renew(credentials, now):
        return

    _last_attempts[credentials.certificate.serial] = now
    with contextlib.suppress(HansaError):
        await replace_key(credentials, hub)


async def replace_key(credentials: Credentials, hub: hub_client.Caller) -> Credentials:
    """Obtain and store a certificate for a new TLS key."""
    key = make_tls_key()
    request = make_request(credentials.identity.name, key, credentials.sealing)
    certified = await hub.ask(api.Renew(request), api.Certified)
    return credentials.replace_certificate(certified.certificate, key, time.time())


@contextlib.contextmanager
def renewing(credentials: Credentials) -> Iterator[None]:
    """Renew a user's certificate in the background whenever it is due, for the duration of the context."""
    must_stop = threading.Event()
    threading.Thread(target=_renew_periodically, args=(credentials, must_stop), name="renewal", daemon=True).start()
    try:
        yield
    finally:
        must_stop.set()


def _renew_periodically(credentials: Credentials, must_stop: threading.Event) -> None:
    while not must_stop.is_set():
        now = time.time()
        credentials = credentials.reload_if_due(now)
        if _should_renew(credentials, now):
            with contextlib.suppress(HansaError):  # the hub may be back for the next attempt
                run_blocking(_connect_and_renew(credentials))

        must_stop.wait(_compute_interval(credentials))


async def _connect_and_renew(credentials: Credentials) -> None:
    async with hub_client.calling(credentials) as hub:
        await renew_if_due(credentials, hub)


def _should_renew(credentials: Credentials, now: float) -> bool:
    """Return whether this process should now ask for a renewal."""
    acts_for_another = credentials.member or credentials.user
    if not credentials.is_user or acts_for_another:
        return False
    if not credentials.renew_due(now) or credentials.certificate.has_expired(now):
        return False

    # After a renewal that cannot be stored, the hub would not warn that the certificate in use expires.
    if not credentials.is_writable():
        return False

    last_attempt = _last_attempts.get(credentials.certificate.serial, 0.0)
    return abs(now - last_attempt) >= _compute_interval(credentials)


def _compute_interval(credentials: Credentials) -> float:
    """Return the seconds between two attempts to renew a certificate."""
    window = credentials.certificate.not_after - credentials.renew_at()
    return min(_MAX_INTERVAL, window / _ATTEMPTS)
