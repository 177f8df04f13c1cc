"""Tracing: derive spans for a machine's programs from the reports that their workers already send.

A program's time in a round is split at each of its reports::

    round 7 ----------------------------------------------------------
      server     send | receive ........................ | compute | send
      hospital-a       receive | compute ....... | send
      hospital-b       receive | compute .................. | send

Workers are not instrumented. A duration is the time between two reports arriving in the supervising process.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, final

from hansa.core.message import Message
from hansa.deployment.wire.worker_messages import Began, Ended, Failed, Saved, Sent, Stepped
from hansa.monitoring.spans import AddSpan, Span, trace_of

MAX_ACTIVITIES: Final = 100
"""Maximum number of activities per party and round that get their own span."""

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
    """One program's part of a round. The ``round`` is None until the program has received or sent a message."""

    start: int
    end: int
    round: int | None = None
    activities: list[_Activity] = field(default_factory=list)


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
        self._parts: dict[_Program, _Part] = {}

    def report(
        self, run: str, attempt: int, party: str, role: str, message: Message, round_of: Callable[[Message], int | None]
    ) -> None:
        """Update the spans with a worker's report.

        Args:
            run, attempt, party, role: identify the program.
            message: the report.
            round_of: returns the round of the sent or received message that a report refers to.
        """
        activity_name, sent_tag = _classify_report(message)
        if not activity_name and not isinstance(message, Began | Ended | Failed):
            return

        now = self._clock()
        program = _Program(run, attempt, party, role)
        if program not in self._parts or isinstance(message, Began):
            self._parts[program] = _Part(start=now, end=now)
        part = self._parts[program]

        # A program's own messages decide its round; a received one does so only for a program that answers it.
        if isinstance(message, Sent) or (part.round is None and activity_name == "receive"):
            part = self._enter_round(program, part, round_of(message))
        if activity_name:
            _extend(part.activities, _Activity(activity_name, sent_tag, start=part.end, end=now))

        part.end = now
        if isinstance(message, Ended | Failed):
            self._emit_spans(program, part, failed=isinstance(message, Failed))
            del self._parts[program]

    def end(self, run: str) -> None:
        """End the spans of a run that is over."""
        programs = [program for program in self._parts if program.run == run]
        for program in programs:
            self._emit_spans(program, self._parts.pop(program))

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

    def _enter_round(self, program: _Program, part: _Part, round: int | None) -> _Part:
        """Return the program's part of ``round``. If that is later than the current part's, that part ends."""
        if round is not None and part.round is not None and round > part.round:
            self._emit_spans(program, part)
            part = _Part(start=part.end, end=part.end)
            self._parts[program] = part

        if part.round is None:
            part.round = round
        return part

    def _emit_spans(self, program: _Program, part: _Part, failed: bool = False) -> None:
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
                failed=failed,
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
