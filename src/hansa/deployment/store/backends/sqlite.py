"""The SQLite backend: one file in WAL mode with ``synchronous=FULL``, so commits survive crashes and power failures."""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, final

from hansa.core.file_locks import lock_file
from hansa.core.platforms import open_private
from hansa.deployment.process.disk import DISK_FULL_HINT, is_full, nearly_full, reason
from hansa.deployment.store.backends import migrations
from hansa.errors import StoreError
from hansa.migrations.home.schema import needs_conversion

APPLICATION_ID: Final = int.from_bytes(b"HNSD")
"""The magic number at byte 68 of the file. It is 0 until :func:`migrate` sets it."""
DAMAGE_REMEDY: Final = (
    "restore a backup into a new home (hansa restore), and keep the damaged file; "
    'without a backup, see "Damaged files" in the troubleshooting guide'
)
_BUSY_TIMEOUT_MS: Final = 5000
"""Busy timeout in milliseconds, for writes that contend with a backup in another process."""


@final
class SQLite:
    """The SQLite implementation of :class:`~hansa.deployment.store.backends.engine.Engine`, guarded by a lock file.

    Args:
        path: the database file, created if missing.

    Raises:
        StoreError: the database is locked by another process, corrupt, unwritable, or has a newer schema.
    """

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        self.on_loss: Callable[[StoreError], None] | None = None
        self._lock = _acquire_lock(path)

        try:
            self._connection = _connect(path)
        except (sqlite3.Error, OSError, StoreError, UnicodeDecodeError) as error:
            os.close(self._lock)
            raise StoreError(f"{path} cannot be used: {explain_error(path, error)}") from None

    def read(self, statement: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        """Return the rows of a query."""
        try:
            return self._connection.execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise StoreError(f"{self.name} cannot be read: {explain_error(Path(self.name), error)}") from None

    def begin(self) -> None:
        """Open a transaction."""
        self.write("BEGIN IMMEDIATE", ())

    def write(self, statement: str, values: Sequence[Any]) -> int:
        """Execute a write; return the ID of an inserted row."""
        try:
            return self._connection.execute(statement, values).lastrowid or 0
        except sqlite3.Error as error:
            if _is_full(Path(self.name), error):
                raise StoreError(f"{self.name}: {error}; {DISK_FULL_HINT}: no committed data is lost") from None
            raise StoreError(f"{self.name}: {explain_error(Path(self.name), error)}") from None

    def commit(self) -> None:
        """Make the transaction durable."""
        self.write("COMMIT", ())

    def rollback(self) -> None:
        """Discard the transaction."""
        with contextlib.suppress(sqlite3.Error):
            self._connection.execute("ROLLBACK")

    def scrub(self) -> bool:
        """Erase the remains of deleted rows from disk; return False while another process is copying the database.

        ``secure_delete`` zeroes deleted rows, but old pages stay in the WAL until it is truncated.
        """
        self.read("PRAGMA busy_timeout = 0", ())  # the copy may take minutes, and this process has other work
        ((busy, _, _),) = self.read("PRAGMA wal_checkpoint(TRUNCATE)", ())
        self.read(f"PRAGMA busy_timeout = {_BUSY_TIMEOUT_MS}", ())
        return not busy

    def close(self) -> None:
        """Close the file."""
        self._connection.close()
        os.close(self._lock)


def _open_private(path: Path) -> int:
    """Open a file, creating it readable only by its owner, and return its descriptor."""
    return open_private(path, os.O_RDWR)


def _acquire_lock(path: Path) -> int:
    """Lock a database against other processes, and return the descriptor that holds the lock."""
    try:
        descriptor = _open_private(path.with_suffix(".lock"))
    except OSError as error:
        raise StoreError(f"{path} cannot be opened: {reason(error)}") from None

    try:
        lock_file(descriptor, wait=False)
    except BlockingIOError:
        os.close(descriptor)
        raise StoreError(
            f"{path} is in use by another process; stop that one first, or give this one another --home"
        ) from None
    except OSError as error:
        raise StoreError(f"{path} cannot be opened: {reason(error)}") from None

    return descriptor


def _connect(path: Path) -> sqlite3.Connection:
    """Open a database with durable commits, and migrate it to the newest schema."""
    os.close(_open_private(path))  # SQLite would create the file with wider permissions
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=_BUSY_TIMEOUT_MS / 1000)

    try:
        require_supported(connection)  # first: setting the journal mode writes to the file
        require_sound_pages(connection)
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")
        connection.execute("PRAGMA fullfsync=ON")  # macOS: flush the drive's cache too
        connection.execute("PRAGMA secure_delete=ON")
        migrate(connection)
    except BaseException:
        connection.close()
        raise

    return connection


def require_sound_pages(connection: sqlite3.Connection, *, with_indexes: bool = False) -> None:
    """Check the structure of every page, which takes one pass over the file, and if asked also the indexes.

    Otherwise a machine would start, and then fail each request or connection that happens to need a damaged page.

    Raises:
        StoreError: a page is damaged.
    """
    (verdict,) = connection.execute("PRAGMA integrity_check(1)" if with_indexes else "PRAGMA quick_check(1)").fetchone()
    if verdict != "ok":
        raise StoreError(f"it is damaged ({' '.join(verdict.split())}); {DAMAGE_REMEDY}")


def require_supported(connection: sqlite3.Connection) -> None:
    """Check that :func:`migrate` can bring a database to the newest version.

    Raises:
        StoreError: it belongs to another application, is newer than this program, or must be converted first.
    """
    (application,) = connection.execute("PRAGMA application_id").fetchone()
    if application not in (0, APPLICATION_ID):
        raise StoreError(f"it is not a Hansa database (application_id {application & 0xFFFFFFFF:#010x})")

    migrations.require_known(connection.execute("PRAGMA user_version").fetchone()[0])
    if needs_conversion(connection):
        raise StoreError("its tables have an outdated layout; start its hub or node to upgrade the home")


def migrate(connection: sqlite3.Connection) -> None:
    """Apply all missing migrations in one transaction.

    Raises:
        StoreError: they are newer than this program.
        sqlite3.Error: a step failed; closing the connection rolls all steps back.
    """
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    migrations.require_known(version)
    (application,) = connection.execute("PRAGMA application_id").fetchone()
    steps = migrations.MIGRATIONS[version:]
    if steps or application != APPLICATION_ID:  # A database may lack only the application ID.
        header = f"PRAGMA user_version = {len(migrations.MIGRATIONS)}; PRAGMA application_id = {APPLICATION_ID}"
        connection.executescript(f"BEGIN IMMEDIATE; {';'.join(steps)}; {header}; COMMIT;")


def explain_error(path: Path, error: Exception) -> str:
    """Return the message of an error with a database, and the remedy if its cause is known."""
    if _is_full(path, error):
        return f"the disk is full ({error}); {DISK_FULL_HINT}"

    code = _get_primary_code(error)
    is_undecodable = isinstance(error, UnicodeDecodeError)  # SQLite's message quotes the damaged text of the schema
    if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or is_undecodable:
        return f"it is damaged ({error}); {DAMAGE_REMEDY}"
    if code in (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY) or isinstance(error, PermissionError):
        return f"{error}; check that this user may read and write the file and its folder"
    if code == sqlite3.SQLITE_IOERR:
        return f"{error}; check the disk, and then run: hansa doctor --deep"
    return str(error)


def _get_primary_code(error: Exception) -> int:
    """Return the primary result code within an error's extended one; 0 if SQLite did not raise it."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _is_full(path: Path, error: Exception) -> bool:
    """Return whether an error means a full disk, which SQLite sometimes reports as an I/O error."""
    if isinstance(error, OSError):
        return is_full(error)

    code = _get_primary_code(error)
    if code == sqlite3.SQLITE_FULL:
        return True
    return code in (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN) and nearly_full(path.parent)
