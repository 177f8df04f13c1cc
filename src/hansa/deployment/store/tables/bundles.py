"""Code bundles, stored once per digest: a hub's runs' bundles, and a node's approvals and last accepted bundles.

They are rows rather than spool files, so that every backup, standby hub and restored home has them.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Collection
from hashlib import sha256
from typing import Any, NamedTuple, final

import msgspec

from hansa.core.initial_model import SCHEME
from hansa.core.plurals import format_count
from hansa.deployment.store.database import Database
from hansa.deployment.store.rows import decode_value
from hansa.deployment.wire.data_version import DataVersion


class Baseline(NamedTuple):
    """An accepted bundle, with the submitter and dataset of its run, and the POSIX time of its acceptance."""

    content: bytes
    submitter: str
    data: str
    time: float


@final
class StandingApproval(msgspec.Struct, frozen=True):
    """An owner's approval of a bundle for several runs; see :mod:`hansa.deployment.guard.standing.approvals`.

    Args:
        run: the run with which it was given, which also identifies it.
        bundle, submitter, data: the bundle's digest, and who may run it on which dataset.
        by, time: who gave it, and when, in POSIX seconds.
        runs, days: its limits; None for no such limit.
        free: the settings that may vary.
        used: the runs that it has covered.
        terms: what its runs must have in common.
        version: the version of the data that the owner saw; None if the run reads no data on this node.
        unstarted: those of ``used`` that have yet to start. If one ends first, it no longer counts.
    """

    run: str
    bundle: str
    submitter: str
    data: str
    by: str
    time: float
    runs: int | None
    days: float | None
    free: tuple[str, ...]
    used: tuple[str, ...]
    terms: dict[str, str]
    version: DataVersion | None
    unstarted: tuple[str, ...] = ()

    @property
    def expiry(self) -> float:
        """The POSIX time at which it ends."""
        return math.inf if self.days is None else self.time + self.days * 86_400

    def describe_limit(self) -> str:
        """Return its limits in words, such as "3 runs until 2026-03-01 12:00 UTC"."""
        runs = "any number of runs" if self.runs is None else format_count(self.runs, "run")
        if self.days is None:
            return runs
        return f"{runs} until {time.strftime('%Y-%m-%d %H:%M', time.gmtime(self.expiry))} UTC"


@final
class BundleTable:
    """One machine's bundles. A bundle is deleted with the last run or baseline that refers to it."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def add(self, run: str, content: bytes) -> None:
        """Store the bundle of a hub's run."""
        self._db.write("INSERT INTO run_bundles VALUES (?, ?)", run, self._store(content))

    def read(self, run: str) -> bytes:
        """Return the bundle of a hub's run; empty if it has none."""
        rows = self._db.read("SELECT digest FROM run_bundles WHERE run = ?", run)
        return self._load(rows[0][0]) if rows else b""

    def forget(self, run: str) -> None:
        """Release the bundle of a hub's run."""
        self._db.write("DELETE FROM run_bundles WHERE run = ?", run)
        self._collect()

    def approve(self, submitter: str, data: str, digest: str, references: Collection[str]) -> None:
        """Record the owner's approval of a bundle, and add a plan's references to those approved with it."""
        earlier_references = self.read_approval(submitter, data, digest) or set()
        approved = json.dumps(sorted(earlier_references.union(references)))
        self._db.write(
            "INSERT INTO approved_bundles VALUES (?, ?, ?, ?)"
            " ON CONFLICT (submitter, data, digest) DO UPDATE SET names = excluded.names",
            submitter,
            data,
            digest,
            approved,
        )

    def read_approval(self, submitter: str, data: str, digest: str) -> set[str] | None:
        """Return the references that were approved with a bundle; None if it was never approved."""
        statement = "SELECT names FROM approved_bundles WHERE submitter = ? AND data = ? AND digest = ?"
        rows = self._db.read(statement, submitter, data, digest)
        return set(json.loads(rows[0][0])) if rows else None

    def put_standing(self, approval: StandingApproval) -> None:
        """Store a standing approval, in place of its earlier state."""
        self._db.write(
            "INSERT INTO standing_approvals VALUES (?, ?) ON CONFLICT (run) DO UPDATE SET approval = excluded.approval",
            approval.run,
            msgspec.msgpack.encode(approval),
        )

    def list_standing(self) -> list[StandingApproval]:
        """Return the standing approvals, the oldest first. They outlive their runs."""
        rows = self._db.read("SELECT approval FROM standing_approvals")
        approvals = (decode_value(encoded, StandingApproval, self._db.engine.name) for (encoded,) in rows)
        return sorted(approvals, key=lambda approval: approval.time)

    def delete_standing(self, run: str) -> None:
        """Delete the standing approval that was given with a run."""
        self._db.write("DELETE FROM standing_approvals WHERE run = ?", run)

    def keep_baseline(self, submitter: str, data: str, content: bytes, now: float) -> None:
        """Replace the last accepted bundle of a submitter and dataset. It outlives its run."""
        self._db.write(
            "INSERT INTO bundle_baselines VALUES (?, ?, ?, ?)"
            " ON CONFLICT (submitter, data) DO UPDATE SET digest = excluded.digest, time = excluded.time",
            submitter,
            data,
            self._store(content),
            now,
        )
        self._collect()

    def find_baseline(self, submitter: str, data: str) -> Baseline:
        """Return the closest accepted bundle; its fields are empty if there is none.

        That is the last one of this submitter and dataset, else of the submitter, else of the dataset, else of any.
        """
        rows = self._db.read("SELECT digest, submitter, data, time FROM bundle_baselines")
        if not rows:
            return Baseline(content=b"", submitter="", data="", time=0.0)

        def closeness(row: tuple[Any, ...]) -> tuple[bool, bool, float]:
            _, row_submitter, row_data, time = row
            return row_submitter == submitter, row_data == data, time

        digest, closest_submitter, closest_data, time = max(rows, key=closeness)
        return Baseline(self._load(digest), str(closest_submitter), str(closest_data), float(time))

    def _load(self, digest: str) -> bytes:
        ((content,),) = self._db.read("SELECT content FROM bundles WHERE digest = ?", digest)
        return bytes(content)

    def _store(self, content: bytes) -> str:
        digest = SCHEME + sha256(content).hexdigest()
        self._db.write("INSERT INTO bundles VALUES (?, ?) ON CONFLICT (digest) DO NOTHING", digest, content)
        return digest

    def _collect(self) -> None:
        """Delete the bundles to which no run or baseline refers."""
        self._db.write(
            "DELETE FROM bundles WHERE digest NOT IN (SELECT digest FROM run_bundles UNION SELECT digest FROM bundle_baselines)"
        )
