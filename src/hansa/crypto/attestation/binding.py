"""Binds attestation evidence to a nonce, a TLS channel and, optionally, a run's plan."""

from __future__ import annotations

import hashlib
from typing import Final

from hansa.errors import TrustError

NONCE_BYTES: Final = 32
"""The size of a verifier's nonce in bytes."""
_DOMAIN: Final = b"hansa/attestation/1"


def bound_data(nonce: bytes, channel_key: bytes, plan: str = "") -> bytes:
    """Return the 64 bytes of report data that the processor must sign together with its measurement.

    *Guarantee.* Evidence over these bytes was produced after the nonce was drawn, by a machine that was given this key.
    So it cannot be replayed for another challenge, connection or plan.

    Args:
        nonce: 32 bytes that the verifier drew for this challenge only.
        channel_key: the attested machine's TLS public key, as a DER SubjectPublicKeyInfo. The verifier takes it from
            the live connection, never from the evidence.
        plan: the digest of the plan that the evidence is for, or empty.

    Raises:
        TrustError: the nonce has the wrong length.

    >>> bound_data(bytes(32), b"key") == bound_data(bytes(32), b"another key")
    False
    >>> bound_data(bytes(32), b"key", "5f1c") == bound_data(bytes(32), b"key")
    False
    """
    if len(nonce) != NONCE_BYTES:
        raise TrustError(f"a nonce has {NONCE_BYTES} bytes, not {len(nonce)}")

    # Each part is hashed separately, so that no bytes can move from one part to the next.
    parts = (_DOMAIN, nonce, channel_key, plan.encode())
    return hashlib.sha512(b"".join(hashlib.sha512(part).digest() for part in parts)).digest()


def gpu_nonce(data: bytes) -> bytes:
    """Return the 32-byte nonce for the GPU of a machine whose own evidence is over ``data``.

    *Guarantee.* A report over it was produced for the same challenge and connection as the machine's evidence.
    """
    return hashlib.sha256(data).digest()
