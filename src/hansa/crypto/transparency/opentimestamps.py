"""OpenTimestamps proofs (``.ots``): evidence that a text existed before a Bitcoin block.

A calendar server aggregates many users' digests and commits to all of them on the chain. A proof lists the operations
that lead from the text's SHA-256 to that commitment. It first ends in a pending attestation from the calendar, and some
hours later can be upgraded to a Bitcoin attestation with a block height.

**Not verified.** This module evaluates the operations, but does not check the result against the Bitcoin block. Use
OpenTimestamps' ``ots verify`` for that.

Reference: ``python-opentimestamps``, modules ``core.timestamp``, ``core.op`` and ``core.notary``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias, final

from hansa.errors import AuditError

MAX_TIMESTAMP: Final = 1 << 15
"""The maximum size of a proof in bytes; a confirmed one has about 1,000 per calendar."""
_MAGIC: Final = b"\x00OpenTimestamps\x00\x00Proof\x00\xbf\x89\xe2\xe8\x84\xe8\x92\x94\x01"
_SHA256 = 0x08
_APPEND = 0xF0
_PREPEND = 0xF1
_ATTESTATION = 0x00
_FORK = 0xFF
_PENDING: Final = bytes.fromhex("83dfe30d2ef90c8e")
_BITCOIN: Final = bytes.fromhex("0588960d73d71901")
MAX_STEPS: Final = 256
"""The maximum number of operations in a branch; a confirmed one has about 80."""
_MAX_BRANCHES: Final = 64  # each holds its whole path, so their size is not bounded by the proof's

Step: TypeAlias = tuple[int, bytes]
"""An opcode and its operand, which is empty for SHA-256."""


@final
@dataclass(frozen=True, slots=True)
class Branch:
    """One path of operations from a digest to an attestation.

    Args:
        steps: the operations, in order.
        notary: the 8-byte attestation type.
        payload: the attestation's payload.
    """

    steps: tuple[Step, ...]
    notary: bytes
    payload: bytes

    @property
    def calendar(self) -> str:
        """The calendar's URL for a pending attestation, otherwise empty."""
        if self.notary != _PENDING:
            return ""
        address, _ = _read_varbytes(self.payload, 0)
        return address.decode("ascii", "replace")

    @property
    def block(self) -> int:
        """The Bitcoin block height, or 0 if there is none yet."""
        return _read_varint(self.payload, 0)[0] if self.notary == _BITCOIN else 0

    def result(self, digest: bytes) -> bytes:
        """Apply the operations to a digest, and return the attested commitment."""
        for opcode, operand in self.steps:
            if opcode == _SHA256:
                digest = hashlib.sha256(digest).digest()
            else:
                digest = digest + operand if opcode == _APPEND else operand + digest
        return digest

    def followed_by(self, later: Branch) -> Branch:
        """Return this branch upgraded: its operations, then the operations and attestation of ``later``."""
        return replace(later, steps=self.steps + later.steps)


def read_branches(data: bytes) -> list[Branch]:
    """Parse a timestamp without a file header, as a calendar sends it.

    Raises:
        AuditError: it is malformed, or uses an operation that Bitcoin timestamps do not need.
    """
    branches: list[Branch] = []
    try:
        end = _parse_tree(data, 0, (), branches) if len(data) <= MAX_TIMESTAMP else -1
        for branch in branches:
            _ = branch.calendar, branch.block
    except IndexError:
        end = -1

    if end != len(data):
        raise AuditError("invalid OpenTimestamps proof: malformed or truncated")
    return branches


def write_branches(branches: Sequence[Branch]) -> bytes:
    """Serialize branches for :func:`read_branches`, merging their common prefixes.

    >>> branch = Branch(((8, b""),), bytes.fromhex("0588960d73d71901"), b"\\x07")
    >>> read_branches(write_branches([branch])) == [branch]
    True
    """
    parts = [b"\x00" + branch.notary + _write_varbytes(branch.payload) for branch in branches if not branch.steps]
    for first in dict.fromkeys(branch.steps[0] for branch in branches if branch.steps):
        rest = [replace(branch, steps=branch.steps[1:]) for branch in branches if branch.steps[:1] == (first,)]
        parts.append(
            bytes((first[0],)) + (b"" if first[0] == _SHA256 else _write_varbytes(first[1])) + write_branches(rest)
        )

    return bytes((_FORK,)).join([b"", *parts[:-1]]) + parts[-1]


def write_timestamp(text: bytes, branches: Sequence[Branch]) -> bytes:
    """Return the ``.ots`` file for a text; by convention its name is the text's file name plus ``.ots``."""
    return _MAGIC + bytes((_SHA256,)) + hashlib.sha256(text).digest() + write_branches(branches)


def read_timestamp(text: bytes, file: bytes) -> list[Branch]:
    """Parse a text's ``.ots`` file into branches.

    Raises:
        AuditError: the file is malformed, or is for another text.
    """
    header = _MAGIC + bytes((_SHA256,))
    if not file.startswith(header):
        raise AuditError("invalid OpenTimestamps proof: unknown file header")
    if not file.startswith(header + hashlib.sha256(text).digest()):
        raise AuditError("digest mismatch: the timestamp is for another text")
    return read_branches(file[len(header) + 32 :])


def _parse_tree(data: bytes, offset: int, steps: tuple[Step, ...], branches: list[Branch]) -> int:
    """Append the branches that start at ``offset`` to ``branches``, and return the end offset."""
    if len(steps) > MAX_STEPS:
        raise IndexError

    more = True
    while more:
        more = data[offset] == _FORK
        offset += more

        opcode = data[offset]
        offset = offset + 1
        if opcode == _ATTESTATION and len(branches) < _MAX_BRANCHES:
            notary = data[offset : offset + 8]
            payload, end = _read_varbytes(data, offset + 8)
            branches.append(Branch(steps, notary, payload))
            offset = end
        elif opcode in (_SHA256, _APPEND, _PREPEND):
            operand, offset = (b"", offset) if opcode == _SHA256 else _read_varbytes(data, offset)
            offset = _parse_tree(data, offset, (*steps, (opcode, operand)), branches)
        else:
            raise IndexError

    return offset


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Decode a LEB128 varint; return it and the end offset."""
    number = shift = 0
    while shift < 63:
        number |= (data[offset] & 0x7F) << shift
        offset = offset + 1
        shift = shift + 7
        if data[offset - 1] < 0x80:
            return number, offset

    raise IndexError


def _read_varbytes(data: bytes, offset: int) -> tuple[bytes, int]:
    """Decode varint-prefixed bytes; return them and the end offset."""
    size, offset = _read_varint(data, offset)
    if offset + size > len(data):
        raise IndexError
    return data[offset : offset + size], offset + size


def _write_varbytes(data: bytes) -> bytes:
    """Prefix bytes with their length as a varint."""
    size = len(data)
    head = bytearray()
    while size > 0x7F:
        head.append(size & 0x7F | 0x80)
        size >>= 7

    return bytes((*head, size)) + data
