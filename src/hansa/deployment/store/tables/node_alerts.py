"""What a hub has reported about its nodes, so that it neither repeats nor forgets an alert after a restart."""

from __future__ import annotations

from typing import final

import msgspec

from hansa.deployment.store.database import Database


class NodeAlerts(msgspec.Struct, frozen=True):
    """The reported conditions of a node that still last.

    Args:
        is_offline: whether its absence was reported.
        failed_checks: the subjects of its health report's warnings and problems.
        problems: those of them that are problems.
        health_reported: the POSIX time of the last notification about its health.
    """

    is_offline: bool = False
    failed_checks: frozenset[str] = frozenset()
    problems: frozenset[str] = frozenset()
    health_reported: float = 0.0


@final
class NodeAlertTable:
    """The alerts at a hub."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def put(self, node: str, alerts: NodeAlerts) -> None:
        """Replace a node's alerts."""
        self._db.write(
            "INSERT INTO node_alerts VALUES (?, ?) ON CONFLICT (node) DO UPDATE SET alerts = excluded.alerts",
            node,
            msgspec.json.encode(alerts),
        )

    def remove(self, node: str) -> None:
        """Forget a node's alerts."""
        self._db.write("DELETE FROM node_alerts WHERE node = ?", node)

    def all(self) -> dict[str, NodeAlerts]:
        """Return the alerts by node."""
        rows = self._db.read("SELECT node, alerts FROM node_alerts")
        return {node: msgspec.json.decode(bytes(alerts), type=NodeAlerts) for node, alerts in rows}
