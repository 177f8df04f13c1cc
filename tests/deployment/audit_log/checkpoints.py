"""Builds signed checkpoints of an audit log."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.crypto.transparency.signed_note import Checkpoint, sign_checkpoint

KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


def make_checkpoint(size: int, root: bytes = bytes(32)) -> str:
    return sign_checkpoint(Checkpoint("log", size, root), KEY)
