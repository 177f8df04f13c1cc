"""Logins through an OpenID provider, and the view that each role gets.

This is the authorization code flow with PKCE (RFC 7636): :meth:`OidcLogins.begin` sends the browser to the provider,
which sends it back to :meth:`OidcLogins.finish` with a code and the unchanged ``state``.

A login in progress takes no memory, so anonymous requests can neither exhaust nor evict anything. The ``state`` is
``START_TIME.RANDOM.MAC``, and its MAC also covers a cookie of the browser. The nonce and the PKCE verifier are derived
from it with the same key, which never leaves this process.
"""

from __future__ import annotations

import hmac
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, final

from hansa.config.toml import read_toml_text
from hansa.console.hub_runs import HubRuns
from hansa.console.member import Member
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.machine.settings import NodeSettings, load_hub, load_node
from hansa.deployment.oidc.settings import CALLBACK_PATH, HUB_ROLES
from hansa.deployment.process.address import DEFAULT_ROUTE
from hansa.deployment.wire import api, packets
from hansa.errors import IdentityError

if TYPE_CHECKING:
    from hansa.deployment.oidc.provider import AuthorizationRequest, Provider

LOGIN_TTL: Final = 600
"""Seconds that a user has to log in at the provider."""


@final
class OidcLogins:
    """Single sign-on at one console. Its methods block.

    Args:
        provider: the provider's client.
        home: the hub's or the node's home.
        credentials: returns the credentials of the console's owner.
        clock: returns POSIX seconds.
    """

    def __init__(
        self,
        provider: Provider,
        home: Path,
        credentials: Callable[[], Credentials],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.settings = provider.settings
        self._provider = provider
        self._home = home
        self._credentials = credentials
        self._clock = clock
        self._key = secrets.token_bytes(32)
        self._used: dict[str, int] = {}  # The state of each completed login, with the time at which it expires.
        self._lock = threading.Lock()

    def begin(self, browser: str, origin: str, *, reauthenticate: bool = False) -> str:
        """Return the provider's URL for a new login.

        Args:
            browser: the secret in the browser's cookie.
            origin: the console's origin as the browser sees it.
            reauthenticate: whether the provider must ask for credentials even if it has a session.

        Raises:
            HansaError: the provider is unreachable or unusable.
        """
        payload = f"{int(self._clock())}.{secrets.token_urlsafe(16)}"
        state = f"{payload}.{self._derive('state', payload, browser)}"
        return self._provider.make_authorization_url(self._make_request(origin, state), reauthenticate=reauthenticate)

    def finish(self, browser: str, origin: str, query: Mapping[str, str]) -> OidcUser:
        """Complete a login with the query of the provider's redirect, and return the user.

        Raises:
            NotAuthorized: the user is authentic, but has no access.
            HansaError: the login is invalid, or the provider or the hub is unreachable.
        """
        from hansa.deployment.oidc.provider import describe_oauth_error

        state = query.get("state", "")
        payload, _, mac = state.rpartition(".")
        if not browser or not hmac.compare_digest(mac.encode(), self._derive("state", payload, browser).encode()):
            raise IdentityError("this login was not started in this browser, or the console has restarted since")

        start_time, _, _ = payload.partition(".")
        expiry = int(start_time) + LOGIN_TTL
        if self._clock() > expiry:
            raise IdentityError(f"the login took more than {LOGIN_TTL // 60} minutes")
        if query.get("iss", self.settings.issuer) != self.settings.issuer:  # RFC 9207
            raise IdentityError("the answer comes from another provider than this console's")
        if "error" in query or not query.get("code"):
            raise IdentityError(f"the provider refused the login: {describe_oauth_error(query)}")

        user = self._provider.redeem(query["code"], self._make_request(origin, state))
        self._mark_used(state, expiry)

        # The hub's greeting fails now, and not on the first page, if the hub does not accept this user.
        if user.role in HUB_ROLES:
            client.ask(self._credentials_for(user), api.Greet("", packets.PROTOCOL), api.Greeting)

        return user

    def _mark_used(self, state: str, expiry: int) -> None:
        """Record that a login is complete, so that it cannot be replayed, and forget those that expired long ago.

        Raises:
            IdentityError: it was already completed.
        """
        with self._lock:
            if state in self._used:
                raise IdentityError("this login has already been completed")

            now = self._clock()
            self._used = {used: until for used, until in self._used.items() if now < until + LOGIN_TTL}
            self._used[state] = expiry

    def open_view(self, user: OidcUser) -> tuple[HubRuns, Member]:
        """Return the runs that a user may see, and their pages. A node's users see the node's runs, but no models."""
        if user.role not in HUB_ROLES:
            return HubRuns(self._credentials, models=False), Member(self._home, self._credentials, officer=user)

        credentials = partial(self._credentials_for, user)
        return HubRuns(credentials), Member(self._home, credentials, guest=lambda: user.role)

    def _credentials_for(self, user: OidcUser) -> Credentials:
        """Return the owner's credentials, with the user on whose behalf the hub is asked."""
        return replace(self._credentials(), user=user)

    def _make_request(self, origin: str, state: str) -> AuthorizationRequest:
        """Return the authorization request of a login. It depends only on the arguments, so both steps get the same."""
        from hansa.deployment.oidc.provider import AuthorizationRequest

        nonce = self._derive("nonce", state)
        verifier = self._derive("verifier", state)
        return AuthorizationRequest(origin + CALLBACK_PATH, state, nonce, verifier)

    def _derive(self, *parts: str) -> str:
        """Return a MAC of the parts. The first names the purpose, so that values for different purposes are independent."""
        return hmac.digest(self._key, ascii(parts).encode(), "sha256").hex()


def load_oidc_logins(home: Path, credentials: Callable[[], Credentials]) -> OidcLogins | None:
    """Return the single sign-on that the ``hub.toml`` or ``node.toml`` in ``home`` configures, if any.

    Raises:
        HansaError: the settings are invalid, or the extra or the client secret is missing.
    """
    is_node = credentials().identity.kind == "node"
    file = home / ("node.toml" if is_node else "hub.toml")
    if not file.exists() or "oidc" not in read_toml_text(file):  # then an error elsewhere in it does not matter here
        return None

    machine = load_node(file) if is_node else load_hub(file)
    settings = machine.oidc
    route = machine.route if isinstance(machine, NodeSettings) else DEFAULT_ROUTE
    if not settings.issuer:
        return None

    settings.require_usable(home)
    from hansa.deployment.oidc.provider import Provider

    return OidcLogins(Provider(settings, home, route), home, credentials)
