"""A hub's notifications about nodes that go offline, return, or fail a health check.

The monitor compares the nodes' present state with what it has reported. It does not react to disconnections, because a node
that never returns after a restart of the hub causes none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, Protocol, final

from msgspec.structs import replace

from hansa.deployment.identity.certificates import date
from hansa.deployment.operations.notifications.bodies import format_time
from hansa.deployment.store import Member
from hansa.deployment.store.tables.health_reports import HealthTable
from hansa.deployment.store.tables.node_alerts import NodeAlerts, NodeAlertTable
from hansa.deployment.wire.health import NodeHealth

if TYPE_CHECKING:  # a node loads no hub
    from hansa.deployment.hub.hub import Hub

_TIMEOUTS_PER_DELAY: Final = 4
"""An absence is reported after this many times ``[limits] offline_timeout``, which leaves time for a node's restart."""
_MAX_DELAY: Final = 600.0
"""The seconds after which an absence is reported even if rounds wait for longer."""
_RECONNECT_TIME: Final = 20.0
"""The least seconds that nodes get to find a hub that has started. It exceeds their longest pause between two attempts."""
_CHECKS_PER_DELAY: Final = 8
_IGNORED_WARNINGS: Final = frozenset({"certificate", "hub-audit-log"})
"""Warnings that need no action: a renewal is due, or the hub was restored, which every node would report at once."""


class _Send(Protocol):
    def __call__(self, event: str, *, key: str, text: str, data: Mapping[str, object]) -> None: ...


@final
class NodeMonitor:
    """Reports each change of a node's condition once. Create it when the hub begins to accept connections.

    Args:
        hub: the hub.
        send: queues a notification in the hub's current transaction.
    """

    def __init__(self, hub: Hub, send: _Send) -> None:
        self._hub = hub
        self._send = send
        self._table = NodeAlertTable(hub.database)
        self._started = hub.clock()
        self._delay = min(_MAX_DELAY, _TIMEOUTS_PER_DELAY * hub.settings.limits.offline_timeout)

    async def run(self) -> None:
        """Check the nodes until cancelled."""
        while True:
            self.check()
            await asyncio.sleep(self._delay / _CHECKS_PER_DELAY)

    def check(self) -> None:
        """Report what has changed since the last check."""
        if self._hub.draining:  # the hub itself has disconnected the nodes
            return

        now = self._hub.clock()
        stored_alerts = self._table.all()
        health_reports = {health.name: health for health in HealthTable(self._hub.database).all()}
        for node in _list_enrolled_nodes(self._hub):
            previous = stored_alerts.pop(node.name, NodeAlerts())
            alerts = self._check_connection(node, previous, now)

            # An older report is that of a revoked node with the same name.
            health = health_reports.get(node.name)
            if health is not None and health.received >= node.since:
                alerts = self._check_health(health, alerts, now)

            if alerts != previous:
                self._table.put(node.name, alerts)

        for revoked in stored_alerts:
            self._table.remove(revoked)

    def _check_connection(self, node: Member, alerts: NodeAlerts, now: float) -> NodeAlerts:
        """Report a lasting absence or the end of a reported one, and return the updated alerts."""
        key = f"{node.name} {now}"
        if self._hub.connected(node.name):
            if alerts.is_offline:
                connected_at = node.seen or now
                self._send(
                    "node.online",
                    key=key,
                    text=f"node {node.name} came back online on {date(connected_at)}",
                    data={"node": node.name, "since": format_time(connected_at)},
                )
            return replace(alerts, is_offline=False)

        # The time during which the hub was down does not count against a node.
        absent_since = max(node.seen or 0.0, node.since)
        delay = self._delay
        if absent_since < self._started:
            absent_since = self._started
            delay = max(delay, _RECONNECT_TIME)
        if alerts.is_offline or now - absent_since < delay:
            return alerts

        self._send(
            "node.offline",
            key=key,
            text=(
                f"node {node.name} has been offline since at least {date(absent_since)}; ask its owner to start it or to"
                " run hansa doctor, and see the runs that wait for it: hansa status"
            ),
            data={"node": node.name, "since": format_time(absent_since)},
        )
        return replace(alerts, is_offline=True)

    def _check_health(self, health: NodeHealth, alerts: NodeAlerts, now: float) -> NodeAlerts:
        """Report checks that have begun to fail or have got worse, and return the updated alerts."""
        problems = frozenset(health.problems)
        warnings = frozenset(health.warnings) - _IGNORED_WARNINGS
        updated = replace(alerts, failed_checks=problems | warnings, problems=problems)
        if updated.failed_checks <= alerts.failed_checks and problems <= alerts.problems:
            return updated

        # A node chooses how often it reports, and must not flood the channel. A later check takes the change up.
        if abs(now - alerts.health_reported) < self._delay:
            return alerts

        findings = [f"problem: {subject}" for subject in sorted(problems)]
        findings += [f"warning: {subject}" for subject in sorted(warnings)]
        self._send(
            "node.unhealthy",
            key=f"{health.name} {now}",
            text=f"node {health.name} fails a health check ({', '.join(findings)}); ask its owner to run hansa doctor",
            data={"node": health.name, "problems": sorted(problems), "warnings": sorted(warnings)},
        )
        return replace(updated, health_reported=now)


def _list_enrolled_nodes(hub: Hub) -> list[Member]:
    """Return the nodes that should be connected: all but revoked ones and submitters' coordinators."""
    return [member for member in hub.members.all() if member.kind == "node" and member.revoked is None]


def count_unready_nodes(hub: Hub) -> dict[str, int]:
    """Return how many enrolled nodes are ``offline``, and how many of the others are ``unhealthy`` with a problem."""
    with_problems = {health.name for health in HealthTable(hub.database).all() if health.problems}
    counts = {"offline": 0, "unhealthy": 0}
    for node in _list_enrolled_nodes(hub):
        if not hub.connected(node.name):
            counts["offline"] += 1
        elif node.name in with_problems:
            counts["unhealthy"] += 1
    return counts
