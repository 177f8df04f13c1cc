"""Recording of a backup in the audit log of the machine that is backed up."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

from hansa.deployment.audit_log.reader import LOG_FILE, has_format_1
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.client import ask, credentials_at
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.node import owner_socket
from hansa.deployment.wire import api
from hansa.errors import StoreError, Unreachable
from hansa.migrations.home.upgrade import recover_upgrade

_LAST_BACKUP = "last-backup"
"""An empty file in a home, whose modification time is that of its last backup."""


def record_backup(home: Path) -> None:
    """Record a backup of ``home`` in its audit log, whether or not its hub or node is running.

    Raises:
        HansaError: the daemon is running but unreachable, or the log cannot be written.
    """
    path = home / LOG_FILE
    credentials = Credentials.load(home, time.time(), even_expired=True)
    recover_upgrade(home, credentials.identity.kind)
    if not path.exists():
        return  # a user's home, or a machine that never ran
    if has_format_1(path):
        return  # a backup must not upgrade the home

    try:
        with AuditLog(path, time.time, key=credentials.sealing.sign) as audit:
            audit.append("backed-up", by="the owner of the home")
    except StoreError as log_error:  # presumably the daemon is running and holds the log, so ask it to append
        try:
            if credentials.identity.kind == "hub":
                ask(credentials_at(home), api.RecordBackup(), api.Done)
            else:
                owner_socket.ask(home, api.RecordBackup(), api.Done)
        except Unreachable:
            raise log_error from None


def mark_backup(home: Path) -> None:
    """Note that a backup of ``home`` has succeeded. A home that cannot be written is still backed up."""
    with contextlib.suppress(OSError):
        log = home / LOG_FILE
        if log.exists() and has_format_1(log):
            return  # a backup must not upgrade the home

        (home / _LAST_BACKUP).touch(mode=0o600)


def read_last_backup(home: Path) -> float | None:
    """Return the POSIX time of the last successful backup, or None if none is recorded."""
    try:
        return (home / _LAST_BACKUP).stat().st_mtime
    except OSError:
        return None
