"""What a home still holds after the retention period of all its runs is over, beyond what it is meant to keep for good."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from tests.releases.harness import SOURCE, write_text
from tests.releases.live import Release

_PERMANENT_FILES: Final = (
    # Keys and settings
    "identity/*",
    "authority/*",
    "operator/identity/*",
    "*.toml",
    "address",
    # The audit log and its witnesses
    "audit.*",
    "cosigned/*",
    "hub.head*",
    # The cache of parsed tables, which has its own size limit and belongs to no run
    "table-cache/*",
    # The doctor's one record of failed renewals. A renewal fails, and is retried, if it is due while the hub is down.
    "failures/certificate.json",
    # The database, whose tables are checked one by one
    "*.db",
    "*.db-wal",
    "*.db-shm",
)
_PERMANENT_TABLES: Final = (
    "expenses",
    "unbudgeted_runs",
    "questions",
    "released_sketches",
    "participations",
    "forgotten",
)
"""The privacy ledger, the history of queries, and the IDs of deleted runs, which must not be replayed."""


def make_future_release(folder: Path, seconds: float) -> Release:
    """Return the current release with a clock that is ahead, since no retention period is short enough to wait for."""
    write_text(folder / "sitecustomize.py", f"import time\ntime.time = lambda now=time.time: now() + {seconds}\n")
    (folder / "hansa").symlink_to(SOURCE)
    return Release(folder)


def _measure_files(home: Path) -> dict[str, int]:
    """Return the size of each file in a home, by its relative path."""
    return {str(file.relative_to(home)): file.stat().st_size for file in home.rglob("*") if file.is_file()}


def measure_used_bytes(home: Path) -> int:
    """Return the size of a stopped machine's home, without the free pages that its database keeps for reuse."""
    (file,) = home.glob("*.db")
    with closing(sqlite3.connect(file)) as database:
        query = "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size"
        (free_bytes,) = database.execute(query).fetchone()
    return sum(_measure_files(home).values()) - free_bytes


def list_leftovers(home: Path) -> list[str]:
    """Return the files and tables of a stopped machine that retention should have emptied."""
    leftovers = []
    for name, size in _measure_files(home).items():
        if size and not any(fnmatch(name, pattern) for pattern in _PERMANENT_FILES):
            leftovers.append(f"{name} ({size} bytes)")

    (file,) = home.glob("*.db")
    with closing(sqlite3.connect(file)) as database:
        tables_of_runs = database.execute(
            "SELECT t.name FROM sqlite_master t, pragma_table_info(t.name) c WHERE t.type = 'table' AND c.name = 'run'"
        )
        for (table,) in tables_of_runs.fetchall():
            (rows,) = database.execute(f"SELECT count(*) FROM {table} WHERE run != ''").fetchone()  # noqa: S608
            if rows and table not in _PERMANENT_TABLES:
                leftovers.append(f"table {table} ({rows} rows)")

    return leftovers
