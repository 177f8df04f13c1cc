"""An index of an audit log by run, receiver, kind and day, for the console's pages and ``hansa audit``.

Records that agree in all of these form a group, so a filter is evaluated once per group, and the index needs four bytes
per record. It does not verify the log, and tolerates records with missing or mistyped fields.
"""

from __future__ import annotations

from array import array
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import date
from typing import Any, NamedTuple, final

import numpy as np
import numpy.typing as npt

from hansa.core.protocol import OBSERVER
from hansa.deployment.audit_log.run_terms import RunTerms, TermsTracker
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
    """What a log says about a run. A log may lack the hosts and, on a node, the name.

    Args:
        name, submitter, data: as offered or submitted.
        time: of its first record, in ISO 8601.
        hosts: the machine of each party that is not named after its machine.
        terms: the terms under which a node sent the run's messages, in order; usually one.
    """

    name: str = ""
    submitter: str = ""
    data: str = ""
    time: str = ""
    hosts: Mapping[str, str] = field(default_factory=dict)
    terms: tuple[RunTerms, ...] = field(default=(), kw_only=True)

    def locate(self, receiver: str) -> str:
        """Return a receiver's machine."""
        return HUB if receiver == OBSERVER else self.hosts.get(receiver, receiver)

    def describe_terms(self) -> list[tuple[str, str]]:
        """Return the first terms as labelled texts, followed by what changed in later ones."""
        rows = []
        previous: list[tuple[str, str]] = []
        for terms in self.terms:
            prefix = "later, " if previous else ""
            current = terms.describe()
            rows += [(prefix + name, text) for name, text in current if (name, text) not in previous]
            previous = current
        return rows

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
    """What the records of a group have in common."""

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


def _read_label(fields: Mapping[str, Any], time: str) -> RunLabel:
    """Return the label that an ``asked`` or ``submitted`` record gives to its run."""
    # The hub's record names the submitter in ``by``, after the role, as in "submitter ada".
    submitter = fields.get("submitter") or str(fields.get("by", "")).rpartition(" ")[2]

    hosts = fields.get("hosts")
    if not isinstance(hosts, dict):
        hosts = {}

    return RunLabel(
        name=str(fields.get("name", "")),
        submitter=str(submitter),
        data=str(fields.get("data", "")),
        time=time,
        hosts={party: str(host) for party, host in hosts.items()},
    )


@final
class LogIndex:
    """The index of one log, built record by record.

    Attributes:
        runs: by run ID, in the order of their first records.
    """

    def __init__(self) -> None:
        self.runs: dict[str, RunLabel] = {}
        self._terms: defaultdict[str, TermsTracker] = defaultdict(TermsTracker)  # by run ID

        # Groups are numbered in the order of their first records. Both totals are indexed by that number.
        self._groups: dict[_Group, int] = {}
        self._group_of_record = array("I")
        self._messages: list[int] = []
        self._bytes: list[int] = []

    def add(self, kind: str, time: str, fields: Mapping[str, Any]) -> None:
        """Index the next record."""
        run = str(fields.get("run", ""))
        group = _Group(
            kind=kind,
            run=run,
            receiver=str(fields.get("receiver", "")),
            tag=str(fields.get("tag", "")),
            discloses=str(fields.get("discloses", "")),
            day=time[: len("YYYY-MM-DD")],
        )
        if group not in self._groups:
            self._groups[group] = len(self._groups)
            self._messages.append(0)
            self._bytes.append(0)

        number = self._groups[group]
        self._group_of_record.append(number)
        self._messages[number] += 1
        size = fields.get("bytes")
        if isinstance(size, int):
            self._bytes[number] += size

        if kind in ("asked", "submitted"):
            first_time = self.runs[run].time if run in self.runs else time
            self.runs[run] = _read_label(fields, first_time)
        elif run and run not in self.runs:
            self.runs[run] = RunLabel(time=time)

        if run:
            tracker = self._terms[run]
            tracker.add(kind, fields)
            if self.runs[run].terms != tracker.used:
                self.runs[run] = replace(self.runs[run], terms=tracker.used)

    def get_label(self, run: str) -> RunLabel:
        """Return a run's label; an empty one if the log does not mention the run."""
        return self.runs.get(run) or RunLabel()

    def select(self, wanted: Filter) -> npt.NDArray[np.intp]:
        """Return the zero-based positions of the matching records, ascending."""
        group_matches = np.array([self._matches(group, wanted) for group in self._groups], bool)
        record_matches = group_matches[np.array(self._group_of_record, np.intp)]
        return np.flatnonzero(record_matches)

    def sum_transfers(self, wanted: Filter) -> list[Transfer]:
        """Return the totals of the matching sent messages, sorted by run ID, receiver and tag."""
        messages: Counter[tuple[str, str, str, str]] = Counter()
        sizes: Counter[tuple[str, str, str, str]] = Counter()
        for group, number in self._groups.items():
            if group.kind == "sent" and self._matches(group, wanted):
                key = (group.run, group.receiver, group.tag, group.discloses)
                messages[key] += self._messages[number]
                sizes[key] += self._bytes[number]

        return [Transfer(*key, messages=messages[key], bytes=sizes[key]) for key in sorted(messages)]

    def list_receivers(self) -> list[str]:
        """Return the machines that received messages."""
        return sorted({self.get_label(group.run).locate(group.receiver) for group in self._groups if group.receiver})

    def list_kinds(self) -> tuple[list[str], list[str]]:
        """Return the kinds of records, and those of sent messages."""
        record_kinds = {group.kind for group in self._groups if group.kind}
        message_kinds = {name_kind(group.tag) for group in self._groups if group.kind == "sent"}
        return sorted(record_kinds), sorted(message_kinds)

    def _matches(self, group: _Group, wanted: Filter) -> bool:
        """Return whether a group's records pass a filter. Days are ISO dates, so they compare as strings."""
        label = self.get_label(group.run)
        return (
            (group.run.startswith(wanted.run) or wanted.run == label.name)
            and wanted.receiver in ("", group.receiver, label.locate(group.receiver))
            and wanted.kind in ("", group.kind, group.tag, name_kind(group.tag))
            and wanted.since <= group.day
            and (not wanted.until or group.day <= wanted.until)
        )
