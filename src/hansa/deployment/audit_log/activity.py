"""An index of an audit log by run, receiver, kind and day, for the console's pages and ``hansa audit``.

Records that agree in all of these form a group, so a filter is evaluated once per group, and the index needs four bytes
per record. It does not verify the log, and tolerates records with missing or mistyped fields.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import date
from typing import Any, NamedTuple, final

import numpy as np
import numpy.typing as npt

from hansa.core.protocol import OBSERVER
from hansa.deployment.identity.names import HUB
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class Filter:
    """A selection of records. An empty field selects all.

    Args:
        run: a prefix of the run's ID, or its name.
        receiver: the receiving party, or its machine.
        kind: the record's kind, or that of a sent message; see :func:`name_kind`.
        since, until: the first and last day in UTC, as ``YYYY-MM-DD``.

    Raises:
        ConfigError: a day is malformed.
    """

    run: str = ""
    receiver: str = ""
    kind: str = ""
    since: str = ""
    until: str = ""

    def __post_init__(self) -> None:
        for name in ("since", "until"):
            day = getattr(self, name)
            if day:
                try:
                    object.__setattr__(self, name, date.fromisoformat(day).isoformat())
                except ValueError:
                    raise ConfigError(f"{name}: invalid date {day[:40]!r}; write YYYY-MM-DD") from None


@final
@dataclass(frozen=True)
class RunLabel:
    """What a log says about a run. Logs of releases before 0.3.0 lack the hosts and, on a node, the name.

    Args:
        name, submitter, data: as offered or submitted.
        time: of its first record, in ISO 8601.
        hosts: the machine of each party that is not named after its machine.
    """

    name: str = ""
    submitter: str = ""
    data: str = ""
    time: str = ""
    hosts: Mapping[str, str] = field(default_factory=dict)

    def locate(self, receiver: str) -> str:
        """Return a receiver's machine."""
        return HUB if receiver == OBSERVER else self.hosts.get(receiver, receiver)

    def name_receiver(self, receiver: str) -> str:
        """Name a receiver with its machine.

        >>> label = RunLabel(hosts={"guest": "lund"})
        >>> label.name_receiver("guest"), label.name_receiver("observer"), label.name_receiver("oslo")
        ('lund (guest)', 'hub (for the submitter)', 'oslo')
        """
        machine = self.locate(receiver)
        role = "for the submitter" if receiver == OBSERVER else receiver
        return receiver if machine == receiver else f"{machine} ({role})"


class Transfer(NamedTuple):
    """The totals of the messages of one class that went to one receiver in one run."""

    run: str
    receiver: str
    tag: str
    discloses: str
    messages: int
    bytes: int


class _Group(NamedTuple):
    kind: str
    run: str
    receiver: str
    tag: str
    discloses: str
    day: str


def name_kind(tag: str) -> str:
    """Return the short name of a message class.

    >>> name_kind("hansa.secagg.masked/2")
    'secagg.masked'
    """
    return tag.removeprefix("hansa.").partition("/")[0]


@final
class LogIndex:
    """The index of one log, built record by record.

    Attributes:
        runs: by run ID, in the order of their first records.
    """

    def __init__(self) -> None:
        self.runs: dict[str, RunLabel] = {}
        self._groups: dict[_Group, int] = {}
        self._group_of_record = array("I")
        self._messages: list[int] = []
        self._bytes: list[int] = []

    def add(self, kind: str, time: str, fields: Mapping[str, Any]) -> None:
        """Index the next record."""
        run, receiver, tag, discloses = (str(fields.get(key, "")) for key in ("run", "receiver", "tag", "discloses"))
        number = self._groups.setdefault(_Group(kind, run, receiver, tag, discloses, time[:10]), len(self._groups))
        if number == len(self._messages):
            self._messages.append(0)
            self._bytes.append(0)

        self._group_of_record.append(number)
        self._messages[number] += 1
        self._bytes[number] += size if isinstance(size := fields.get("bytes"), int) else 0

        if kind in ("asked", "submitted"):
            hosts = fields.get("hosts")
            self.runs[run] = RunLabel(
                name=str(fields.get("name", "")),
                submitter=str(fields.get("submitter") or str(fields.get("by", "")).rpartition(" ")[2]),
                data=str(fields.get("data", "")),
                time=self.runs[run].time if run in self.runs else time,
                hosts={party: str(host) for party, host in hosts.items()} if isinstance(hosts, dict) else {},
            )
        elif run and run not in self.runs:
            self.runs[run] = RunLabel(time=time)

    def get_label(self, run: str) -> RunLabel:
        """Return a run's label; an empty one if the log does not mention the run."""
        return self.runs.get(run) or RunLabel()

    def select(self, wanted: Filter) -> npt.NDArray[np.intp]:
        """Return the zero-based positions of the matching records, ascending."""
        matches = np.array([self._matches(group, wanted) for group in self._groups], bool)
        return np.flatnonzero(matches[np.array(self._group_of_record, np.intp)])

    def sum_transfers(self, wanted: Filter) -> list[Transfer]:
        """Return the totals of the matching sent messages, sorted by run ID, receiver and tag."""
        totals: dict[tuple[str, str, str, str], tuple[int, int]] = {}
        for group, number in self._groups.items():
            if group.kind == "sent" and self._matches(group, wanted):
                key = group.run, group.receiver, group.tag, group.discloses
                messages, size = totals.get(key, (0, 0))
                totals[key] = messages + self._messages[number], size + self._bytes[number]

        return [Transfer(*key, *total) for key, total in sorted(totals.items())]

    def list_receivers(self) -> list[str]:
        """Return the machines that received messages."""
        return sorted({self.get_label(group.run).locate(group.receiver) for group in self._groups if group.receiver})

    def list_kinds(self) -> tuple[list[str], list[str]]:
        """Return the kinds of records, and those of sent messages."""
        tags = {name_kind(group.tag) for group in self._groups if group.kind == "sent"}
        return sorted({group.kind for group in self._groups} - {""}), sorted(tags)

    def _matches(self, group: _Group, wanted: Filter) -> bool:
        label = self.get_label(group.run)
        return (
            (group.run.startswith(wanted.run) or wanted.run == label.name)
            and wanted.receiver in ("", group.receiver, label.locate(group.receiver))
            and wanted.kind in ("", group.kind, group.tag, name_kind(group.tag))
            and wanted.since <= group.day
            and (not wanted.until or group.day <= wanted.until)
        )
