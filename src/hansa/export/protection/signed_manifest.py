"""Key pairs for exchanging encrypted files, and signed manifests that bind a file to its sender and recipients.

**Experimental**: supported for compatibility, but not under further development.

:mod:`hansa.crypto.primitives.streaming_aead` provides confidentiality but no sender authentication. The manifest adds
it::

    hansa encrypted file
    name: heart.safetensors
    sha256: 5f70bf18a086007016e948b04aed3b82103a36bea41755b6cddfaf10ace3c6ef
    for: 5ZH7...=
    format: hansa.manifest/1

    — sender kQbl...=

Source: C2SP ``signed-note``, with Ed25519 (RFC 8032).
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import BinaryIO, Final, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from hansa.core.file_format import KEY, FileFormat
from hansa.crypto.primitives.key_agreement import public_key
from hansa.crypto.primitives.prg import subkey
from hansa.crypto.transparency.signed_note import open_note, sign_note
from hansa.errors import AuditError, ConfigError, SealError

FORMAT: Final = FileFormat("hansa.manifest", 1, SealError)
_HEAD: Final = "hansa encrypted file"
_SENDER: Final = "sender"
_CHUNK: Final = 1 << 20


@final
@dataclass(frozen=True)
class PublicKeys:
    """The public keys of a :class:`KeyPair`, for encryption and signature verification.

    >>> PublicKeys.parse(str(KeyPair(bytes(32)).address)) == KeyPair(bytes(32)).address
    True

    Args:
        seal: an X25519 public key, 32 bytes.
        sign: an Ed25519 public key, 32 bytes.
    """

    seal: bytes
    sign: bytes

    def __str__(self) -> str:
        return base64.b64encode(self.seal + self.sign).decode()

    @staticmethod
    def parse(text: str) -> PublicKeys:
        """Parse a base64-encoded address.

        Raises:
            ConfigError: the string is not a valid address.
        """
        try:
            keys = base64.b64decode(text.strip(), validate=True)
        except binascii.Error, ValueError:
            keys = b""

        if len(keys) != 64:
            raise ConfigError("invalid address: expected the 88 base64 characters that 'hansa model key' prints")
        return PublicKeys(keys[:32], keys[32:])


@final
@dataclass(frozen=True)
class KeyPair:
    """A master secret from which a decryption key and a signing key are derived.

    Args:
        secret: 32 random bytes.
    """

    secret: bytes = field(repr=False)

    @property
    def opening(self) -> bytes:
        """The X25519 secret key."""
        return subkey(self.secret, "open files")

    @property
    def signing(self) -> Ed25519PrivateKey:
        """The Ed25519 secret key."""
        return Ed25519PrivateKey.from_private_bytes(subkey(self.secret, "sign files"))

    @property
    def address(self) -> PublicKeys:
        """The corresponding public keys."""
        return PublicKeys(public_key(self.opening), self.signing.public_key().public_bytes_raw())


def sign_manifest(encrypted: BinaryIO, name: str, sender: KeyPair, recipients: Sequence[PublicKeys]) -> str:
    """Create the signed manifest of an encrypted file.

    *Guarantees*: only the holder of the sender's secret can produce a manifest that :func:`check_manifest` accepts. A
    recipient who re-encrypts the content for others cannot attribute that to the sender: the manifest binds the recipients'
    keys and the ciphertext's digest.

    There is no timestamp, so an older file from the same sender can be replayed with its manifest. Use versioned names such
    as ``heart-2`` to distinguish them.

    Args:
        encrypted: the ciphertext stream, which is read to the end.
        name: a single-line name for the content.
        sender: the signing key pair.
        recipients: the addresses for which the file is encrypted.

    Raises:
        ConfigError: ``name`` is not exactly one line.
    """
    if len(name.splitlines()) != 1:
        raise ConfigError("the name of an encrypted file must be one line")

    lines = [
        _HEAD,
        f"name: {name}",
        f"sha256: {_digest(encrypted)}",
        *(f"for: {recipient}" for recipient in recipients),
        f"{KEY}: {FORMAT.marker}",
    ]
    return sign_note("\n".join(lines) + "\n", _SENDER, sender.signing)


def check_manifest(manifest: str, encrypted: BinaryIO, sender: PublicKeys, recipient: PublicKeys) -> str:
    """Verify an encrypted file's manifest and return the content's name.

    Raises:
        SealError: the signature is invalid, or the manifest is for another file or other recipients.
    """
    try:
        text = open_note(manifest, _SENDER, Ed25519PublicKey.from_public_bytes(sender.sign))
    except AuditError as error:
        raise SealError(f"the manifest is not signed by this sender: {error}") from None

    head, *lines = text.splitlines()
    fields = dict(line.split(": ", 1) for line in lines if ": " in line)
    FORMAT.check(fields.get(KEY), "the manifest")
    if head != _HEAD or len(lines) < 2:
        raise SealError("the note signed by the sender is not a manifest")

    name, digest, *others = lines
    if not hmac.compare_digest(digest, f"sha256: {_digest(encrypted)}"):
        raise SealError("the manifest belongs to another file, or the file was changed")
    if f"for: {recipient}" not in others:
        raise SealError("the sender did not encrypt this file for you")
    return name.removeprefix("name: ")


def _digest(file: BinaryIO) -> str:
    hasher = hashlib.sha256()
    while chunk := file.read(_CHUNK):
        hasher.update(chunk)
    return hasher.hexdigest()
