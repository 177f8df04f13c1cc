"""Console login tokens: signed with the member's Ed25519 key, bound to one console, single-use, valid for one minute.

A token carries the member's certificate, so the console needs neither a member list nor a pre-shared secret.
"""

from __future__ import annotations

import secrets
import threading
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from typing import Final, final
from urllib.parse import urlsplit

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.deployment.identity.certificates import Certificate, read
from hansa.deployment.identity.credentials import Credentials
from hansa.errors import ConfigError, IdentityError, TrustError

TOKEN_LIFETIME: Final = 60.0
"""Lifetime of a token, in seconds."""
MAX_CLOCK_SKEW: Final = 5.0
"""Seconds by which a member's clock may lead the console's. A console restart that takes this long allows no replay."""
MAX_TOKEN_LENGTH: Final = 8192
"""Maximum length of a token, in characters."""


class _Token(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    certificate: bytes
    time: float
    number: bytes  # the nonce
    signature: bytes


def split_origin(url: str) -> tuple[str, str]:
    """Split a console URL into its scheme and the ``Host`` header that browsers send for it.

    >>> split_origin("https://Console.example.org:443/"), split_origin("http://127.0.0.1:8080")
    (('https', 'console.example.org'), ('http', '127.0.0.1:8080'))

    Raises:
        ConfigError: the URL is not a plain HTTP or HTTPS address.
    """
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname or "@" in parts.netloc:
        raise ConfigError(f"invalid console URL {url!r}; use an address such as https://console.example.org")

    default_port = ":443" if parts.scheme == "https" else ":80"
    return parts.scheme, parts.netloc.lower().removesuffix(default_port)


def create_login_token(credentials: Credentials, console: str, now: float) -> str:
    """Create a signed login token for a member.

    Args:
        credentials: the member's credentials.
        console: the console's origin, ``scheme://host``, with both parts as :func:`split_origin` returns them.
        now: POSIX seconds.
    """
    nonce = secrets.token_bytes(16)
    signature = credentials.sealing.sign.sign(_signed_message(console, now, nonce))
    token = _Token(certificate=credentials.certificate.pem, time=now, number=nonce, signature=signature)
    return urlsafe_b64encode(msgspec.msgpack.encode(token)).decode()


@final
class LoginTokenVerifier:
    """Verifies the login tokens for one console and rejects replays.

    Args:
        authority_pem: the CA certificate.
        clock: returns POSIX seconds.
    """

    def __init__(self, authority_pem: bytes, clock: Callable[[], float]) -> None:
        self._authority = authority_pem
        self._clock = clock
        self._started_at = clock()
        self._used: dict[bytes, float] = {}  # the nonces of redeemed tokens, and when those tokens expire
        self._lock = threading.Lock()

    def take(self, text: str, console: str) -> Certificate:
        """Redeem a token and return the member's certificate. Only the hub knows whether it has been revoked.

        Args:
            text: the token.
            console: the origin that the browser used, already checked to be this console's; see :func:`create_login_token`.

        Raises:
            TrustError: the token is malformed, for another console, replayed, expired or not signed by its member.
        """
        now = self._clock()
        try:
            encoded = urlsafe_b64decode(text[:MAX_TOKEN_LENGTH].encode("ascii"))
            token = msgspec.msgpack.decode(encoded, type=_Token)
            member = read(token.certificate, self._authority, now)

            # An invitation has no signing key, and the empty key raises a ValueError.
            key = b"" if member.sealing is None else member.sealing.sign
            message = _signed_message(console, token.time, token.number)
            Ed25519PublicKey.from_public_bytes(key).verify(token.signature, message)
        except (ValueError, msgspec.MsgspecError, InvalidSignature, IdentityError) as error:
            raise TrustError(
                "this link is not valid: no member of the federation signed it for this console"
            ) from error

        with self._lock:
            # Used nonces are lost on restart, so reject tokens that predate it. A NaN timestamp fails these tests.
            age = now - token.time
            fresh = -MAX_CLOCK_SKEW <= age <= TOKEN_LIFETIME and token.time >= self._started_at
            if not fresh or token.number in self._used:
                raise TrustError(
                    "this link is not valid any more: a login link works once, within a minute; create another. If none "
                    "works, compare the clocks of both machines"
                )

            self._used = {nonce: expiry for nonce, expiry in self._used.items() if expiry >= now}
            self._used[token.number] = token.time + TOKEN_LIFETIME

        return member


def _signed_message(console: str, time: float, nonce: bytes) -> bytes:
    return b"hansa console pass v1\0" + f"{console}\0{time!r}\0".encode() + nonce
