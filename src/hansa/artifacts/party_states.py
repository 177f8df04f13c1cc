"""Store each party's final state in the run folder, as input for later runs.

Model parts get their own files; see :mod:`hansa.artifacts.part_file`. All other states go in ``states.bin``: a format
header, the SHA-256 of the rest in hex, and one entry per party. An entry holds the name length (u16) and frame length (u64), both little-endian,
then the name and the frame. Entries and frames are 64-byte aligned, so tensors can be read without copying.
"""

from __future__ import annotations

import hashlib
import re
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final, final

from hansa.artifacts import formats, part_file
from hansa.artifacts.run_files import is_complete
from hansa.core.file_format import HEADER_SIZE
from hansa.core.message import Message, decode, parts
from hansa.core.platforms import FileVersion, map_file, read_file_version, replacing
from hansa.errors import ConfigError, MessageError
from hansa.migrations.protocol_messages import upgrade_message

FILE: Final = "states.bin"
_ENTRY: Final = struct.Struct("<HQ")
"""The start of an entry: the lengths of the party's name and of its frame, which is its state as an encoded message."""
_DIGEST_LENGTH: Final = 64
_MIN_CACHED_BYTES: Final = 1 << 24
"""The size from which an unchanged file is hashed only once. Each party's personalized model is a separate read of it."""


@final
@dataclass(frozen=True)
class SavedStates:
    """The states in a run's folder: each party's last one, by name."""

    states: Mapping[str, Message]
    folder: Path | None = None


def write(folder: Path, states: Mapping[str, Message]) -> None:
    """Stream the states to the run folder without copying them in memory."""
    other_states = {}
    for party, state in states.items():
        part_path = part_file.write(folder, party, state)
        if part_path is None:
            other_states[party] = state
    if not other_states:
        return

    with replacing(folder / FILE) as temporary, temporary.open("wb") as file:
        file.write(formats.STATES.header() + bytes(_DIGEST_LENGTH))
        digest = hashlib.sha256()
        for party, state in other_states.items():
            pieces = parts(state)
            name = party.encode()
            frame_size = sum(map(len, pieces))
            head = _ENTRY.pack(len(name), frame_size) + name

            for chunk in (head + bytes(_padding(len(head))), *pieces, bytes(_padding(frame_size))):
                file.write(chunk)
                digest.update(chunk)

        file.seek(HEADER_SIZE)
        file.write(digest.hexdigest().encode())


def read(folder: Path, kinds: Iterable[type[Message]]) -> SavedStates:
    """Read the states in a run folder. Tensors in ``states.bin`` are views of the memory-mapped file.

    Args:
        folder: the run folder.
        kinds: the state classes that the run's protocol declares.

    Raises:
        ConfigError: the folder has no states, or the file is corrupt.
    """
    accepted = tuple(kinds)
    states = part_file.read_all(folder, accepted)
    if states and not (folder / FILE).exists():
        return SavedStates(states, folder)

    try:
        view = map_file(folder / FILE)
    except OSError, ValueError:
        raise ConfigError(
            f"{folder} holds no party states: the run has not finished, or no party saved a state"
        ) from None

    has_digest = view[:HEADER_SIZE] == formats.STATES.header()
    view = formats.STATES.strip_header(view, folder / FILE)
    if has_digest:
        _verify(folder / FILE)
        view = view[_DIGEST_LENGTH:]

    offset = 0
    try:
        while offset < len(view):
            name_size, frame_size = _ENTRY.unpack_from(view, offset)
            name_start = offset + _ENTRY.size
            name_end = name_start + name_size
            frame_start = name_end + _padding(name_end)
            frame_end = frame_start + frame_size

            party = str(view[name_start:name_end], "utf-8")
            states[party] = decode(upgrade_message(view[frame_start:frame_end]), accepted)
            offset = frame_end + _padding(frame_size)
    except (struct.error, UnicodeDecodeError, MessageError) as error:
        raise ConfigError(f"{folder / FILE} is damaged: {error}") from None

    return SavedStates(states, folder)


def _verify(file: Path) -> None:
    """Check a file of the current format against its digest.

    Raises:
        ConfigError: it does not match.
    """
    version = read_file_version(file)
    if version.size < _MIN_CACHED_BYTES:
        is_intact = _matches_digest(file)
    else:
        is_intact = _matches_digest_once(file, version)

    if not is_intact:
        raise ConfigError(f"{file} is damaged: it does not match its digest; restore the file, or repeat the run")


def _matches_digest(file: Path) -> bool:
    with file.open("rb") as stream:
        stream.seek(HEADER_SIZE)
        recorded = stream.read(_DIGEST_LENGTH)
        return recorded == hashlib.file_digest(stream, "sha256").hexdigest().encode()


@lru_cache(maxsize=16)
def _matches_digest_once(file: Path, _version: FileVersion) -> bool:
    """Return :func:`_matches_digest`, which is computed anew only for another ``_version`` of the file."""
    return _matches_digest(file)


def _padding(size: int) -> int:
    """Return the padding from ``size`` to the next multiple of 64."""
    return -size % 64


def find_run_folder(runs: Path, name: str) -> Path:
    """Return the folder of the run called ``name`` below ``runs``: ``name`` itself, or the newest complete ``name-1``, ...

    Raises:
        ConfigError: no complete run of this name has a folder.
    """
    numbered = {}
    for path in runs.glob(f"{name}-*"):
        match = re.fullmatch(re.escape(name) + r"-(\d+)", path.name)
        if match and path.is_dir():
            numbered[int(match[1])] = path

    if (runs / name).is_dir():
        candidates = [runs / name]
    else:
        newest_first = sorted(numbered, reverse=True)
        candidates = [numbered[number] for number in newest_first]

    if not candidates:
        raise ConfigError(f"no run called {name!r} has a folder in {runs}; run it first, or pass it as inputs")

    for folder in candidates:
        if is_complete(folder):
            return folder

    raise ConfigError(f"no run called {name!r} in {runs} is complete; resume the newest, or pass it as inputs")
