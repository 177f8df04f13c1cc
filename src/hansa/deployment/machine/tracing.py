"""Tracing: derive spans for a machine's programs from the reports that their workers already send.

A program's time in a round is split at each of its reports::

    round 7 ----------------------------------------------------------
      server     send | receive ........................ | compute | send
      hospital-a       receive | compute ....... | send
      hospital-b       receive | compute .................. | send

A message's number may be that of a sum or a batch, so it does not tell the round. A machine therefore keeps its spans
until the round is reported, which the hub announces to the nodes that trace.

Workers are not instrumented. A duration is the time between two reports arriving in the supervising process.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, final

from hansa.core.message import Message
from hansa.deployment.wire.worker_messages import Began, Ended, Failed, Saved, Sent, Stepped
from hansa.monitoring.spans import AddSpan, Span, trace_of

MAX_ACTIVITIES: Final = 100
"""Maximum number of activities per party and round that get their own span."""
MAX_PENDING_PARTS: Final = 1000
"""Maximum number of ended programs per run that wait for the end of their round. Earlier ones get no spans."""

_STEPS: Final[Mapping[str, str]] = {
    "took": "receive",
    "expired": "receive",
    "computed": "compute",
    "woke": "sleep",
}
"""The activity that each kind of journal step ends."""


class _Program(NamedTuple):
    """Identifies one program on this machine."""

    run: str
    attempt: int
    party: str
    role: str


@dataclass
class _Activity:
    """What a program did between two reports, or several times in a row.

    Args:
        name: such as ``"send"`` or ``"compute"``.
        message: the tag of the message that was sent; empty for other activities.
        start, end: POSIX nanoseconds.
        count: the number of reports that were merged into it.
    """

    name: str
    message: str
    start: int
    end: int
    count: int = 1


@dataclass
class _Part:
    """One program's part of a round. Its ``round`` is None until that has ended."""

    start: int
    end: int
    is_invited: bool = False
    has_failed: bool = False
    round: int | None = None
    activities: list[_Activity] = field(default_factory=list)


@dataclass
class _RunParts:
    """The parts of a run whose spans have not been added yet, and the last round that has ended."""

    running: dict[_Program, _Part] = field(default_factory=dict)
    ended: deque[tuple[_Program, _Part]] = field(default_factory=lambda: deque(maxlen=MAX_PENDING_PARTS))
    last_round: int | None = None


@final
class ProgramSpans:
    """Builds the spans of one machine's programs.

    *Guarantee*: a span contains the local party's name and role, the run, the round and the types of the messages that
    it sent. It contains no data, and no string chosen by another party.

    Args:
        add: receives each finished span.
        clock: returns POSIX nanoseconds.
    """

    def __init__(self, add: AddSpan, clock: Callable[[], int] = time.time_ns) -> None:
        self._add = add
        self._clock = clock
        self._runs: dict[str, _RunParts] = {}

    def report(self, run: str, attempt: int, party: str, role: str, message: Message) -> None:
        """Update the spans with the report ``message`` of the program that the other arguments identify."""
        activity_name, sent_tag = _classify_report(message)
        if not activity_name and not isinstance(message, Began | Ended | Failed):
            return

        now = self._clock()
        parts = self._runs.setdefault(run, _RunParts())
        program = _Program(run, attempt, party, role)
        if program not in parts.running or isinstance(message, Began):
            is_invited = isinstance(message, Began) and message.invited
            parts.running[program] = _Part(start=now, end=now, is_invited=is_invited)
        part = parts.running[program]

        # An invited program stays in its round even if it is late. Any other moves on once it has saved the round.
        if part.round is not None and not part.is_invited and not isinstance(message, Saved | Ended):
            self._emit_spans(program, part)
            part = _Part(start=part.end, end=part.end)
            parts.running[program] = part

        if activity_name:
            _extend(part.activities, _Activity(activity_name, sent_tag, start=part.end, end=now))
        part.end = now

        if isinstance(message, Ended | Failed):
            part.has_failed = isinstance(message, Failed)
            parts.ended.append((program, parts.running.pop(program)))

    def end_round(self, run: str, round: int) -> None:
        """Assign all that the programs have done since the previous round to ``round``, unless that has ended already."""
        parts = self._runs.setdefault(run, _RunParts())
        if parts.last_round is None or round > parts.last_round:
            parts.last_round = round
            self._assign_last_round(parts)

    def end(self, run: str) -> None:
        """End the spans of a run that is over. What followed its last round counts towards that."""
        parts = self._runs.pop(run, _RunParts())
        self._assign_last_round(parts)
        for program, part in parts.running.items():
            self._emit_spans(program, part)

    def round(self, run: str, attempt: int, round: int, start: float, end: float) -> None:
        """Add the span of a whole round, from POSIX seconds ``start`` to ``end``."""
        attributes: dict[str, str | float] = {"hansa.run": run, "hansa.round": round}
        self._add(
            Span(
                trace=trace_of(run, attempt, round),
                path=(),
                name="round",
                start=int(start * 1e9),
                end=int(end * 1e9),
                attributes=attributes,
            )
        )

    def _assign_last_round(self, parts: _RunParts) -> None:
        """Give the last round to the parts that have none, and add the spans of the programs that have ended."""
        for _, part in (*parts.ended, *parts.running.items()):
            if part.round is None:
                part.round = parts.last_round

        while parts.ended:
            self._emit_spans(*parts.ended.popleft())

    def _emit_spans(self, program: _Program, part: _Part) -> None:
        """Add the spans of a program's part of a round: one for each activity, and one that contains them."""
        if part.round is None:
            return

        trace = trace_of(program.run, program.attempt, part.round)
        # A party may run several programs in a round: it trains, and later evaluates.
        parent = f"{program.party}/{part.start}"
        attributes: dict[str, str | float] = {
            "hansa.run": program.run,
            "hansa.round": part.round,
            "hansa.party": program.party,
        }

        for index, activity in enumerate(part.activities):
            activity_attributes = {**attributes, "hansa.count": activity.count}
            if activity.message:
                activity_attributes["hansa.message"] = activity.message
            self._add(
                Span(
                    trace=trace,
                    path=(parent, str(index)),
                    name=activity.name,
                    start=activity.start,
                    end=activity.end,
                    attributes=activity_attributes,
                )
            )

        self._add(
            Span(
                trace=trace,
                path=(parent,),
                name=program.role,
                start=part.start,
                end=part.end,
                attributes=attributes,
                failed=part.has_failed,
            )
        )


def _classify_report(message: Message) -> tuple[str, str]:
    """Return the name of the activity that a report ends, and the class of the message that it sent; empty for none."""
    if isinstance(message, Stepped):
        return _STEPS[message.step.kind], ""
    if isinstance(message, Sent):
        return "send", message.body.tag
    if isinstance(message, Saved):
        return "save", ""
    return "", ""


def _extend(activities: list[_Activity], new: _Activity) -> None:
    """Append an activity, or merge it into the last one if it is of the same kind or the span limit is exceeded."""
    if activities:
        last = activities[-1]
        is_same_kind = last.name == new.name and last.message == new.message
        if is_same_kind or len(activities) > MAX_ACTIVITIES:
            last.end = new.end
            last.count += 1
            return

    if len(activities) < MAX_ACTIVITIES:
        activities.append(new)
    else:
        # This last entry absorbs all further activities of the round.
        activities.append(_Activity("others", "", new.start, new.end))
