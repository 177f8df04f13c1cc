"""The last health report of each node, which stays available while the node is offline."""

from __future__ import annotations

from typing import final

from hansa.core.message import decode, encode
from hansa.deployment.store.database import Database
from hansa.deployment.wire.health import NodeHealth, ReportHealth


@final
class HealthTable:
    """The health reports at a hub."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def put(self, node: str, report: ReportHealth, now: float) -> None:
        """Replace a node's report."""
        self._db.write(
            "INSERT INTO health_reports VALUES (?, ?, ?)"
            " ON CONFLICT (node) DO UPDATE SET frame = excluded.frame, received = excluded.received",
            node,
            encode(report),
            now,
        )

    def all(self) -> tuple[NodeHealth, ...]:
        """Return the reports, sorted by node."""
        rows = self._db.read("SELECT node, frame, received FROM health_reports ORDER BY node")
        return tuple(_decode_health(*row) for row in rows)


def _decode_health(node: str, frame: bytes, received: float) -> NodeHealth:
    report = decode(bytes(frame), ReportHealth)
    return NodeHealth(
        name=node,
        received=received,
        clock_skew=report.time - received,
        free_bytes=report.free_bytes,
        backed_up=report.backed_up,
        warnings=report.warnings,
        problems=report.problems,
    )
