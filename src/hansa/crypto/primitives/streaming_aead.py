"""Streaming public-key encryption for several recipients, in constant memory, as age files (C2SP ``age``).

Any age implementation decrypts the output. The cryptography is that of ``pyrage``: X25519 wraps a fresh file key for
each recipient, and the payload is STREAM over ChaCha20-Poly1305. :func:`decrypt` passes any other file to
:mod:`hansa.migrations.encrypted_files`.

References: https://c2sp.org/age; BIP 173 (Bech32, the encoding of age's keys).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any, BinaryIO, Final, final

from hansa.crypto.primitives.key_agreement import agreed_key
from hansa.errors import ConfigError, MissingExtra, SealError
from hansa.migrations import encrypted_files

CHUNK: Final = 1 << 16
"""The plaintext bytes per chunk; the last chunk may be shorter."""
_MAGIC: Final = b"age-encryption.org/"
"""The start of an age file. It is as long as the first line of a file that the migrations read, so one read tells them apart."""
_HEADER_END: Final = b"\n--- "
"""The start of the last line of an age header, which holds its MAC."""
_MAX_HEADER_BYTES: Final = 1 << 18
_MAX_RECIPIENTS: Final = 255
_BECH32_ALPHABET: Final = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_BECH32_GENERATOR: Final = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_BECH32_CHECKSUM_GROUPS: Final = 6


def encrypt(plain: BinaryIO, encrypted: BinaryIO, recipients: Sequence[bytes | str]) -> None:
    """Encrypt a stream so that any one of the recipients can decrypt it.

    *Guarantees*: without a recipient's private key, the output reveals only the length and the number of recipients.
    All recipients decrypt the same bytes. The sender is not authenticated: anyone with the public keys can create such
    a stream.

    >>> import io
    >>> from hansa.crypto import public_key
    >>> plain, encrypted, opened = io.BytesIO(b"weights"), io.BytesIO(), io.BytesIO()
    >>> encrypt(plain, encrypted, [public_key(bytes(range(32)))])  # a real private key: secrets.token_bytes(32)
    >>> _ = encrypted.seek(0)
    >>> decrypt(encrypted, opened, bytes(range(32)))
    >>> opened.getvalue()
    b'weights'

    Args:
        plain: the input, read to its end.
        encrypted: the output, written from its current position.
        recipients: 1 to 255 X25519 public keys, each as 32 bytes or as an age recipient, ``age1...``.

    Raises:
        ConfigError: there are no recipients, or more than 255.
        SealError: a public key is invalid.
    """
    if not 1 <= len(recipients) <= _MAX_RECIPIENTS:
        raise ConfigError(f"a file is encrypted for 1 to {_MAX_RECIPIENTS} recipients, not {len(recipients)}")

    pyrage = _import_pyrage()
    age_recipients = [_parse_recipient(pyrage, key) for key in recipients]
    _run(pyrage.encrypt_io, _Pipe(plain, encrypted), age_recipients)


def decrypt(encrypted: BinaryIO, plain: BinaryIO, secret: bytes) -> None:
    """Decrypt the output of :func:`encrypt`, or any binary age file for an X25519 recipient.

    Each chunk is authenticated before it is written, but the output is known to be complete only when this function
    returns.

    Args:
        encrypted: the input, read to its end.
        plain: the output; discard it if this function raises.
        secret: a recipient's 32-byte X25519 private key.

    Raises:
        SealError: the stream is for other recipients, or was modified, truncated, extended or reordered.
    """
    start = _read_up_to(encrypted, len(_MAGIC))
    if start == encrypted_files.MAGIC:
        encrypted_files.decrypt(encrypted, plain, secret)
        return

    if start != _MAGIC:
        raise SealError("not a binary age file or a Hansa encrypted file")

    start += _read_up_to(encrypted, _MAX_HEADER_BYTES)
    if _HEADER_END not in start:  # the library would buffer a header of any length
        raise SealError("the header of the encrypted file is truncated, modified or too long")

    pyrage = _import_pyrage()
    identity = pyrage.x25519.Identity.from_str(format_identity(secret))
    try:
        _run(pyrage.decrypt_io, _Pipe(encrypted, plain, start), [identity])
    except pyrage.DecryptError as error:
        if "No matching keys" in str(error):
            raise SealError("the file is encrypted for other recipients, or its header was modified") from None
        raise SealError("the header of the encrypted file was modified or truncated") from None


def format_recipient(public: bytes) -> str:
    """Return an X25519 public key as an age recipient, for ``age --recipient``."""
    return _encode_bech32("age", public)


def format_identity(secret: bytes) -> str:
    """Return an X25519 private key as an age identity, for the file of ``age --identity``."""
    return _encode_bech32("age-secret-key-", secret).upper()


def _import_pyrage() -> ModuleType:
    try:
        import pyrage
    except ImportError:
        raise MissingExtra("file encryption", "site") from None
    return pyrage


def _parse_recipient(pyrage: ModuleType, key: bytes | str) -> Any:
    text = key.strip().lower() if isinstance(key, str) else format_recipient(key)
    try:
        recipient = pyrage.x25519.Recipient.from_str(text)
    except pyrage.RecipientError:
        raise SealError("invalid X25519 public key: expected 32 bytes, or the age1... that age-keygen prints") from None

    # The library panics on a point of low order, which the key agreement rejects.
    agreed_key(bytes(32), _decode_recipient(text), b"", "validate")
    return recipient


def _decode_recipient(text: str) -> bytes:
    """Return the 32-byte key in an age recipient that is known to be well-formed."""
    letters = text[len("age1") : -_BECH32_CHECKSUM_GROUPS]
    bits = "".join(f"{_BECH32_ALPHABET.index(letter):05b}" for letter in letters)
    return int(bits[:256], 2).to_bytes(32, "big")


@final
class _Pipe:
    """The library's input and output. It keeps I/O errors, which the library would rewrap, or lose in its last flush."""

    def __init__(self, source: BinaryIO, target: BinaryIO, prefix: bytes = b"") -> None:
        self._source = source
        self._target = target
        self._prefix = prefix
        self.error: BaseException | None = None

    def read(self, size: int) -> bytes:
        data = self._prefix[:size]
        self._prefix = self._prefix[size:]
        return data or self._call(self._source.read, size)

    def write(self, data: bytes) -> int:
        written = self._call(self._target.write, data)
        return len(data) if written is None else written

    def flush(self) -> None:
        """Leave flushing to the target's owner."""

    def _call(self, method: Callable[[Any], Any], argument: object) -> Any:
        try:
            return method(argument)
        except BaseException as error:
            self.error = self.error or error
            raise


def _run(function: Callable[..., None], pipe: _Pipe, keys: list[Any]) -> None:
    """Call the library's encryption or decryption on a pipe, and raise the pipe's own error if it had one."""
    try:
        function(pipe, pipe, keys)
    except OSError:  # unless the pipe failed, this is how the library reports an invalid chunk
        if pipe.error is None:
            raise SealError("the encrypted file was modified or truncated") from None
    finally:
        if pipe.error is not None:
            raise pipe.error from None


def _read_up_to(stream: BinaryIO, size: int) -> bytes:
    data = b""
    while len(data) < size and (part := stream.read(size - len(data))):
        data += part
    return data


def _encode_bech32(prefix: str, key: bytes) -> str:
    """Encode a 32-byte key as the prefix, "1", the key in groups of 5 bits, and a checksum."""
    if len(key) != 32:
        kind = "public" if prefix == "age" else "private"
        raise SealError(f"invalid X25519 {kind} key: {len(key)} bytes, not 32")

    padded_key = int.from_bytes(key, "big") << 4  # 260 bits fill 52 groups.
    groups = _split_into_groups(padded_key, 52)
    groups += _split_into_groups(_compute_bech32_checksum(prefix, groups), _BECH32_CHECKSUM_GROUPS)
    return f"{prefix}1" + "".join(_BECH32_ALPHABET[group] for group in groups)


def _split_into_groups(number: int, count: int) -> list[int]:
    """Return ``count`` groups of 5 bits of a number, the most significant first."""
    return [(number >> (5 * index)) & 31 for index in reversed(range(count))]


def _compute_bech32_checksum(prefix: str, groups: Sequence[int]) -> int:
    """Return the 30-bit checksum of BIP 173."""
    high_bits = [ord(letter) >> 5 for letter in prefix]
    low_bits = [ord(letter) & 31 for letter in prefix]
    placeholder = [0] * _BECH32_CHECKSUM_GROUPS

    checksum = 1
    for value in (*high_bits, 0, *low_bits, *groups, *placeholder):
        overflow = checksum >> 25
        checksum = ((checksum & 0x1FFFFFF) << 5) ^ value
        for bit, generator in enumerate(_BECH32_GENERATOR):
            if (overflow >> bit) & 1:
                checksum ^= generator

    return checksum ^ 1
