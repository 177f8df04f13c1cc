"""Database snapshots for backup, online or offline, and their reset on restore.

A restored database has no record of the traffic since the snapshot, so the restore discards all sequence numbers. It
also discards the checkpoints of runs that had not completed, because a party that resumed from one could repeat a step
with secrets that it has already used. It keeps the members, the runs with their events, the results of finished runs,
and the final states of completed runs, which never resume but which later runs may name as inputs.
"""

from __future__ import annotations

import contextlib
import secrets
import sqlite3
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, final

from hansa.deployment.identity.certificates import date
from hansa.deployment.identity.files import write_private
from hansa.deployment.process.spool import Spool
from hansa.deployment.store.backends.migrations import MIGRATIONS
from hansa.deployment.store.backends.sqlite import explain_error
from hansa.deployment.store.database import Database
from hansa.deployment.store.digests import IS_PRETRAINED, Damage, list_states
from hansa.deployment.store.inspection import Inspection
from hansa.deployment.store.tables.mailbox import Mailbox
from hansa.deployment.store.tables.members import MemberTable
from hansa.deployment.store.tables.node_runs import COMPLETED, UNDER_WAY
from hansa.deployment.store.tables.runs import ACTIVE, Record, RunTable
from hansa.deployment.wire.events import Ended
from hansa.errors import StoreError
from hansa.migrations.home.schema import RENAMED_TABLES, STEP_1, needs_conversion

_CLEARED_TABLES: Final = (
    "lanes",
    "lane_floors",
    "outbox",
    "notifications",
    "sequences",
    "deliveries",
    "steps",
    "recalls",
    "blob_sources",
    "in_flight",
    "standing_approvals",  # they may have been used up or revoked since the backup
)
_OWN_EPOCH: Final = "peer = ''"
"""Selects the database's own row in ``epochs``; the other rows hold the epochs of its peers."""
_NODE_ACTIVE_STATES: Final = ", ".join(f"'{state}'" for state in UNDER_WAY)
_HUB_ACTIVE_STATES: Final = ", ".join(f"'{status}'" for status in ("queued", *ACTIVE))
_RESULT_FILES: Final = f"""
    SELECT blob, size FROM runs WHERE blob != '' AND status NOT IN ({_HUB_ACTIVE_STATES}) UNION ALL
    SELECT blob, size FROM results WHERE blob != '' AND run NOT IN (SELECT run FROM node_runs WHERE state IN ({_NODE_ACTIVE_STATES}))
"""  # noqa: S608 - constant SQL
"""Selects the spool files of the results of the runs that have ended."""
_COMPLETED_RUNS: Final = f"""
    SELECT run FROM runs WHERE status = 'completed' UNION SELECT run FROM node_runs WHERE {COMPLETED}
"""  # noqa: S608 - constant SQL


@final
@dataclass(frozen=True)
class RestoreSummary:
    """A summary of a restored database.

    Args:
        members, runs, results: the counts.
        failed: the runs that were in progress at this hub.
        lost: the runs that were in progress at this node.
        invitations: the number of unused invitations, now revoked.
    """

    members: int
    runs: int
    results: int
    failed: list[Record]
    lost: list[str]
    invitations: int


def snapshot(source: Path, target: Path) -> None:
    """Write a consistent snapshot of a database to ``target``, even while a process has it open.

    Raises:
        StoreError: it is damaged, newer than this program, or cannot be read; or the disk is full.
    """
    write_private(target, b"")  # SQLite fills an empty file, and leaves its mode
    try:
        uri = f"{source.resolve().as_uri()}?mode=rw"
        with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=60)) as connection:
            _read_version(connection, source)
            connection.execute("VACUUM INTO ?", (str(target),))
    except sqlite3.Error as error:
        raise StoreError(f"{source} cannot be copied: {explain_error(source, error)}") from None


def list_referenced_blobs(copy: Path, *, damaged_runs: Collection[str] = ()) -> dict[str, int]:
    """Return the spool files that a restore of a snapshot needs, with their sizes.

    These are the results, and the final states of completed runs other than the ``damaged_runs``.
    """
    with contextlib.closing(sqlite3.connect(copy)) as connection:
        if needs_conversion(connection):  # the conversion of such a backup drops its states
            return dict(connection.execute(_RESULT_FILES.replace("node_runs", RENAMED_TABLES["node_runs"])))

        sizes: dict[str, int] = dict(connection.execute(_RESULT_FILES))
        query = f"SELECT run, blob, size FROM states WHERE blob != '' AND NOT {IS_PRETRAINED} AND run IN ({_COMPLETED_RUNS})"  # noqa: S608
        for run, blob, size in connection.execute(query):
            if run not in damaged_runs:
                sizes[blob] = size

        return sizes


def find_damage(copy: Inspection, spool: Spool, log: Path) -> tuple[list[Damage], list[Damage]]:
    """Verify what a snapshot stores for runs, and return the damage that prevents a restore, and that to what it can discard.

    Of a run in progress only the bundle is checked, because its checkpoints are replaced while the backup is taken.

    Raises:
        StoreError: the snapshot or the audit log cannot be read, or the replica store is unreachable.
    """
    node_runs = "node_runs" if copy.has_column("node_runs", "state") else RENAMED_TABLES["node_runs"]
    rows = copy.read(f"SELECT run FROM runs WHERE status IN ({_HUB_ACTIVE_STATES})")  # noqa: S608 - constant SQL
    rows += copy.read(f"SELECT run FROM {node_runs} WHERE state IN ({_NODE_ACTIVE_STATES})")  # noqa: S608
    in_progress = {run for (run,) in rows}

    kept: list[Damage] = []
    discarded: list[Damage] = []
    for stored in copy.list_stored():
        if stored.run in in_progress and stored.kind != "bundle":
            continue

        damage = stored.check(copy.name, spool) or stored.check_audit_log(log)
        if damage is not None:
            (kept if stored.kind in ("result", "bundle") else discarded).append(damage)

    return kept, discarded


def epoch_of(copy: Path) -> str:
    """Return the epoch of the database that was copied."""
    with contextlib.closing(sqlite3.connect(copy)) as connection:
        ((epoch,),) = connection.execute(f"SELECT epoch FROM epochs WHERE {_OWN_EPOCH}")  # noqa: S608 - constant SQL
        return str(epoch)


def require_ours(copy: Path) -> None:
    """Check that a file is an intact Hansa database with exactly the expected tables, indexes and triggers.

    Raises:
        StoreError: the file is corrupt or its schema differs.
    """
    try:
        with (
            contextlib.closing(sqlite3.connect(copy)) as connection,
            contextlib.closing(sqlite3.connect(":memory:")) as reference,
        ):
            connection.execute("PRAGMA trusted_schema = OFF")
            for script in _list_applied_migrations(connection, copy):
                reference.executescript(script)

            if _read_schema(connection) != _read_schema(reference):
                raise StoreError(f"{copy.name} does not match Hansa's database schema")

            ((verdict, *_),) = connection.execute("PRAGMA quick_check(1)")
            if verdict != "ok":
                raise StoreError(f"{copy.name} is damaged: {verdict}")
    except sqlite3.Error as error:
        raise StoreError(f"{copy.name} is not a database, or is corrupt: {error}") from None


def _list_applied_migrations(connection: sqlite3.Connection, path: Path) -> Sequence[str]:
    """Return the SQL scripts that have built the schema of a database, judging by its version."""
    scripts = (STEP_1, *MIGRATIONS[1:]) if needs_conversion(connection) else MIGRATIONS
    return scripts[: _read_version(connection, path)]


def reset_after_restore(database: Database, spool: Spool, taken: float, now: float) -> RestoreSummary:
    """Turn a snapshot into a live database, with a new epoch and no runs or messages in flight.

    Args:
        database, spool: the restored database and spool.
        taken, now: the backup and restore times, in POSIX seconds.

    Raises:
        StoreError: a result's file is missing or has the wrong size.
    """
    for name in _CLEARED_TABLES:
        database.write(f"DELETE FROM {name}")  # noqa: S608 - our own names

    _keep_only_final_states(database, spool)

    # The new epoch tells the peers that this machine has lost its state.
    database.write(f"UPDATE epochs SET epoch = ? WHERE {_OWN_EPOCH}", secrets.token_hex(16))  # noqa: S608
    _charge_reservations(database)

    members = MemberTable(database)
    members.add_restoration(taken, now)

    cause = f"restored from a backup of {date(taken)}"
    failed = _fail_hub_runs(database, spool, cause, now)
    lost = _end_node_runs(database, cause)
    _recount_blobs(database, spool)

    hub_results = _count_rows(
        database, "runs WHERE tag != ''"
    )  # a run's row holds its result, whose message tag this is
    node_results = _count_rows(database, "results")
    return RestoreSummary(
        members=_count_rows(database, "members"),
        runs=_count_rows(database, "runs"),
        results=hub_results + node_results,
        failed=failed,
        lost=lost,
        invitations=members.void_invitations(now),
    )


def _keep_only_final_states(database: Database, spool: Spool) -> None:
    """Delete the saved states, except those of each completed run whose states are all intact.

    A backup may lack a state's file, for example because that was damaged.
    """
    database.write(f"DELETE FROM states WHERE {IS_PRETRAINED} OR run NOT IN ({_COMPLETED_RUNS})")  # noqa: S608 - constant SQL

    for (run,) in database.read("SELECT DISTINCT run FROM states"):
        if any(state.check("the backup", spool) for state in list_states(database.read, run)):
            database.write("DELETE FROM states WHERE run = ?", run)

    # A program's row holds the role in which the party saved its state. Its secret was erased when the run completed.
    database.write("DELETE FROM programs WHERE run NOT IN (SELECT run FROM states)")


def _charge_reservations(database: Database) -> None:
    """Charge the whole privacy reservation of each run that may have spent the rest of it since the backup.

    In ``expenses``, ``answers`` counts the rounds that the node has answered, and ``most`` those that it has reserved.
    Only the runs that the owner had already allowed are charged.
    """
    database.write(
        "UPDATE expenses SET answers = max(answers, most)"
        " WHERE run IN (SELECT run FROM node_runs WHERE state IN ('approved', 'accepted', 'started'))"
    )


def _fail_hub_runs(database: Database, spool: Spool, cause: str, now: float) -> list[Record]:
    """Mark the runs that were in progress at a hub as failed, and return them."""
    table = RunTable(database, Mailbox(database, spool))
    failed = table.all(("queued", *ACTIVE))
    for record in failed:
        remedy = f"restart it with: hansa resume {record.run}"
        table.set(record.run, status="failed", cause=cause, party="", remedy=remedy, ended=now)
        table.set(record.run, tag="", size=0, inline=None, blob="", digest=None)  # discard the result, if there is one
        ended = Ended("failed", cause)
        table.add_event(now, record.run, ended.kind, str(ended), code=ended)

    # Stopped and failed runs may also have been resumed since the backup, with a different outcome. With `anew` set,
    # `hansa resume` restarts a run from scratch.
    database.write("UPDATE runs SET anew = 1 WHERE status != 'completed'")
    return failed


def _end_node_runs(database: Database, cause: str) -> list[str]:
    """End the runs that were in progress at a node, and return their IDs."""
    rows = database.read(f"SELECT run FROM node_runs WHERE state IN ({_NODE_ACTIVE_STATES})")  # noqa: S608
    lost = [str(run) for (run,) in rows]
    for run in lost:
        database.write("DELETE FROM results WHERE run = ?", run)
        database.write("UPDATE node_runs SET state = 'ended', reason = ? WHERE run = ?", cause, run)
    return lost


def _recount_blobs(database: Database, spool: Spool) -> None:
    """Rebuild the reference counts from the results and states that remain, and check that their files are complete."""
    files = f"{_RESULT_FILES} UNION ALL SELECT blob, size FROM states WHERE blob != ''"  # noqa: S608 - constant SQL
    database.write("DELETE FROM blobs")
    database.write(f"INSERT INTO blobs SELECT blob, COUNT(*), MAX(size) FROM ({files}) GROUP BY blob")  # noqa: S608

    for name, size in database.read("SELECT name, size FROM blobs"):
        path = spool.path(name)
        if not path.is_file() or path.stat().st_size != size:
            raise StoreError(f"a result of {size} bytes is missing from the spool, or truncated: {name}")


def _count_rows(database: Database, from_clause: str) -> int:
    ((count,),) = database.read(f"SELECT COUNT(*) FROM {from_clause}")  # noqa: S608 - constant SQL
    return int(count)


def _read_version(connection: sqlite3.Connection, path: Path) -> int:
    ((version,),) = connection.execute("PRAGMA user_version")
    if version > len(MIGRATIONS):
        raise StoreError(
            f"{path.name} was written by a newer Hansa (schema {version}, this one knows {len(MIGRATIONS)}); upgrade Hansa"
        )

    return int(version)


def _read_schema(connection: sqlite3.Connection) -> list[tuple[str, ...]]:
    return sorted(connection.execute("SELECT type, name, COALESCE(sql, '') FROM sqlite_master"))
