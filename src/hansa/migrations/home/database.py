"""Conversion of a 0.1.0 database, and of the frames in its rows and its spool, into new files.

A *frame* is an encoded message. A row holds it either inline, or as the name of a file (a *blob*) in the spool folder.
The conversion first copies the old tables into today's schema, and then upgrades each frame.

Messages in transit are not converted, because no run of 0.1.0 continues; see :mod:`.unfinished_runs`.
"""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final, final

import msgspec

from hansa.core.message import Message, decode, encode, open_fields, tag_in
from hansa.core.protocol import Progress
from hansa.deployment.identity.files import write_private
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import ACTIVE, UNDER_WAY, Database, Journal, Mailbox
from hansa.deployment.store.backends.migrations import MIGRATIONS
from hansa.deployment.wire import packets
from hansa.deployment.wire.api import Submit
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.worker_messages import Result
from hansa.errors import MessageError, StoreError
from hansa.migrations.frames import BufferOrder, buffer_order, upgrade_frame
from hansa.migrations.home.description import upgrade_description
from hansa.migrations.home.rows import withdraw_retired_messages
from hansa.migrations.home.schema import RENAMED_TABLES

_NOT_COPIED: Final = ("deliveries", "steps", "blobs", "blob_sources")
"""The tables that are not filled from the old database. :class:`_RowConverter` rebuilds ``blobs``."""
_BODIES: Final = ("states", "runs", "results", "outbox")
"""The tables whose rows have a *body*: a frame that is stored inline or in the spool."""
_COLUMNS: Final[tuple[tuple[str, str, type[Message]], ...]] = (
    ("runs", "request", Submit),
    ("events", "data", Progress),
    ("node_runs", "offer", packets.Offer),
    ("node_runs", "start", packets.Start),
)
"""The other columns that hold frames, and their classes."""


def convert_database(source: Path, target: Path, *, restoring: bool) -> None:
    """Write the content of a 0.1.0 database, in today's format, to a new one. The source is only read.

    Args:
        source: the old database, with its ``spool`` beside it. No process has it open.
        target: the new database, in an empty folder. Spooled frames that change are written to ``spool`` beside it.
        restoring: whether the source comes from a backup, which lacks the spooled frames of unfinished runs.

    Raises:
        StoreError: the database or a frame is damaged, or the disk is full.
        OSError: a file cannot be copied.
    """
    _copy_database(source, target)

    spool = Spool(target.with_name("spool"))
    with contextlib.closing(Database(target)) as database:
        with database.transaction():
            database.write("DELETE FROM outbox WHERE run != ''")  # the messages in transit
            withdraw_retired_messages(database, Mailbox(database, spool))
            if restoring:
                _drop_unfinished(database)
            _RowConverter(database, source.with_name("spool"), spool).convert()

        journal = Journal(database, Mailbox(database, spool))
        for run in journal.runs():
            journal.rewind(run)

    target.with_suffix(".lock").unlink()


def _copy_database(source: Path, target: Path) -> None:
    """Create ``target`` with today's tables and the rows of ``source``, whose frames are still in the old format."""
    # Opening the source would checkpoint its write-ahead log, so SQLite only sees a copy.
    copy = target.with_name("source.db")
    for suffix in ("", "-wal"):
        if Path(f"{source}{suffix}").exists():
            shutil.copyfile(f"{source}{suffix}", f"{copy}{suffix}")

    write_private(target, b"")
    try:
        with contextlib.closing(sqlite3.connect(target, isolation_level=None)) as connection:
            _copy_tables(connection, copy)
    except sqlite3.Error as error:
        raise StoreError(f"{source.name}: {error}") from None

    for file in target.parent.glob(f"{copy.name}*"):
        file.unlink()


def _copy_tables(connection: sqlite3.Connection, source: Path) -> None:
    """Create today's tables of version 1 and fill them from the old ones, whose columns are in the same order."""
    connection.execute("PRAGMA trusted_schema = OFF")
    # The first migration gives a new database its own epoch, which the old database's rows replace.
    connection.executescript(f"BEGIN; {MIGRATIONS[0]}; DELETE FROM epochs; PRAGMA user_version = 1; COMMIT")  # noqa: S608
    connection.execute("ATTACH ? AS old", (str(source),))
    (verdict,) = connection.execute("PRAGMA old.integrity_check(1)").fetchone()
    if verdict != "ok":
        raise sqlite3.DatabaseError(f"integrity check failed: {verdict}")

    query = "SELECT name FROM main.sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite%'"
    connection.execute("BEGIN")

    for (table,) in connection.execute(query).fetchall():
        if table not in _NOT_COPIED:
            _copy_rows(connection, table)

    # Clients page through events by number, so the numbers of deleted events must not be used again.
    connection.execute("DELETE FROM main.sqlite_sequence")
    connection.execute("INSERT INTO main.sqlite_sequence SELECT * FROM old.sqlite_sequence WHERE name = 'events'")
    connection.execute("COMMIT")


def _copy_rows(connection: sqlite3.Connection, table: str) -> None:
    """Fill one of today's tables from its predecessor. Columns that only one of the two has come last, and are skipped."""
    former = RENAMED_TABLES.get(table, table)
    former_columns = _list_columns(connection, "old", former)
    columns = _list_columns(connection, "main", table)
    if not former_columns:
        raise sqlite3.DatabaseError(f"no such table: {former}")

    # All names come from the two schemas.
    count = min(len(former_columns), len(columns))
    targets = ", ".join(columns[:count])
    sources = ", ".join(map(_quote, former_columns[:count]))
    connection.execute(f"INSERT INTO main.{table} ({targets}) SELECT {sources} FROM old.{former} ORDER BY rowid")  # noqa: S608


def _list_columns(connection: sqlite3.Connection, schema: str, table: str) -> list[str]:
    return [name for _, name, *_ in connection.execute(f"PRAGMA {schema}.table_info({table})")]


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _drop_unfinished(database: Database) -> None:
    """Delete the frames that a restore discards anyway, and whose files are therefore not in a backup."""
    unfinished = ("queued", *ACTIVE)
    under_way = ", ".join("?" * len(UNDER_WAY))
    database.write("DELETE FROM states")
    database.write("DELETE FROM outbox")
    # These four columns of a run hold its result.
    database.write(
        "UPDATE runs SET tag = '', size = 0, inline = NULL, blob = '' WHERE status IN (?, ?, ?)", *unfinished
    )
    statement = f"DELETE FROM results WHERE run IN (SELECT run FROM node_runs WHERE state IN ({under_way}))"  # noqa: S608
    database.write(statement, *UNDER_WAY)


@final
class _RowConverter:
    """Converts the frames in the rows of a database in place, and checks that each decodes as today's class."""

    def __init__(self, database: Database, old_spool: Path, new_spool: Spool) -> None:
        self._db = database
        self._old_spool = old_spool
        self._new_spool = new_spool
        self._buffer_orders: dict[str, BufferOrder] = {}  # by run; see `_find_buffer_orders`

    def convert(self) -> None:
        """Convert all rows, and rebuild the reference counts of the spooled frames."""
        self._convert_columns()
        self._convert_descriptions()  # This reads the offers, so they must be converted first.
        self._validate_data_shapes()

        bodies = [(table, rowid, run) for table in _BODIES for rowid, run in self._find_rows(table, "tag != ''")]
        self._find_buffer_orders(bodies)
        for table, rowid, run in bodies:
            with _validating(table, run):
                self._convert_body(table, rowid, run)

        # A blob has one reference for each row whose body it holds.
        references = " UNION ALL ".join(f"SELECT blob, size FROM {table} WHERE blob != ''" for table in _BODIES)  # noqa: S608
        self._db.write(f"INSERT INTO blobs SELECT blob, COUNT(*), MAX(size) FROM ({references}) GROUP BY blob")  # noqa: S608

    def _convert_columns(self) -> None:
        """Convert the frames in the columns that :data:`_COLUMNS` lists."""
        for table, column, kind in _COLUMNS:
            for rowid, run in self._find_rows(table, f"{column} IS NOT NULL"):
                with _validating(table, run):
                    frame = upgrade_frame(self._read_cell(table, column, rowid))
                    decode(frame, kind)
                self._db.write(f"UPDATE {table} SET {column} = ? WHERE rowid = ?", frame, rowid)  # noqa: S608

    def _convert_descriptions(self) -> None:
        """Convert each run's description. That needs its parties, which a hub has in ``seats`` and a node in the offer."""
        parties = defaultdict[str, list[str]](list)
        for run, party in self._db.read("SELECT run, party FROM seats ORDER BY rowid"):
            parties[run].append(party)

        for table in ("runs", "node_runs"):
            for rowid, run in self._find_rows(table, "described IS NOT NULL"):
                with _validating(table, run):
                    if table == "node_runs":
                        offer = decode(self._read_cell(table, "offer", rowid), packets.Offer)
                        parties[run] = list(offer.hosts)
                    frame = encode(upgrade_description(self._read_cell(table, "described", rowid), parties[run]))
                self._db.write(f"UPDATE {table} SET described = ? WHERE rowid = ?", frame, rowid)  # noqa: S608

    def _validate_data_shapes(self) -> None:
        """Check that the stored data shapes decode. They need no conversion."""
        for table in ("seats", "node_runs"):
            for rowid, run in self._find_rows(table, "shape IS NOT NULL"):
                with _validating(table, run):
                    msgspec.json.decode(self._read_cell(table, "shape", rowid), type=DataShape)

    def _find_buffer_orders(self, bodies: list[tuple[str, int, str]]) -> None:
        """Record the order of each run's model buffers, from the first of its bodies that holds a model.

        A client's state has no model, so its conversion takes the order from another frame of its run.
        """
        for table, rowid, run in bodies:
            if run in self._buffer_orders:
                continue

            with _validating(table, run):
                order = buffer_order(self._read_body(table, rowid))
            if order is not None:
                self._buffer_orders[run] = order

    def _convert_body(self, table: str, rowid: int, run: str) -> None:
        """Convert one row's body. If it changes, store it as before: inline, or as a file in the new spool."""
        old_frame = self._read_body(table, rowid)
        open_fields(old_frame)  # the only check of a state whose class belongs to a user's protocol
        frame = upgrade_frame(old_frame, order=self._buffer_orders.get(run))
        if table == "outbox":
            decode(frame, (*packets.TO_NODE, *packets.TO_HUB))
        elif table != "states":
            decode(frame, (Result,))

        if frame == old_frame:
            return

        tag = tag_in(frame)
        inline: bytes | None = frame
        blob = ""
        if self._read_cell(table, "blob", rowid):
            inline = None
            blob = self._new_spool.write([frame], durable=True)

        statement = f"UPDATE {table} SET tag = ?, size = ?, inline = ?, blob = ? WHERE rowid = ?"  # noqa: S608
        self._db.write(statement, tag, len(frame), inline, blob, rowid)

    def _read_body(self, table: str, rowid: int) -> bytes:
        """Return the frame of a row, which is inline or in a file of the old spool."""
        ((size, inline, blob),) = self._db.read(f"SELECT size, inline, blob FROM {table} WHERE rowid = ?", rowid)  # noqa: S608

        frame: bytes = inline
        location = "it"
        if blob:
            name = self._new_spool.path(blob).name  # This rejects a name that leads out of the folder.
            frame = (self._old_spool / name).read_bytes()
            location = f"spool/{name}"

        if len(frame) != size:
            raise ValueError(f"{location} has {len(frame)} bytes instead of {size}")

        return frame

    def _find_rows(self, table: str, condition: str) -> list[tuple[int, str]]:
        """Return the row id and the run of each row that meets an SQL condition."""
        return [(rowid, run) for rowid, run in self._db.read(f"SELECT rowid, run FROM {table} WHERE {condition}")]  # noqa: S608

    def _read_cell(self, table: str, column: str, rowid: int) -> bytes:
        value: bytes = self._db.read(f"SELECT {column} FROM {table} WHERE rowid = ?", rowid)[0][0]  # noqa: S608
        return value


@contextlib.contextmanager
def _validating(table: str, run: str) -> Iterator[None]:
    """Report a damaged or missing frame with its table and its run."""
    try:
        yield
    except (MessageError, msgspec.MsgspecError, FileNotFoundError, LookupError, TypeError, ValueError) as error:
        where = f"table {RENAMED_TABLES.get(table, table)}"
        if run:
            where += f", run {run}"
        raise StoreError(f"a stored message is damaged ({where}): {error}") from None
