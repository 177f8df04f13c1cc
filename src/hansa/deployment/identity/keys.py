"""A party's key pairs: one for TLS, and two sealing keys for end-to-end encryption through the hub.

========= ======= ============================== =========================================
key       curve   purpose                        lifetime
========= ======= ============================== =========================================
TLS       P-256   authenticates connections      one certificate; rotated on renewal
signing   Ed25519 authenticates sealed messages  the party's, because peers have pinned it
agreement X25519  decrypts sealed messages       the party's, because peers have pinned it
========= ======= ============================== =========================================

Private keys are generated locally with the operating system's CSPRNG and never sent. The only exception is the key
inside an invitation, which can only enrol. References: RFC 8032 (Ed25519), RFC 7748 (X25519), FIPS 186-5 (P-256).
"""

from __future__ import annotations

import hashlib
import hmac
import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from hansa.errors import IdentityError

_RAW: Final = serialization.Encoding.Raw, serialization.PublicFormat.Raw
_BLOCK: Final = re.compile(rb"-----BEGIN ([A-Z ]{1,40})-----\r?\n[A-Za-z0-9+/=\r\n]+-----END \1-----\r?\n?")
_P: Final = 2**255 - 19
"""The prime of Curve25519's field."""


@final
@dataclass(frozen=True)
class SealingPublic:
    """A party's public sealing keys, 32 bytes each.

    Raises:
        IdentityError: a key has the wrong length, or is a small-order point, which allows forgery or decryption.
    """

    sign: bytes
    agree: bytes

    def __post_init__(self) -> None:
        if len(self.sign) != 32 or len(self.agree) != 32:
            raise IdentityError("a sealing key must have 32 bytes")
        if _is_weak(self.sign, self.agree):
            raise IdentityError("invalid sealing key: it has small order; generate new keys")

    @property
    def fingerprint(self) -> str:
        """SHA-256 of both keys, truncated to 128 bits and grouped for out-of-band comparison."""
        digest = hashlib.sha256(b"hansa sealing keys v1" + self.sign + self.agree).hexdigest()[:32]
        return " ".join(digest[i : i + 4] for i in range(0, 32, 4))

    @property
    def raw(self) -> bytes:
        """The two keys concatenated, as in a certificate."""
        return self.sign + self.agree

    @staticmethod
    def from_raw(raw: bytes) -> SealingPublic:
        """Parse the two concatenated keys.

        Raises:
            IdentityError: ``raw`` is not two valid keys.
        """
        return SealingPublic(raw[:32], raw[32:])

    def same_as(self, other: SealingPublic) -> bool:
        """Compare the keys in constant time."""
        return hmac.compare_digest(self.raw, other.raw)


@final
@dataclass(frozen=True, eq=False)
class SealingKeys:
    """A party's private sealing keys."""

    sign: Ed25519PrivateKey
    agree: X25519PrivateKey

    @staticmethod
    def make() -> SealingKeys:
        """Generate new keys with the operating system's CSPRNG."""
        return SealingKeys(Ed25519PrivateKey.generate(), X25519PrivateKey.generate())

    @property
    def public(self) -> SealingPublic:
        """The corresponding public keys."""
        return SealingPublic(self.sign.public_key().public_bytes(*_RAW), self.agree.public_key().public_bytes(*_RAW))

    @property
    def pem(self) -> bytes:
        """Both keys, for :func:`~hansa.deployment.identity.files.write_private`."""
        return private_pem(self.sign) + private_pem(self.agree)

    @staticmethod
    def from_pem(pem: bytes) -> SealingKeys:
        """Read the keys that :attr:`pem` wrote.

        Raises:
            IdentityError: it holds something else.
        """
        keys = [_load_private(block) for label, block in pem_blocks(pem) if label == "PRIVATE KEY"]
        if len(keys) == 2:
            sign, agree = keys
            if isinstance(sign, Ed25519PrivateKey) and isinstance(agree, X25519PrivateKey):
                return SealingKeys(sign, agree)

        raise IdentityError("a file of sealing keys must hold an Ed25519 and an X25519 private key, in this order")


def make_tls_key() -> ec.EllipticCurvePrivateKey:
    """Generate a P-256 key with the operating system's CSPRNG."""
    return ec.generate_private_key(ec.SECP256R1())


def tls_key_from_pem(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Load the single P-256 private key in ``pem``, ignoring any certificates.

    Raises:
        IdentityError: ``pem`` does not contain exactly one private key, or the key is not on P-256.
    """
    blocks = [block for label, block in pem_blocks(pem) if "PRIVATE KEY" in label]
    if len(blocks) != 1:
        raise IdentityError(f"expected one TLS private key, found {len(blocks)}")

    key = _load_private(blocks[0])
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise IdentityError("unsupported TLS key: it must be on the curve P-256")

    require_p256(key.public_key())
    return key


def require_p256(key: object) -> ec.EllipticCurvePublicKey:
    """Check that ``key`` is a P-256 public key, and return it.

    Raises:
        IdentityError: it is on another curve, or of another kind (RSA, Ed25519).
    """
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise IdentityError("unsupported TLS key: it must be on the curve P-256")
    return key


def private_pem(key: ec.EllipticCurvePrivateKey | Ed25519PrivateKey | X25519PrivateKey) -> bytes:
    """Return ``key`` as PKCS #8 PEM, not encrypted: the file's mode protects it."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def public_der(key: ec.EllipticCurvePublicKey) -> bytes:
    """Encode ``key`` canonically, as a DER SubjectPublicKeyInfo."""
    return key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def pem_blocks(pem: bytes) -> list[tuple[str, bytes]]:
    """Split ``pem`` into (label, block) pairs, in order.

    Raises:
        IdentityError: there is data before, between or after the blocks.
    """
    blocks = []
    offset = 0
    while offset < len(pem):
        match = _BLOCK.match(pem, offset)
        if match is None:
            raise IdentityError("invalid PEM: unexpected data outside the blocks; the file or message is damaged")
        blocks.append((match[1].decode("ascii"), match[0]))
        offset = match.end()

    return blocks


def _load_private(block: bytes) -> object:
    try:
        return serialization.load_pem_private_key(block, password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise IdentityError("cannot parse the private key; the file is damaged or encrypted") from None


@lru_cache(maxsize=256)
def _is_weak(sign: bytes, agree: bytes) -> bool:
    """Return whether either public key has small order. Cached, because each use of a certificate asks again."""
    return _has_small_order(agree) or _has_small_order(_to_montgomery(sign))


def _has_small_order(u: bytes) -> bool:
    """Return whether the Curve25519 point ``u`` has small order, so that X25519 outputs zero (RFC 7748, section 6.1)."""
    try:
        X25519PrivateKey.generate().exchange(X25519PublicKey.from_public_bytes(u))
    except ValueError:
        return True
    return False


def _to_montgomery(ed25519: bytes) -> bytes:
    """Map an Ed25519 key to Curve25519 by u = (1 + y) / (1 - y), which preserves its order (RFC 7748, section 4.1)."""
    y = int.from_bytes(ed25519, "little") & ((1 << 255) - 1)  # the top bit is the sign of x

    # The identity (y = 1) has no u. Fermat inversion maps it to u = 0, which also has small order.
    inverse = pow(1 - y, _P - 2, _P)
    u = (1 + y) * inverse % _P
    return u.to_bytes(32, "little")
