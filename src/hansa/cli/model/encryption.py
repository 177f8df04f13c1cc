"""``hansa model key``, ``encrypt`` and ``decrypt``: public-key encryption of model files (experimental)."""

from __future__ import annotations

import contextlib
import secrets
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO, Final

from hansa.cli.model.files import read_text, resolve_model_file, write_secret
from hansa.cli.output import emit, show
from hansa.core.platforms import open_private
from hansa.crypto import decrypt, encrypt
from hansa.crypto.primitives.streaming_aead import format_identity, format_recipient
from hansa.errors import ConfigError
from hansa.export.protection.signed_manifest import KeyPair, PublicKeys, check_manifest, sign_manifest

MANIFEST_SUFFIX: Final = ".manifest"
"""Appended to the encrypted file's name."""
_SECRET_BYTES: Final = 32


def write_key_pair(key: Path, json: bool, *, age: Path | None = None) -> None:
    """Write a new key pair, and print its address. With ``age``, keep an existing one, and write its age identity."""
    written = []
    if age is not None and key.exists():
        pair = read_key_pair(key)
    else:
        pair = KeyPair(secrets.token_bytes(_SECRET_BYTES))
        write_secret(key, pair.secret.hex())
        written.append(str(key))

    result = {"key": str(key), "address": str(pair.address)}
    if age is not None:
        write_secret(age, f"# public key: {format_recipient(pair.address.seal)}\n{format_identity(pair.opening)}\n")
        written.append(str(age))
        result["age"] = str(age)

    if json:
        emit(result)
    else:
        show(f"wrote {' and '.join(written)}: keep it secret. Share its public address with senders:\n{pair.address}")


def encrypt_model(model: Path, key: Path, recipients: Sequence[str], out: Path, json: bool) -> None:
    """Encrypt a model for its recipients, and write a signed manifest next to it."""
    sender = read_key_pair(key)
    source = resolve_model_file(model)
    # A Hansa address may begin with "age1" by chance, but it ends with base64 padding.
    age_recipients = [text for text in recipients if text.startswith("age1") and not text.rstrip().endswith("=")]
    addresses = [PublicKeys.parse(text) for text in recipients if text not in age_recipients]
    manifest = out.with_name(out.name + MANIFEST_SUFFIX)
    if manifest.exists():
        raise ConfigError(f"{manifest} already exists; choose another --out")

    def write_ciphertext(target_file: BinaryIO) -> None:
        with source.open("rb") as plaintext:
            encrypt(plaintext, target_file, [*(address.seal for address in addresses), *age_recipients])

    _create(out, write_ciphertext)
    with out.open("rb") as file:
        manifest.write_text(sign_manifest(file, source.name, sender, addresses), encoding="utf-8")

    if json:
        emit({"file": str(out), "manifest": str(manifest)})
    else:
        show(f"wrote {out} and {manifest}; send both to the recipients")


def decrypt_model(file: Path, key: Path, sender: str, out: Path, json: bool) -> None:
    """Verify a file's manifest against the sender's address, then decrypt the file."""
    pair = read_key_pair(key)
    manifest = read_text(file.with_name(file.name + MANIFEST_SUFFIX))

    def write_plaintext(target_file: BinaryIO) -> str:
        # A private snapshot cannot be swapped between verification and decryption.
        with file.open("rb") as original, TemporaryFile(dir=out.parent) as snapshot:
            shutil.copyfileobj(original, snapshot)
            snapshot.seek(0)
            name = check_manifest(manifest, snapshot, PublicKeys.parse(sender), pair.address)
            snapshot.seek(0)
            decrypt(snapshot, target_file, pair.opening)
        return name

    name = _create(out, write_plaintext, private=True)
    if json:
        emit({"file": str(out), "name": name})
    else:
        show(f"wrote {out} (original name: {name})")


def _create[T](target: Path, fill: Callable[[BinaryIO], T], *, private: bool = False) -> T:
    """Create a file and return the result of ``fill``; remove the file if that raises."""
    try:
        with open(target, "xb", opener=open_private if private else None) as target_file:
            try:
                return fill(target_file)
            except BaseException:
                with contextlib.suppress(OSError):
                    target_file.close()  # Windows cannot delete an open file
                target.unlink()
                raise
    except FileExistsError:
        raise ConfigError(f"{target} already exists; choose another --out") from None
    except OSError as error:
        raise ConfigError(f"{error.filename or target} cannot be used: {error.strerror}") from None


def read_key_pair(path: Path) -> KeyPair:
    """Return the key pair in a file that ``hansa model key`` wrote."""
    try:
        secret = bytes.fromhex(read_text(path))
    except ValueError:
        secret = b""

    if len(secret) != _SECRET_BYTES:
        raise ConfigError(f"{path} is not a private key; 'hansa model key' writes one")
    return KeyPair(secret)
