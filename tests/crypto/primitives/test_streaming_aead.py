"""Encrypted streams: every recipient can decrypt, also with ``age``, and every modification is detected."""

from __future__ import annotations

import errno
import io
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from hansa.crypto import public_key
from hansa.crypto.primitives.prg import keystream
from hansa.crypto.primitives.streaming_aead import CHUNK, decrypt, encrypt, format_identity, format_recipient
from hansa.errors import ConfigError, SealError
from tests.crypto.primitives.encrypted_streams import SECRETS, decrypt_bytes, encrypt_as_0_2_0, encrypt_bytes

BLOCK = CHUNK + 16
Encryptor = Callable[[bytes], bytes]


both_formats = pytest.mark.parametrize("write", [encrypt_bytes, encrypt_as_0_2_0])


@both_formats
@pytest.mark.parametrize("size", [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 6 * CHUNK])
def test_only_recipients_can_decrypt(size: int, write: Encryptor) -> None:
    plain = keystream(bytes(32), size)
    encrypted = write(plain)
    assert [decrypt_bytes(encrypted, secret) == plain for secret in SECRETS[:2]] == [True, True]
    with pytest.raises(SealError, match="for other recipients"):
        decrypt_bytes(encrypted, SECRETS[2])


@pytest.mark.skipif(shutil.which("age") is None, reason="needs age")
@pytest.mark.parametrize("size", [0, 2 * CHUNK, 2 * CHUNK + 5])
def test_files_interoperate_with_age(size: int, tmp_path: Path) -> None:
    def run(*command: str | Path, data: bytes = b"") -> bytes:
        return subprocess.run(command, input=data, capture_output=True, check=True).stdout

    plain, identity, out = keystream(bytes(32), size), tmp_path / "identity", io.BytesIO()
    identity.write_text(format_identity(SECRETS[1]))
    assert run("age", "-d", "-i", identity, data=encrypt_bytes(plain)) == plain
    assert decrypt_bytes(run("age", "-r", format_recipient(public_key(SECRETS[0])), data=plain)) == plain
    identity.write_bytes(run("age-keygen"))
    encrypt(io.BytesIO(plain), out, [run("age-keygen", "-y", identity).decode()])
    assert run("age", "-d", "-i", identity, data=out.getvalue()) == plain


@both_formats
def test_dropped_added_or_reordered_chunks_are_rejected(write: Encryptor) -> None:
    encrypted = write(bytes(3 * CHUNK))
    head = encrypted[: -3 * BLOCK]
    a, b, c = (encrypted[len(head) + index * BLOCK :][:BLOCK] for index in range(3))
    for body in (a + b, a, b"", a + b + c[:-1], a + b + c + b"\0", a + b + c + c, b + c, b + a + c):
        with pytest.raises(SealError, match="modified or truncated"):
            decrypt_bytes(head + body)


@both_formats
def test_every_byte_is_authenticated(write: Encryptor) -> None:
    encrypted = write(b"model")
    for offset in range(len(encrypted)):
        with pytest.raises(SealError):
            decrypt_bytes(encrypted[:offset] + bytes([encrypted[offset] ^ 1]) + encrypted[offset + 1 :])
        with pytest.raises(SealError):
            decrypt_bytes(encrypted[:offset])


def test_former_header_commits_to_one_key_for_all_recipients() -> None:
    encrypted = encrypt_as_0_2_0(b"model", (bytes([7]) * 32, bytes([8]) * 32))
    assert decrypt_bytes(encrypted) == b"model"
    with pytest.raises(SealError, match="header of the encrypted file was modified"):
        decrypt_bytes(encrypted, SECRETS[1])


def test_endless_header_is_rejected() -> None:
    with pytest.raises(SealError, match="too long"):
        decrypt_bytes(b"age-encryption.org/v1\n" + b"-> X25519 a\n\n" * 100_000)


@pytest.mark.parametrize("size", [5, 3 * CHUNK])
def test_write_error_is_raised_as_it_is(size: int) -> None:
    class FullDisk(io.BytesIO):
        def write(self, data: object) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(OSError, match="No space left"):
        encrypt(io.BytesIO(bytes(size)), FullDisk(), [public_key(SECRETS[0])])
    with pytest.raises(OSError, match="No space left"):
        decrypt(io.BytesIO(encrypt_bytes(bytes(size))), FullDisk(), SECRETS[0])


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_memory_does_not_grow_with_the_stream(tmp_path: Path) -> None:
    program = """
import re
from hansa.crypto import decrypt, encrypt, public_key
for size in (1, 128 << 20):
    with open("plain", "w+b") as plain, open("encrypted", "w+b") as encrypted, open("/dev/null", "wb") as out:
        plain.truncate(size)
        encrypt(plain, encrypted, [public_key(bytes(32))])
        encrypted.seek(0)
        decrypt(encrypted, out, bytes(32))
    print(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1])
"""
    output = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, check=True).stdout
    small, large = map(int, output.split())
    assert large - small < 16 << 10


def test_invalid_recipients_are_rejected() -> None:
    for recipients in ([], [public_key(SECRETS[0])] * 256):
        with pytest.raises(ConfigError, match="for 1 to 255 recipients"):
            encrypt(io.BytesIO(), io.BytesIO(), recipients)
    for key in (bytes(32), bytes(31), format_recipient(bytes(32)), format_recipient(public_key(SECRETS[0]))[:-1]):
        with pytest.raises(SealError, match="invalid X25519 public key"):
            encrypt(io.BytesIO(), io.BytesIO(), [key])
