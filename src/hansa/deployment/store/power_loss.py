"""Power-failure detection, and the spooled frames that cannot be trusted after one.

A process crash loses nothing, because the OS still flushes its page cache. After a power failure the database is
intact, since SQLite syncs each commit, and so are the frames that runs resume from (saved states and results). Frames
of in-flight messages are not synced, as that would double a round's disk wait. Their files may be empty or hold stale
but well-formed content, so none is read after a reboot, and the affected runs roll back to their saved states. A spool
shared by hubs on several machines has checksums, so there only runs with corrupt frames roll back.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final, final

from hansa.core.platforms import MACOS, WINDOWS
from hansa.core.windows import processes as windows_processes
from hansa.deployment.process.background import reporting
from hansa.deployment.process.spool import Spool
from hansa.deployment.store.database import Database
from hansa.deployment.store.in_flight import find_damaged_in_flight, record_in_flight
from hansa.errors import StoreError

_BOOT: Final = Path("/proc/sys/kernel/random/boot_id")
_BOOT_MACOS: Final = ("/usr/sbin/sysctl", "-n", "kern.bootsessionuuid")
_SETTLED: Final = "settled"
"""Stored instead of the boot ID once all frames are synced."""


def this_boot() -> str:
    """Return the OS boot ID, or an empty string if there is none, which is treated as a reboot."""
    try:
        if WINDOWS:
            return windows_processes.get_boot_id()
        if MACOS:
            return subprocess.check_output(_BOOT_MACOS, text=True, stderr=subprocess.DEVNULL).strip()  # noqa: S603
        return _BOOT.read_text(encoding="ascii").strip()
    except OSError, subprocess.CalledProcessError:
        return ""


@final
class PowerLoss:
    """Decides which of a home's frames can be trusted after a possible power failure.

    *Guarantees*: an unsynced frame is trusted only during the boot in which it was written, or after :meth:`settle`.

    Args:
        database, spool: the home's database and spool.
    """

    def __init__(self, database: Database, spool: Spool) -> None:
        self._db = database
        self._spool = spool

    def doubtful(self) -> list[str]:
        """Return the runs whose in-flight frames are corrupt, or may be. Call once, at start-up.

        The boot ID is written in the same transaction that rolls these runs back, so a process that crashes in between finds
        the same runs again.
        """
        damaged_at_rest = find_damaged_in_flight(self._db.read, self._spool)
        self._db.write("DELETE FROM in_flight")
        return sorted({*damaged_at_rest, *self._find_unsynced()})

    def _find_unsynced(self) -> list[str]:
        """Return the runs whose in-flight frames a power failure may have corrupted, and record this boot."""
        recorded = [boot for (boot,) in self._db.read("SELECT boot FROM boots")]
        boot = this_boot()
        self._db.write("DELETE FROM boots")
        self._db.write("INSERT INTO boots VALUES (?)", boot or "unknown")

        same_boot = not recorded or recorded in ([_SETTLED], [boot])
        if same_boot and self._spool.copies is None:
            return []
        if self._spool.shared:  # its frames have checksums
            return self._damaged()

        rows = self._db.read(
            "SELECT run FROM deliveries WHERE blob != '' UNION SELECT run FROM outbox WHERE blob != '' ORDER BY run"
        )
        return [run for (run,) in rows]

    def under_way(self) -> list[tuple[str, str]]:
        """Return the (run, blob) pairs of in-flight messages."""
        rows = self._db.read(
            "SELECT run, blob FROM deliveries WHERE blob != '' UNION SELECT run, blob FROM outbox WHERE blob != ''"
        )
        return [(run, blob) for run, blob in rows]

    def _damaged(self) -> list[str]:
        """Return the runs with an in-flight frame that fails its checksum."""
        damaged = set()
        for run, blob in self.under_way():
            if run not in damaged:
                try:
                    self._spool.verify(blob)
                except StoreError:
                    damaged.add(run)

        return sorted(damaged)

    def settle(self) -> None:
        """Sync all frames to disk, so that a later shutdown loses nothing, and record the digests of those in flight."""
        with reporting("cleanup", "spool not synced, so a reboot rolls its runs back to their checkpoints"):
            for (name,) in self._db.read("SELECT name FROM blobs"):
                self._spool.sync(name)
            self._db.commit()  # this writes the journal's steps that are still in memory
            record_in_flight(self._db, self._spool)
            self._db.write("UPDATE boots SET boot = ?", _SETTLED)
            self._db.commit()
