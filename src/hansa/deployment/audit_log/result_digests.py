"""The record of each result's digest in the audit log.

The log is signed and kept apart from the database, so it also shows that a result was replaced together with the digest
in its row.
"""

from __future__ import annotations

import mmap
import re
from pathlib import Path

from hansa.deployment.audit_log.reader import store_error
from hansa.deployment.audit_log.writer import AuditLog


def record_result(audit: AuditLog, run: str, party: str, digest: str, size: int) -> None:
    """Record that a party's result is stored, with its SHA-256 in hex and its size in bytes."""
    audit.append("result", run=run, sha256=digest, party=party, bytes=size)


def read_result_digests(log: Path, run: str) -> set[str]:
    """Return the digests that a log records for the results of a run.

    A log of several months is too long to parse at every fetch, so it is searched for the records' text. A string in
    another record cannot imitate that text, because its quotes are escaped.

    Raises:
        StoreError: the log cannot be read.
    """
    start = f'"kind":"result","fields":{{"run":"{run}","sha256":"'.encode()
    pattern = re.escape(start) + b"([0-9a-f]{64})"
    try:
        if not log.exists() or not log.stat().st_size:
            return set()
        with log.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as text:
            return {digest.decode() for digest in re.findall(pattern, text)}
    except OSError as error:
        raise store_error(log, error) from error
