"""The health of a federation's nodes and the runs that wait for them, for ``hansa status`` and the console."""

from __future__ import annotations

from typing import Final

import msgspec

from hansa.deployment import client
from hansa.deployment.identity.certificates import date
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.operations.run_progress import read_time_left
from hansa.deployment.wire import api
from hansa.deployment.wire.health import HealthList, ListHealth, NodeHealth
from hansa.deployment.wire.reasons import CalledUp, LoadingData, OnStandby
from hansa.deployment.wire.waiting import describe_pause, find_waits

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
    "slots held by",
)


class BlockedRun(msgspec.Struct, frozen=True):
    """A run that waits for a node, and why; see :data:`hansa.deployment.wire.waiting.Reason`."""

    run: str
    reason: str


class SlotHolder(msgspec.Struct, frozen=True):
    """A run that holds one of a node's slots, who submitted it and, for a long run, its round and the time left."""

    run: str
    submitter: str
    progress: str = ""


class NodeStatus(msgspec.Struct, frozen=True):
    """What the hub knows of a node. ``health`` is None if it has not reported yet."""

    member: api.MemberView
    health: NodeHealth | None
    blocks: list[BlockedRun]
    slots: list[SlotHolder]


def read_status(credentials: Credentials) -> list[NodeStatus]:
    """Return the status of each node that is not revoked.

    Raises:
        HansaError: the caller is no operator, or the hub is unreachable.
    """
    members = client.ask(credentials, api.ListMembers(), api.MemberList).members
    reports = {health.name: health for health in client.ask(credentials, ListHealth(), HealthList).nodes}

    blocked: dict[str, list[BlockedRun]] = {}
    holders: dict[str, list[SlotHolder]] = {}
    views, _ = client.list_runs(credentials)
    for view in views:
        time_left = read_time_left(credentials, view)
        progress = f"round {view.round}/{view.rounds}, {time_left}" if time_left else ""
        for node in _find_held_nodes(view):
            holders.setdefault(node, []).append(SlotHolder(view.run, view.owner, progress))
        for wait in find_waits(view):
            for node in wait.nodes:
                blocked.setdefault(node, []).append(BlockedRun(view.run, wait.reason))

    nodes = [member for member in members if member.kind == "node" and member.state != "revoked"]
    return [
        NodeStatus(node, reports.get(node.name), blocked.get(node.name, []), holders.get(node.name, []))
        for node in nodes
    ]


def _find_held_nodes(view: api.RunView) -> set[str]:
    """Return the machines that have accepted an active run and are not on standby, or that load their data for it."""
    if describe_pause(view):  # its slots go to any run that needs them
        return set()

    nodes = set()
    for participant in view.participants:
        has_reserved = participant.answer == "accepted" and not isinstance(participant.code, OnStandby | CalledUp)
        is_loading = view.status == "joining" and isinstance(participant.code, LoadingData)
        if is_loading or (has_reserved and view.status in ("joining", "running")):
            nodes.add(participant.host)
    return nodes


def to_row(status: NodeStatus) -> tuple[str, ...]:
    """Return a node's cells for the columns :data:`HEADS`."""
    member = status.member
    state = "online" if member.state == "connected" else "offline"
    if state == "offline" and member.seen:
        state += f" since {_format_day(member.seen)}"

    blocks = ", ".join(f"{blocked.run[:6]} ({blocked.reason})" for blocked in status.blocks)
    holders = ", ".join(map(_format_holder, status.slots))
    health = _format_health(status.health)
    return (member.name, state, member.software, _format_day(member.expires), *health, blocks, holders)


def _format_holder(holder: SlotHolder) -> str:
    details = f"{holder.submitter}, {holder.progress}" if holder.progress else holder.submitter
    return f"{holder.run[:6]} ({details})"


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
