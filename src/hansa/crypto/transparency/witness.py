"""Transparency-log witness (C2SP ``tlog-witness``): cosigns only append-only extensions of a log.

A *checkpoint* is a log's name (its *origin*), size and Merkle root, and a *note* is that text with its signatures. The
witness never sees the log's entries. The log sends the old size, a consistency proof and its new checkpoint::

    old 128
    PlRNCrwHpqhGrupue0L7gxbjbMiKA9temvuZZDDpkaw=

    hansa/audit/5f1c09d2a7b34e68
    130
    CsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=

    — hansa/audit/5f1c09d2a7b34e68 Az3grlgtzPICa5OS8npVmf1Myq/5IZniMp+ZJurmRDeOoRDe4URYN7u5/Zhcyv2q1gGzGku9nTo+zyWE+xeMcTOAYQ8=

The response is a cosignature (C2SP ``tlog-cosignature``). A log can present a split view to two witnesses, but must
sign both: two checkpoints of equal size with different roots prove the fork to anyone.

As the protocol is standard, other witnesses can serve Hansa's logs, and this one can serve other logs.
"""

from __future__ import annotations

import base64
import re
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from hansa.crypto.transparency.merkle_tree import MerkleTree, verify_consistency
from hansa.crypto.transparency.signed_note import (
    MAX_NOTE,
    Checkpoint,
    cosign,
    decode_base64,
    find_key_name,
    read_checkpoint,
    strip_other_signatures,
    verify_cosignature,
)
from hansa.errors import AuditError

MAX_REQUEST: Final = MAX_NOTE + 4096
"""The maximum length of a request in characters."""
SIZE_CONTENT_TYPE: Final = "text/x.tlog.size"
"""The content type of a conflict response, whose body is the size of the last cosigned checkpoint."""
_REQUEST: Final = re.compile(r"old (0|[1-9][0-9]{0,18})\n((?:[A-Za-z0-9+/]{43}=\n){0,63})\n(.+)", re.DOTALL)
"""The old size, up to 63 lines with one base64 hash each, an empty line, and the note."""


@final
@dataclass(frozen=True, slots=True)
class Answer:
    """A witness's HTTP response: status, body and content type."""

    status: HTTPStatus
    text: str
    type: str = "text/plain; charset=utf-8"


def write_request(old: int, proof: Sequence[bytes], note: str) -> str:
    """Format an ``add-checkpoint`` request.

    Args:
        old: the size of the last checkpoint that this witness cosigned, or 0.
        proof: the consistency proof from that size; see
            :meth:`~hansa.crypto.transparency.merkle_tree.MerkleTree.consistency`.
        note: the signed checkpoint.
    """
    hashes = "".join(f"{base64.b64encode(digest).decode()}\n" for digest in proof)
    return f"old {old}\n{hashes}\n{note}"


def read_request(request: str) -> tuple[int, list[bytes], str]:
    """Parse a request into the arguments of :func:`write_request`.

    >>> read_request(write_request(2, [bytes(32)], "a note")) == (2, [bytes(32)], "a note")
    True

    Raises:
        AuditError: the request is malformed.
    """
    parsed = _REQUEST.fullmatch(request) if len(request) <= MAX_REQUEST else None
    if parsed is None:
        raise AuditError("malformed witness request: expected an old size, a proof, an empty line and a checkpoint")

    old_size, proof_lines, note = parsed.groups()
    proof = [decode_base64(line) for line in proof_lines.split()]
    return int(old_size), proof, note


@final
class LogWitness:
    """A witness for a set of logs.

    *Guarantee.* It cosigns only one history per log, even under concurrent requests, and persists each checkpoint
    before it responds.

    Args:
        name: the witness's key name.
        key: its private key, shared with no other witness.
        logs: each log's public key, by origin.
        seen: returns the last checkpoint stored for a log, or an empty string.
        keep: durably stores a log's cosigned checkpoint.
        clock: returns POSIX seconds.
    """

    def __init__(
        self,
        name: str,
        key: Ed25519PrivateKey,
        logs: Mapping[str, Ed25519PublicKey],
        seen: Callable[[str], str],
        keep: Callable[[str, str], None],
        clock: Callable[[], float],
    ) -> None:
        self._name = name
        self._key = key
        self._logs = logs
        self._load = seen
        self._store = keep
        self._clock = clock
        self._lock = threading.Lock()

    def add_checkpoint(self, request: str) -> Answer:
        """Handle an ``add-checkpoint`` request: respond with a cosignature, or with the reason for rejecting it."""
        try:
            old_size, proof, note = read_request(request)
            origin = read_checkpoint(note).origin
        except AuditError as error:
            return Answer(HTTPStatus.BAD_REQUEST, f"{error}\n")

        if origin not in self._logs:
            return Answer(HTTPStatus.NOT_FOUND, "this witness does not know the log\n")

        # Verify the log's own signature, and keep no other.
        try:
            key = self._logs[origin]
            note = strip_other_signatures(note, find_key_name(note, key) or origin, key)
            head = read_checkpoint(note)
        except AuditError as error:
            return Answer(HTTPStatus.FORBIDDEN, f"{error}\n")

        if old_size > head.size:
            return Answer(HTTPStatus.BAD_REQUEST, "the old size exceeds the checkpoint's size\n")

        # Without the lock, two requests could both extend the stored checkpoint, and get a fork cosigned.
        with self._lock:
            return self._cosign_if_consistent(origin, old_size, proof, note, head)

    def _cosign_if_consistent(
        self, origin: str, old_size: int, proof: Sequence[bytes], note: str, head: Checkpoint
    ) -> Answer:
        """Cosign and store ``note``, whose checkpoint is ``head``, if it extends the stored one. The lock must be held."""
        stored = self._load(origin)
        previous = read_checkpoint(stored) if stored else Checkpoint(origin, 0, MerkleTree().root())
        if old_size != previous.size:
            return Answer(HTTPStatus.CONFLICT, f"{previous.size}\n", SIZE_CONTENT_TYPE)

        try:
            _require_consistency(previous, head, proof)
        except AuditError as error:
            return Answer(HTTPStatus.UNPROCESSABLE_ENTITY, f"{error}\n")

        try:
            cosignature = cosign(note, self._name, self._key, int(self._clock()))
        except AuditError as error:
            return Answer(HTTPStatus.BAD_REQUEST, f"{error}\n")

        self._store(origin, note + cosignature)
        return Answer(HTTPStatus.OK, cosignature)


def _require_consistency(previous: Checkpoint, head: Checkpoint, proof: Sequence[bytes]) -> None:
    """Check that the log at ``head`` is an extension of the log at ``previous``; raise ``AuditError`` otherwise."""
    if head.size == previous.size and head.root != previous.root:
        raise AuditError(f"root hash mismatch: the log has another root at size {head.size}")
    if previous.size:
        verify_consistency(previous.size, previous.root, head.size, head.root, proof)
    elif proof:
        raise AuditError("a consistency proof from size 0 must be empty")


def list_cosigners(note: str, witnesses: Collection[tuple[str, Ed25519PublicKey]]) -> list[str]:
    """Return the names of the witnesses with a valid cosignature on a checkpoint; other signatures are ignored."""
    names = []
    for name, key in witnesses:
        try:
            verify_cosignature(note, name, key)
        except AuditError:
            continue
        names.append(name)

    return names
