"""Helpers that open, reset and crash PostgreSQL databases."""

from __future__ import annotations

import re
import time
from pathlib import Path
from typing import Any

import psycopg

from hansa.deployment.store import Database
from hansa.deployment.store.backends import migrations
from hansa.deployment.store.backends.engine import Engine
from hansa.deployment.store.backends.pg_connection import Server
from hansa.deployment.store.backends.pg_lease import Lease
from hansa.deployment.store.backends.postgresql import PostgreSQL

TABLES = [name for script in migrations.MIGRATIONS for name in re.findall(r"CREATE TABLE (\w+)", script)]

CACHED_TABLES = set(TABLES) - {"runs", "seats", "events", "traffic", "bundles", "participations"}


def open_database(url: str, before: Path | None = None) -> Database:
    """Acquire the lease and open the database."""
    lease = Lease(Server(url), "league")
    until = time.monotonic() + 5
    while not lease.take():  # the server may not have noticed the end of the last process yet
        assert time.monotonic() < until
        time.sleep(0.001)
    return Database(PostgreSQL(lease, before))


def reset_database(url: str) -> None:
    """Reset the database, terminating any connections that a failed test left open."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        if connection.execute("SELECT to_regclass('epochs') IS NULL").fetchone() == (True,):
            open_database(url).close()
            return
        epoch = "INSERT INTO epochs VALUES ('', replace(gen_random_uuid()::text, '-', ''), 1)"
        connection.execute(f"{'; '.join(f'DELETE FROM {name}' for name in TABLES)}; {epoch}")


def crash(engine: Engine) -> None:
    """Drop the connections as a crash would, after checking that the cache matches the committed tables."""
    assert isinstance(engine, PostgreSQL)
    engine.rollback()
    assert_cache_matches(engine)
    engine._lease._over.set()
    engine._connection.close()
    engine._cache.close()
    engine._lease._connection.close()


def read_committed(engine: Engine, query: str) -> list[tuple[Any, ...]]:
    """Return the rows that another connection sees."""
    assert isinstance(engine, PostgreSQL)
    with engine._lease.server.connect() as other:
        return other.execute(query).fetchall()


def assert_cache_matches(engine: Engine) -> None:
    """Assert that the SQLite cache has the same rows as PostgreSQL, in the same order."""
    assert isinstance(engine, PostgreSQL)
    with engine._lease.server.connect() as other:
        for name in CACHED_TABLES:
            cursor = engine._cache.execute(f"SELECT * FROM {name} ORDER BY rowid")
            columns = ", ".join(column for column, *_ in cursor.description)
            order = "number" if name in ("deliveries", "steps") else "rowid"
            assert cursor.fetchall() == other.execute(f"SELECT {columns} FROM {name} ORDER BY {order}").fetchall(), name
