"""X25519 key agreement with HKDF, and one-time authenticated encryption of short messages.

References: X25519 (RFC 7748), HKDF with SHA-256 (RFC 5869), ChaCha20-Poly1305 (RFC 8439).
"""

from __future__ import annotations

from functools import cache
from typing import final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from hansa.errors import SealError


@final
class PrivateKey:
    """An X25519 private key for several agreements: loading a key costs a scalar multiplication, as an agreement does."""

    __slots__ = ("_key",)

    def __init__(self, secret: bytes) -> None:
        self._key = X25519PrivateKey.from_private_bytes(secret)

    def agree(self, public: bytes, binding: bytes, label: str) -> bytes:
        """Return :func:`agreed_key` for this private key."""
        try:
            shared = self._key.exchange(X25519PublicKey.from_public_bytes(public))
        except ValueError:
            raise SealError("invalid X25519 public key") from None
        return HKDF(hashes.SHA256(), 32, binding, label.encode()).derive(shared)


@cache
def _load_probe_key() -> PrivateKey:
    """Return a fixed, non-secret private key for validating public keys: the exchange fails only for invalid ones."""
    return PrivateKey(bytes([1] * 32))


def public_key(secret: bytes) -> bytes:
    """Return the 32-byte X25519 public key of a 32-byte private key."""
    return X25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()


def check_public_key(public: bytes) -> None:
    """Check that key agreement with ``public`` succeeds.

    Raises:
        SealError: the key has the wrong length or small order.
    """
    _load_probe_key().agree(public, b"", "check")


def agreed_key(secret: bytes, public: bytes, binding: bytes, label: str) -> bytes:
    """Derive a 32-byte shared key, HKDF(X25519(secret, public), salt=binding, info=label).

    *Guarantees*: only the owners of the two keys can compute it. A different ``binding`` or ``label`` gives an
    independent key.

    A third party can copy a public key, or send an equivalent encoding of it (RFC 7748, security considerations). So if
    a party agrees on keys with several peers, ``binding`` or ``label`` must identify the pair, or two keys may
    coincide.

    Args:
        secret: this party's private key.
        public: the peer's public key.
        binding: context that both parties must share.
        label: the purpose of the key.

    Raises:
        SealError: ``public`` has the wrong length or small order.
    """
    try:
        key = PrivateKey(secret)
    except ValueError:
        raise SealError("invalid X25519 private key") from None
    return key.agree(public, binding, label)


def seal(key: bytes, plain: bytes, context: bytes) -> bytes:
    """Encrypt ``plain`` with ``context`` as associated data. The nonce is fixed, so never use ``key`` twice."""
    return ChaCha20Poly1305(key).encrypt(bytes(12), plain, context)


def unseal(key: bytes, sealed: bytes, context: bytes) -> bytes:
    """Authenticate and decrypt the output of :func:`seal`.

    Raises:
        SealError: the key or the context differs, or ``sealed`` was modified.
    """
    try:
        return ChaCha20Poly1305(key).decrypt(bytes(12), sealed, context)
    except InvalidTag:
        raise SealError("decryption failed: the message was changed, or is for another party or purpose") from None
