"""The version of this machine's data to which each run is bound and, at a hub, the nodes' reports and the run's schema."""

from __future__ import annotations

from typing import final

import msgspec

from hansa.core.table.run_schema import RunSchema
from hansa.deployment.store.database import Database
from hansa.deployment.wire.data_version import DataVersion


@final
class UsedVersion(msgspec.Struct, frozen=True):
    """The last attempt in which a run's data owner computed, and the fingerprint of its data then; empty if unknown."""

    attempt: int
    fingerprint: str


@final
class BoundVersion(msgspec.Struct, frozen=True):
    """The version of this machine's data in a run.

    Args:
        attempt: the attempt that is bound to it. A later one reviews the data again.
        version: the version.
        previous: the version that the run had before, as text; empty if its data has never changed.
        used: see :meth:`DataVersionTable.get_used`. A review binds a version that no program may ever use.
    """

    attempt: int
    version: DataVersion
    previous: str = ""
    used: UsedVersion | None = None


@final
class ReportedData(msgspec.Struct, frozen=True):
    """The fields of a node's acceptance that describe its data; see :class:`~hansa.deployment.wire.packets.Answer`."""

    version: str = ""
    schema: RunSchema | None = None
    holds_result: bool = False
    traces: bool = False


@final
class DataVersionTable:
    """The data versions of a machine's runs."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def get(self, run: str) -> BoundVersion | None:
        """Return the latest version of this machine's data in a run; None if the run has read none."""
        rows = self._db.read("SELECT bound FROM data_versions WHERE run = ?", run)
        return msgspec.json.decode(rows[0][0], type=BoundVersion) if rows else None

    def bind(self, run: str, attempt: int, version: DataVersion) -> None:
        """Bind an attempt to a version, and remember the earlier one if it differs."""
        earlier = self.get(run)
        if earlier is None:
            previous = ""
        elif earlier.version.fingerprint == version.fingerprint:
            previous = earlier.previous
        else:
            previous = str(earlier.version)

        self._put(run, BoundVersion(attempt, version, previous, used=self.get_used(run)))

    def get_used(self, run: str) -> UsedVersion | None:
        """Return the version from which a run's state and journal stem; None if its data owner has not computed yet."""
        bound = self.get(run)
        return None if bound is None else bound.used

    def record_use(self, run: str, attempt: int, version: DataVersion) -> None:
        """Record that the data owner of a run that is bound computes on this version."""
        bound = self.get(run)
        used = UsedVersion(attempt, version.fingerprint)
        if bound is not None and bound.used != used:
            self._put(run, msgspec.structs.replace(bound, used=used))

    def _put(self, run: str, bound: BoundVersion) -> None:
        self._db.write(
            "INSERT INTO data_versions VALUES (?, ?) ON CONFLICT (run) DO UPDATE SET bound = excluded.bound",
            run,
            msgspec.json.encode(bound),
        )

    def keep_report(self, run: str, node: str, report: ReportedData) -> None:
        """Store what a node has reported with its acceptance of a run."""
        self._db.write("UPDATE seats SET data = ? WHERE run = ? AND host = ?", msgspec.json.encode(report), run, node)

    def list_reports(self, run: str) -> dict[str, ReportedData]:
        """Return the report of each node that has accepted a run's current attempt."""
        rows = self._db.read(
            "SELECT host, data FROM seats WHERE run = ? AND answer = 'accepted' AND data IS NOT NULL ORDER BY host", run
        )
        return {str(node): msgspec.json.decode(report, type=ReportedData) for node, report in rows}

    def keep_schema(self, run: str, schema: RunSchema | None) -> None:
        """Store the schema on which a run's parties have agreed, or that they have none."""
        self._db.write("DELETE FROM run_schemas WHERE run = ?", run)
        if schema is not None:
            self._db.write("INSERT INTO run_schemas VALUES (?, ?)", run, msgspec.json.encode(schema))

    def get_schema(self, run: str) -> RunSchema | None:
        """Return the schema of a run at its hub, if it has one."""
        rows = self._db.read("SELECT agreed FROM run_schemas WHERE run = ?", run)
        return msgspec.json.decode(rows[0][0], type=RunSchema) if rows else None

    def forget(self, run: str) -> None:
        """Delete the version of a run that is forgotten. The reports are deleted with its seats."""
        self._db.write("DELETE FROM data_versions WHERE run = ?", run)
