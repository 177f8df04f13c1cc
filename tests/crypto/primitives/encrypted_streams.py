"""Encrypts and decrypts streams in memory, also in the format of release 0.2.0."""

from __future__ import annotations

import io
from hashlib import blake2b

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from hansa.crypto import agreed_key, public_key, seal
from hansa.crypto.primitives.prg import subkey
from hansa.crypto.primitives.streaming_aead import CHUNK, decrypt, encrypt

SECRETS = [bytes([i]) * 32 for i in (1, 2, 3)]


def encrypt_bytes(plain: bytes) -> bytes:
    """Encrypt for the first two of the three recipients."""
    out = io.BytesIO()
    encrypt(io.BytesIO(plain), out, [public_key(secret) for secret in SECRETS[:2]])
    return out.getvalue()


def encrypt_as_0_2_0(plain: bytes, keys: tuple[bytes, bytes] = (bytes(32), bytes(32))) -> bytes:
    """Write the former format, wrapping ``keys`` for the first two recipients."""
    sender = bytes([9]) * 32
    public, head = public_key(sender), b"hansa-encrypted-v1\n\2" + public_key(sender)
    for key, recipient in zip(keys, map(public_key, SECRETS[:2]), strict=True):
        head += seal(agreed_key(sender, recipient, public + recipient, "hansa encrypted stream"), key, b"")
    head += blake2b(head, digest_size=32, key=subkey(keys[0], "header")).digest()
    chunks = [plain[start : start + CHUNK] for start in range(0, len(plain), CHUNK)] or [b""]
    cipher = AESGCM(subkey(keys[0], "chunks"))
    nonces = (index.to_bytes(11, "big") + bytes([index == len(chunks) - 1]) for index in range(len(chunks)))
    return head + b"".join(cipher.encrypt(nonce, chunk, None) for nonce, chunk in zip(nonces, chunks, strict=True))


def decrypt_bytes(encrypted: bytes, secret: bytes = SECRETS[0]) -> bytes:
    out = io.BytesIO()
    decrypt(io.BytesIO(encrypted), out, secret)
    return out.getvalue()
