"""Atomic replacement of several files of a folder.

New files are written to ``.upgrade.tmp``, which is renamed to ``.upgrade`` once they are all on the disk. They are then
renamed into place in the order of a manifest. The first of these renames is the commit point: it replaces a file so
that a program which knows only the unconverted files refuses to start, and therefore cannot change the folder before the rest has followed.

| found after a crash | state of the folder | recovery |
|---|---|---|
| ``.upgrade.tmp``, or ``.upgrade`` with its first file | unchanged | delete it |
| ``.upgrade`` without its first file | committed | rename the remaining files |
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from hansa.deployment.identity.files import private_folder, write_private
from hansa.deployment.process.disk import sync
from hansa.deployment.process.formats import require_format

_DRAFT = ".upgrade.tmp"
_STAGED = ".upgrade"
_MANIFEST = "manifest"
_FORMAT: Final = "hansa.upgrade/1"


@contextlib.contextmanager
def staging_folder(home: Path) -> Iterator[Path]:
    """Yield an empty folder for the files that :func:`commit` installs. It is deleted at the end of the block."""
    try:
        yield private_folder(home / _DRAFT)
    finally:
        shutil.rmtree(home / _DRAFT, ignore_errors=True)


def commit(home: Path, names: Sequence[str]) -> None:
    """Move the files with these relative names from the staging folder into ``home``, all or none.

    Raises:
        OSError, StoreError: the disk failed. :func:`recover` then finds one of the two states above.
    """
    draft = home / _DRAFT
    for path in {*(draft / name for name in names), *((draft / name).parent for name in names)}:
        sync(path)

    write_private(draft / _MANIFEST, "\n".join([_FORMAT, *names, ""]).encode())
    draft.rename(home / _STAGED)
    sync(home)
    _install(home, names)


def recover(home: Path) -> None:
    """Complete an interrupted :func:`commit` if it passed the commit point, and discard it otherwise.

    Raises:
        OSError: the disk failed.
        StoreError: a newer release began it.
    """
    shutil.rmtree(home / _DRAFT, ignore_errors=True)
    if not (home / _STAGED).exists():
        return

    manifest = home / _STAGED / _MANIFEST
    marker, *names = manifest.read_text(encoding="ascii").splitlines()
    require_format(manifest, marker, _FORMAT)

    if (home / _STAGED / names[0]).exists():
        _discard(home)
    else:
        _install(home, names)


def is_interrupted(home: Path) -> bool:
    """Return whether ``home`` holds the files of a :func:`commit` that did not finish."""
    return (home / _STAGED).exists() or (home / _DRAFT).exists()


def _install(home: Path, names: Sequence[str]) -> None:
    for name in names:
        if (home / _STAGED / name).exists():
            (home / name).parent.mkdir(mode=0o700, exist_ok=True)
            (home / _STAGED / name).replace(home / name)
            sync((home / name).parent)
            sync((home / _STAGED / name).parent)
    _discard(home)


def _discard(home: Path) -> None:
    # Renamed first: a half-deleted folder that lacks its first file would look committed.
    (home / _STAGED).rename(home / _DRAFT)
    sync(home)
    shutil.rmtree(home / _DRAFT)
