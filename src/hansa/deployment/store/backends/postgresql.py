"""The PostgreSQL backend, for hub failover, with a write-through cache in SQLite.

A round trip costs about 0.1 ms and a message needs ten statements, so frequently read tables are cached in an
in-memory SQLite database. Reads use the cache and writes update it immediately. A transaction's writes, the fencing check and
the commit are pipelined to PostgreSQL in one round trip.

The cache cannot go stale: only the lease holder writes (:mod:`hansa.deployment.store.backends.pg_lease`), and it loads
the cache after it takes the lease. Each holder has a higher *fencing token*, and the *fencing check* before each commit
fails if another hub has taken the lease since.

Reading an uncached table sends the writes so far, which opens the transaction on the server. If the event loop's turn then
outlasts the idle-in-transaction timeout, the server rolls it back, and it is replayed on a new connection.

Callers write SQL in SQLite's dialect, which is translated here.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import sqlite3
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, final

import psycopg

from hansa.deployment.store.backends import migrations
from hansa.deployment.store.backends.pg_connection import IDLE_SECONDS, Server
from hansa.deployment.store.backends.pg_lease import CHECK, Lease
from hansa.deployment.store.backends.pg_pipeline import Batch
from hansa.deployment.store.backends.sqlite import SQLite, migrate
from hansa.errors import StoreError, Unavailable

_UNCACHED_TABLES: Final = frozenset({"runs", "seats", "events", "traffic", "bundles", "participations"})
"""Tables that grow with every run, and are therefore read from PostgreSQL without caching."""
_DIALECT_MAP: Final = (
    ("INTEGER PRIMARY KEY AUTOINCREMENT", "BIGINT PRIMARY KEY"),
    ("INTEGER", "BIGINT"),
    ("REAL", "DOUBLE PRECISION"),
    ("BLOB", "BYTEA"),
    ("TEXT", 'TEXT COLLATE "C"'),
    ("x''", "''"),
    ("lower(hex(randomblob(16)))", "replace(gen_random_uuid()::text, '-', '')"),
)
"""(SQLite, PostgreSQL) substitutions for translating migrations."""
_MIGRATION_TIMEOUT: Final = 3600.0
"""Seconds for one statement of a migration, which may rewrite a large table."""
_SERVER_START: Final = "SELECT extract(epoch FROM pg_postmaster_start_time())::text"
_CREATE_TABLE: Final = re.compile(r"CREATE TABLE (\w+) \(\s*(number INTEGER PRIMARY KEY AUTOINCREMENT)?")
"""Captures a table's name, and its generated ID column if it has one."""


@final
@dataclass(frozen=True)
class _Statement:
    """A statement in both dialects.

    Args:
        postgresql: the PostgreSQL form, with ``$n`` placeholders.
        sqlite: the SQLite form for the cache; empty if it touches an uncached table.
        numbered: whether it inserts a row that needs a generated ID as its first value.
    """

    postgresql: str
    sqlite: str
    numbered: bool


@final
class PostgreSQL:
    """The PostgreSQL implementation of :class:`~hansa.deployment.store.backends.engine.Engine`.

    Args:
        lease: a lease held by this process. It is released when the database is closed.
        before: the hub's previous SQLite file. If it exists, it is imported into a database that has no members.

    Raises:
        StoreError: the schema is newer than this release or unusable, or both databases have members.
        Unavailable: the server is unreachable, or another hub has taken over.
    """

    def __init__(self, lease: Lease, before: Path | None = None) -> None:
        self.name = str(lease.server)
        self.on_loss: Callable[[StoreError], None] | None = None
        self._lease = lease
        self._failures = lease.server.failures
        self._cache = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self._translations: dict[str, _Statement] = {}

        # The fencing token forms the high bits, so IDs are unique and increase across lease holders.
        self._row_ids = itertools.count((lease.fence << 32) + 1)
        self._changes: list[tuple[str, Sequence[Any]]] = []  # the statements of the open transaction
        self._sent_count = 0  # how many of them the server has
        self._sent_at = 0.0

        created_tables = [match for script in migrations.MIGRATIONS for match in _CREATE_TABLE.findall(script)]
        self._tables = frozenset(name for name, _ in created_tables)
        self._numbered_tables = frozenset(name for name, id_column in created_tables if id_column)

        with contextlib.ExitStack() as stack:
            stack.callback(lease.close)
            stack.callback(self._cache.close)
            self._connection = stack.enter_context(contextlib.closing(lease.server.connect()))
            self._batch = Batch(self._connection)

            with self._failures():
                self._server_start = self._connection.execute(_SERVER_START).fetchall()  # to detect a restart
                self._migrate()
                if before is not None and before.exists():
                    self._import_sqlite(before)
                self._load_cache()

            stack.pop_all()

        lease.watch(self._report_loss)

    def _report_loss(self, error: StoreError) -> None:
        if self.on_loss is not None:
            self.on_loss(error)

    def read(self, statement: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        """Return the rows of a query."""
        translated = self._translate_once(statement)
        if translated.sqlite:
            return self._cache.execute(translated.sqlite, values).fetchall()

        with self._failures():
            self._send()
            return self._connection.execute(translated.postgresql, values).fetchall()

    def begin(self) -> None:
        """Open a transaction."""
        self._cache.execute("BEGIN")
        self._changes = [("BEGIN", ())]

    def write(self, statement: str, values: Sequence[Any]) -> int:
        """Execute a write; return the ID of an inserted row."""
        translated = self._translate_once(statement)
        number = 0
        if translated.numbered:
            number = next(self._row_ids)
            values = (number, *values)

        if translated.sqlite:
            try:
                self._cache.execute(translated.sqlite, values)
            except sqlite3.Error as error:
                raise StoreError(f"{self.name}: {error}") from None

        self._changes.append((translated.postgresql, values))
        return number

    def commit(self) -> None:
        """Make the transaction durable, if the lease is still held."""
        self._changes += [(CHECK, (self._lease.fence,)), ("COMMIT", ())]
        with self._failures():
            self._send()

        self._changes = []
        self._sent_count = 0
        self._cache.execute("COMMIT")

    def rollback(self) -> None:
        """Discard the transaction."""
        self._changes = []
        self._sent_count = 0
        with contextlib.suppress(psycopg.Error):
            self._connection.execute("ROLLBACK")

        with contextlib.suppress(sqlite3.Error):
            self._cache.execute("ROLLBACK")

    def scrub(self) -> bool:
        """Report that deleted rows need no purge: PostgreSQL's autovacuum removes them."""
        return True

    def close(self) -> None:
        """Close the connection and release the lease."""
        self._connection.close()
        self._cache.close()
        self._lease.close()

    def _send(self) -> None:
        """Flush the buffered writes in one round trip."""
        may_have_timed_out = self._sent_count > 0 and time.monotonic() - self._sent_at > IDLE_SECONDS / 3
        if may_have_timed_out:
            # Probe first: if a batch with COMMIT fails, it is unknown whether it took effect.
            try:
                self._connection.execute("SELECT 1")
            except psycopg.Error:
                if not self._connection.broken:
                    raise
                self._reconnect()

        changes = self._changes[self._sent_count :]
        self._sent_count = len(self._changes)
        self._sent_at = time.monotonic()
        if changes:
            self._batch.run(changes)

    def _reconnect(self) -> None:
        """Replace a connection that was lost in an uncommitted transaction, whose changes must then be sent again.

        The replay has the same effect, since nobody else writes under this fencing token, which the commit checks.
        """
        self._connection.close()
        self._connection = self._lease.server.connect()

        with contextlib.ExitStack() as stack:
            stack.callback(self._connection.close)
            # A promoted replica may lack commits that the cache has.
            if self._connection.execute(_SERVER_START).fetchall() != self._server_start:
                raise Unavailable(f"{self.name}: the server restarted or failed over during a transaction")
            self._connection.execute(CHECK, (self._lease.fence,))  # a replaced hub must not take its locks again
            stack.pop_all()

        self._batch = Batch(self._connection)
        self._sent_count = 0

    def _translate_once(self, statement: str) -> _Statement:
        """Return a statement's translation, which is computed once."""
        translated = self._translations.get(statement)
        if translated is None:
            translated = self._translate(statement)
            self._translations[statement] = translated
        return translated

    def _translate(self, statement: str) -> _Statement:
        """Translate a statement from SQLite's dialect, and determine whether the cache can execute it too."""
        tables = self._tables.intersection(re.findall(r"\w+", statement))

        # This class generates row IDs, so that both databases have the same. The insert gets a first column for it.
        insert = re.match(r"INSERT INTO (\w+) \(", statement)
        numbered = insert is not None and insert[1] in self._numbered_tables
        if numbered:
            statement = statement.replace(" (", " (number, ", 1).replace("VALUES (", "VALUES (?, ", 1)

        # PostgreSQL numbers its placeholders: $1, $2, and so on.
        pg_statement, *after_placeholders = statement.replace("x''", "''").split("?")
        for index, part in enumerate(after_placeholders, 1):
            pg_statement += f"${index}{part}"

        is_cached = tables.isdisjoint(_UNCACHED_TABLES)
        return _Statement(postgresql=pg_statement, sqlite=statement if is_cached else "", numbered=numbered)

    def _migrate(self) -> None:
        """Apply all missing migrations in one transaction."""
        ((version,),) = self._connection.execute("SELECT version FROM hub").fetchall()
        try:
            migrations.require_known(version)
        except StoreError as error:
            raise StoreError(f"{self.name} cannot be used: {error}") from None

        steps = migrations.MIGRATIONS[version:]
        if not steps:
            return

        with self._connection.waiting_up_to(_MIGRATION_TIMEOUT), self._connection.transaction():
            for script in steps:
                self._connection.execute(translate(script))
            self._connection.execute("UPDATE hub SET version = $1", (len(migrations.MIGRATIONS),))
            self._connection.execute(CHECK, (self._lease.fence,))

    def _import_sqlite(self, file: Path) -> None:
        """Import an SQLite file atomically, then rename it with the suffix ``.moved``."""
        source = SQLite(file)
        epoch_query = "SELECT epoch FROM epochs WHERE peer = ''"  # the database's own epoch
        try:
            # With equal epochs, an earlier import has committed, and only the rename is left.
            is_imported = source.read(epoch_query, ()) == self._connection.execute(epoch_query).fetchall()
            if not is_imported:
                if self._connection.execute("SELECT 1 FROM members").fetchone():
                    raise StoreError(f"{file} and {self.name} both have members; remove the outdated one")
                copying = self._list_import_statements(source)
                self._batch.run([("BEGIN", ()), *copying, (CHECK, (self._lease.fence,)), ("COMMIT", ())])
        finally:
            source.close()

        file.rename(file.with_name(f"{file.name}.moved"))

    def _list_import_statements(self, source: SQLite) -> Iterator[tuple[str, Sequence[Any]]]:
        """Yield the statements that replace all rows here by those of another database."""
        for table in sorted(self._tables):
            columns = [str(name) for _, name, *_ in source.read(f"PRAGMA table_info({table})", ())]
            names = ", ".join(columns)
            placeholders = ", ".join(f"${index}" for index, _ in enumerate(columns, 1))
            yield f"DELETE FROM {table}", ()  # noqa: S608 - our own names
            for row in source.read(f"SELECT {names} FROM {table} ORDER BY rowid", ()):  # noqa: S608
                yield f"INSERT INTO {table} ({names}) VALUES ({placeholders})", row  # noqa: S608

    def _load_cache(self) -> None:
        """Load the cached tables from PostgreSQL."""
        migrate(self._cache)
        _copy_tables(self._cache, self._connection, self._tables - _UNCACHED_TABLES)


def translate(script: str) -> str:
    """Return a migration in PostgreSQL's dialect. A table without an ID column gets SQLite's built-in ``rowid``."""
    rowids = "".join(
        f"ALTER TABLE {name} ADD COLUMN rowid BIGINT GENERATED ALWAYS AS IDENTITY;"
        for name, id_column in _CREATE_TABLE.findall(script)
        if not id_column
    )
    for sqlite_term, pg_term in _DIALECT_MAP:
        script = re.sub(rf"(?<!\w){re.escape(sqlite_term)}(?!\w)", pg_term, script)

    return f"{script}; {rowids}"


def snapshot(server: Server, target: Path) -> None:
    """Write a consistent snapshot to an SQLite file, even while a hub is using the database.

    Raises:
        StoreError: its tables are of another version, or it cannot be read.
    """
    with (
        server.failures(),
        contextlib.closing(server.connect(read_only=True)) as connection,
        contextlib.closing(sqlite3.connect(target, isolation_level=None)) as copy,
    ):
        connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        connection.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        ((version,),) = connection.execute("SELECT version FROM hub").fetchall()
        if version != len(migrations.MIGRATIONS):
            raise StoreError(f"{server} was written by another version of Hansa; take the backup with that one")

        migrate(copy)
        tables = {name for script in migrations.MIGRATIONS for name, _ in _CREATE_TABLE.findall(script)}
        _copy_tables(copy, connection, tables)


def _copy_tables(
    copy: sqlite3.Connection, source: psycopg.Connection[tuple[Any, ...]], tables: Collection[str]
) -> None:
    """Copy tables from PostgreSQL into SQLite in insertion order, replacing their rows."""
    copy.execute("BEGIN")
    for table in sorted(tables):
        columns = [str(name) for _, name, *_ in copy.execute(f"PRAGMA table_info({table})")]
        order = "number" if columns[0] == "number" else "rowid"
        names = ", ".join(columns)
        placeholders = ", ".join("?" for _ in columns)

        copy.execute(f"DELETE FROM {table}")  # noqa: S608 - our own names
        rows = source.cursor().stream(f"SELECT {names} FROM {table} ORDER BY {order}")  # noqa: S608
        copy.executemany(f"INSERT INTO {table} VALUES ({placeholders})", rows)  # noqa: S608

    copy.execute("COMMIT")
