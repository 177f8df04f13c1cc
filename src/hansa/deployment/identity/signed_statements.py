"""Signed statements with a machine's identity key. :mod:`hansa.crypto.primitives.signed_statements` defines the format."""

from __future__ import annotations

from hansa.crypto.primitives.signed_statements import make_signed_message, verify_statement
from hansa.deployment.identity.keys import SealingKeys

__all__ = ["sign_statement", "verify_statement"]


def sign_statement(keys: SealingKeys, run: str, party: str, label: str, digest: bytes) -> bytes:
    """Sign the SHA-256 ``digest`` of data as ``party`` in ``run``, under ``label``; 64 bytes (Ed25519, RFC 8032)."""
    return keys.sign.sign(make_signed_message(run, party, label, digest))
