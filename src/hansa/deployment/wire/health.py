"""A node's report on its health, and the hub's list of these reports.

A report has no free text, so it can hold neither a path nor a value from the node's data.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from hansa.core.message import Message

REPORT_INTERVAL: Final = 300.0
"""Seconds between two reports of a connected node."""

Subject = Annotated[str, msgspec.Meta(pattern=r"\A[a-z-]{1,20}\Z")]
Subjects = Annotated[tuple[Subject, ...], msgspec.Meta(max_length=32)]


class ReportHealth(Message, frozen=True):
    """A node's report on its machine.

    Args:
        time: POSIX seconds on the node's clock.
        free_bytes: the free space in its home, rounded down to 100 MB.
        backed_up: the POSIX time of its last backup; nil if it has recorded none.
        warnings, problems: the subjects of the checks that did not pass, such as "disk".
    """

    tag = "hansa.api.report-health/1"
    discloses = "a node's clock, free disk space and last backup, and which of its checks fail"

    time: float
    free_bytes: int
    backed_up: float | None
    warnings: Subjects
    problems: Subjects


class ListHealth(Message, frozen=True):
    """Request for the last health report of each node."""

    tag = "hansa.api.list-health/1"
    discloses = "only the caller's identity"


class NodeHealth(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node's last health report.

    Args:
        name: the node's name.
        received: when the hub received the report, in POSIX seconds.
        clock_skew: the seconds by which the node's clock was ahead of the hub's.
        free_bytes, backed_up, warnings, problems: as in the report.
    """

    name: str
    received: float
    clock_skew: float
    free_bytes: int
    backed_up: float | None
    warnings: Subjects
    problems: Subjects


class HealthList(Message, frozen=True):
    """Response with the nodes' health reports.

    Args:
        nodes: the nodes that have reported, sorted by name.
    """

    tag = "hansa.api.health-list/1"
    discloses = "the nodes' health reports"

    nodes: tuple[NodeHealth, ...]
