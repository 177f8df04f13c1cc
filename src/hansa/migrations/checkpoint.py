"""Finds the model in the checkpoint of a simulation that can no longer resume.

Every version of the file has a checksum, the length and the checksum of a prefix of ``metrics.jsonl``, and a snapshot. The
snapshot refers to each party's state by its index in a table of frames.

======= ================== ============== =====================================================
version releases           length field   the table of frames
======= ================== ============== =====================================================
1       0.1.0              8 bytes        is the snapshot's field ``letters``
2       0.2.0              16 bytes       follows the snapshot, which its own length precedes
3       from 0.3.0 on      16 bytes       as in version 2; the file begins with a format header
======= ================== ============== =====================================================
"""

from __future__ import annotations

from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec

from hansa.core.file_format import HEADER_SIZE, MAGIC
from hansa.core.message import Frame, fields_of
from hansa.errors import MessageError
from hansa.migrations.frames import SavedModel, read_saved_model

FILE: Final = "checkpoint.bin"

_CHECKSUM_BYTES: Final = 16
_LENGTH_BYTES: Final = 16
_VERSION_1_SNAPSHOT_START: Final = 40
_VERSION_2_SNAPSHOT_START: Final = 48
_VERSION_1_TAG: Final = b"hansa.snapshot/1"
_VERSION_1_TAG_START: Final = _VERSION_1_SNAPSHOT_START + 20


def is_version_1(folder: Path) -> bool:
    """Return whether a run folder has a checkpoint of 0.1.0."""
    try:
        with (folder / FILE).open("rb") as file:
            return _has_version_1_tag(file.read(_VERSION_1_TAG_START + len(_VERSION_1_TAG)))
    except OSError:
        return False


def read_model(folder: Path) -> SavedModel | None:
    """Return the model of the party that saved a folder's checkpoint; None if it has none, or the file is damaged."""
    try:
        content = memoryview((folder / FILE).read_bytes())
    except OSError:
        return None

    if bytes(content[: len(MAGIC)]) == MAGIC:
        content = content[HEADER_SIZE:]
    if content[:_CHECKSUM_BYTES] != blake2b(content[_CHECKSUM_BYTES:], digest_size=_CHECKSUM_BYTES).digest():
        return None

    try:
        return read_saved_model(_find_last_state(content))
    except MessageError, msgspec.MsgspecError, LookupError, TypeError, ValueError:
        return None


def _has_version_1_tag(content: Frame) -> bool:
    return content[_VERSION_1_TAG_START : _VERSION_1_TAG_START + len(_VERSION_1_TAG)] == _VERSION_1_TAG


def _find_last_state(content: memoryview) -> Frame:
    """Return the state of the party that saved a checkpoint, given the file's content without its header."""
    if _has_version_1_tag(content):
        snapshot = fields_of(content[_VERSION_1_SNAPSHOT_START:])
        state: bytes = snapshot["letters"][snapshot["states"][snapshot["starter"]]]
        return state

    snapshot_start = _VERSION_2_SNAPSHOT_START + _LENGTH_BYTES
    table_start = snapshot_start + int.from_bytes(content[_VERSION_2_SNAPSHOT_START:snapshot_start], "little")
    snapshot = fields_of(content[snapshot_start:table_start])

    index = snapshot["states"][snapshot["starter"]]
    state_start = table_start + sum(snapshot["sizes"][:index])
    return content[state_start : state_start + snapshot["sizes"][index]]
