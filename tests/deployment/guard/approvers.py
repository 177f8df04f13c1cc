"""Three approvers with SSH keys, and their signatures on an offer."""

from __future__ import annotations

import base64
import hashlib
import struct
from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.deployment.guard.approvals import NAMESPACE
from tests.deployment.federation import ANYTHING

INES, JAN, EVE = (Ed25519PrivateKey.from_private_bytes(bytes([number]) * 32) for number in (1, 2, 3))


def ssh_strings(*parts: bytes) -> bytes:
    return b"".join(struct.pack(">I", len(part)) + part for part in parts)


def public_blob(key: Ed25519PrivateKey) -> bytes:
    return ssh_strings(b"ssh-ed25519", key.public_key().public_bytes_raw())


def public_key_line(key: Ed25519PrivateKey) -> str:
    return f"ssh-ed25519 {base64.b64encode(public_blob(key)).decode()} someone@clinic"


def sign(key: Ed25519PrivateKey, text: str, purpose: str = NAMESPACE) -> str:
    """Return what ``ssh-keygen -Y sign`` would write, implemented independently from PROTOCOL.sshsig."""
    digest = hashlib.sha512(text.encode()).digest()
    proof = key.sign(b"SSHSIG" + ssh_strings(purpose.encode(), b"", b"sha512", digest))
    body = ssh_strings(public_blob(key), purpose.encode(), b"", b"sha512", ssh_strings(b"ssh-ed25519", proof))
    text = base64.encodebytes(b"SSHSIG\0\0\0\1" + body).decode()
    return f"-----BEGIN SSH SIGNATURE-----\n{text}-----END SSH SIGNATURE-----\n"


BOTH = replace(ANYTHING, approval="manual", approvers={"ines": public_key_line(INES), "jan": public_key_line(JAN)})
