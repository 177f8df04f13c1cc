"""HPKE encryption with a given ephemeral key, for simulated devices.

A simulation's messages must follow from its seed, but the library that real devices use draws the ephemeral key from the
operating system. This module therefore has the sender's side of the one suite that reports use. The helper opens its
ciphertexts with the library, so every simulation compares the two.

Source: Barnes, Bhargavan, Lipp and Wood, "Hybrid Public Key Encryption", RFC 9180, sections 4.1, 5.1 and 6.1.
"""

from __future__ import annotations

import hmac
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

_KEM_ID: Final = b"KEM\x00\x20"
_SUITE_ID: Final = b"HPKE\x00\x20\x00\x01\x00\x01"
"""DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-128-GCM."""
_BASE_MODE: Final = b"\x00"


def encrypt(ephemeral_secret: bytes, plaintext: bytes, recipient: X25519PublicKey, info: bytes) -> bytes:
    """Return the encapsulated key and the ciphertext, given 32 secret bytes that are used only once."""
    ephemeral = X25519PrivateKey.from_private_bytes(ephemeral_secret)
    encapsulated = ephemeral.public_key().public_bytes_raw()
    kem_key = _extract(_KEM_ID, b"", b"eae_prk", ephemeral.exchange(recipient))
    shared_secret = _expand(_KEM_ID, kem_key, b"shared_secret", encapsulated + recipient.public_bytes_raw(), 32)

    psk_id_hash = _extract(_SUITE_ID, b"", b"psk_id_hash", b"")
    info_hash = _extract(_SUITE_ID, b"", b"info_hash", info)
    context = _BASE_MODE + psk_id_hash + info_hash
    secret = _extract(_SUITE_ID, shared_secret, b"secret", b"")
    key = _expand(_SUITE_ID, secret, b"key", context, 16)
    nonce = _expand(_SUITE_ID, secret, b"base_nonce", context, 12)

    return encapsulated + AESGCM(key).encrypt(nonce, plaintext, None)


def _extract(suite_id: bytes, salt: bytes, label: bytes, material: bytes) -> bytes:
    """Return the RFC's LabeledExtract."""
    return hmac.digest(salt, b"HPKE-v1" + suite_id + label + material, "sha256")


def _expand(suite_id: bytes, key: bytes, label: bytes, info: bytes, length: int) -> bytes:
    """Return the RFC's LabeledExpand, for at most the 32 bytes of one block."""
    labeled_info = length.to_bytes(2, "big") + b"HPKE-v1" + suite_id + label + info
    return hmac.digest(key, labeled_info + b"\x01", "sha256")[:length]
