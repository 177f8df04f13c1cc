"""Data retention: a hub or node deletes finished runs, on request or after the configured retention period.

A single transaction deletes the run from the database and writes a tombstone. The tombstone drives the rest: the run's
files are deleted, the deletion is written to the audit log, and the tombstone is removed. After a crash, the next start
finds the tombstone and finishes the job, so deletion is all-or-nothing. The audit log records every deleted run and no
other; it records a run twice if the process died before removing the tombstone.

While a backup copies the database, the deleted rows cannot be scrubbed from its write-ahead log. The tombstone then stays,
and ``_backup_in_progress`` tells whoever began the deletion to schedule an early sweep, which tries again.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
from collections.abc import Callable, Mapping
from typing import Final, final

import msgspec

from hansa.core.site import COMPARISON_FOLDER, LOG_FOLDER, SIGNATURE_FOLDER, STATE_FOLDER, SURVEY_FOLDER
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.process.background import report_failure, reporting, spawn
from hansa.deployment.process.logs import Log
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database

DAY: Final = 86400.0
RETRY_DELAY: Final = 1.0
"""Seconds until the next sweep if the last one met a backup, or left expired runs."""
MAX_RUNS_PER_SWEEP: Final = 100
"""Maximum number of runs deleted per sweep, since a sweep blocks all other requests."""
RUN_FOLDERS: Final = (STATE_FOLDER, LOG_FOLDER, SIGNATURE_FOLDER, SURVEY_FOLDER, COMPARISON_FOLDER)
"""The folders of a home that have a subfolder for each run."""
_RUN: Final = re.compile(r"[0-9a-f]{16}")

Due = Callable[[float, int], list[tuple[str, Mapping[str, str]]]]
"""Maps (cutoff time, limit) to at most that many runs that ended by the cutoff and that nobody needs, each with its audit
log record."""


@final
class Retention:
    """Enforces the retention period for one machine's runs.

    *Guarantees*: a run is deleted completely or not at all, even across a crash. The audit log records the deletion
    afterwards, at least once.

    Args:
        database, spool: the home's storage. A run's folders beside the spool are deleted with it.
        audit, log: both record each deletion.
        keep: the retention period in seconds, from the end of a run; 0 keeps runs forever.
        due: returns the runs to delete.
        erase: deletes a run's database rows, within the caller's transaction.
        exists: returns whether a run is still stored.
        clock: returns POSIX seconds.
    """

    def __init__(
        self,
        database: Database,
        spool: Spool,
        audit: AuditLog,
        log: Log,
        keep: float,
        due: Due,
        erase: Callable[[str], None],
        exists: Callable[[str], bool],
        clock: Callable[[], float],
    ) -> None:
        self._db = database
        self._spool = spool
        self._audit = audit
        self._log = log
        self._keep = keep
        self._due = due
        self._erase = erase
        self._exists = exists
        self._clock = clock
        self._folders = [spool.folder.parent / name for name in RUN_FOLDERS]
        self._timer: asyncio.TimerHandle | None = None
        self._purges: dict[str, asyncio.Future[None]] = {}  # by run
        self._backup_in_progress = False  # another process is copying the database, so its WAL cannot be scrubbed yet

    def forget(self, run: str, entry: Mapping[str, str]) -> None:
        """Delete an inactive run; ``entry`` is its audit log record.

        Raises:
            StoreError: the write failed, and the run is unchanged.
        """
        with self._db.transaction():
            self._db.write("INSERT INTO removals VALUES (?, ?)", run, msgspec.json.encode(entry))
            self._erase(run)
            self._db.after_commit(lambda: self._finish(run, entry))
        if self._backup_in_progress:
            self._schedule_sweep(RETRY_DELAY)

    def sweep(self) -> None:
        """Finish interrupted deletions, delete expired runs, and schedule the next sweep: daily, until :meth:`close`."""
        self._backup_in_progress = False
        wait = DAY
        with reporting("cleanup", "expired runs not deleted; will retry"):
            for run, entry in self._db.read("SELECT run, entry FROM removals"):
                self._finish(run, msgspec.json.decode(entry, type=dict[str, str]))

            expired = self._due(self._clock() - self._keep, MAX_RUNS_PER_SWEEP) if self._keep else []
            for run, record in expired:
                self.forget(run, record)

            if len(expired) == MAX_RUNS_PER_SWEEP or self._backup_in_progress:
                wait = RETRY_DELAY

            self._remove_orphans()

        self._schedule_sweep(wait)

    def close(self) -> None:
        """Stop the daily sweeps. The next start finishes the deletions that are under way."""
        for task in self._purges.values():
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule_sweep(self, wait: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(wait, self.sweep)

    def _finish(self, run: str, entry: Mapping[str, str]) -> None:
        """Delete the files of a run that is gone from the database, log the deletion and remove the tombstone."""
        has_replica_store = self._spool.copies is not None
        if has_replica_store:
            if run not in self._purges:
                self._purges[run] = spawn("cleanup", self._finish_with_replicas(run, entry))
        elif self._delete_files(run):
            self._record(run, entry)

    async def _finish_with_replicas(self, run: str, entry: Mapping[str, str]) -> None:
        """Wait for the replica store in a thread, since it may stall."""
        try:
            if await asyncio.to_thread(self._delete_files, run):
                self._record(run, entry)
                if self._backup_in_progress:
                    self._schedule_sweep(RETRY_DELAY)
        finally:
            del self._purges[run]

    def _delete_files(self, run: str) -> bool:
        """Delete a run's folders and purge the spool. Return False if that fails, so that the tombstone stays."""
        try:
            self._remove(run)
            self._spool.purge()
        except OSError as error:
            report_failure("cleanup", "cannot delete a forgotten run's files; will retry", str(error), run=run)
            return False
        return True

    def _record(self, run: str, entry: Mapping[str, str]) -> None:
        """Record a deletion as complete, once the database's files no longer hold the run's rows either."""
        if not self._db.scrub():
            self._backup_in_progress = True
            return

        self._audit.append("forgot", run=run, **entry)
        self._log.info("run forgotten", run=run, **entry)
        self._db.write("DELETE FROM removals WHERE run = ?", run)

    def _remove(self, run: str) -> None:
        """Delete a run's folders. Only a well-formed run ID is used as a path."""
        for folder in self._folders:
            if _RUN.fullmatch(run) and (folder / run).is_dir():
                shutil.rmtree(folder / run)

    def _remove_orphans(self) -> None:
        """Remove orphaned run folders, which appear if a folder is written while its run is being deleted."""
        names = set[str]()
        for folder in self._folders:
            with contextlib.suppress(FileNotFoundError):  # no run has such files yet
                names.update(path.name for path in folder.iterdir())

        for name in names:
            if _RUN.fullmatch(name) and not self._exists(name):
                with reporting("cleanup", "cannot delete a forgotten run's files; will retry", run=name):
                    self._remove(name)
