"""Encode and load ``checkpoint.bin``, the file from which a simulation resumes.

A checkpoint belongs to the rounds that ``metrics.jsonl`` held when it was written, so it identifies that prefix of the log:

======== ==========================================
bytes    field
======== ==========================================
header   the format and its version
16       a checksum of all following bytes
16       the length of the prefix of the log
16       the checksum of that prefix
the rest the simulator's snapshot
======== ==========================================
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Final, NamedTuple

from hansa.artifacts import formats
from hansa.errors import MessageError, ResumeError
from hansa.migrations.protocol_messages import upgrade_snapshot

FILE: Final = "checkpoint.bin"
"""The file name of the latest checkpoint."""

_CHECKSUM_BYTES: Final = 16
_LENGTH_BYTES: Final = 16
"""The width of the length field, chosen to keep the tensors after it 16-byte aligned."""


class Checkpoint(NamedTuple):
    """The simulator's snapshot, with the size and the checksum of ``metrics.jsonl`` at that moment."""

    snapshot: memoryview
    log_size: int
    log_checksum: bytes


def start_checksum(*chunks: bytes | memoryview) -> blake2b:
    """Return the checksum of ``chunks`` as a state, to which more bytes can be added."""
    state = blake2b(digest_size=_CHECKSUM_BYTES)
    for chunk in chunks:
        state.update(chunk)
    return state


def encode(snapshot: Sequence[bytes | memoryview], log_size: int, log_checksum: bytes) -> list[bytes | memoryview]:
    """Return the content of a checkpoint file in chunks, so that the snapshot's tensors are not copied."""
    content = [log_size.to_bytes(_LENGTH_BYTES, "little"), log_checksum, *snapshot]
    checksum = start_checksum(*content).digest()
    return [formats.CHECKPOINT.header(), checksum, *content]


def load(folder: Path) -> Checkpoint:
    """Load the latest checkpoint of a run folder.

    Raises:
        ResumeError: the checkpoint is missing, corrupt or in a newer format.
    """
    try:
        raw = memoryview((folder / FILE).read_bytes())
    except OSError:
        raise ResumeError(f"{folder} holds no checkpoint to resume from; restart the run from scratch") from None

    raw = formats.CHECKPOINT.strip_header(raw, folder / FILE)
    checksum = raw[:_CHECKSUM_BYTES]
    content = raw[_CHECKSUM_BYTES:]
    if len(content) < _LENGTH_BYTES + _CHECKSUM_BYTES or checksum != start_checksum(content).digest():
        raise ResumeError(
            f"the checkpoint in {folder} is damaged: {FILE} does not match its checksum; restart the run from scratch"
        )

    snapshot_start = _LENGTH_BYTES + _CHECKSUM_BYTES
    try:
        snapshot = upgrade_snapshot(content[snapshot_start:])
    except MessageError as error:
        raise ResumeError(f"the checkpoint in {folder} is damaged: {error}; restart the run from scratch") from None

    return Checkpoint(
        snapshot=snapshot,
        log_size=int.from_bytes(content[:_LENGTH_BYTES], "little"),
        log_checksum=bytes(content[_LENGTH_BYTES:snapshot_start]),
    )
