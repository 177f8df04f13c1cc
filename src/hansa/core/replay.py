"""Crash recovery by deterministic replay of a message log.

A program is a deterministic function of its last checkpoint and of the results that its effects have returned since.
The runtime records both. To recover, it runs the program again, feeds it the logged results in order, and suppresses
the messages that were already sent.

Reference: Elnozahy, Alvisi, Wang and Johnson, "A survey of rollback-recovery protocols in message-passing systems", ACM
Computing Surveys 34(3), 2002, section 3 (rollback recovery by message logging).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Any, Literal, Protocol, TypeAlias, final

import numpy as np

from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.core.update import Update

Kind: TypeAlias = Literal["took", "woke", "expired", "computed"]
"""The kind of a logged result: a received message, the end of a sleep, a timeout or a computed value."""


class Recorded(Protocol):
    """One recorded result."""

    @property
    def kind(self) -> Kind:
        """The kind of effect that returned it."""
        ...


@final
class Replay[S: Recorded]:
    """The logged results of one program, and the number of messages that it had sent.

    The program is recovering while results remain. It diverges if it requests a different kind of result than the log
    has, or sends a different message. That means its plan, data or code has changed, or it is not deterministic.

    The runtime calls :meth:`step` before each effect that returns a result, :meth:`swallow` before it sends a message,
    and :meth:`finish` when the program saves or ends. ``steps`` and ``sent`` count down as the log is consumed.

    Args:
        steps: the results of its effects since it started or last saved, in order.
        sent: the number of messages that it has sent since then.
        trail: the hash chain over those messages, from :meth:`record`. If empty, only their number is compared.

    Attributes:
        trail_then: the head of the hash chain before the crash. ``trail`` is the head so far in this execution.
        exact: whether every computed value equals the logged one. A value recomputed on a device that rounds
            differently can change the low bits of later messages; then only their number is compared.
    """

    __slots__ = ("exact", "sent", "steps", "trail", "trail_then")

    def __init__(self, steps: Iterable[S] = (), sent: int = 0, trail: bytes = b"") -> None:
        self.steps: deque[S] = deque(steps)
        self.sent = sent
        self.trail_then = trail
        self.trail = b""
        self.exact = True

    def step(self, *kinds: Kind) -> S | None:
        """Return the next logged result, or None once the program has caught up.

        Raises:
            Diverged: the result's kind is not in ``kinds``.
        """
        if not self.steps:
            if self.sent:
                raise Diverged(f"it asks for {' or '.join(kinds)} where it had sent {self.sent} more messages")
            return None

        if self.steps[0].kind not in kinds:
            raise Diverged(f"where it had {self.steps[0].kind!r} it now asks for {' or '.join(kinds)}")
        return self.steps.popleft()

    def record(self, to: str, digest: bytes) -> bytes:
        """Extend the hash chain by a message with this digest to the party ``to``, and return its new head."""
        self.trail = blake2b(self.trail + to.encode() + b"\0" + digest, digest_size=16).digest()
        return self.trail

    def swallow(self, to: str, digest: Callable[[], bytes]) -> bool:
        """Return whether the message being sent was already sent before the crash, and must be suppressed.

        Raises:
            Diverged: the program sends more or different messages than before.
        """
        if not self.sent:
            if self.steps:
                raise Diverged("it sends a message that it had not sent")
            return False

        self.sent -= 1
        if self.trail_then:
            self.record(to, digest())

            # Only the chain's final head was logged, so a difference shows at the last of the messages.
            is_last = not self.sent
            if is_last and self.exact and self.trail != self.trail_then:
                raise Diverged("it sends something else than it had sent")
        return True

    def finish(self) -> None:
        """Check that the program has replayed the whole log when it saves or ends.

        Raises:
            Diverged: results or messages remain.
        """
        if self.steps or self.sent:
            raise Diverged(f"it is done with {len(self.steps)} steps and {self.sent} messages left")


class Computed(Message, frozen=True):
    """The logged result of a pure computation, so that recovery need not repeat it.

    A device may round differently the second time, which would be inconsistent with the messages already sent.
    """

    tag = "hansa.computed/1"
    discloses = "nothing: it stays on the party's machine"

    update: Update | None = None
    params: Params | None = None
    array: Tensor | None = None
    metrics: dict[str, float] | None = None

    @staticmethod
    def of(value: object) -> Message | None:
        """Wrap ``value`` in a message. Return None for an unsupported type, which recovery recomputes."""
        if isinstance(value, Message):
            return value
        if isinstance(value, Update):
            return Computed(update=value)
        if isinstance(value, Params):
            return Computed(params=value)
        if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
            return Computed(array=Tensor(value))
        if isinstance(value, dict):
            are_metrics = all(isinstance(name, str) and isinstance(number, float) for name, number in value.items())
            if are_metrics:
                return Computed(metrics=value)

        return None

    @staticmethod
    def value(message: Message) -> Any:
        """Unwrap a message made by :meth:`of`."""
        if not isinstance(message, Computed):
            return message
        if message.array is not None:
            return message.array.array.copy()  # a program may write to a value that it computed
        return next(value for value in (message.update, message.params, message.metrics) if value is not None)


class Diverged(Exception):
    """A recovering program deviated from its log."""
