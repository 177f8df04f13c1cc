"""Detached signatures for exported files, which record the signer and the source model.

The signature is stored next to the exported file, with ``.sig`` appended to the name::

    hansa export
    file: model.onnx
    sha256: 5f70bf18a086007016e948b04aed3b82103a36bea41755b6cddfaf10ace3c6ef
    model: 1d0cfe0b7a9c1c1cbd8a2c9c3e3a7e2a4f3f0f8d0b3c2d0b7a5e4c3b2a190807
    plan: 9be1...

    — hansa://hearts/node/hospital-a QblN...=

All exports of one run share the ``model`` line, the SHA-256 of the run's ``model.safetensors``. A member's signature
also embeds its certificate, issued by the federation's certificate authority (CA).

*Guarantee*: only the holder of the signing key can produce a valid signature, and it does not verify for a different or
modified file.

*Limits*: there is no timestamp. A revoked member can still sign, and an older export can be replayed with its
signature.

Source: C2SP ``signed-note``, with Ed25519 (RFC 8032).
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from hansa.artifacts import model_file
from hansa.artifacts.saved_run import SavedRun
from hansa.core.file_format import FileFormat
from hansa.crypto.transparency.signed_note import MAX_NOTE, open_note, sign_note
from hansa.errors import AuditError, ConfigError, HansaError, SealError

SIGNATURE: Final = ".sig"
"""The suffix appended to the exported file's name."""
FORMAT: Final = FileFormat("hansa.signature", 1, SealError)
_HEADER: Final = "hansa export"


@final
@dataclass(frozen=True)
class Signer:
    """The signer of an export.

    Args:
        name: a member's identity URI, or any single word for a standalone key.
        key: the signing key.
        certificate: a member's PEM certificate; empty for a standalone key.
    """

    name: str
    key: Ed25519PrivateKey
    certificate: bytes = b""


def sign_export(run: SavedRun, file: Path, signer: Signer) -> Path:
    """Sign a file exported from a run and return the signature's path.

    Raises:
        ConfigError: a file cannot be read or written, or the file name or plan digest contains a line break.
    """
    lines = {
        "file": file.name,
        "sha256": _digest(file),
        "model": _digest(run.folder / model_file.FILE),
        "plan": str(run.status.get("digest") or ""),
    }
    if signer.certificate:
        lines["certificate"] = base64.b64encode(signer.certificate).decode()

    for name, value in lines.items():
        # The run folder is untrusted: a line break could inject a field that names another file.
        # The appended character makes a break at the very end count too.
        if len(f"{value}.".splitlines()) != 1:
            raise ConfigError(f"the signature field '{name}' must not contain a line break: {value!a}")

    fields = "".join(f"{name}: {value}\n" for name, value in FORMAT.mark(lines).items())
    text = f"{_HEADER}\n{fields}"
    signature_path = file.with_name(file.name + SIGNATURE)
    try:
        signature_path.write_text(sign_note(text, signer.name, signer.key), encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{signature_path} cannot be written: {error.strerror or error}") from None

    return signature_path


def verify_export(file: Path, name: str, key: bytes) -> Mapping[str, str]:
    """Verify an export's signature and return the signed fields ``file``, ``sha256``, ``model`` and ``plan``.

    Args:
        file: the exported file, with its signature next to it.
        name: the :class:`Signer`'s name.
        key: the signer's 32-byte public key.

    Raises:
        SealError: the signature is invalid or the file was modified.
        ConfigError: a file cannot be read.
    """
    try:
        text = open_note(_read_note(file), name, Ed25519PublicKey.from_public_bytes(key))
    except AuditError as error:
        raise SealError(f"{file} is not signed by {name}: {error}") from None

    head, *lines = text.splitlines()
    fields = dict(line.split(": ", 1) for line in lines if ": " in line)
    fields = FORMAT.unmark(fields, f"the signature of {file}")
    if head != _HEADER or "sha256" not in fields:
        raise SealError(f"the note signed by {name} is not an export signature")
    if not hmac.compare_digest(fields["sha256"].encode(), _digest(file).encode()):
        raise SealError(f"{file} was changed, or the signature belongs to another file: {fields.get('file')!a}")

    return fields


def verify_member_export(file: Path, member: str, authority_pem: bytes) -> Mapping[str, str]:
    """Verify an export signed by a federation member and return the signed fields, like :func:`verify_export`.

    The certificate's validity period is ignored, because exports outlive it.

    Args:
        file: the exported file, with its signature next to it.
        member: the identity URI, such as ``hansa://hearts/node/hospital-a``.
        authority_pem: the federation's CA certificate.

    Raises:
        SealError: the member did not sign this file, or it was modified.
        ConfigError: a file cannot be read.
    """
    from hansa.deployment.identity.certificates import read_undated

    # The note is not verified yet: only the CA's signature makes the certificate's key trustworthy.
    encoded = ""
    for line in _read_note(file).splitlines():
        if line.startswith("certificate: "):
            encoded = line.removeprefix("certificate: ")
            break

    try:
        certificate = read_undated(base64.b64decode(encoded), authority_pem)
    except (HansaError, ValueError) as error:
        raise SealError(f"{file} has no valid certificate from this federation: {error}") from None

    if certificate.identity.uri != member or certificate.sealing is None:
        raise SealError(f"{file} is signed by {certificate.identity.uri}, not by {member}")
    return verify_export(file, member, certificate.sealing.sign)


def _read_note(file: Path) -> str:
    signature_path = file.with_name(file.name + SIGNATURE)
    try:
        with signature_path.open(encoding="utf-8") as note:
            return note.read(MAX_NOTE + 1)
    except OSError as error:
        raise ConfigError(f"{signature_path} cannot be read: {error.strerror or error}") from None
    except UnicodeDecodeError:
        raise SealError(f"{signature_path} is not a signature file") from None


def _digest(file: Path) -> str:
    try:
        with file.open("rb") as content:
            return hashlib.file_digest(content, "sha256").hexdigest()
    except OSError as error:
        raise ConfigError(f"{file} cannot be read: {error.strerror or error}") from None
