"""Helpers that open and crash the store tests' databases, in SQLite or PostgreSQL."""

from __future__ import annotations

import os
import sqlite3
import tempfile
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from hansa.deployment.store import Database
from hansa.deployment.store.backends.sqlite import SQLite

if TYPE_CHECKING:
    from bench.deployment.postgresql import Cluster


class Pool:
    """A few PostgreSQL databases reused round-robin: tests use hundreds of folders, but at most two at a time."""

    def __init__(self, cluster: Cluster) -> None:
        self.urls = [cluster.fresh() for _ in range(3)]
        self.used: dict[Path, str] = {}

    def url(self, folder: Path) -> tuple[str, bool]:
        new = folder not in self.used
        if new:
            self.used[folder] = self.urls[len(self.used) % len(self.urls)]
        return self.used[folder], new


POOL: list[Pool] = []
"""Holds one pool while the tests run against PostgreSQL, and is empty otherwise."""


@cache
def _make_empty_file() -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "empty.db"
        Database(path).close()
        return path.read_bytes()


def open_sqlite(path: Path) -> Database:
    """Open a database. A new one is copied from an empty one, because the migrations take longer than most tests."""
    if not path.exists():
        path.touch(0o600)
        path.write_bytes(_make_empty_file())
    return Database(path)


def open_database(folder: Path) -> Database:
    if not POOL:
        return open_sqlite(folder / "a.db")
    from tests.deployment import postgresql

    url, new = POOL[0].url(folder)
    if new:
        postgresql.reset_database(url)
    return postgresql.open_database(url)


def crash(database: Database) -> None:
    """Drop all connections without committing, as a crash would."""
    engine = database.engine
    if isinstance(engine, SQLite):
        engine._connection.close()
        os.close(engine._lock)
        return
    from tests.deployment import postgresql

    postgresql.crash(engine)


def read_committed(database: Database, query: str) -> list[tuple[object, ...]]:
    """Return the rows that another connection sees."""
    if isinstance(database.engine, SQLite):
        connection = sqlite3.connect(database.engine.name)
        try:
            return connection.execute(query).fetchall()
        finally:
            connection.close()
    from tests.deployment import postgresql

    return postgresql.read_committed(database.engine, query)
