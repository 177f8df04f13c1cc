"""End-to-end encrypted, signed envelopes: X25519, HKDF-SHA256, ChaCha20-Poly1305 (STREAM) and Ed25519.

A hub relays envelopes between two parties, but cannot read, modify, replay, reorder or redirect them. The layout is::

    header        sender, receiver, run, sequence number, length, and the sender's ephemeral public key
    commitment    a 32-byte key commitment, so that an envelope decrypts to only one plaintext
    segments      the ciphertext in segments of `segment` bytes, each with a 16-byte authentication tag
    signature     64 bytes, Ed25519

The *transcript* is a hash of the whole header and both hosts' public keys. With domain separation labels omitted::

    key || commitment = HKDF-SHA256(X25519(ephemeral key, receiver's key), info=transcript)
    segment_i         = ChaCha20-Poly1305(key, nonce=(i, is_last), plaintext_i, aad=transcript)
    signature         = Ed25519(transcript || commitment || SHA-256(SHA-256(segment_0) || SHA-256(segment_1) || ...))

The nonces follow the STREAM construction (Hoang, Reyhanitabar, Rogaway and Vizár, "Online authenticated-encryption and
its nonce-reuse misuse-resistance", CRYPTO 2015, section 7). The signature is verified before anything is decrypted.
``specs/envelope-format.md`` gives the encoding and the rationale.

*Limitations*: the hub sees the header (names, tag, length, sequence number) and can drop messages. There is no forward
secrecy: anyone who steals the receiver's private key can decrypt earlier messages to it.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import secrets
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO, Final, TypeAlias, final, overload

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from hansa.core.message import MAX_FRAME
from hansa.core.platforms import open_private, replace_file
from hansa.deployment.identity.keys import SealingKeys, SealingPublic
from hansa.errors import SealError, StoreError

SEGMENT: Final = 1 << 20
"""Default segment size, in plaintext bytes."""

_MAGIC = b"HNSE"
_VERSION = 1
_FIXED: Final = struct.Struct("<4sBBHQQ32s32s32s")
"""The start of a header: magic, version, log2 of the segment size, header size, sequence number, plaintext length, the
ephemeral key, and the sender's and the receiver's key ID. The names follow, each after one byte with its length."""
_MIN_LOG2_SEGMENT = 10  # tiny segments would let a sender waste the receiver's CPU
_MAX_LOG2_SEGMENT = 20
_KEY_BYTES = 32
_TAG_BYTES = 16
_SIGNATURE_BYTES = 64
_MAX_NAME_BYTES = 255
_VERSION_OFFSET: Final = len(_MAGIC)

_Read: TypeAlias = "Callable[[int, int], bytes | memoryview]"
"""``read(start, count)`` returns bytes of the input. The result may be valid only until the next read."""
_Write: TypeAlias = Callable[[bytes], object]


@final
@dataclass(frozen=True, slots=True)
class Envelope:
    """The context to which a sealed message is bound. Every string is 1 to 255 bytes of UTF-8.

    Args:
        federation, run: the federation and run of the message.
        sender_host, receiver_host: the machines whose keys are used, as named in their certificates.
        sender, receiver: the parties, as named in the run's roster.
        tag: the tag of the enclosed message.
        sequence: the sequence number for this sender, receiver and run, consecutive from 1.
    """

    federation: str
    run: str
    sender_host: str
    receiver_host: str
    sender: str
    receiver: str
    tag: str
    sequence: int


_NAMES: Final = tuple(item.name for item in fields(Envelope) if item.name != "sequence")
_MAX_HEADER_BYTES: Final = _FIXED.size + len(_NAMES) * (_MAX_NAME_BYTES + 1)


@final
@dataclass(frozen=True, slots=True)
class Sequence:
    """Replay and reordering protection: the next expected sequence number. The caller must persist ``next``.

    >>> Sequence().accept(1).accept(2)
    Sequence(next=3)
    """

    next: int = 1

    def accept(self, number: int) -> Sequence:
        """Check a sequence number and return the state for the following message.

        Raises:
            SealError: the message is a replay, or earlier messages are missing.
        """
        if number < self.next:
            raise SealError(f"replayed message {number}: expected {self.next}")
        if number > self.next:
            raise SealError(
                f"out-of-order message {number}: expected {self.next} (messages were reordered or withheld)"
            )

        return Sequence(self.next + 1)


@final
@dataclass(frozen=True, slots=True)
class Header:
    """A parsed envelope header. It is unauthenticated until the envelope has been opened.

    Args:
        envelope: the context that the sender claims.
        length: the plaintext size in bytes.
        segment: the segment size in plaintext bytes.
        ephemeral: the sender's ephemeral X25519 public key.
        sender_keys, receiver_keys: the :func:`key_id` of each host's keys.
        raw: the encoded header.
    """

    envelope: Envelope
    length: int
    segment: int
    ephemeral: bytes
    sender_keys: bytes
    receiver_keys: bytes
    raw: bytes = field(repr=False)

    @property
    def segments(self) -> int:
        """The number of segments; an empty plaintext has one."""
        return max(1, (self.length + self.segment - 1) // self.segment)

    @property
    def size(self) -> int:
        """The size of the whole envelope in bytes."""
        return len(self.raw) + _KEY_BYTES + self.length + _TAG_BYTES * self.segments + _SIGNATURE_BYTES


def key_id(keys: SealingPublic) -> bytes:
    """Return the 32-byte hash that identifies a host's public keys in a header."""
    return hashlib.sha256(b"hansa.seal/1 keys\0" + keys.sign + keys.agree).digest()


@overload
def seal(
    envelope: Envelope,
    plaintext: bytes | Path,
    mine: SealingKeys,
    theirs: SealingPublic,
    *,
    to: None = None,
    segment: int = SEGMENT,
    ephemeral: X25519PrivateKey | None = None,
) -> bytes: ...
@overload
def seal(
    envelope: Envelope,
    plaintext: bytes | Path,
    mine: SealingKeys,
    theirs: SealingPublic,
    *,
    to: Path,
    segment: int = SEGMENT,
    ephemeral: X25519PrivateKey | None = None,
) -> None: ...
def seal(
    envelope: Envelope,
    plaintext: bytes | Path,
    mine: SealingKeys,
    theirs: SealingPublic,
    *,
    to: Path | None = None,
    segment: int = SEGMENT,
    ephemeral: X25519PrivateKey | None = None,
) -> bytes | None:
    """Encrypt and sign a message for one receiver, in memory or streamed to the file ``to`` with O(segment) memory.

    Args:
        envelope: the context to bind the message to.
        plaintext: the message's frame, or the file that holds it.
        mine: the sender's keys.
        theirs: the receiver's public keys, from its certificate.
        to: the output file, created atomically. It is not fsynced: no envelope is trusted after a power failure.
        segment: the segment size, a power of two from 1 KiB to 1 MiB.
        ephemeral: for test vectors only. Reuse can encrypt two messages under the same key.

    Returns:
        The envelope, or None if it was written to ``to``.

    Raises:
        SealError: a name or key is invalid.
        StoreError: a file cannot be read or written, or changed while it was being read.
    """
    sender = _public(mine)
    with _open_source(plaintext) as (size, read):
        if ephemeral is None:
            ephemeral = X25519PrivateKey.generate()
        header = _build_header(
            envelope, length=size, segment=segment, ephemeral_key=ephemeral, sender=sender, receiver=theirs
        )
        transcript = _hash_transcript(header, sender, theirs)
        key, commitment = _derive_key_and_commitment(_exchange(ephemeral, theirs.agree), transcript)

        with _open_target(to) as (write, get_output):
            write(header.raw)
            write(commitment)
            digest = _write_segments(header, read, write, ChaCha20Poly1305(key), transcript)
            write(mine.sign.sign(_build_signed_data(transcript, commitment, digest)))
            return get_output()


@overload
def open_sealed(
    sealed: bytes | Path,
    expected: Envelope,
    mine: SealingKeys,
    theirs: SealingPublic,
    *,
    to: None = None,
    limit: int = MAX_FRAME,
) -> bytes: ...
@overload
def open_sealed(
    sealed: bytes | Path,
    expected: Envelope,
    mine: SealingKeys,
    theirs: SealingPublic,
    *,
    to: Path,
    limit: int = MAX_FRAME,
) -> None: ...
def open_sealed(
    sealed: bytes | Path,
    expected: Envelope,
    mine: SealingKeys,
    theirs: SealingPublic,
    *,
    to: Path | None = None,
    limit: int = MAX_FRAME,
) -> bytes | None:
    """Verify and decrypt an envelope. No plaintext is released on failure.

    *Guarantees*: the returned message was sealed by the holder of ``theirs`` for the holder of ``mine``, with exactly
    the context ``expected``. Sizes are checked before any allocation, and the signature before any decryption.

    Args:
        sealed: the envelope, or the file that holds it.
        expected: the expected context; ``sequence`` is the next number of its :class:`Sequence`.
        mine: the receiver's keys.
        theirs: the sender's public keys, from its certificate.
        to: the output file, created atomically after verification. It is not fsynced.
        limit: the maximum plaintext size in bytes.

    Returns:
        The plaintext, or None if it was written to ``to``.

    Raises:
        SealError: a check failed; the error message says which.
        StoreError: a file cannot be read or written.
    """
    with _open_source(sealed) as (size, read):
        header = _read_header(size, read)
        _check_size(header, size, limit)
        _check_context(header.envelope, expected)
        transcript = _check_signature(header, read, theirs, _public(mine))

        # The commitment, which follows the header, shows whether this is the key that the sender used.
        key, commitment = _derive_key_and_commitment(_exchange(mine.agree, header.ephemeral), transcript)
        if not hmac.compare_digest(commitment, _read_exactly(read, len(header.raw), _KEY_BYTES)):
            raise _decryption_error()

        with _open_target(to) as (write, get_output):
            cipher = ChaCha20Poly1305(key)
            for number, start, count in _iter_segments(header):
                try:
                    write(cipher.decrypt(_nonce(header, number), _read_exactly(read, start, count), transcript))
                except InvalidTag:
                    raise _decryption_error() from None
            return get_output()


def read_header(sealed: bytes | Path) -> Header:
    """Parse an envelope's header without authenticating it, to look up the keys and expected context.

    Raises:
        SealError: the input is not an envelope, or has an unsupported version.
    """
    with _open_source(sealed) as (size, read):
        return _read_header(size, read)


def _build_header(
    envelope: Envelope,
    length: int,
    segment: int,
    ephemeral_key: X25519PrivateKey,
    sender: SealingPublic,
    receiver: SealingPublic,
) -> Header:
    """Validate an envelope's fields and encode them as a header, for a plaintext of ``length`` bytes."""
    log2_segment = segment.bit_length() - 1
    if not _MIN_LOG2_SEGMENT <= log2_segment <= _MAX_LOG2_SEGMENT or segment != 1 << log2_segment:
        raise SealError(f"segment size must be a power of two from 1 KiB to 1 MiB, got {segment} bytes")
    if not 1 <= envelope.sequence < 2**64:
        raise SealError(f"sequence number must be in [1, 2**64), got {envelope.sequence}")

    names = _encode_names(envelope)
    header_size = _FIXED.size + len(names)
    ephemeral = ephemeral_key.public_key().public_bytes_raw()
    sender_id = key_id(sender)
    receiver_id = key_id(receiver)
    fixed = _FIXED.pack(
        _MAGIC, _VERSION, log2_segment, header_size, envelope.sequence, length, ephemeral, sender_id, receiver_id
    )

    return Header(
        envelope=envelope,
        length=length,
        segment=segment,
        ephemeral=ephemeral,
        sender_keys=sender_id,
        receiver_keys=receiver_id,
        raw=fixed + names,
    )


def _encode_names(envelope: Envelope) -> bytes:
    """Encode an envelope's strings, each after one byte with its length."""
    names = b""
    for name in _NAMES:
        text: str = getattr(envelope, name)
        try:
            raw = text.encode()
        except UnicodeEncodeError:
            raw = b""  # rejected below

        if not 1 <= len(raw) <= _MAX_NAME_BYTES:
            raise SealError(
                f"envelope {name.replace('_', ' ')} must be 1 to {_MAX_NAME_BYTES} bytes of UTF-8, got {text[:300]!r}"
            )
        names += bytes([len(raw)]) + raw

    return names


def _read_header(size: int, read: _Read) -> Header:
    """Parse the header of an envelope of ``size`` bytes, checking each length before it is used."""
    # The magic number and the version are checked first, so that foreign input is not reported as truncated.
    prefix = bytes(read(0, min(size, _FIXED.size)))
    if not _MAGIC.startswith(prefix[:_VERSION_OFFSET]):
        raise SealError("not an envelope: bad magic number")
    if len(prefix) > _VERSION_OFFSET and prefix[_VERSION_OFFSET] != _VERSION:
        raise SealError(f"unsupported envelope version {prefix[_VERSION_OFFSET]}; expected {_VERSION}")
    if len(prefix) < _FIXED.size:
        raise SealError(f"malformed envelope header: truncated after {size} bytes")

    _, _, log2_segment, header_size, sequence, length, ephemeral, sender_id, receiver_id = _FIXED.unpack(prefix)
    is_valid_segment = _MIN_LOG2_SEGMENT <= log2_segment <= _MAX_LOG2_SEGMENT
    is_valid_size = _FIXED.size < header_size <= _MAX_HEADER_BYTES
    if not is_valid_segment or not is_valid_size or sequence == 0:
        raise SealError("malformed envelope header: field out of range")
    if size < header_size:
        raise SealError(f"malformed envelope header: truncated after {size} bytes")

    raw = prefix + _read_exactly(read, _FIXED.size, header_size - _FIXED.size)
    return Header(
        envelope=Envelope(sequence=sequence, **_decode_names(raw[_FIXED.size :])),
        length=length,
        segment=1 << log2_segment,
        ephemeral=ephemeral,
        sender_keys=sender_id,
        receiver_keys=receiver_id,
        raw=raw,
    )


def _decode_names(encoded: bytes) -> dict[str, str]:
    """Decode what :func:`_encode_names` returns, by the name of the envelope's field."""
    names = {}
    offset = 0
    for name in _NAMES:
        length = encoded[offset] if offset < len(encoded) else 0
        start = offset + 1
        end = start + length
        try:
            names[name] = encoded[start:end].decode()
        except UnicodeDecodeError:
            raise SealError("malformed envelope header: name is not valid UTF-8") from None
        if length == 0 or end > len(encoded):
            raise SealError("malformed envelope header: name length out of bounds")
        offset = end

    if offset != len(encoded):
        raise SealError("malformed envelope header: trailing bytes")
    return names


def _check_size(header: Header, size: int, limit: int) -> None:
    """Check the plaintext's length against ``limit``, and the envelope's actual ``size`` against its header."""
    if header.length > limit:
        raise SealError(f"envelope too large: {header.length} bytes, limit {limit}")
    if size != header.size:
        raise SealError(f"envelope length mismatch: header says {header.size} bytes, got {size}")


def _check_context(actual: Envelope, expected: Envelope) -> None:
    """Check that an envelope names the expected run, machines, parties and tag, and has the next sequence number."""
    for name in _NAMES:
        actual_value = getattr(actual, name)
        expected_value = getattr(expected, name)
        if actual_value != expected_value:
            raise SealError(
                f"envelope context mismatch: {name.replace('_', ' ')} is {actual_value!r}, expected {expected_value!r}"
            )

    Sequence(expected.sequence).accept(actual.sequence)  # for its errors; the caller advances its own sequence


def _check_signature(header: Header, read: _Read, sender: SealingPublic, receiver: SealingPublic) -> bytes:
    """Verify the sender's signature and return the transcript."""
    if header.sender_keys != key_id(sender):
        raise SealError("envelope key mismatch: the sender's key ID does not match its certificate")
    if header.receiver_keys != key_id(receiver):
        raise SealError("envelope key mismatch: the receiver's key ID does not match its certificate")

    transcript = _hash_transcript(header, sender, receiver)
    digest = hashlib.sha256()
    for _, start, count in _iter_segments(header):
        digest.update(hashlib.sha256(_read_exactly(read, start, count)).digest())

    commitment = bytes(_read_exactly(read, len(header.raw), _KEY_BYTES))
    signature = bytes(_read_exactly(read, header.size - _SIGNATURE_BYTES, _SIGNATURE_BYTES))
    try:
        _verifier(sender.sign).verify(signature, _build_signed_data(transcript, commitment, digest.digest()))
    except InvalidSignature, ValueError:
        raise SealError("invalid envelope signature: the message was forged or altered") from None

    return transcript


def _write_segments(header: Header, read: _Read, write: _Write, cipher: ChaCha20Poly1305, transcript: bytes) -> bytes:
    """Encrypt and write all segments; return the digest over their ciphertexts."""
    digest = hashlib.sha256()
    for index in range(header.segments):
        start = index * header.segment
        plaintext = _read_exactly(read, start, min(header.segment, header.length - start))
        ciphertext = cipher.encrypt(_nonce(header, index), plaintext, transcript)
        digest.update(hashlib.sha256(ciphertext).digest())
        write(ciphertext)

    return digest.digest()


def _hash_transcript(header: Header, sender: SealingPublic, receiver: SealingPublic) -> bytes:
    """Return the transcript, which binds the key, the segments and the signature to the header and to both hosts."""
    keys = sender.sign + sender.agree + receiver.sign + receiver.agree
    return hashlib.sha256(b"hansa.seal/1 transcript\0" + header.raw + keys).digest()


def _build_signed_data(transcript: bytes, commitment: bytes, digest: bytes) -> bytes:
    """Return the bytes that the sender signs; ``digest`` is that over all ciphertext segments."""
    return b"hansa.seal/1 signature\0" + transcript + commitment + digest


def _exchange(private_key: X25519PrivateKey, peer_public_key: bytes) -> bytes:
    """Return the X25519 shared secret."""
    try:
        return private_key.exchange(X25519PublicKey.from_public_bytes(peer_public_key))
    except ValueError:
        raise SealError("invalid X25519 public key: low-order point") from None


def _derive_key_and_commitment(secret: bytes, transcript: bytes) -> tuple[bytes, bytes]:
    """Derive the encryption key and its public commitment from the shared secret."""
    key_material = HKDF(SHA256(), 2 * _KEY_BYTES, salt=b"hansa.seal/1 key", info=transcript).derive(secret)
    return key_material[:_KEY_BYTES], key_material[_KEY_BYTES:]


def _nonce(header: Header, index: int) -> bytes:
    """Return a segment's 12-byte STREAM nonce. Marking the last segment makes a truncated ciphertext fail."""
    is_last = index == header.segments - 1
    return struct.pack("<QI", index, is_last)


def _iter_segments(header: Header) -> Iterator[tuple[int, int, int]]:
    """Yield the index, offset and size of each ciphertext segment."""
    first_offset = len(header.raw) + _KEY_BYTES
    stride = header.segment + _TAG_BYTES
    for index in range(header.segments):
        plaintext_size = min(header.segment, header.length - index * header.segment)
        yield index, first_offset + index * stride, plaintext_size + _TAG_BYTES


@lru_cache(maxsize=1024)
def _verifier(sign: bytes) -> Ed25519PublicKey:
    """Return the parsed form of a signing key. It is cached, since a peer sends many messages."""
    return Ed25519PublicKey.from_public_bytes(sign)


@lru_cache(maxsize=8)
def _public(keys: SealingKeys) -> SealingPublic:
    """Return this host's public keys, without deriving them again for each message."""
    return keys.public


def _decryption_error() -> SealError:
    # All secret-dependent failures share one message, so that the error is not an oracle for which check failed.
    return SealError("envelope decryption failed: it was not sealed for this receiver with these keys")


def _read_exactly(read: _Read, start: int, count: int) -> bytes | memoryview:
    """Read ``count`` bytes. The input's size was checked before, so a short read means that its file has changed."""
    piece = read(start, count)
    if len(piece) != count:
        raise StoreError("a file changed while it was being sealed or opened; retry when no process is writing to it")
    return piece


@contextmanager
def _open_source(source: bytes | Path) -> Iterator[tuple[int, _Read]]:
    """Yield the size of a buffer or file, and a function ``read(start, count)`` over it."""
    if not isinstance(source, Path):
        view = memoryview(source)
        yield len(view), lambda start, count: view[start : start + count]
        return

    try:
        file = source.open("rb")
    except OSError as error:
        raise _store_error(source, error) from error

    buffer = bytearray()

    def read(start: int, count: int) -> memoryview:
        # The buffer is reused, so a view is valid only until the next read: fresh pages would cost more than the cipher.
        nonlocal buffer
        if len(buffer) < count:
            buffer = bytearray(count)

        view = memoryview(buffer)[:count]
        try:
            file.seek(start)
            done = file.readinto(view)
        except OSError as error:
            raise _store_error(source, error) from error

        return view[:done]

    with file:
        yield os.fstat(file.fileno()).st_size, read


@contextmanager
def _open_target(to: Path | None) -> Iterator[tuple[_Write, Callable[[], bytes | None]]]:
    """Yield a write function, and a function that returns the bytes written (None for a file).

    A file is renamed into place only if the block exits without an exception.
    """
    if to is None:
        pieces: list[bytes] = []
        yield pieces.append, lambda: b"".join(pieces)
        return

    part = to.with_name(f".{secrets.token_hex(8)}.part")
    try:
        descriptor = open_private(part, os.O_WRONLY | os.O_EXCL)
    except OSError as error:
        raise _store_error(to, error) from error

    try:
        with open(descriptor, "wb", buffering=0) as file:
            yield lambda piece: _write_all(to, file, piece), lambda: None
        replace_file(part, to)
    except OSError as error:
        raise _store_error(to, error) from error
    finally:
        part.unlink(missing_ok=True)


def _write_all(to: Path, file: BinaryIO, piece: bytes) -> None:
    """Write all of ``piece`` to an unbuffered file, which may take only a part in each call."""
    view = memoryview(piece)
    try:
        while view:
            view = view[file.write(view) :]
    except OSError as error:
        raise _store_error(to, error) from error


def _store_error(path: Path, error: OSError) -> StoreError:
    return StoreError(f"{path}: {error.strerror or error}; free space or correct the path, then try again")
