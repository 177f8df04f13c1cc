"""C2SP signed notes, log checkpoints and witness cosignatures.

A *checkpoint* is a signed tree head: three lines of text (origin, size, root hash), optional extension lines, and
signatures. The first is the log's own. Each further one is a *cosignature*, by which a witness states that the
checkpoint is consistent with every earlier one that it has seen::

    hansa/audit/5f1c09d2a7b34e68
    128
    CsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=

    — hansa/audit/5f1c09d2a7b34e68 Az3grlgtzPICa5OS8npVmf1Myq/5IZniMp+ZJurmRDeOoRDe4URYN7u5/Zhcyv2q1gGzGku9nTo+zyWE+xeMcTOAYQ8=
    — hearts/hospital-a jWbPPwAAAABkGFDLEZMHwSRaJNiIDoe9DYn/zXcrtPHeolMI5OWXEhZCB9dlrDJsX3b2oyin1nPZqhf5nNo0xUe+mbIUBkBIfZ+qnA==

Keys are Ed25519 (RFC 8032). The formats are C2SP ``signed-note``, ``tlog-checkpoint`` and ``tlog-cosignature``, so
other transparency-log tools can read them.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from dataclasses import dataclass
from typing import Final, final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from hansa.crypto.transparency.merkle_tree import HASH_BYTES
from hansa.errors import AuditError

MAX_NOTE: Final = 1 << 16
"""The maximum length of a note in characters."""

# The bytes by which C2SP identifies the type of a signature.
_NOTE = b"\x01"  # an Ed25519 signature of the note's text
_COSIGNATURE = b"\x04"  # an Ed25519 signature of a timestamp and the note's text

_KEY_ID_BYTES: Final = 4
_PUBLIC_KEY_BYTES: Final = 32
_TIMESTAMP_BYTES: Final = 8
_SIZE: Final = re.compile(r"0|[1-9][0-9]{0,18}")
_SIGNATURE: Final = re.compile(r"— (\S+) ([A-Za-z0-9+/]+={0,2})")
_KEY: Final = re.compile(r"([^\s+\ud800-\udfff]{1,255})\+([0-9a-f]{8})\+([A-Za-z0-9+/]+={0,2})")
_MAX_TIMESTAMP: Final = (1 << 63) - 1


@final
@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A log's tree head.

    Args:
        origin: the log's unique name.
        size: the number of entries.
        root: the 32-byte Merkle root.
    """

    origin: str
    size: int
    root: bytes

    def __str__(self) -> str:
        return f"{self.origin}\n{self.size}\n{base64.b64encode(self.root).decode()}\n"


def write_key(name: str, key: Ed25519PublicKey, *, witness: bool = False) -> str:
    """Format a log's or witness's named public key as a C2SP verifier key (``vkey``).

    Raises:
        AuditError: the name is empty, or contains whitespace or a plus sign.
    """
    _require_name(name)
    kind = _COSIGNATURE if witness else _NOTE
    raw = base64.b64encode(kind + key.public_bytes_raw()).decode()
    return f"{name}+{_key_id(name, kind, key).hex()}+{raw}"


def read_key(text: str, *, witness: bool = False) -> tuple[str, Ed25519PublicKey]:
    """Parse a verifier key from :func:`write_key` into its name and public key.

    >>> read_key("hearts+00000000+AQ==")
    Traceback (most recent call last):
    hansa.errors.AuditError: invalid log verifier key: expected <name>+<8 hex digits>+<base64 key>

    Raises:
        AuditError: it is malformed, or its key ID does not match.
    """
    role = "witness" if witness else "log"
    kind = _COSIGNATURE if witness else _NOTE
    malformed = AuditError(f"invalid {role} verifier key: expected <name>+<8 hex digits>+<base64 key>")

    parsed = _KEY.fullmatch(text.strip())
    if parsed is None:
        raise malformed
    name, key_id, encoded = parsed.groups()

    # The encoded key is one byte for the signature type, followed by the Ed25519 key.
    raw = decode_base64(encoded)
    if len(raw) > _PUBLIC_KEY_BYTES and raw[:1] != kind:
        raise AuditError(
            f"invalid {role} verifier key: its signature type is 0x{raw[0]:02x}, and only Ed25519 (0x{kind.hex()}) is "
            f"supported for a {role}"
        )
    if len(raw) != 1 + _PUBLIC_KEY_BYTES:
        raise malformed

    key = Ed25519PublicKey.from_public_bytes(raw[1:])
    if _key_id(name, kind, key).hex() != key_id:
        raise malformed
    return name, key


def read_log_key(line: str) -> tuple[str, Ed25519PublicKey]:
    """Parse a log's verifier key, followed by its origin if that is not the key's name; return origin and key.

    A key name has no spaces, but an origin such as ``go.sum database tree`` may.

    Raises:
        AuditError: the key is malformed.
    """
    text, _, origin = line.strip().partition(" ")
    name, key = read_key(text)
    return origin.strip() or name, key


def sign_note(text: str, name: str, key: Ed25519PrivateKey) -> str:
    """Sign ``text``, which must end with a newline, under the key name ``name``; return the note."""
    return f"{text}\n{_format_signature(name, key, _NOTE, key.sign(text.encode()))}"


def open_note(note: str, name: str, key: Ed25519PublicKey) -> str:
    """Verify one key's signature on a note and return its text. Other signatures are ignored.

    Raises:
        AuditError: the note is malformed, or lacks a valid signature by this key.
    """
    text, signature = _find_signature(note, name, key, _NOTE)
    _verify(key, signature, text, name)
    return text


def sign_checkpoint(checkpoint: Checkpoint, key: Ed25519PrivateKey) -> str:
    """Sign a checkpoint under the log's origin as the key name; return the note."""
    return sign_note(str(checkpoint), checkpoint.origin, key)


def open_checkpoint(note: str, key: Ed25519PublicKey) -> Checkpoint:
    """Verify the log's signature on a note and return its checkpoint.

    Raises:
        AuditError: the checkpoint is malformed, or lacks a valid signature by this key.
    """
    text, signatures = _parse_note(note)
    checkpoint = _parse_checkpoint(text)
    for name, key_id, signature in signatures:
        if key_id == _key_id(name, _NOTE, key):
            _verify(key, signature, text, name)
            return checkpoint

    raise AuditError(f"the note is not signed by the key that is trusted for {checkpoint.origin!a}")


def find_key_name(note: str, key: Ed25519PublicKey) -> str:
    """Return the name under which a note has a signature line with this key's ID, or ""; nothing is verified.

    Raises:
        AuditError: the note is malformed.
    """
    _, signatures = _parse_note(note)
    for name, key_id, _signature in signatures:
        if key_id == _key_id(name, _NOTE, key):
            return name
    return ""


def read_checkpoint(note: str) -> Checkpoint:
    """Parse a checkpoint without verifying any signature: the result is untrusted.

    Raises:
        AuditError: the checkpoint is malformed.
    """
    text, _ = _parse_note(note)
    return _parse_checkpoint(text)


def _parse_checkpoint(text: str) -> Checkpoint:
    lines = text.split("\n")[:-1]  # extension lines are signed, but opaque
    if len(lines) < 3 or not all(lines) or not _SIZE.fullmatch(lines[1]):
        raise AuditError("malformed checkpoint: expected non-empty lines, first the log's origin, size and root hash")

    root = decode_base64(lines[2])
    if len(root) != HASH_BYTES:
        raise AuditError(f"malformed checkpoint: the root hash must have {HASH_BYTES} bytes, got {len(root)}")
    return Checkpoint(lines[0], int(lines[1]), root)


def cosign(note: str, name: str, key: Ed25519PrivateKey, time: int) -> str:
    """Return a witness's cosignature line, to be appended to the note.

    Args:
        note: a checkpoint that the witness has verified and found consistent with all earlier ones of this log.
        name: the witness's key name.
        key: the witness's private key.
        time: the timestamp, in POSIX seconds.

    Raises:
        AuditError: note and line together would exceed :data:`MAX_NOTE`, so the witness could not read them back.
    """
    text, _ = _parse_note(note)
    signature = time.to_bytes(_TIMESTAMP_BYTES, "big") + key.sign(_cosigned_message(text, time).encode())
    line = _format_signature(name, key, _COSIGNATURE, signature)
    if len(note) + len(line) > MAX_NOTE:
        raise AuditError(
            f"note too long to cosign: {len(note)} characters, and the limit with the cosignature is {MAX_NOTE}"
        )

    return line


def strip_other_signatures(note: str, name: str, key: Ed25519PublicKey) -> str:
    """Verify one key's signature and return the note with only that signature, since anyone can append lines.

    Raises:
        AuditError: the note is malformed, or lacks a valid signature by this key.
    """
    text, signature = _find_signature(note, name, key, _NOTE)
    _verify(key, signature, text, name)
    return f"{text}\n{_signature_line(name, _key_id(name, _NOTE, key) + signature)}"


def verify_cosignature(note: str, name: str, key: Ed25519PublicKey) -> int:
    """Verify a witness's cosignature and return its timestamp, in POSIX seconds.

    Raises:
        AuditError: the note lacks a valid cosignature by this witness.
    """
    text, signature = _find_signature(note, name, key, _COSIGNATURE)
    time = int.from_bytes(signature[:_TIMESTAMP_BYTES], "big")
    if time > _MAX_TIMESTAMP:
        raise AuditError(f"the cosignature of {name!a} has an invalid timestamp {time}")

    _verify(key, signature[_TIMESTAMP_BYTES:], _cosigned_message(text, time), name)
    return time


def _cosigned_message(text: str, time: int) -> str:
    """Return what a witness signs: a header with the timestamp, followed by the checkpoint's text."""
    return f"cosignature/v1\ntime {time}\n{text}"


def _format_signature(name: str, key: Ed25519PrivateKey, kind: bytes, signature: bytes) -> str:
    _require_name(name)
    return _signature_line(name, _key_id(name, kind, key.public_key()) + signature)


def _require_name(name: str) -> None:
    if not re.fullmatch(r"[^\s+\ud800-\udfff]+", name):
        raise AuditError(f"invalid key name {name!a}: it must be non-empty, without whitespace or plus signs")


def _signature_line(name: str, raw: bytes) -> str:
    return f"— {name} {base64.b64encode(raw).decode()}\n"


def _key_id(name: str, kind: bytes, key: Ed25519PublicKey) -> bytes:
    """Return the key ID, which precedes each signature by this key."""
    return hashlib.sha256(name.encode() + b"\n" + kind + key.public_bytes_raw()).digest()[:_KEY_ID_BYTES]


def _find_signature(note: str, name: str, key: Ed25519PublicKey, kind: bytes) -> tuple[str, bytes]:
    """Return a note's text and this key's signature, without the key ID."""
    text, signatures = _parse_note(note)
    expected_id = _key_id(name, kind, key)
    for signer, key_id, signature in signatures:
        if signer == name and key_id == expected_id:
            return text, signature

    raise AuditError(f"the note is not signed by the key that is trusted for {name!a}")


def _parse_note(note: str) -> tuple[str, list[tuple[str, bytes, bytes]]]:
    """Split a note into its text and the (key name, key ID, signature) of each signature line."""
    text, separator, signature_block = note.rpartition("\n\n")
    if (
        len(note) > MAX_NOTE
        or not separator
        or not signature_block.endswith("\n")
        or re.search(r"[\x00-\x09\x0b-\x1f\ud800-\udfff]", note)  # a lone surrogate has no UTF-8 encoding
    ):
        raise AuditError("malformed signed note: expected text, an empty line and signatures")

    signatures = []
    for line in signature_block[:-1].split("\n"):
        parsed = _SIGNATURE.fullmatch(line)
        if parsed is None:
            raise AuditError("malformed signed note: a signature line needs a key name and a base64 signature")

        name, encoded = parsed.groups()
        raw = decode_base64(encoded)
        signatures.append((name, raw[:_KEY_ID_BYTES], raw[_KEY_ID_BYTES:]))

    return text + "\n", signatures


def decode_base64(text: str) -> bytes:
    """Decode strict base64.

    Raises:
        AuditError: the text is not valid base64.
    """
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        raise AuditError("malformed signed note: invalid base64") from None


def _verify(key: Ed25519PublicKey, signature: bytes, text: str, name: str) -> None:
    try:
        key.verify(signature, text.encode())
    except InvalidSignature, ValueError:
        raise AuditError(f"invalid signature of {name!a}: the note was altered, or forged") from None
