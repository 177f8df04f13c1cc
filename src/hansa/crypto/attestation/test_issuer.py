"""Mock attestation evidence, signed by an ordinary key, for trying attestation without the hardware.

It proves nothing about a machine. A verifier accepts it only if its own policy names the issuer's key.
"""

from __future__ import annotations

from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from hansa.errors import TrustError

MEASUREMENT_BYTES: Final = 48
"""The size of a measurement in bytes, as on real hardware."""
_DOMAIN: Final = b"hansa/test evidence, which proves nothing/1"


def make_test_evidence(key: Ed25519PrivateKey, measurement: bytes, data: bytes) -> bytes:
    """Return evidence that claims a 48-byte measurement, over 64 bytes of ``data``."""
    return measurement + data + key.sign(_DOMAIN + measurement + data)


def verify_test_evidence(evidence: bytes, issuer: bytes, data: bytes) -> bytes:
    """Verify test evidence, and return the measurement that it claims.

    Args:
        evidence: from :func:`make_test_evidence`.
        issuer: the accepted issuer's 32-byte public key.
        data: the expected 64 bytes of report data.

    Raises:
        TrustError: it is signed by another key, or over other data.

    >>> key = Ed25519PrivateKey.from_private_bytes(bytes(32))
    >>> evidence = make_test_evidence(key, bytes(48), bytes(64))
    >>> verify_test_evidence(evidence, key.public_key().public_bytes_raw(), bytes(64)) == bytes(48)
    True
    """
    measurement = evidence[:MEASUREMENT_BYTES]
    signature = evidence[MEASUREMENT_BYTES + len(data) :]
    try:
        Ed25519PublicKey.from_public_bytes(issuer).verify(signature, _DOMAIN + measurement + data)
    except InvalidSignature:
        raise TrustError(
            "invalid test evidence: it is from another test issuer, or for another nonce, connection or plan"
        ) from None

    return measurement
