"""OpenTimestamps proofs, checked against a file written by the reference library."""

from __future__ import annotations

import hashlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.crypto.transparency.opentimestamps import (
    Branch,
    read_branches,
    read_timestamp,
    write_branches,
    write_timestamp,
)
from hansa.errors import AuditError
from tests.crypto.transparency.vectors import FILE, TEXT

PENDING_TAG = bytes.fromhex("83dfe30d2ef90c8e")


def test_reference_file_round_trips() -> None:
    branches = read_timestamp(TEXT, FILE)
    assert [(branch.calendar, branch.block) for branch in branches] == [
        ("https://a.example", 0),
        ("", 840_000),
        ("https://b.example", 0),
    ]
    assert write_timestamp(TEXT, branches) == FILE
    first = hashlib.sha256(hashlib.sha256(TEXT).digest() + b"\x01" * 40).digest()
    assert branches[0].result(hashlib.sha256(TEXT).digest()) == first
    assert branches[1].result(hashlib.sha256(TEXT).digest()) == hashlib.sha256(
        hashlib.sha256(b"\x02" * 200 + first).digest()
    ).digest()  # fmt: skip


@given(st.data())
def test_mutated_proof_is_rejected_or_round_trips(data: st.DataObject) -> None:
    """Calendars are untrusted: any response either raises AuditError or parses to a proof that round-trips."""
    body = FILE[65:]
    start = data.draw(st.integers(0, len(body)))
    end = data.draw(st.integers(start, min(len(body), start + 20)))
    try:
        branches = read_branches(body[:start] + data.draw(st.binary(max_size=20)) + body[end:])
    except AuditError:
        return
    assert set(read_branches(write_branches(branches))) == set(branches)


def test_mismatched_or_truncated_proof_is_rejected() -> None:
    for text, file, reason in (
        (b"another head\n", FILE, "another text"),
        (TEXT, FILE[1:], "invalid OpenTimestamps proof"),
        (TEXT, FILE[:-1], "truncated"),
        (TEXT, FILE + b"\x00", "malformed"),
        (TEXT, FILE[:65] + b"\x02" + FILE[65:], "malformed"),
        (TEXT, FILE[:65] + b"\x08" * 1000 + FILE[65:], "malformed"),
        (TEXT, FILE[:65], "truncated"),
        (TEXT, FILE[:65] + b"\x00" + PENDING_TAG + b"\x04\x20abc", "truncated"),
    ):
        with pytest.raises(AuditError, match=reason):
            read_timestamp(text, file)


def test_upgrade_extends_a_branch() -> None:
    pending, block = Branch(((8, b""),), bytes(8), b""), Branch(((0xF0, b"x"),), bytes(8), b"y")
    assert pending.followed_by(block).result(b"a") == block.result(pending.result(b"a"))
