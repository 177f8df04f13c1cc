"""The health of a federation's nodes and the runs that wait for them, for ``hansa status`` and the console."""

from __future__ import annotations

import contextlib
from typing import Final

import msgspec

from hansa.deployment import client
from hansa.deployment.identity.certificates import date
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.wire import api
from hansa.deployment.wire.health import HealthList, ListHealth, NodeHealth
from hansa.deployment.wire.waiting import find_waits
from hansa.errors import VersionMismatch

HEADS: Final = (
    "node",
    "state",
    "version",
    "certificate until",
    "free disk",
    "clock",
    "last backup",
    "checks",
    "blocks",
)


class BlockedRun(msgspec.Struct, frozen=True):
    """A run that waits for a node, and why; see :data:`hansa.deployment.wire.waiting.Reason`."""

    run: str
    reason: str


class NodeStatus(msgspec.Struct, frozen=True):
    """What the hub knows of a node. ``health`` is None if it has not reported, as no node before 0.4.0 does."""

    member: api.MemberView
    health: NodeHealth | None
    blocks: list[BlockedRun]


def read_status(credentials: Credentials) -> list[NodeStatus]:
    """Return the status of each node that is not revoked.

    Raises:
        HansaError: the caller is no operator, or the hub is unreachable.
    """
    members = client.ask(credentials, api.ListMembers(), api.MemberList).members

    reports = {}
    with contextlib.suppress(VersionMismatch):  # an older hub has no reports
        client.require_hub_of_0_4(credentials, "the nodes' health")
        reports = {health.name: health for health in client.ask(credentials, ListHealth(), HealthList).nodes}

    blocked: dict[str, list[BlockedRun]] = {}
    views, _ = client.list_runs(credentials)
    for view in views:
        for wait in find_waits(view):
            for node in wait.nodes:
                blocked.setdefault(node, []).append(BlockedRun(view.run, wait.reason))

    nodes = [member for member in members if member.kind == "node" and member.state != "revoked"]
    return [NodeStatus(node, reports.get(node.name), blocked.get(node.name, [])) for node in nodes]


def to_row(status: NodeStatus) -> tuple[str, ...]:
    """Return a node's cells for the columns :data:`HEADS`."""
    member = status.member
    state = "online" if member.state == "connected" else "offline"
    if state == "offline" and member.seen:
        state += f" since {_format_day(member.seen)}"

    blocks = ", ".join(f"{blocked.run[:6]} ({blocked.reason})" for blocked in status.blocks)
    return (member.name, state, member.software, _format_day(member.expires), *_format_health(status.health), blocks)


def _format_health(health: NodeHealth | None) -> tuple[str, str, str, str]:
    if health is None:
        return "", "", "", "not reported"

    findings = [f"problem: {subject}" for subject in health.problems]
    findings += [f"warning: {subject}" for subject in health.warnings]
    backup = "none recorded" if health.backed_up is None else _format_day(health.backed_up)
    return f"{health.free_bytes / 1e9:,.1f} GB", f"{health.clock_skew:+z,.0f} s", backup, ", ".join(findings) or "ok"


def _format_day(time: float) -> str:
    day, _, _ = date(time).partition(" ")
    return day
