"""OpenTimestamps proofs (``.ots``): evidence that a text existed before a Bitcoin block.

A calendar server aggregates many users' digests and commits to all of them on the chain. A proof lists the operations
that lead from the text's SHA-256 to that commitment. It first ends in a pending attestation from the calendar, and some
hours later can be upgraded to a Bitcoin attestation with a block height.

A proof is serialized as a tree, since several calendars share the first operations. Here it is a flat list of
:class:`Branch`, one for each leaf.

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

# The opcodes: three operations, the attestation that ends a branch, and the marker of a fork in the tree.
_SHA256 = 0x08
_APPEND = 0xF0
_PREPEND = 0xF1
_ATTESTATION = 0x00
_FORK = 0xFF

# The types of attestation.
_NOTARY_BYTES: Final = 8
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
        if self.notary != _BITCOIN:
            return 0
        height, _ = _read_varint(self.payload, 0)
        return height

    def result(self, digest: bytes) -> bytes:
        """Apply the operations to a digest, and return the attested commitment."""
        for opcode, operand in self.steps:
            if opcode == _SHA256:
                digest = hashlib.sha256(digest).digest()
            elif opcode == _APPEND:
                digest = digest + operand
            else:
                digest = operand + digest
        return digest

    def followed_by(self, later: Branch) -> Branch:
        """Return this branch upgraded: its operations, then the operations and attestation of ``later``."""
        return replace(later, steps=self.steps + later.steps)


def read_branches(data: bytes) -> list[Branch]:
    """Parse a timestamp without a file header, as a calendar sends it.

    Raises:
        AuditError: it is malformed, or uses an operation that Bitcoin timestamps do not need.
    """
    if len(data) > MAX_TIMESTAMP:
        raise _invalid(f"longer than {MAX_TIMESTAMP} bytes")

    branches: list[Branch] = []
    end = _parse_tree(data, 0, (), branches)
    if end != len(data):
        raise _invalid("bytes after its end")

    # These properties decode the payload, so a malformed one is rejected here and not on first use.
    for branch in branches:
        _ = branch.calendar
        _ = branch.block

    return branches


def write_branches(branches: Sequence[Branch]) -> bytes:
    """Serialize branches for :func:`read_branches`, merging their common prefixes.

    >>> branch = Branch(((8, b""),), bytes.fromhex("0588960d73d71901"), b"\\x07")
    >>> read_branches(write_branches([branch])) == [branch]
    True
    """
    # A node's children are the attestations that end here, and one subtree for each distinct next operation.
    children = []
    for branch in branches:
        if not branch.steps:
            children.append(bytes((_ATTESTATION,)) + branch.notary + _write_varbytes(branch.payload))

    first_steps = dict.fromkeys(branch.steps[0] for branch in branches if branch.steps)
    for step in first_steps:
        remainders = [replace(branch, steps=branch.steps[1:]) for branch in branches if branch.steps[:1] == (step,)]
        children.append(_write_step(step) + write_branches(remainders))

    # Every child but the last is preceded by a fork marker.
    forks = b"".join(bytes((_FORK,)) + child for child in children[:-1])
    return forks + children[-1]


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

    header_with_digest = header + hashlib.sha256(text).digest()
    if not file.startswith(header_with_digest):
        raise AuditError("digest mismatch: the timestamp is for another text")
    return read_branches(file[len(header_with_digest) :])


def _parse_tree(data: bytes, offset: int, steps: tuple[Step, ...], branches: list[Branch]) -> int:
    """Append the branches of the subtree at ``offset``, to which ``steps`` lead, to ``branches``; return its end."""
    if len(steps) > MAX_STEPS:
        raise _invalid(f"more than {MAX_STEPS} operations in a branch")

    has_sibling = True
    while has_sibling:
        # Every child but the last is preceded by a fork marker.
        opcode, offset = _read_byte(data, offset)
        has_sibling = opcode == _FORK
        if has_sibling:
            opcode, offset = _read_byte(data, offset)

        if opcode == _ATTESTATION:
            if len(branches) >= _MAX_BRANCHES:
                raise _invalid(f"more than {_MAX_BRANCHES} branches")
            notary = data[offset : offset + _NOTARY_BYTES]
            payload, offset = _read_varbytes(data, offset + _NOTARY_BYTES)
            branches.append(Branch(steps, notary, payload))
        elif opcode == _SHA256:
            offset = _parse_tree(data, offset, (*steps, (opcode, b"")), branches)
        elif opcode in (_APPEND, _PREPEND):
            operand, offset = _read_varbytes(data, offset)
            offset = _parse_tree(data, offset, (*steps, (opcode, operand)), branches)
        else:
            raise _invalid(f"unsupported opcode {opcode:#04x}")

    return offset


def _invalid(fault: str) -> AuditError:
    return AuditError(f"invalid OpenTimestamps proof: malformed or truncated ({fault})")


def _read_byte(data: bytes, offset: int) -> tuple[int, int]:
    """Return the byte at ``offset``, and the offset after it."""
    if offset >= len(data):
        raise _invalid("it ends too early")
    return data[offset], offset + 1


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Decode a LEB128 varint; return it and the end offset."""
    number = 0
    for shift in range(0, 63, 7):
        byte, offset = _read_byte(data, offset)
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset

    raise _invalid("an integer of more than 63 bits")


def _read_varbytes(data: bytes, offset: int) -> tuple[bytes, int]:
    """Decode varint-prefixed bytes; return them and the end offset."""
    size, offset = _read_varint(data, offset)
    if offset + size > len(data):
        raise _invalid("it ends too early")
    return data[offset : offset + size], offset + size


def _write_step(step: Step) -> bytes:
    opcode, operand = step
    if opcode == _SHA256:
        return bytes((opcode,))
    return bytes((opcode,)) + _write_varbytes(operand)


def _write_varbytes(data: bytes) -> bytes:
    """Prefix bytes with their length as a varint."""
    size = len(data)
    head = bytearray()
    while size > 0x7F:  # Seven bits per byte, lowest first; the top bit says that more follow.
        head.append((size & 0x7F) | 0x80)
        size >>= 7

    return bytes((*head, size)) + data
