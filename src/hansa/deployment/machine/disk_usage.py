"""The space that a home takes, by part, and the files in it that no database row accounts for."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from hansa.deployment.machine.retention import DAY, RUN_FOLDERS
from hansa.deployment.process.background import reporting
from hansa.deployment.process.disk import remove_folder
from hansa.deployment.process.metrics import OTHER, Metrics
from hansa.deployment.store import Mailbox

MEASURE_INTERVAL: Final = 300.0
"""Seconds between two measurements."""
DOCTOR_PREFIX: Final = ".doctor-"
"""The prefix of the temporary folders of ``hansa doctor`` in a home."""
_FRAMES: Final = "spool/" + "[0-9a-f]" * 32 + "*"
_PARTS: Final = {
    "spool": ("spool",),
    "run-files": RUN_FOLDERS,
    "database": ("hub.db*", "node.db*"),
    "audit-log": ("audit.*",),
}
"""The patterns of each part's names in a home. Everything else is the part "other"."""


def measure_home(home: Path) -> Counter[str]:
    """Return the size of each part of a home, in bytes."""
    sizes = Counter(dict.fromkeys((*_PARTS, OTHER), 0))
    for path in home.iterdir():
        part = _find_part(path.name)
        if part != OTHER or not path.is_symlink():  # the spool may be a link, but a link to a dataset is not followed
            sizes[part] += _measure(path)
    return sizes


def measure_run_files(home: Path, run: str) -> int:
    """Return the size of a run's folders, such as its logs and what its scripts have saved, in bytes."""
    return sum(_measure(home / folder / run) for folder in RUN_FOLDERS)


async def account_periodically(
    home: Path, mailbox: Mailbox, metrics: Metrics, list_running: Callable[[], Collection[str]]
) -> None:
    """Call :func:`account` now and at intervals, until cancelled."""
    while True:
        with reporting("cleanup", "disk usage not measured"):
            await account(home, mailbox, metrics, list_running())
        await asyncio.sleep(MEASURE_INTERVAL)


async def account(home: Path, mailbox: Mailbox, metrics: Metrics, running: Collection[str]) -> None:
    """Delete what killed processes have left, and export the home's size."""
    for folder in _find_stale(home, f"{DOCTOR_PREFIX}*"):
        await asyncio.to_thread(remove_folder, folder)

    # A worker that is killed leaves the frames that it has not reported yet.
    if not running:
        frames = await asyncio.to_thread(list, _find_stale(home, _FRAMES))
        unreferenced = {path.name for path in frames}.difference(mailbox.blobs())
        if unreferenced:
            mailbox.sweep(files=list(unreferenced))

    sizes = await asyncio.to_thread(measure_home, home)
    for part, size in sizes.items():
        metrics.home_bytes.set(size, part)


def _find_part(name: str) -> str:
    for part, patterns in _PARTS.items():
        if any(fnmatchcase(name, pattern) for pattern in patterns):
            return part
    return OTHER


def _measure(path: Path) -> int:
    """Return the size of a file, or of all readable files below a folder. Any of them may be deleted meanwhile."""
    files = [Path(folder, name) for folder, _, names in os.walk(path) for name in names] if path.is_dir() else [path]

    size = 0
    for file in files:
        with contextlib.suppress(FileNotFoundError, PermissionError):
            size += file.lstat().st_size
    return size


def _find_stale(home: Path, pattern: str) -> Iterator[Path]:
    """Yield the matching paths that nothing has written for a day."""
    for path in home.glob(pattern):
        with contextlib.suppress(FileNotFoundError):
            if path.lstat().st_mtime < time.time() - DAY:
                yield path
