"""Sealed envelopes: golden vectors, and resistance to an active man-in-the-middle."""

from __future__ import annotations

import hashlib
import json
import os
import resource
import stat
import subprocess
import sys
import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from hansa.deployment.identity.keys import SealingKeys, SealingPublic
from hansa.deployment.wire.sealing import (
    SEGMENT,
    Envelope,
    Sequence,
    key_id,
    open_sealed,
    read_header,
    seal,
)
from hansa.errors import IdentityError, SealError, StoreError
from tests.deployment.wire.golden import reference_sealing as reference

pytestmark = pytest.mark.essential

GOLDEN: dict[str, Any] = json.loads(reference.FILE.read_text())
CASES: list[dict[str, Any]] = GOLDEN["cases"]
FAILURES = {
    "format": "not an envelope|malformed envelope header",
    "version": "unsupported envelope version",
    "limit": "envelope too large",
    "size": "length mismatch",
    "context": "context mismatch",
    "replay": "replayed message",
    "order": "reordered",
    "keys": "certificate",
    "signature": "forged or altered",
    "low-order": "low-order point",
    "content": "decryption failed",
}


def host(key_name: str) -> SealingKeys:
    seeds = GOLDEN["hosts"][key_name]
    return SealingKeys(
        Ed25519PrivateKey.from_private_bytes(bytes.fromhex(seeds["sign"])),
        X25519PrivateKey.from_private_bytes(bytes.fromhex(seeds["agree"])),
    )


A, B, E = host("a"), host("b"), host("e")
ENVELOPE = Envelope(**GOLDEN["context"])
PLAIN = os.urandom(2500)


def seal_sample(plaintext: bytes = b"a small letter", envelope: Envelope = ENVELOPE, **settings: Any) -> bytes:
    sealed: bytes = seal(envelope, plaintext, A, B.public, **settings)
    return sealed


def open_sample(sealed: bytes | Path, envelope: Envelope = ENVELOPE, **settings: Any) -> bytes:
    plain: bytes = open_sealed(sealed, envelope, B, A.public, **settings)
    return plain


def envelope_with(field_name: str, value: Any) -> Envelope:
    return Envelope(**(GOLDEN["context"] | {field_name: value}))


# The format


def test_golden_file_matches_reference_implementation() -> None:
    assert reference.vectors() == GOLDEN
    assert {case["expect"] for case in CASES} == {"ok", *FAILURES}


@pytest.mark.parametrize("case", CASES, ids=lambda case: str(case["name"]))
def test_golden(case: dict[str, Any], tmp_path: Path) -> None:
    sender, receiver = (host(key_name) for key_name in case.get("keys", GOLDEN["keys"]))
    expected = Envelope(**case.get("context", GOLDEN["context"]))
    raw, to = bytes.fromhex(case["hex"]), tmp_path / "plain"
    spooled = tmp_path / "sealed"
    spooled.write_bytes(raw)
    if case["expect"] == "ok":
        plain = bytes.fromhex(case["plaintext"])
        fixed = X25519PrivateKey.from_private_bytes(bytes.fromhex(GOLDEN["ephemeral"]))
        sealed = seal(expected, plain, sender, receiver.public, segment=1 << case["power"], ephemeral=fixed)
        assert sealed == raw
        assert open_sealed(raw, expected, receiver, sender.public) == plain
        open_sealed(spooled, expected, receiver, sender.public, to=to)
        assert to.read_bytes() == plain
        return
    for source in (raw, spooled):
        with pytest.raises(SealError, match=FAILURES[case["expect"]]):
            open_sealed(source, expected, receiver, sender.public)
    with pytest.raises(SealError, match=FAILURES[case["expect"]]):
        open_sealed(spooled, expected, receiver, sender.public, to=to)
    assert list(tmp_path.iterdir()) == [spooled]


@given(
    plain=st.binary(max_size=200) | st.integers(1020, 5000).map(bytes),
    names=st.lists(st.text(min_size=1, max_size=63, alphabet=st.characters(codec="utf-8")), min_size=7, max_size=7),
    sequence=st.integers(1, 2**64 - 1),
    power=st.integers(10, 20),
)
def test_seal_round_trips_and_matches_reference(plain: bytes, names: list[str], sequence: int, power: int) -> None:
    context: dict[str, Any] = dict(zip(reference.NAMES, names, strict=True)) | {"sequence": sequence}
    envelope = Envelope(**context)
    fixed = X25519PrivateKey.from_private_bytes(reference.EPHEMERAL)
    sealed = seal(envelope, plain, A, B.public, segment=1 << power, ephemeral=fixed)
    assert sealed == reference.seal_reference(plain, context, power).joined()
    assert open_sealed(sealed, envelope, B, A.public) == plain
    header = read_header(sealed)
    assert (header.envelope, header.length, header.size) == (envelope, len(plain), len(sealed))


@pytest.mark.parametrize("size", [0, 1, 1023, 1024, 1025, 2047, 2048, 2049])
def test_file_and_memory_outputs_match(size: int, tmp_path: Path) -> None:
    plain, sealed, back = tmp_path / "plain", tmp_path / "sealed", tmp_path / "back"
    plain.write_bytes(PLAIN[:size])
    fixed = X25519PrivateKey.from_private_bytes(reference.EPHEMERAL)
    seal(ENVELOPE, plain, A, B.public, to=sealed, segment=1024, ephemeral=fixed)
    assert sealed.read_bytes() == seal_sample(PLAIN[:size], segment=1024, ephemeral=fixed)
    open_sealed(sealed, ENVELOPE, B, A.public, to=back)
    assert back.read_bytes() == PLAIN[:size]
    assert {stat.S_IMODE(path.stat().st_mode) for path in (sealed, back)} == {0o600}


def test_ephemeral_key_is_fresh() -> None:
    first, second = read_header(seal_sample()), read_header(seal_sample())
    assert first.ephemeral != second.ephemeral
    assert seal_sample()[-200:] != seal_sample()[-200:]


# Tampering


def test_bit_flip_is_rejected() -> None:
    sealed = seal_sample(b"x")
    for at in range(len(sealed)):
        bits = range(8) if at < 24 else (at % 8,)
        for bit in bits:
            forged = bytearray(sealed)
            forged[at] ^= 1 << bit
            with pytest.raises(SealError):
                open_sample(bytes(forged))


def test_truncation_and_extension_are_rejected(tmp_path: Path) -> None:
    sealed = seal_sample(PLAIN[:1100], segment=1024)
    for end in {*range(200), *range(200, len(sealed), 17), *range(len(sealed) - 100, len(sealed))}:
        with pytest.raises(SealError):
            open_sample(sealed[:end])
    for suffix in (b"\0", sealed[-1:], sealed[-64:], sealed):
        with pytest.raises(SealError, match="length mismatch"):
            open_sample(sealed + suffix)


@given(st.binary(max_size=400))
def test_arbitrary_bytes_raise_seal_error(noise: bytes) -> None:
    for raw in (noise, b"HNSE" + noise, seal_sample()[:120] + noise, seal_sample()[:6] + noise):
        with pytest.raises(SealError):
            open_sample(raw)


@given(st.data())
def test_spliced_envelopes_are_rejected(data: st.DataObject) -> None:
    first, second = seal_sample(PLAIN, segment=1024), seal_sample(PLAIN, segment=1024)
    start = data.draw(st.integers(24, len(first) - 1))
    end = data.draw(st.integers(start + 1, len(first)))
    spliced = first[:start] + second[start:end] + first[end:]
    if spliced not in {first, second}:
        with pytest.raises(SealError):
            open_sample(spliced)


@pytest.mark.parametrize("name", [*reference.NAMES, "sequence"])
def test_header_fields_are_authenticated(name: str) -> None:
    sealed = seal_sample()
    expected = envelope_with(name, 9 if name == "sequence" else "x" * len(getattr(ENVELOPE, name)))
    header = read_header(seal_sample(envelope=expected)).raw
    header = header[:24] + sealed[24:56] + header[56:]  # keep the original ephemeral key
    forged = header + sealed[len(header) :]
    assert read_header(forged).envelope == expected
    with pytest.raises(SealError, match="forged or altered"):
        open_sample(forged, expected)


def test_name_encoding_is_unambiguous() -> None:
    first = seal_sample(envelope=replace(ENVELOPE, federation="ab", run="c"))
    with pytest.raises(SealError, match="'ab'"):
        open_sample(first, replace(ENVELOPE, federation="a", run="bc"))


def test_each_direction_has_its_own_key() -> None:
    fixed = X25519PrivateKey.from_private_bytes(reference.EPHEMERAL)
    forward = seal(ENVELOPE, PLAIN, A, A.public, ephemeral=fixed)
    back = seal(replace(ENVELOPE, sender="client-2", receiver="client-1"), PLAIN, A, A.public, ephemeral=fixed)
    offset = len(read_header(forward).raw)
    assert forward[offset : offset + 32] != back[offset : offset + 32]
    assert forward[offset + 32 : offset + 64] != back[offset + 32 : offset + 64]


def test_reflection_is_rejected() -> None:
    reflected = seal_sample()
    back = replace(
        ENVELOPE, sender_host="hospital-b", receiver_host="hospital-a", sender="client-2", receiver="client-1"
    )
    with pytest.raises(SealError, match="context mismatch"):
        open_sealed(reflected, back, A, B.public)
    with pytest.raises(SealError, match="certificate"):
        open_sealed(reflected, ENVELOPE, A, A.public)


# Sequence numbers


def test_replay_and_reordering_are_rejected() -> None:
    envelopes = [seal_sample(b"%d" % n, replace(ENVELOPE, sequence=n)) for n in (1, 2, 3)]
    state = Sequence()
    for number, envelope in enumerate(envelopes, 1):
        for wrong in envelopes[: number - 1]:
            with pytest.raises(SealError, match="replay"):
                open_sample(wrong, replace(ENVELOPE, sequence=state.next))
        for wrong in envelopes[number:]:
            with pytest.raises(SealError, match="reordered"):
                open_sample(wrong, replace(ENVELOPE, sequence=state.next))
        assert open_sample(envelope, replace(ENVELOPE, sequence=state.next)) == b"%d" % number
        state = state.accept(number)
    assert state == Sequence(4)


@given(st.lists(st.integers(0, 12), max_size=40))
def test_sequence_accepts_only_next_number(numbers: list[int]) -> None:
    state = Sequence()
    accepted: list[int] = []
    for number in numbers:
        try:
            state = state.accept(number)
        except SealError:
            assert number != len(accepted) + 1
        else:
            accepted.append(number)
    assert accepted == list(range(1, len(accepted) + 1))
    assert state.next == len(accepted) + 1


# Bounds


def test_length_is_checked_before_allocation() -> None:
    sealed = bytearray(seal_sample())
    for length in (1 << 33, (1 << 33) + 1, 1 << 62, 2**64 - 1):
        sealed[16:24] = length.to_bytes(8, "little")
        tracemalloc.start()
        with pytest.raises(SealError, match=r"too large|length mismatch"):
            open_sample(bytes(sealed))
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < 100_000


def test_limit_applies_to_plaintext() -> None:
    assert open_sample(seal_sample(bytes(100)), limit=100) == bytes(100)
    with pytest.raises(SealError, match="100 bytes, limit 99"):
        open_sample(seal_sample(bytes(100)), limit=99)


@pytest.mark.parametrize("segment", [-1024, 0, 1, 512, 1000, 1025, 1 << 21])
def test_rejects_invalid_segment_size(segment: int) -> None:
    with pytest.raises(SealError, match="power of two"):
        seal_sample(segment=segment)


@pytest.mark.parametrize("name", reference.NAMES)
@pytest.mark.parametrize("text", ["", "x" * 256, "\u20ac" * 86, "\ud800"])
def test_rejects_invalid_name(name: str, text: str) -> None:
    with pytest.raises(SealError, match=name.replace("_", " ")):
        seal_sample(envelope=envelope_with(name, text))


@pytest.mark.parametrize("number", [0, -1, 2**64])
def test_rejects_invalid_sequence_number(number: int) -> None:
    with pytest.raises(SealError, match="sequence number must be"):
        seal_sample(envelope=replace(ENVELOPE, sequence=number))


# Keys


@pytest.mark.parametrize(
    "point",
    [
        "00" * 32,
        "01" + "00" * 31,
        "e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800",
        "5f9c95bca3508c24b1d0b1559c83ef5b04445cc4581c8e86d8224eddd09f1157",
        "ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
        "edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
        "eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
        "cdeb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b880",
        "4c9c95bca3508c24b1d0b1559c83ef5b04445cc4581c8e86d8224eddd09f11d7",
        "d9ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff",
        "daffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff",
        "dbffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff",
    ],
)
def test_low_order_x25519_points_are_rejected(point: str) -> None:
    """Try the points of https://cr.yp.to/ecdh.html#validate as a validly signed ephemeral key, and as a pinned key."""
    parts = reference.seal_reference(b"x")
    low = replace(parts, header=reference.patched(parts.header, 24, bytes.fromhex(point)))
    resigned = reference.signed(low, reference.A, A.public.raw, B.public.raw).joined()
    # Those above 2**255 are of low order only for implementations that read the 256th bit; here they are other points.
    with pytest.raises(SealError, match=r"low-order point|decryption failed"):
        open_sample(resigned)
    if int(point[-2:], 16) < 128:
        with pytest.raises(IdentityError, match="small order"):
            SealingPublic(B.public.sign, bytes.fromhex(point))


@pytest.mark.parametrize(
    "point",
    [
        "01" + "00" * 31,
        "ec" + "ff" * 30 + "7f",
        "00" * 32,
        "00" * 31 + "80",
        "26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
        "26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc85",
        "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a",
        "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac03fa",
    ],
)
def test_small_order_ed25519_keys_are_rejected(point: str) -> None:
    with pytest.raises(IdentityError, match="small order"):
        SealingPublic(bytes.fromhex(point), B.public.agree)


def test_key_id_covers_both_keys() -> None:
    for mixed in (SealingPublic(A.public.sign, E.public.agree), SealingPublic(E.public.sign, A.public.agree)):
        assert key_id(mixed) != key_id(A.public)
        with pytest.raises(SealError, match="certificate"):
            open_sealed(seal_sample(), ENVELOPE, B, mixed)


def test_errors_and_headers_do_not_leak_plaintext() -> None:
    secret = b"diagnosis"
    sealed = seal_sample(secret)
    assert secret not in sealed
    with pytest.raises(SealError) as caught:
        open_sealed(sealed, ENVELOPE, E, A.public)
    assert "diagnosis" not in repr(caught.value) + repr(read_header(sealed))


# Files


def test_streaming_uses_bounded_memory(tmp_path: Path) -> None:
    plain, sealed, back = tmp_path / "plain", tmp_path / "sealed", tmp_path / "back"
    with plain.open("wb") as file:
        file.truncate(24 * SEGMENT + 5)
    tracemalloc.start()
    seal(ENVELOPE, plain, A, B.public, to=sealed)
    open_sealed(sealed, ENVELOPE, B, A.public, to=back)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 5 * SEGMENT
    with plain.open("rb") as first, back.open("rb") as second:
        assert hashlib.file_digest(first, "sha256").digest() == hashlib.file_digest(second, "sha256").digest()


def test_failed_open_keeps_existing_output(tmp_path: Path) -> None:
    sealed, to = tmp_path / "sealed", tmp_path / "plain"
    to.write_bytes(b"before")
    # Signed by its sender: the second segment fails after the first was written.
    parts = reference.seal_reference(PLAIN, log2_segment=10)
    bad = replace(parts, segments=(parts.segments[0], reference.flip(parts.segments[1]), parts.segments[2]))
    sealed.write_bytes(reference.signed(bad, reference.A, A.public.raw, B.public.raw).joined())
    with pytest.raises(SealError, match="decryption failed"):
        open_sealed(sealed, ENVELOPE, B, A.public, to=to)
    assert to.read_bytes() == b"before"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["plain", "sealed"]


def test_missing_file_error_names_path(tmp_path: Path) -> None:
    nothing = tmp_path / "nothing"
    with pytest.raises(StoreError, match="nothing"):
        seal(ENVELOPE, nothing, A, B.public)
    with pytest.raises(StoreError, match="nothing"):
        open_sample(nothing)
    with pytest.raises(StoreError, match="nothing"):
        seal(ENVELOPE, b"x", A, B.public, to=nothing / "x")
    with pytest.raises(StoreError):
        seal(ENVELOPE, b"x", A, B.public, to=tmp_path)
    assert list(tmp_path.iterdir()) == []


FULL = """
import resource, signal, sys
from pathlib import Path
from hansa.deployment.wire.sealing import seal
from hansa.errors import StoreError
from tests.deployment.wire.test_sealing import A, B, ENVELOPE
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (5000, 5000))
try:
    seal(ENVELOPE, bytes(50_000), A, B.public, to=Path(sys.argv[1]) / "sealed")
except StoreError as error:
    sys.exit(f"refused: {error}")
"""


@pytest.mark.slow
def test_failed_write_leaves_no_file(tmp_path: Path) -> None:
    assert resource.RLIMIT_FSIZE is not None
    result = subprocess.run(
        [sys.executable, "-c", FULL, str(tmp_path)], capture_output=True, text=True, check=False, cwd=Path.cwd()
    )
    assert result.stderr.startswith("refused: "), result.stderr
    assert list(tmp_path.iterdir()) == []
