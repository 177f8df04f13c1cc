"""The database schema of release 0.1.0.

Release 0.2.0 renamed tables by editing migration 1, so ``user_version`` does not tell the two schemas apart; the table
``power`` does. When 0.2.0 opened a database of 0.1.0, it applied migrations 2 to 8 to the old tables and then failed.
The old tables therefore occur at every version from 1 to 8.
"""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path
from typing import Final

STEP_1: Final = """
    CREATE TABLE power (boot TEXT NOT NULL);
    CREATE TABLE epochs (peer TEXT NOT NULL, epoch TEXT NOT NULL, number INTEGER NOT NULL, PRIMARY KEY (peer, epoch));
    INSERT INTO epochs VALUES ('', lower(hex(randomblob(16))), 1);
    CREATE TABLE copies (taken REAL NOT NULL, restored REAL NOT NULL);
    CREATE TABLE blobs (name TEXT PRIMARY KEY, refs INTEGER NOT NULL, size INTEGER NOT NULL);
    CREATE TABLE brought (name TEXT PRIMARY KEY, peer TEXT NOT NULL);
    CREATE TABLE lanes (
        peer TEXT NOT NULL, run TEXT NOT NULL, sent INTEGER NOT NULL DEFAULT 0, received INTEGER NOT NULL DEFAULT 0,
        PRIMARY KEY (peer, run));
    CREATE TABLE floors (peer TEXT PRIMARY KEY, sent INTEGER NOT NULL);
    CREATE TABLE outbox (
        peer TEXT NOT NULL, run TEXT NOT NULL, seq INTEGER NOT NULL, sender TEXT NOT NULL, receiver TEXT NOT NULL,
        sealed INTEGER NOT NULL, tag TEXT NOT NULL, size INTEGER NOT NULL, inline BLOB, blob TEXT NOT NULL,
        PRIMARY KEY (peer, run, seq));
    CREATE TABLE sequences (
        run TEXT NOT NULL, sender TEXT NOT NULL, receiver TEXT NOT NULL, last INTEGER NOT NULL,
        PRIMARY KEY (run, sender, receiver));
    CREATE TABLE programs (
        run TEXT NOT NULL, party TEXT NOT NULL, role TEXT NOT NULL, live INTEGER NOT NULL DEFAULT 0,
        ended INTEGER NOT NULL DEFAULT 0, sent INTEGER NOT NULL DEFAULT 0, since REAL NOT NULL DEFAULT 0,
        time REAL NOT NULL DEFAULT 0, PRIMARY KEY (run, party));
    CREATE TABLE states (
        run TEXT NOT NULL, party TEXT NOT NULL, tag TEXT NOT NULL, size INTEGER NOT NULL, inline BLOB,
        blob TEXT NOT NULL, PRIMARY KEY (run, party));
    CREATE TABLE letters (
        number INTEGER PRIMARY KEY AUTOINCREMENT, run TEXT NOT NULL, party TEXT NOT NULL, sender TEXT NOT NULL,
        tag TEXT NOT NULL, size INTEGER NOT NULL, inline BLOB, blob TEXT NOT NULL, taken INTEGER NOT NULL DEFAULT 0);
    CREATE INDEX letters_of ON letters (run, party);
    CREATE TABLE steps (
        number INTEGER PRIMARY KEY AUTOINCREMENT, run TEXT NOT NULL, party TEXT NOT NULL, kind TEXT NOT NULL,
        time REAL NOT NULL, letter INTEGER NOT NULL);
    CREATE INDEX steps_of ON steps (run, party);
    CREATE TABLE runs (
        run TEXT PRIMARY KEY, name TEXT NOT NULL, owner_kind TEXT NOT NULL, owner TEXT NOT NULL, described BLOB NOT NULL, request BLOB NOT NULL,
        status TEXT NOT NULL, cause TEXT NOT NULL DEFAULT '', party TEXT NOT NULL DEFAULT '',
        remedy TEXT NOT NULL DEFAULT '', round INTEGER, created REAL NOT NULL, started REAL, ended REAL,
        attempt INTEGER NOT NULL DEFAULT 1, anew INTEGER NOT NULL DEFAULT 0, tag TEXT NOT NULL DEFAULT '', size INTEGER NOT NULL DEFAULT 0,
        inline BLOB, blob TEXT NOT NULL DEFAULT '');
    CREATE INDEX runs_ended ON runs (ended);
    CREATE TABLE forgotten (run TEXT PRIMARY KEY, told BLOB NOT NULL);
    CREATE INDEX runs_listed ON runs (created, run, owner_kind, owner);
    CREATE TABLE hosts (
        run TEXT NOT NULL, host TEXT NOT NULL, party TEXT NOT NULL, answer TEXT NOT NULL DEFAULT '',
        reason TEXT NOT NULL DEFAULT '', address TEXT NOT NULL DEFAULT '', shape BLOB,
        finished INTEGER NOT NULL DEFAULT 0, PRIMARY KEY (run, party));
    CREATE TABLE events (
        number INTEGER PRIMARY KEY AUTOINCREMENT, time REAL NOT NULL, run TEXT NOT NULL, kind TEXT NOT NULL,
        party TEXT NOT NULL, round INTEGER, text TEXT NOT NULL, data BLOB);
    CREATE INDEX events_of ON events (run, number);
    CREATE TABLE results (
        run TEXT NOT NULL, party TEXT NOT NULL, tag TEXT NOT NULL, size INTEGER NOT NULL, inline BLOB,
        blob TEXT NOT NULL, PRIMARY KEY (run, party));
    CREATE TABLE works (
        run TEXT PRIMARY KEY, state TEXT NOT NULL, reason TEXT NOT NULL DEFAULT '', offer BLOB NOT NULL,
        described BLOB, shape BLOB, start BLOB, began REAL, ended REAL, since REAL NOT NULL);
    CREATE TABLE lapsed (run TEXT PRIMARY KEY);
    CREATE TABLE recalls (run TEXT NOT NULL, name TEXT NOT NULL, PRIMARY KEY (run, name));
    CREATE TABLE members (
        name TEXT PRIMARY KEY, kind TEXT NOT NULL, serial TEXT NOT NULL, certificate BLOB NOT NULL, since REAL NOT NULL,
        seen REAL, revoked REAL);
    CREATE TABLE invitations (
        serial TEXT PRIMARY KEY, name TEXT NOT NULL, kind TEXT NOT NULL, expires REAL NOT NULL,
        used TEXT NOT NULL DEFAULT '', certificate BLOB, revoked REAL);
    CREATE TABLE serials (serial TEXT PRIMARY KEY, name TEXT NOT NULL, revoked REAL);
    CREATE TABLE founders (name TEXT PRIMARY KEY, sealing TEXT NOT NULL);
    """
"""Migration 1 as 0.1.0 released it. The text is frozen: a backup's schema is compared with it."""

RENAMED_TABLES: Final = {
    "boots": "power",
    "restorations": "copies",
    "blob_sources": "brought",
    "lane_floors": "floors",
    "deliveries": "letters",
    "removals": "forgotten",
    "seats": "hosts",
    "node_runs": "works",
    "forgotten": "lapsed",
    "certificates": "serials",
}
"""The name in 0.1.0 of each table that has another one today."""


def needs_conversion(connection: sqlite3.Connection) -> bool:
    """Return whether an open database has the tables of 0.1.0."""
    return "power" in _table_names(connection)


def is_legacy_database(file: Path) -> bool:
    """Return whether a database file that no process has open has the tables of 0.1.0, without modifying it.

    A file that SQLite cannot read is not one; opening it reports the damage.
    """
    # An immutable connection creates no -wal or -shm file, but does not see tables that are only in the write-ahead log.
    for mode in ("mode=ro&immutable=1", "mode=ro"):
        uri = f"{file.absolute().as_uri()}?{mode}"
        with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(uri, uri=True)) as connection:
            names = _table_names(connection)
            if names:
                return "power" in names
    return False


def _table_names(connection: sqlite3.Connection) -> set[str]:
    return {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
