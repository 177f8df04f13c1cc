"""Member logins at an operator's console, with each member's own permissions at the hub.

*Guarantee*: the hub authorizes each request of a logged-in member (a *guest*) as that member. A revoked member loses
access within :data:`MEMBERSHIP_TTL` seconds.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, final

from hansa.console.hub_runs import HubRuns
from hansa.console.member import Member
from hansa.console.sessions import Principal
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.login_tokens import LoginTokenVerifier
from hansa.deployment.wire import api, packets

MEMBERSHIP_TTL: Final = 10.0
"""Seconds for which the hub's confirmation of a membership is cached."""


@final
class MemberLogins:
    """The members logged in at one console.

    Args:
        home: the operator's home.
        credentials: returns the operator's credentials.
        clock: returns POSIX seconds.
    """

    def __init__(
        self, home: Path, credentials: Callable[[], Credentials], clock: Callable[[], float] = time.time
    ) -> None:
        self._home = home
        self._credentials = credentials
        self._clock = clock
        self._tokens = LoginTokenVerifier(credentials().authority_pem, clock)

        # For each guest's certificate, when the hub last confirmed its membership, and its kind.
        self._kinds: dict[str, tuple[float, str]] = {}

    def admit(self, text: str, console: str) -> Principal:
        """Verify a signed login token and return the member who signed it.

        Args:
            text: the login token.
            console: the console's origin as the browser sees it, such as ``https://console.example.org``.

        Raises:
            HansaError: the token is invalid, the member was revoked, or the hub is unreachable.
        """
        certificate = self._tokens.take(text, console)
        guest = certificate.pem.decode("ascii")
        self._kinds.pop(guest, None)
        return Principal(certificate.identity.name, self.kind(guest), "certificate", guest)

    def kind(self, guest: str) -> str:
        """Return a guest's member kind, checking its membership with the hub if the cached result has expired.

        Raises:
            HansaError: the guest is no longer a member, or the hub is unreachable.
        """
        checked_at, kind = self._kinds.get(guest, (-MEMBERSHIP_TTL, ""))
        now = self._clock()
        if not 0 <= now - checked_at < MEMBERSHIP_TTL:
            greeting = client.ask(self._credentials_for(guest), api.Greet("", packets.PROTOCOL), api.Greeting)
            kind = greeting.kind
            unexpired = {
                certificate: (since, known_kind)
                for certificate, (since, known_kind) in self._kinds.items()
                if now - since < MEMBERSHIP_TTL
            }
            self._kinds = unexpired | {guest: (now, kind)}

        return kind

    def is_cached(self, guest: str) -> bool:
        """Return whether :meth:`kind` can answer from its cache."""
        checked_at, _ = self._kinds.get(guest, (-MEMBERSHIP_TTL, ""))
        return 0 <= self._clock() - checked_at < MEMBERSHIP_TTL - 1

    def open_view(self, guest: str) -> tuple[HubRuns, Member]:
        """Return the runs that a guest may see, and its pages."""
        credentials = partial(self._credentials_for, guest)
        return HubRuns(credentials), Member(self._home, credentials, guest=partial(self.kind, guest))

    def _credentials_for(self, guest: str) -> Credentials:
        return replace(self._credentials(), member=guest)
