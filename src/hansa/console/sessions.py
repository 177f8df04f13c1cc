"""Authentication by single-use login links, printed on the console's terminal, and browser sessions.

*Guarantees*: a link is available only to someone who can read the terminal. The session store holds only SHA-256
hashes of link secrets and session tokens, so a leak of it grants no access. Links and sessions both expire.

*Limit*: cookies are not isolated by port, so a browser sends the session cookie to every server under the same host
name. On a shared machine, do not open pages served by other users.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, Final, final

from hansa.console.outcomes import Outcomes
from hansa.errors import TrustError

if TYPE_CHECKING:
    from hansa.deployment.identity.oidc_users import OidcUser

LINK_TTL: Final = 600.0
"""Lifetime of a login link, in seconds."""
SESSION_TTL: Final = 8 * 3600.0
"""Absolute session timeout, in seconds."""
IDLE_TIMEOUT: Final = 1800.0
"""Idle session timeout, in seconds."""
MAX_SESSIONS_PER_USER: Final = 20
"""Maximum number of sessions per user. A further login evicts the oldest, which bounds memory use."""


@final
@dataclass(frozen=True)
class Principal:
    """A logged-in user.

    Args:
        name: the user's name; empty for the owner of a console that shows no federation.
        role: the member kind whose permissions the user has, or a single sign-on role at a node; empty without a federation.
        method: how the user logged in: ``link`` (from the console's terminal), ``certificate`` or ``oidc``.
        certificate: the PEM certificate of the member as whom the hub authorizes the user's requests; empty unless
            the method is ``certificate``.
        user: the single sign-on user; None unless the method is ``oidc``.
    """

    name: str
    role: str
    method: str
    certificate: str = ""
    user: OidcUser | None = None


@final
@dataclass
class Session:
    """A browser's session.

    Args:
        principal: the user; None for the console's owner, whose identity is that of the console's home.
        csrf_token: the secret that the session's forms must send back.
        created_at, last_used: times on the store's clock.
        ttl: the absolute timeout, in seconds.
        outcomes: what its forms have done.
    """

    principal: Principal | None
    csrf_token: str
    created_at: float
    last_used: float
    ttl: float = SESSION_TTL
    outcomes: Outcomes = field(default_factory=Outcomes)


@final
class Sessions:
    """A console's session store and its pending login link.

    Args:
        now: a monotonic clock, in seconds.

    >>> sessions = Sessions(lambda: 0.0)
    >>> session = sessions.open(sessions.link())
    >>> sessions.require(session).principal is None
    True
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._link = b""
        self._link_expiry = 0.0
        self._sessions: dict[bytes, Session] = {}

    @property
    def has_link(self) -> bool:
        """Whether an unused, unexpired login link exists."""
        return bool(self._link) and self._now() < self._link_expiry

    def link(self) -> str:
        """Generate the secret of a new login link, invalidating the previous one."""
        secret = secrets.token_urlsafe(16)
        self._link = _hash(secret)
        self._link_expiry = self._now() + LINK_TTL
        return secret

    def open(self, secret: str) -> str:
        """Redeem a login link and return a new session token.

        Raises:
            TrustError: the link is unknown, already used or expired.
        """
        if not self.has_link or not secrets.compare_digest(self._link, _hash(secret)):
            raise TrustError("invalid login link: each link is single-use and expires after ten minutes")
        self._link = b""
        return self.begin(None)

    def begin(self, principal: Principal | None, *, ttl: float = SESSION_TTL) -> str:
        """Create a session and return its token. ``principal`` is None for the console's owner."""
        token = secrets.token_urlsafe(32)
        now = self._now()
        self._sessions = {digest: session for digest, session in self._sessions.items() if self._is_valid(session)}

        # The user's oldest sessions make room for the new one.
        user_sessions = [digest for digest, session in self._sessions.items() if session.principal == principal]
        n_evicted = max(0, len(user_sessions) + 1 - MAX_SESSIONS_PER_USER)
        for digest in user_sessions[:n_evicted]:
            del self._sessions[digest]

        self._sessions[_hash(token)] = Session(
            principal=principal, csrf_token=secrets.token_urlsafe(32), created_at=now, last_used=now, ttl=ttl
        )
        return token

    def require(self, name: str, *, is_active: bool = True) -> Session:
        """Return the session whose token is ``name``, and reset its idle timer if its user ``is_active``.

        Raises:
            TrustError: the session is unknown or expired.
        """
        session = self._sessions.get(_hash(name))
        if session is None or not self._is_valid(session):
            raise TrustError("not logged in, or the session has expired")
        if is_active:
            session.last_used = self._now()  # update in place: reinserting it could undo a concurrent logout
        return session

    def close(self, name: str) -> None:
        """End the session whose token is ``name``, if it exists."""
        self._sessions.pop(_hash(name), None)

    def _is_valid(self, session: Session) -> bool:
        now = self._now()
        return now - session.created_at < session.ttl and now - session.last_used < IDLE_TIMEOUT


def _hash(text: str) -> bytes:
    return sha256(text.encode("utf-8", "surrogatepass")).digest()
