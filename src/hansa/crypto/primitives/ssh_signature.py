"""Verification of SSH signatures (SSHSIG), as created by ``ssh-keygen -Y sign``.

Users keep their private keys where they are: in a passphrase-protected file, or in an agent on another machine. Each
signature names a *namespace*, so one made for another purpose is rejected. Only Ed25519 keys are accepted.

References: OpenSSH, ``PROTOCOL.sshsig``; RFC 8709 for the key format.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import struct
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.errors import TrustError

KEY_TYPE: Final = "ssh-ed25519"
"""The key type: the first word of a public key's line."""
MAX_SIGNATURE: Final = 4096
"""The maximum length of a signature in characters; a typical one has about 300."""
_BEGIN = "-----BEGIN SSH SIGNATURE-----"
_END = "-----END SSH SIGNATURE-----"
_MAGIC: Final = b"SSHSIG" + struct.pack(">I", 1)
_HASHES: Final = (b"sha512", b"sha256")


def read_key(line: str) -> bytes:
    """Parse the line of a ``.pub`` file into a 32-byte public key, ignoring a trailing comment.

    Raises:
        TrustError: it is not an SSH Ed25519 public key.

    >>> line = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f ines@clinic"
    >>> read_key(line) == bytes(range(32))
    True
    """
    words = line.split()
    if len(words) >= 2 and words[0] == KEY_TYPE:
        try:
            return _parse_key(base64.b64decode(words[1], validate=True))
        except binascii.Error, ValueError:
            pass

    raise TrustError(
        f"{line[:60]!a} is not an SSH Ed25519 public key; give the line of its .pub file, which begins with {KEY_TYPE}"
    )


def fingerprint(key: bytes) -> str:
    """Return the fingerprint of a public key, as ``ssh-keygen -l`` prints it.

    >>> fingerprint(bytes(range(32)))
    'SHA256:ZkAslGjFiUHdGf/WUL8rQvkib4PTvQatUV0OUQSncCA'
    """
    digest = hashlib.sha256(_encode_string(KEY_TYPE.encode()) + _encode_string(key)).digest()
    return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")


def verify_ssh_signature(signature: str, message: bytes, namespace: str) -> bytes:
    """Verify a signature, and return the signer's 32-byte public key.

    Args:
        signature: the output of ``ssh-keygen -Y sign -n NAMESPACE``.
        message: the signed bytes.
        namespace: the expected namespace.

    Raises:
        TrustError: the signature is malformed, or was made for another message or namespace.
    """
    words = signature[:MAX_SIGNATURE].split()
    text = " ".join(words)
    if not (text.startswith(_BEGIN) and text.endswith(_END)):
        raise TrustError("not an SSH signature; create one with: ssh-keygen -Y sign")

    try:
        data = base64.b64decode(text[len(_BEGIN) : -len(_END)].replace(" ", ""), validate=True)
        public, signed_namespace, reserved, hash_name, signature_blob = _decode_strings(data.removeprefix(_MAGIC))
        key = _parse_key(public)
        algorithm, raw_signature = _decode_strings(signature_blob)
    except binascii.Error, ValueError:
        raise TrustError("the SSH signature is malformed, or its key is not Ed25519") from None

    if signed_namespace != namespace.encode():
        raise TrustError(
            f"the SSH signature has the wrong namespace {signed_namespace[:60]!a}; sign with: ssh-keygen -Y sign -n {namespace}"
        )
    has_known_format = data.startswith(_MAGIC) and not reserved
    has_known_algorithms = hash_name in _HASHES and algorithm == KEY_TYPE.encode()
    if not has_known_format or not has_known_algorithms:
        raise TrustError("unsupported SSH signature format; sign with ssh-keygen -Y sign and an Ed25519 key")

    digest = hashlib.new(hash_name.decode(), message).digest()
    signed_data = b"SSHSIG" + b"".join(map(_encode_string, (signed_namespace, reserved, hash_name, digest)))
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(raw_signature, signed_data)
    except InvalidSignature, ValueError:
        raise TrustError("the SSH signature does not match the text") from None

    return key


def _parse_key(blob: bytes) -> bytes:
    """Parse a public key in SSH wire format; raise ValueError unless it is Ed25519."""
    kind, key = _decode_strings(blob)
    if kind != KEY_TYPE.encode() or len(key) != 32:
        raise ValueError("not an Ed25519 key")
    return key


def _encode_string(data: bytes) -> bytes:
    """Encode a length-prefixed SSH string (RFC 4251, section 5)."""
    return struct.pack(">I", len(data)) + data


def _decode_strings(data: bytes) -> list[bytes]:
    """Decode consecutive SSH strings; raise ValueError if the last is truncated."""
    strings = []
    end = 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start], "big")
        if end > len(data):
            raise ValueError("truncated SSH string")
        strings.append(data[start:end])

    return strings
