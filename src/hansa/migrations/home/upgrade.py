"""The upgrade of a hub's or a node's home that release 0.1.0 wrote.

Homes of later releases need only the migrations of their database and :mod:`.rows`, each of which is one transaction. A home of 0.1.0 also
has old frames in its spool and an old audit log, so its files are converted together
(:mod:`hansa.deployment.machine.staging`).
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.core.file_locks import lock_file
from hansa.core.folder_digests import hash_file
from hansa.core.platforms import open_private
from hansa.deployment.audit_log import reader
from hansa.deployment.audit_log.writer import AuditLog, require_openable
from hansa.deployment.identity.authority import Authority
from hansa.deployment.identity.credentials import Credentials, mark_home
from hansa.deployment.identity.files import write_private
from hansa.deployment.machine import staging
from hansa.deployment.machine.settings import load_hub, load_node
from hansa.deployment.process.disk import reason, sync
from hansa.errors import AuditError, HansaError, StoreError
from hansa.migrations.audit_log import ARCHIVE
from hansa.migrations.home.schema import is_legacy_database


def upgrade_home(home: Path, now: float, *, restoring: bool = False) -> bool:
    """Bring the home of a hub or a node to today's formats; return whether it was converted from those of 0.1.0.

    Everything is validated and converted before the first file is replaced. If the process dies, the home is either
    unchanged or the next call completes the upgrade. A home that another process has open is left alone.

    Args:
        home: has the identity of a hub or a node.
        now: POSIX seconds.
        restoring: whether it was just unpacked from a backup. Its active runs are then left to the restore, and its
            settings, which may not suit this machine yet, are not checked.

    Raises:
        HansaError: a file is damaged, or the disk is full.
    """
    credentials = Credentials.load(home, now, even_expired=True)
    database = home / f"{credentials.identity.kind}.db"
    with _locked(database) as acquired:
        if not acquired:
            return False

        staging.recover(home)
        legacy = is_legacy_database(database) or reader.has_format_1(home / reader.LOG_FILE)
        if legacy:
            with staging.staging_folder(home) as folder:
                try:
                    names = _convert(credentials, database, folder, now, restoring)
                except HansaError as error:
                    raise type(error)(f"the upgrade of {home} from 0.1.0 failed and changed nothing: {error}") from None
                if database.name in names:
                    _checkpoint_wal(database)
                staging.commit(home, names)

        mark_home(home)

    return legacy


def recover_upgrade(home: Path, kind: str) -> None:
    """Complete or discard an interrupted upgrade of the home of a ``kind``, "hub" or "node", without starting one.

    Raises:
        StoreError: the disk failed.
    """
    if staging.is_interrupted(home):
        with _locked(home / f"{kind}.db") as acquired:
            if acquired:
                staging.recover(home)


def needs_upgrade(home: Path) -> bool:
    """Return whether the next start of a hub or a node converts this home; it may be running meanwhile."""
    return staging.is_interrupted(home) or reader.has_format_1(home / reader.LOG_FILE)


def _convert(credentials: Credentials, database: Path, folder: Path, now: float, restoring: bool) -> list[str]:
    """Validate a home and write its converted files to ``folder``; return their names, the commit point first."""
    from hansa.migrations.home.database import convert_database

    _validate_home(credentials, check_settings=not restoring)

    log_files: list[str] = []
    log = credentials.home / reader.LOG_FILE
    if reader.has_format_1(log):
        log_files = _continue_legacy_log(log, folder, credentials.sealing.sign, now)
    elif log.exists():  # 0.2.0 began it after the old one was moved away
        require_openable(log, credentials.sealing.sign.public_key())

    if not is_legacy_database(database):
        # Without a database to convert, the new log is the commit point.
        return list(reversed(log_files))

    convert_database(database, folder / database.name, restoring=restoring)
    spool_files = [f"spool/{file.name}" for file in sorted((folder / "spool").iterdir())]
    return [database.name, *spool_files, *log_files]


def _validate_home(credentials: Credentials, *, check_settings: bool) -> None:
    """Load the files that a start needs and that are not converted, so that a damaged one stops the upgrade."""
    home = credentials.home
    kind = credentials.identity.kind

    credentials.pins()
    if kind == "hub":
        Authority.open(home / "authority")

    settings = home / f"{kind}.toml"
    if settings.exists() and check_settings:
        load_settings = load_hub if kind == "hub" else load_node
        load_settings(settings)


def _continue_legacy_log(path: Path, folder: Path, key: Ed25519PrivateKey, now: float) -> list[str]:
    """Verify a log of format 1, and write a copy of it and a new log that continues it into ``folder``.

    Returns the names of the files, in an order in which a reader finds a valid log after each has been installed.

    Raises:
        AuditError: the log was altered.
        StoreError, OSError: a file cannot be read or written.
    """
    reader.require_unsigned(path)
    head, _ = reader.verify_format_1(path, signer=key.public_key(), end=reader.complete_lines_size(path))
    digest = hash_file(path)
    archive = path.with_name(ARCHIVE)
    if archive.exists() and hash_file(archive) != digest:
        raise AuditError(f"{archive} holds another log than {path.name}, and is not overwritten; move it away")

    # The empty file fixes the permissions, which the copy keeps.
    write_private(folder / ARCHIVE, b"")
    shutil.copyfile(path, folder / ARCHIVE)

    opening = {"continues": ARCHIVE, "continues_head": str(head), "continues_sha256": digest}
    AuditLog(folder / path.name, lambda: now, key=key, opening=opening).close()
    return [ARCHIVE, reader.HEAD_FILE, path.name]


def _checkpoint_wal(database: Path) -> None:
    """Merge and remove the write-ahead log that a killed process left, or SQLite would apply it to the new file."""
    wal = Path(f"{database}-wal")
    if not wal.exists():
        return

    try:
        with contextlib.closing(sqlite3.connect(database)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.Error as error:
        raise StoreError(f"{database} cannot be upgraded: {error}") from None

    # SQLite removes the file when the last connection closes.
    if wal.exists():
        raise StoreError(f"{database} cannot be upgraded while another program has it open; close that first")
    sync(database.parent)


@contextlib.contextmanager
def _locked(database: Path) -> Iterator[bool]:
    """Try to take the lock that every release holds on an open database; yield whether it was free."""
    try:
        with contextlib.ExitStack() as stack:
            descriptor = open_private(database.with_suffix(".lock"), os.O_RDWR)
            stack.callback(os.close, descriptor)
            try:
                lock_file(descriptor, wait=False)
                acquired = True
            except BlockingIOError:
                acquired = False
            yield acquired
    except OSError as error:
        raise StoreError(f"{database.parent} cannot be opened or upgraded: {reason(error)}") from None
