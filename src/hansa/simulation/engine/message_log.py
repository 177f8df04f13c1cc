"""A run's message log: traffic by message class, sequence diagrams and party views.

Counts are exact and always collected; individual entries are stored only up to a limit. Optionally the log also
records the full views of selected parties and a digest of every byte sent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final, NamedTuple, final

from hansa.core.message import Message, encode
from hansa.core.protocol import OBSERVER, Progress, View
from hansa.reporting.units import size

DEFAULT_MAX_ENTRIES: Final = 5_000
"""The default entry limit: enough to draw a few rounds of a small federation."""


class Entry(NamedTuple):
    """One sent message: time, sender, receiver, class name and frame size."""

    time: float
    sender: str
    to: str
    kind: str
    nbytes: int


@dataclass(frozen=True)
class Traffic:
    """Messages and bytes of one class."""

    messages: int
    nbytes: int


@final
class MessageLog:
    """The log of all messages in a run.

    Args:
        views: the parties whose received messages are recorded.
        keep: the maximum number of entries to store.
        digest: whether to hash every frame (slow; for determinism checks).
    """

    def __init__(self, views: Collection[str] = (), keep: int = DEFAULT_MAX_ENTRIES, digest: bool = False) -> None:
        self.entries: list[Entry] = []
        self.keep = keep
        self.counts: dict[type[Message], list[int]] = {}  # [messages, bytes] by class
        self.received: dict[str, list[tuple[str, Message]]] = {name: [] for name in views}

        # In a resumed run, the traffic up to the checkpoint.
        self.before: dict[str, Traffic] = {}
        self._hash = blake2b(digest_size=32) if digest else None

        # Whether the next message needs more than counting: an entry, or hashing. `_write` clears this once the entries
        # are full and there is no digest, which keeps the remaining messages of a long run cheap.
        self._writes = keep > 0 or digest

    def note(self, time: float, sender: str, to: str, message: Message, nbytes: int) -> None:
        """Count a message that was sent."""
        kind = type(message)
        count = self.counts.get(kind)
        if count is None:
            count = [0, 0]
            self.counts[kind] = count

        count[0] += 1
        count[1] += nbytes
        if self._writes:
            self._write(Entry(time, sender, to, kind.__name__, nbytes), message)

    def note_many(
        self,
        time: float,
        senders: Sequence[str],
        receivers: Sequence[str],
        messages: Sequence[Message],
        sizes: Sequence[int],
    ) -> None:
        """Count one or more messages of the same class, as :meth:`note` does for each."""
        if self._writes:
            for sender, to, message, nbytes in zip(senders, receivers, messages, sizes, strict=True):
                self.note(time, sender, to, message, nbytes)
            return

        count = self.counts.setdefault(type(messages[0]), [0, 0])
        count[0] += len(messages)
        count[1] += sum(sizes)

    def _write(self, entry: Entry, message: Message) -> None:
        """Store a message's entry while there is room, and add the message to the digest if there is one."""
        if len(self.entries) < self.keep:
            self.entries.append(entry)
        elif self._hash is None:
            self._writes = False

        if self._hash is not None:
            self._hash.update(f"{entry.time!r} {entry.sender} {entry.to} ".encode())
            self._hash.update(encode(message))

    def delivered(self, to: str, incoming: tuple[str, Message]) -> None:
        """Add a message that arrived to its receiver's view."""
        view = self.received.get(to)
        if view is not None:
            view.append(incoming)

    def traffic(self) -> dict[str, Traffic]:
        """Return message and byte counts by class, excluding progress reports, which stay with the owner."""
        traffic = dict(self.before)
        sent = {
            kind.__name__: Traffic(messages, nbytes)
            for kind, (messages, nbytes) in self.counts.items()
            if not issubclass(kind, Progress)
        }
        for name, since_start in sent.items():
            traffic[name] = total([traffic[name], since_start]) if name in traffic else since_start
        return traffic

    def count_bytes(self) -> int:
        """Return the bytes of all classes in :meth:`traffic`. It is called in every round, so it builds no table."""
        n_bytes = 0
        for traffic in self.before.values():
            n_bytes += traffic.nbytes
        for kind, (_, class_bytes) in self.counts.items():
            if Progress not in kind.__mro__:
                n_bytes += class_bytes
        return n_bytes

    def view(self, party: str) -> View:
        """Return the messages that ``party`` received; it must have been named in ``views``."""
        if party not in self.received:
            raise KeyError(f"the view of {party!r} was not recorded; add it to record=")
        return View(party, tuple(self.received[party]))

    def digest(self) -> str:
        """Return the hex digest over time, sender, receiver and frame of every message, in order."""
        if self._hash is None:
            raise KeyError("the log was not hashed; pass digest=True")
        return self._hash.hexdigest()


def mermaid(entries: Iterable[Entry], parties: int = 4, lines: int = 60) -> str:
    """Return a Mermaid sequence diagram of the first messages among the first ``parties`` parties.

    >>> print(mermaid([Entry(0.0, "server", "client-0", "TrainTask", 2720)]))
    sequenceDiagram
        server->>client-0: TrainTask (2.7 kB)
    """
    participants: dict[str, None] = {}  # an ordered set
    arrows: list[str] = []
    for entry in entries:
        if OBSERVER in (entry.sender, entry.to):
            continue

        for name in (entry.sender, entry.to):
            if name not in participants and len(participants) < parties:
                participants[name] = None

        if entry.sender in participants and entry.to in participants:
            arrows.append(f"    {entry.sender}->>{entry.to}: {entry.kind} ({size(entry.nbytes)})")

        if len(arrows) == lines:
            break

    return "\n".join(["sequenceDiagram", *arrows])


def total(traffic: Collection[Traffic]) -> Traffic:
    """Sum traffic counts."""
    return Traffic(sum(part.messages for part in traffic), sum(part.nbytes for part in traffic))
