"""Admission tokens: the short-lived JWTs (RFC 7519) by which an app's backend lets its installations use a gateway.

A token names the population in ``aud``, its end in ``exp``, and the installation in ``sub`` or else ``jti``. It is signed
with HS256, EdDSA or ES256. The algorithm follows from the configured key, so a token cannot choose a weaker one.
"""

from __future__ import annotations

import binascii
import hmac
import math
import os
import secrets
import time
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple, final

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from joserfc import jws, jwt
from joserfc.errors import JoseError
from joserfc.jwk import ECKey, OctKey, OKPKey

from hansa.deployment.identity.files import write_private
from hansa.deployment.machine.gateway_settings import TOKEN_SECRET_FILE, GatewaySettings
from hansa.errors import ConfigError
from hansa.fleet.intake.folder import FOLDER

__all__ = ["issue_token"]

MIN_SECRET_BYTES: Final = 32
"""RFC 7518, section 3.2: an HS256 key is at least as long as the hash."""
CLOCK_SKEW_SECONDS: Final = 30.0
"""How far the backend's clock may be ahead. An expired token gets no such allowance, since its device can ask for a new one."""
_MAX_TOKEN_CHARS: Final = 4096
_SECRET_HINT: Final = "create one with: openssl rand -hex 32"  # noqa: S105 (a command)
_TO_STANDARD_BASE64: Final = bytes.maketrans(b"-_+/", b"+/!!")


class InvalidToken(Exception):
    """A token does not admit its bearer. The message says why, and never quotes the token."""


class TokenKey(NamedTuple):
    """A key that verifies tokens.

    Args:
        algorithms: the values of ``alg`` that it verifies. The first is the name under which the JOSE library knows it.
        key: the library's key.
        material: the secret or the public key, as bytes that are equal on all gateways.
    """

    algorithms: tuple[str, ...]
    key: Any
    material: bytes


class Bearer(NamedTuple):
    """The installation that a valid token names, and the key that has signed the token."""

    subject: str
    key: TokenKey

    def make_tag(self, task_digest: bytes) -> bytes:
        """Return the tag by which the helper allows one report per subject and round.

        Under an HS256 secret, a helper cannot link rounds by guessing subjects. A public key is no secret, so then the
        subjects must be random.
        """
        return hmac.digest(self.key.material, b"hansa token tag\0" + task_digest + self.subject.encode(), "sha256")[:16]


class _Header(msgspec.Struct):
    alg: str
    crit: Any = None


class _Claims(msgspec.Struct, gc=False):
    aud: str | list[str]
    exp: float
    nbf: float = -math.inf
    sub: str = ""
    jti: str = ""


_CLAIMS_DECODER: Final = msgspec.json.Decoder(_Claims)


def issue_token(secret: bytes, population: str, subject: str, seconds: float) -> str:
    """Return an HS256 token that admits the installation ``subject`` to a population for at least ``seconds``."""
    claims = {"aud": population, "sub": subject, "exp": math.ceil(time.time() + seconds)}
    return jwt.encode({"alg": "HS256"}, claims, OctKey.import_key(secret))


@final
class TokenVerifier:
    """Verifies admission tokens.

    The JOSE library verifies the signature. Its ``jwt.decode`` would take longer than all the rest of a check-in, so the
    three segments are split here, and the claims are decoded by msgspec.

    Args:
        keys: from :func:`load_keys`.
        max_lifetime: a token's maximum remaining lifetime, in seconds.
    """

    def __init__(self, keys: Sequence[TokenKey], max_lifetime: float) -> None:
        self._keys = keys
        self._max_lifetime = max_lifetime
        # All tokens of one backend have the same header.
        self._select_keys = lru_cache(maxsize=64)(self._read_header)

    def verify(self, token: str, population: str, now: float) -> Bearer:
        """Return the bearer of a token that is valid for ``population`` at the POSIX time ``now``.

        Raises:
            InvalidToken: it is not.
        """
        if len(token) > _MAX_TOKEN_CHARS:
            raise InvalidToken(f"the token is longer than {_MAX_TOKEN_CHARS} characters")

        try:
            signed_part, _, signature = token.encode("ascii").rpartition(b".")
            header, payload = signed_part.split(b".")
            key = self._find_signer(header, signed_part, _decode_segment(signature))
            claims = _CLAIMS_DECODER.decode(_decode_segment(payload))
        except msgspec.ValidationError as error:
            raise InvalidToken(f"the token's header or claims are invalid: {error}") from None
        except ValueError, RecursionError, JoseError:
            raise InvalidToken("the token is not a signed JWT") from None

        is_for_population = population == claims.aud if isinstance(claims.aud, str) else population in claims.aud
        if not is_for_population:
            raise InvalidToken("the token's aud claim is not this population")
        if claims.exp <= now:
            raise InvalidToken("the token has expired; get a new one")
        if claims.nbf > now + CLOCK_SKEW_SECONDS:
            raise InvalidToken("the token is not valid yet; check the clock of its issuer")
        if claims.exp > now + self._max_lifetime + CLOCK_SKEW_SECONDS:
            raise InvalidToken(f"the token is valid for more than {self._max_lifetime:g} seconds; issue shorter ones")

        subject = claims.sub or claims.jti
        if not subject:
            raise InvalidToken("the token has neither a sub nor a jti claim")
        return Bearer(subject, key)

    def _find_signer(self, header: bytes, signed_part: bytes, signature: bytes) -> TokenKey:
        for algorithm, key in self._select_keys(header):
            if algorithm.verify(signed_part, signature, key.key):
                return key
        raise InvalidToken("the token's signature matches none of this gateway's keys")

    def _read_header(self, segment: bytes) -> list[tuple[Any, TokenKey]]:
        """Return the keys that may have signed a token with this header, each after the library's algorithm."""
        header = msgspec.json.decode(_decode_segment(segment), type=_Header)
        if header.crit is not None:
            raise InvalidToken("the token's header has critical extensions, which this gateway does not support")

        keys = [key for key in self._keys if header.alg in key.algorithms]
        if not keys:
            accepted = sorted({name for key in self._keys for name in key.algorithms})
            raise InvalidToken(f"the token's algorithm must be {' or '.join(accepted)}")

        return [(jws.JWSRegistry(algorithms=key.algorithms).get_alg(key.algorithms[0]), key) for key in keys]


def _decode_segment(segment: bytes) -> bytes:
    """Decode unpadded base64url, or raise a ``ValueError``."""
    padding = b"=" * (-len(segment) % 4)
    return binascii.a2b_base64(segment.translate(_TO_STANDARD_BASE64) + padding, strict_mode=True)


def needs_new_secret(home: Path, settings: GatewaySettings) -> bool:
    """Return whether the settings use the home's own token secret, and the gateway's first start is to create it.

    A secret that was lost later is not replaced, because the gateway would then reject every device.
    """
    uses_own_file = not settings.token_secret_variable and settings.token_secret_file == TOKEN_SECRET_FILE
    has_started_before = (home / FOLDER).exists()
    return uses_own_file and not has_started_before and not (home / TOKEN_SECRET_FILE).exists()


def create_secret(home: Path) -> Path:
    """Create the home's own token secret, and return its file."""
    path = home / TOKEN_SECRET_FILE
    write_private(path, secrets.token_hex(MIN_SECRET_BYTES).encode())
    return path


def read_secrets(home: Path, settings: GatewaySettings) -> list[bytes]:
    """Return the HS256 secrets. Each is a word of text, used as it is; during a rotation there are several.

    Raises:
        ConfigError: the configured file or variable holds none, or one that is too short.
    """
    if settings.token_secret_variable:
        source = f"[gateway] token_secret_variable: {settings.token_secret_variable}"
        text = os.fsencode(os.environ.get(settings.token_secret_variable, ""))
    elif settings.token_secret_file:
        path = home / settings.token_secret_file
        source = f"[gateway] token_secret_file: {path}"
        try:
            text = path.read_bytes()
        except OSError as error:
            raise ConfigError(f"{source} cannot be read: {error.strerror}; restore it, or {_SECRET_HINT}") from None
    else:
        return []

    # The app's backend may or may not take a byte-order mark as a part of the key, so none is guessed away here.
    if not text.isascii():
        raise ConfigError(f"{source} is not plain text; save it as ASCII, without a byte-order mark")

    words = text.split()
    if not words or min(map(len, words)) < MIN_SECRET_BYTES:
        raise ConfigError(f"{source} must hold a secret of at least {MIN_SECRET_BYTES} characters; {_SECRET_HINT}")
    return words


def load_keys(home: Path, settings: GatewaySettings) -> list[TokenKey]:
    """Return the keys of a gateway's settings, whose relative paths start at ``home``.

    Raises:
        ConfigError: one is missing or unusable.
    """
    keys = [TokenKey(("HS256",), OctKey.import_key(secret), secret) for secret in read_secrets(home, settings)]
    return keys + [_load_public_key(home / file) for file in settings.token_public_key_files]


def _load_public_key(path: Path) -> TokenKey:
    source = f"[gateway] token_public_key_files: {path}"
    try:
        public_key = serialization.load_pem_public_key(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"{source} cannot be read: {error.strerror}") from None
    except ValueError, UnsupportedAlgorithm:
        raise ConfigError(f"{source} is no public key in PEM; export it with: openssl pkey -pubout") from None

    pem = public_key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    if isinstance(public_key, ed25519.Ed25519PublicKey):
        return TokenKey(("Ed25519", "EdDSA"), OKPKey.import_key(pem), pem)  # RFC 9864 has renamed EdDSA
    if isinstance(public_key, ec.EllipticCurvePublicKey) and isinstance(public_key.curve, ec.SECP256R1):
        return TokenKey(("ES256",), ECKey.import_key(pem), pem)
    raise ConfigError(f"{source} must be an Ed25519 or a P-256 key")
