"""Closing rounds, and deleting what the intake no longer needs, so that its size depends on neither time nor population."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import Final

import msgspec

from hansa.core.platforms import fsync
from hansa.deployment.process.background import reporting
from hansa.deployment.process.disk import remove_folder
from hansa.fleet.intake import counters
from hansa.fleet.intake.folder import DATABASE, FOLDER, IntakeFolder, find_damage
from hansa.fleet.intake.models import delete_old_models

KEPT_ROUNDS: Final = 200
"""The number of closed rounds whose tasks are remembered, so that a straggler hears "late" rather than "unknown task"."""
_ROUNDS_WITH_RESULTS: Final = 2
"""The number of a run's closed rounds that keep their sum and verdicts, for a recovering program and a retrying device."""
_SETTLED: Final = "settled"
"""Stands in the place of the boot ID while a stopped gateway's files are all on disk."""
_ABANDONED_SECONDS: Final = 12 * 3600.0
"""How long after its deadline a silent program may still recover. Then its round is closed and its results are deleted."""


def close_rounds(folder: IntakeFolder, round_ids: list[int], now: float) -> None:
    """Close those of the rounds that are open, and make their undecided reports late. Call it within a transaction."""
    for round_id in round_ids:
        for row in folder.execute("SELECT population, opened FROM rounds WHERE id = ? AND closed IS NULL", round_id):
            late = folder.execute(
                "UPDATE reports SET verdict = 'late', file = NULL WHERE round_id = ? AND verdict IS NULL RETURNING 1",
                round_id,
            )
            increments = {
                counters.REPORT + "late": len(late),
                counters.ROUNDS: 1,
                counters.ROUND_SECONDS: max(now - row["opened"], 0.0),
            }
            folder.add_to_counters(row["population"], increments)

            totals = msgspec.json.encode(folder.read_counters(row["population"]))
            folder.execute("UPDATE rounds SET closed = ?, counters_after = ? WHERE id = ?", now, totals, round_id)


def close_run(home: Path, run: str, attempt: int) -> None:
    """Close the open rounds of a run that has ended. Those of a later ``attempt`` stay, because it may have resumed.

    Until a round's lease ends, devices would otherwise train on its task, and charge their budgets for it.
    """
    with (
        reporting("device-reports", "open round not closed", run=run),
        contextlib.closing(IntakeFolder(home)) as folder,
        folder.transaction(),
    ):
        rows = folder.execute("SELECT id FROM rounds WHERE run = ? AND attempt <= ? AND closed IS NULL", run, attempt)
        close_rounds(folder, [row["id"] for row in rows], time.time())


def delete_old_rounds(folder: IntakeFolder, now: float) -> None:
    """Close abandoned rounds, and delete the reports, sums and rows of old ones."""
    with folder.transaction():
        abandoned = folder.execute("SELECT id FROM rounds WHERE last_call + seconds < ?", now - _ABANDONED_SECONDS)
        abandoned_ids = [row["id"] for row in abandoned]
        close_rounds(folder, abandoned_ids, now)

        ranked = folder.execute(
            "SELECT id, row_number() OVER (PARTITION BY run ORDER BY id DESC) AS age FROM rounds"
            " WHERE closed IS NOT NULL ORDER BY id DESC"
        )
        for row in ranked[KEPT_ROUNDS:]:
            folder.execute("DELETE FROM rounds WHERE id = ?", row["id"])

        needed = {row["id"] for row in ranked[:KEPT_ROUNDS] if row["age"] <= _ROUNDS_WITH_RESULTS}
        needed -= set(abandoned_ids)
        needed |= {row["id"] for row in folder.execute("SELECT id FROM rounds WHERE closed IS NULL")}

        # A round's folder is deleted last, so the folders list every round that may still have results.
        obsolete = [path for path in folder.rounds.iterdir() if path.name.isdecimal() and int(path.name) not in needed]
        for path in obsolete:
            _forget_results(folder, int(path.name))

    for path in obsolete:
        remove_folder(path)


def _forget_results(folder: IntakeFolder, round_id: int) -> None:
    folder.execute("DELETE FROM reports WHERE round_id = ?", round_id)
    folder.execute("UPDATE rounds SET envelope = x'', sum_file = NULL, sum_count = 0 WHERE id = ?", round_id)


def settle(home: Path) -> None:
    """Write the intake to disk once no process uses it, so that its open rounds outlast a reboot."""
    # After a failure the mark is missing, so a reboot discards the rounds.
    with reporting("device-reports", "open rounds not synced"), contextlib.closing(IntakeFolder(home)) as folder:
        for path in (*folder.rounds.rglob("*"), folder.rounds):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                fsync(descriptor)
            finally:
                os.close(descriptor)

        folder.execute("UPDATE boot SET id = ?", _SETTLED)


def recover(home: Path, boot: str, now: float) -> str:
    """Make the intake usable when the gateway starts, before any other process opens it.

    Everything in the folder is either in flight or is sent again by the hub, so a damaged database is replaced.
    After a reboot, an unsynced vector may hold other bytes than were received, and would turn its round's sum into noise.
    Without :func:`settle`, the spooled rounds are therefore given up, and the server does without this gateway's share.

    Args:
        home: the node's home.
        boot: the operating system's boot ID; empty if it has none, which counts as a reboot.
        now: the time, in POSIX seconds.

    Returns:
        What was lost, for the log; empty if nothing was.
    """
    loss = ""
    if find_damage(home):
        remove_folder(home / FOLDER)
        loss = f"{home / FOLDER / DATABASE} was damaged, and is replaced; the hub sends its releases again"

    with contextlib.closing(IntakeFolder(home)) as folder:
        with folder.transaction():
            is_intact = bool(folder.execute("SELECT 1 FROM boot WHERE id IN (?, ?) AND id != ''", boot, _SETTLED))
            if not is_intact:
                open_ids = [row["id"] for row in folder.execute("SELECT id FROM rounds WHERE closed IS NULL")]
                if open_ids:
                    loss = "the machine has restarted, so the reports of its open rounds are discarded"

                close_rounds(folder, open_ids, now)
                for row in folder.execute("SELECT id FROM rounds"):
                    _forget_results(folder, row["id"])

            folder.execute("DELETE FROM boot")
            folder.execute("INSERT INTO boot VALUES (?)", boot)

        # A power failure must not bring the mark of the last shutdown back.
        folder.execute("PRAGMA wal_checkpoint(FULL)")

        delete_old_rounds(folder, now)
        delete_old_models(folder)
    return loss
