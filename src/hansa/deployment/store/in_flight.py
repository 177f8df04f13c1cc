"""Digests of the messages and journal steps that are in flight when a machine shuts down.

In-flight frames are not hashed as they pass, since that would slow down every round, and they normally live for seconds.
A stopped machine may keep them for weeks, however. So a graceful shutdown stores one digest per run over all of them,
and the next start rolls back to its checkpoints every run whose digest no longer matches.
"""

from __future__ import annotations

import hashlib
from typing import Final

from hansa.deployment.process.spool import Spool
from hansa.deployment.store.database import Database
from hansa.deployment.store.digests import Read
from hansa.errors import StoreError

_QUERIES: Final = (
    "SELECT inline, blob FROM deliveries WHERE run = ? ORDER BY number",
    "SELECT inline, blob FROM steps WHERE run = ? ORDER BY number",
    "SELECT inline, blob FROM outbox WHERE run = ? ORDER BY peer, seq",
)


def record_in_flight(database: Database, spool: Spool) -> None:
    """Store the digest of each run that has a program on this machine, or messages on their way through it."""
    database.write("DELETE FROM in_flight")
    rows = database.read("SELECT run FROM deliveries UNION SELECT run FROM steps UNION SELECT run FROM outbox")
    for (run,) in rows:
        if run:  # control messages belong to no run
            database.write("INSERT INTO in_flight VALUES (?, ?)", run, _compute_digest(database.read, spool, run))


def find_damaged_in_flight(read: Read, spool: Spool) -> list[str]:
    """Return the runs whose in-flight frames have changed since the last shutdown."""
    recorded = read("SELECT run, digest FROM in_flight ORDER BY run")
    return [run for run, digest in recorded if _compute_digest(read, spool, run) != digest]


def _compute_digest(read: Read, spool: Spool, run: str) -> str:
    digest = hashlib.sha256()
    hashed_files = set()  # the messages of a broadcast share one file
    for query in _QUERIES:
        for inline, blob in read(query, run):
            digest.update(inline or blob.encode())

            # The files of a shared spool have checksums of their own, and the next hub may have to download them first.
            if not blob or blob in hashed_files or spool.shared:
                continue

            hashed_files.add(blob)
            try:
                for chunk in spool.scan(blob):
                    digest.update(chunk)
            except StoreError:
                digest.update(b"missing")

    return digest.hexdigest()
