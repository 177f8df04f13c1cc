"""Read-only inspection of an SQLite database, which a hub or a node may have open, and of what it stores for runs."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, final

from hansa.core.message import decode
from hansa.deployment.identity.certificates import read_undated
from hansa.deployment.store.backends.migrations import MIGRATIONS
from hansa.deployment.store.backends.sqlite import DAMAGE_REMEDY, explain_error, require_sound_pages, require_supported
from hansa.deployment.store.digests import Stored, list_bundles, list_results, list_states
from hansa.deployment.store.rows import decode_value
from hansa.deployment.wire.api import Submit
from hansa.deployment.wire.plan_summary import Answered
from hansa.errors import HansaError, StoreError
from hansa.migrations.home.control_messages import read_description, read_offer, read_start
from hansa.migrations.home.schema import needs_conversion
from hansa.privacy.renyi_filter import Expense


@final
class Inspection:
    """A connection that only reads. The database may be of any release, and is not migrated.

    Args:
        file: the database, or a snapshot of it.
        name: what errors call the database; by default, the file.

    Raises:
        StoreError: the file cannot be opened.
    """

    def __init__(self, file: Path, name: str = "") -> None:
        self.name = name or str(file)

        # A connection in the mode "ro" would leave the write-ahead log's files behind when it closes.
        try:
            self._connection = sqlite3.connect(f"{file.resolve().as_uri()}?mode=rw", uri=True, timeout=60)
        except sqlite3.Error as error:
            raise StoreError(f"{self.name} cannot be opened: {explain_error(file, error)}") from None

        self._file = file
        self.read("PRAGMA query_only = ON")

    def read(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """Return the rows of a query.

        Raises:
            StoreError: the database cannot be read.
        """
        try:
            return self._connection.execute(statement, values).fetchall()
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise StoreError(f"{self.name} cannot be read: {explain_error(self._file, error)}") from None

    def has_column(self, table: str, column: str) -> bool:
        """Return whether the schema has a column; one that has yet to be migrated may lack it, or its table."""
        return bool(self.read("SELECT 1 FROM pragma_table_info(?) WHERE name = ?", table, column))

    def require_sound(self) -> None:
        """Check the structure of all pages, and that the indexes agree with their tables.

        Raises:
            StoreError: the database is damaged, belongs to another application, or is newer than this release.
        """
        try:
            require_sound_pages(self._connection, with_indexes=True)
            if not needs_conversion(self._connection):  # the next start upgrades that
                require_supported(self._connection)
        except (sqlite3.Error, StoreError, UnicodeDecodeError) as error:
            raise StoreError(f"{self.name} cannot be used: {explain_error(self._file, error)}") from None

    def require_readable_ledger(self) -> None:
        """Check that the entries of a node's privacy ledger can be decoded, which the node needs in order to start.

        Raises:
            StoreError: an entry is damaged.
        """
        if needs_conversion(self._connection):  # the next start converts its entries
            return

        for table, column, kind in (("expenses", "expense", Expense), ("questions", "answered", Answered)):
            if self.has_column(table, column):
                for (encoded,) in self.read(f"SELECT {column} FROM {table}"):  # noqa: S608 - our own names
                    decode_value(encoded, kind, self.name)

    def require_readable_records(self, authority_pem: bytes) -> None:
        """Check the records that a start reads: the schema, the members' certificates and the runs' plans.

        Raises:
            StoreError: one is damaged.
        """
        is_new = not self.read("SELECT 1 FROM sqlite_master LIMIT 1")
        if is_new or needs_conversion(self._connection):  # the next start creates or converts them
            return

        self._require_columns()
        decoders: dict[str, Callable[[bytes], object]] = {
            "SELECT certificate FROM members WHERE revoked IS NULL": lambda pem: read_undated(pem, authority_pem),
            "SELECT described FROM runs": read_description,
            "SELECT request FROM runs": lambda frame: decode(frame, Submit),
            "SELECT described FROM node_runs": read_description,
            "SELECT offer FROM node_runs": read_offer,
            "SELECT start FROM node_runs": read_start,
        }
        for query, decode_cell in decoders.items():
            cells = [cell for (cell,) in self.read(query) if cell]
            try:
                for cell in cells:
                    decode_cell(cell)
            except (HansaError, TypeError) as error:  # a flipped bit can also change a cell's type
                raise StoreError(
                    f"{self.name} is damaged (a row cannot be decoded: {error}); {DAMAGE_REMEDY}"
                ) from None

    def _require_columns(self) -> None:
        """Compare the columns with those of a new database of the same version. SQLite stores them as unchecked text."""
        query = (
            "SELECT t.name || '.' || c.name FROM sqlite_master t, pragma_table_info(t.name) c WHERE t.type = 'table'"
        )
        ((version,),) = self.read("PRAGMA user_version")
        with contextlib.closing(sqlite3.connect(":memory:")) as reference:
            reference.executescript(";".join(MIGRATIONS[:version]))
            missing = set(reference.execute(query)) - set(self.read(query))

        if missing:
            (column,) = min(missing)
            raise StoreError(f"{self.name} is damaged (it lacks the column {column}); {DAMAGE_REMEDY}")

    def list_stored(self) -> Iterator[Stored]:
        """Yield every run's results, checkpoints, input models and bundle, holding one run's in memory at a time."""
        rows = self.read("SELECT run FROM runs UNION SELECT run FROM results UNION SELECT run FROM states ORDER BY run")
        for (run,) in rows:
            yield from self.list_stored_of(run)

    def list_stored_of(self, run: str) -> list[Stored]:
        """Return what is stored for one run."""
        has_digests = self.has_column("states", "digest")
        stored = list_results(self.read, run, has_digests=has_digests)
        stored += list_states(self.read, run, has_digests=has_digests)
        if self.has_column("run_bundles", "digest"):
            stored += list_bundles(self.read, run)
        return stored

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
