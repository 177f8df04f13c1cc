"""Decryption of the stream format of 0.2.0: STREAM over AES-256-GCM, with X25519 key wrapping.

Each chunk's nonce is its index and a last-chunk flag.

======== ====================================================================
bytes    header field
======== ====================================================================
20       ``hansa-encrypted-v1``, a newline, and the number of recipients
32       the sender's ephemeral public key
48 each  the stream key, wrapped for one recipient
32       a MAC of all preceding bytes under the stream key
======== ====================================================================

References: Hoang, Reyhanitabar, Rogaway and Vizár, "Online Authenticated-Encryption and its Nonce-Reuse
Misuse-Resistance", CRYPTO 2015; NIST SP 800-38D (GCM).
"""

from __future__ import annotations

import hmac
from hashlib import blake2b
from typing import BinaryIO, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from hansa.crypto.primitives.key_agreement import agreed_key, public_key, unseal
from hansa.crypto.primitives.prg import subkey
from hansa.errors import SealError

MAGIC: Final = b"hansa-encrypted-v1\n"
_CHUNK: Final = 1 << 16
_TAG_BYTES: Final = 16
_WRAPPED_KEY_BYTES: Final = 32 + _TAG_BYTES


def decrypt(encrypted: BinaryIO, plain: BinaryIO, secret: bytes) -> None:
    """Decrypt a stream whose first line, :data:`MAGIC`, has been read already.

    Raises:
        SealError: the stream is for other recipients, or was modified, truncated, extended or reordered.
    """
    key = _read_header(encrypted, secret)
    cipher = AESGCM(subkey(key, "chunks"))
    index = 0
    chunk = encrypted.read(_CHUNK + _TAG_BYTES)
    while True:
        next_chunk = encrypted.read(_CHUNK + _TAG_BYTES)
        try:
            plain.write(cipher.decrypt(_nonce(index, last=not next_chunk), chunk, None))
        except InvalidTag, ValueError:
            raise SealError(f"the encrypted file was modified or truncated at chunk {index + 1:,}") from None

        if not next_chunk:
            return

        index = index + 1
        chunk = next_chunk


def _read_header(encrypted: BinaryIO, secret: bytes) -> bytes:
    """Read and authenticate the header, and return the stream key."""
    start = MAGIC + encrypted.read(1)
    public = encrypted.read(32)
    sealed = encrypted.read(_WRAPPED_KEY_BYTES * start[-1])
    mac = encrypted.read(32)
    if len(mac) != 32:
        raise SealError("the encrypted file is truncated in its header")

    wrapping_key = _derive_wrapping_key(secret, public, public + public_key(secret))
    for offset in range(0, len(sealed), _WRAPPED_KEY_BYTES):
        try:
            key = unseal(wrapping_key, sealed[offset : offset + _WRAPPED_KEY_BYTES], b"")
        except SealError:
            continue
        # GCM is not key-committing: without this MAC, a sender could give two recipients different keys and contents.
        if hmac.compare_digest(mac, _header_mac(key, start + public + sealed)):
            return key
        raise SealError("the header of the encrypted file was modified")

    raise SealError("the file is encrypted for other recipients, or its header was modified")


def _derive_wrapping_key(secret: bytes, public: bytes, binding: bytes) -> bytes:
    return agreed_key(secret, public, binding, "hansa encrypted stream")


def _header_mac(key: bytes, header: bytes) -> bytes:
    return blake2b(header, digest_size=32, key=subkey(key, "header")).digest()


def _nonce(index: int, last: bool) -> bytes:
    """Return a chunk's nonce: its index and a last-chunk flag, so that chunks cannot be reordered or dropped."""
    return index.to_bytes(11, "big") + bytes([last])
