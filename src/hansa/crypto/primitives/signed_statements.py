"""Signed statements: data that a program signs with its party's identity key, for any party or device to verify later.

The machine that holds the key builds the signed message itself, with a domain-separation prefix that this key uses
for nothing else. A program can therefore only sign statements for its own party and its own run.
"""

from __future__ import annotations

import hashlib

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.errors import IdentityError


def make_signed_message(run: str, party: str, label: str, digest: bytes) -> bytes:
    """Return the bytes that ``party`` signs in ``run`` under ``label``, for data with the SHA-256 ``digest``."""
    parts = [part.encode() for part in (run, party, label)]
    return b"hansa statement v1\0" + b"".join(len(part).to_bytes(4, "big") + part for part in parts) + digest


def verify_statement(key: bytes, run: str, party: str, label: str, data: bytes, signature: bytes) -> None:
    """Verify that the holder of the public ``key`` signed ``data`` as ``party`` in ``run``, under ``label``.

    Raises:
        IdentityError: the signature is invalid.
    """
    try:
        message = make_signed_message(run, party, label, hashlib.sha256(data).digest())
        Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
    except InvalidSignature, ValueError:
        raise IdentityError(f"invalid signature by '{party}' under {label!r} in this run") from None
