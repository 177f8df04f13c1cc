"""A program's journal: the effect results that it received and the messages that it sent, enough to replay it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, final

import msgspec

from hansa.core.message import Message
from hansa.core.replay import Diverged, Kind, Replay
from hansa.errors import RunError

ANY_OUTLINE: Final = b""
"""Stands for the outline of a sent message whose size is not known. A replay then compares only the number of sends."""
RECOMPUTE: Final = object()
"""Sentinel for a computed value that was not stored; replay calls the function again."""


class Step(msgspec.Struct, frozen=True):
    """The result of one effect, with its virtual time.

    ``value`` is (sender, message) for a receive, the result or exception for a compute call, and None for a sleep or a
    timeout.
    """

    time: float
    kind: Kind
    value: Any = None


class JournalMismatch(BaseException):
    """Aborts a program that diverges from its journal. Like a crash, it bypasses the program's error handlers."""


@final
class Journal:
    """A program's journal since it started or, if it is self-starting, since its last save.

    Args:
        number: the program instance's id, which keys its secrets.
        since: the virtual time at which the journal starts.
        saved: the party's last saved state at that time.
        steps: the results of its effects, in order.
        sent: the receiver and :func:`outline` of each message that it sent.
        cache: the entries of the party's cache that were ``bytes`` at the start.

    Attributes:
        past: the steps being replayed; None outside a replay.
        resent: the messages that the program sent during replay.
    """

    __slots__ = ("cache", "number", "past", "resent", "saved", "sent", "since", "steps")

    def __init__(
        self,
        number: int,
        since: float,
        saved: Message | None,
        steps: Iterable[Step] = (),
        sent: Iterable[tuple[str, bytes]] = (),
        *,
        cache: dict[str, bytes] | None = None,
    ) -> None:
        self.cache = cache or {}
        self.number = number
        self.since = since
        self.saved = saved
        self.steps = list(steps)
        self.sent = list(sent)
        self.past: Replay[Step] | None = None
        self.resent: list[tuple[str, Message]] = []

    def rewind(self) -> None:
        """Start a replay, in which effects return their recorded results and recorded sends are suppressed."""
        # The replay checks the program's sends against a running hash of the recorded ones.
        hasher: Replay[Step] = Replay()
        trail = b""
        for to, fingerprint in self.sent:
            trail = hasher.record(to, fingerprint)
        if any(fingerprint == ANY_OUTLINE for _, fingerprint in self.sent):
            trail = b""

        self.past = Replay(self.steps, len(self.sent), trail)
        self.steps = []
        self.sent = []
        self.resent = []

    def step(self, *kinds: Kind) -> Step | None:
        """Return the next recorded step, or None if the program is running live.

        Raises:
            JournalMismatch: the program requests a different kind of effect.
        """
        if self.past is None:
            return None

        try:
            step = self.past.step(*kinds)
        except Diverged as error:
            raise JournalMismatch(str(error)) from None

        if step is not None:
            self.steps.append(step)

        return step

    def swallow(self, to: str, message: Message, size: int) -> bool:
        """Record a send; return True if it is being replayed and must be suppressed.

        Raises:
            JournalMismatch: during replay, the send does not match the journal.
        """
        fingerprint = outline(message, size)
        self.sent.append((to, fingerprint))
        if self.past is None:
            return False

        self.resent.append((to, message))
        try:
            already_sent = self.past.swallow(to, lambda: fingerprint)
        except Diverged as error:
            raise JournalMismatch(str(error)) from None

        if not already_sent:
            raise JournalMismatch("it sends a message that is not in the journal")
        return True

    def finish(self) -> None:
        """End the replay, checking that the whole journal was consumed.

        Raises:
            JournalMismatch: recorded steps or sends remain.
        """
        past = self.past
        self.past = None

        try:
            if past is not None:
                past.finish()
        except Diverged as error:
            raise JournalMismatch(str(error)) from None

    def without_results(self) -> Journal:
        """Return a copy without computed values, which a replay recomputes."""
        steps = [Step(step.time, step.kind, RECOMPUTE) if step.kind == "computed" else step for step in self.steps]
        return Journal(self.number, self.since, self.saved, steps, self.sent, cache=self.cache)


def outline(message: Message, size: int) -> bytes:
    """Return a cheap message fingerprint, its tag and frame length, which requires no tensor reads."""
    return f"{message.tag} {size}".encode()


def divergence_error(party: str, difference: object) -> RunError:
    """Build the error for a program that diverges from its journal."""
    return RunError(
        f"the program diverged from its journal during replay: {difference}",
        party=party,
        remedy="use the same code and data as the recorded run",
    )
