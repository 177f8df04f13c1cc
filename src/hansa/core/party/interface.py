"""The abstract :class:`Party`, and the filters by which a program selects the messages that it receives."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Protocol, TypeAlias, TypeVar, final, overload

from hansa.core.examples import Shard
from hansa.core.message import Message
from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.core.party.intake import DeviceIntake
from hansa.core.rng import Key
from hansa.core.tensor import Array

M = TypeVar("M", bound=Message)
N = TypeVar("N", bound=Message)
P = TypeVar("P", bound=Message)
R = TypeVar("R")

Senders: TypeAlias = str | Collection[str] | None
"""A sender filter: one party, several, or None for any."""
SecureSumEmulation: TypeAlias = Literal["direct", "phases"]
"""How a simulation computes secure sums without cryptography; see :mod:`hansa.simulation.secure_sums`."""


def accepts(senders: Senders, party: str) -> bool:
    """Return whether ``party`` passes the sender filter."""
    if senders is None:
        return True
    if isinstance(senders, str):
        return senders == party
    return party in senders


def is_due(until: int | None, message: object) -> bool:
    """Return whether a message's round is at most ``until``. A message without a round always passes."""
    return until is None or getattr(message, "round", until) <= until


def format_kinds(kind: type[Message] | tuple[type[Message], ...]) -> str:
    """Format a message filter for an error, as in ``"Update or Withdraw"``."""
    kinds = kind if isinstance(kind, tuple) else (kind,)
    return " or ".join(cls.__name__ for cls in kinds)


def format_senders(senders: Senders) -> str:
    """Format a sender filter for a timeout error, as in ``" from bank"``; empty for any sender."""
    if senders is None:
        return ""
    if isinstance(senders, str):
        return f" from {senders}"
    return " from " + " or ".join(sorted(senders))


class BatchReceiver(Protocol):
    """The body of a receive loop, in a form that can consume several messages in one call."""

    def awaits_all(self, senders: Sequence[str]) -> bool:
        """Return whether the program only consumes messages, with no other effect, until each sender has sent one."""
        ...

    def take_many(self, senders: Sequence[str], messages: Sequence[Message]) -> bool:
        """Consume the messages as the loop would, if it would then receive again; else return False and change nothing."""
        ...


@final
class Brief(partial[R]):
    """A function for :meth:`Party.compute` that takes only milliseconds.

    A deployed party calls it in place, because the way to its compute thread and back would cost about as much as the call.
    The result is journalled like any other. The party reads no message meanwhile, so a long function must not be marked.
    """


class Party(ABC):
    """One member of a federation, as seen by its own program.

    Attributes:
        name: unique in the federation.
        data: this party's local examples.
        roster: the names of all parties by role, as lazy sequences, so that a million names cost nothing.
        saved: the last state that this party saved, or None. If set, the program is resuming after a restart.
        agreement: a 32-byte digest of the plan, the run and the attempt, shared only by this run's parties.
        inputs: this party's final states from earlier runs, by their names in the plan's ``[inputs]``.
    """

    __slots__ = ()

    name: str
    data: Shard
    roster: Mapping[str, Sequence[str]]
    saved: Message | None
    agreement: bytes
    inputs: Mapping[str, Message]

    @property
    def max_message_bytes(self) -> int:
        """The size limit of this party's messages, checkpoints and result; 0 for none."""
        return 0

    @property
    def spools_messages(self) -> bool:
        """Whether :meth:`send` writes a large message to a file, so that a streamed tensor in it is never held in memory."""
        return False

    @property
    def keeps_session_keys(self) -> bool:
        """Whether secure sums may keep their keys in :attr:`cache`. All contributors of an attempt must agree on this."""
        return False

    @property
    def cache(self) -> dict[str, Any]:
        """Volatile memory that this party's programs share within one attempt of a run.

        A deployment never stores it, so neither a crash nor a restored backup can recover an earlier value. Any entry may
        therefore be missing, also in a replay, and a runtime may keep none at all. What a recovered program leaves there is
        discarded. A simulation's checkpoints and journals keep the entries that are ``bytes``, so those may decide what is sent.
        """
        return {}

    @property
    def device_intake(self) -> DeviceIntake | None:
        """A deployed gateway's access to its devices; None for any other party, and in a simulation."""
        return None

    @property
    def secure_sum_emulation(self) -> SecureSumEmulation | None:
        """How this run emulates secure sums; None if it runs the real protocols, as every deployment does."""
        return None

    def has_lost_messages_since(self, agreement: bytes) -> bool:
        """Return whether the run was stopped after a state was saved under ``agreement``, losing its messages in flight."""
        return agreement != self.agreement

    def compare_with_pooled(self, pooled: Scaling | Sequence[Array]) -> None:
        """Let a node warn its owner if :attr:`data` is unlike the agreed scaling, or the bin edges of each feature.

        The program learns nothing from this, and nothing is sent. A simulation compares its sites before it starts.
        """
        return

    def note_trained_model(self, params: Params) -> None:
        """Let a node remember a model of this training, so that its owner can recognize it in a later evaluation.

        The program learns nothing from this, and nothing is sent.
        """
        return

    async def score_in_rehearsal(self, measure: Callable[[], Awaitable[tuple[Mapping[str, float], int]]]) -> None:
        """Let a simulation show its user exact metrics that a privacy budget keeps this party from sending.

        ``measure`` returns the metrics and their number of examples. A node never calls it, and nothing is sent.
        """
        return

    async def reload_data(self) -> str:
        """Replace :attr:`data` if its source has changed and the run's approval covers that. Only a node ever does.

        A replay sees the newest data throughout, so pass whatever depends on the rows through :meth:`compute`, or call
        :meth:`skip_replay`.

        Returns:
            Why the source cannot be read, in which case :attr:`data` is out of date; otherwise an empty string. The text
            may quote the data, so it must not be sent to another party.
        """
        return ""

    @property
    def data_ends_mid_line(self) -> bool:
        """Whether a text file of the source lacked a final line break when it was last read, if the run follows it."""
        return False

    def skip_replay(self) -> Sequence[Message] | None:
        """Let a program that has restarted from a checkpoint continue without repeating its steps since then.

        This is for a program whose data may have changed, so that a replay would diverge. Call it before any effect.

        Returns:
            The messages that the program had received since its checkpoint, which it may or may not have answered. None if
            it has not restarted, or if the runtime replays it all the same, as a simulation does, whose data never changes.
        """
        return None

    @abstractmethod
    def send(self, to: str, message: Message) -> Awaitable[None]:
        """Send one message to the party named ``to``."""

    async def send_many(self, parties: Iterable[str], message: Message) -> None:
        """Send the same message to each of ``parties``, in order."""
        for party in parties:
            await self.send(party, message)

    @overload
    def recv(
        self, kind: type[M], *, within: float | None, sender: Senders = None, until: int | None = None
    ) -> Awaitable[tuple[str, M]]: ...
    @overload
    def recv(
        self, kind: tuple[type[M], type[N]], *, within: float | None, sender: Senders = None, until: int | None = None
    ) -> Awaitable[tuple[str, M | N]]: ...
    @overload
    def recv(
        self,
        kind: tuple[type[M], type[N], type[P]],
        *,
        within: float | None,
        sender: Senders = None,
        until: int | None = None,
    ) -> Awaitable[tuple[str, M | N | P]]: ...
    @abstractmethod
    def recv(
        self,
        kind: type[Message] | tuple[type[Message], ...],
        *,
        within: float | None,
        sender: Senders = None,
        until: int | None = None,
    ) -> Awaitable[tuple[str, Message]]:
        """Receive the oldest matching message, and return its sender and the message. Other messages stay queued.

        Args:
            kind: a message class, or a tuple of up to three.
            within: the timeout in seconds. Use None only if the message is known to be queued already, such as the
                invitation that started the program.
            sender: accept only messages from this party, or from one of these.
            until: accept only messages whose ``round`` is at most this. An early message of a later round stays queued.

        Raises:
            DeadlineExpired: no matching message arrived before the timeout.
        """

    def recv_batched(
        self, kind: tuple[type[M], type[N]], *, within: float, receiver: BatchReceiver
    ) -> Awaitable[tuple[str, M | N]]:
        """Receive like :meth:`recv`. While it waits, a simulator may pass earlier messages to ``receiver`` in batches."""
        return self.recv(kind, within=within)

    @abstractmethod
    def compute(self, function: Callable[..., R], *arguments: object) -> Awaitable[R]:
        """Evaluate the pure ``function(*arguments)``. The runtime may offload, defer or batch the call.

        A replay may skip or repeat it, so it must not change anything that is read later, and all its randomness must come
        from its arguments. :func:`hansa.testing.laws.survives_replay` checks this.
        """

    @abstractmethod
    def save(self, state: Message) -> Awaitable[None]:
        """Checkpoint ``state`` durably. After a restart the program runs again with it in ``saved``."""

    @abstractmethod
    def now(self) -> float:
        """Return the seconds on this party's clock (virtual in simulation)."""

    @abstractmethod
    def sleep(self, seconds: float) -> Awaitable[None]:
        """Wait on this party's clock."""

    @abstractmethod
    def rng(self, label: str, *indices: int) -> Key:
        """Return the key of this party's public randomness for ``label`` and ``indices``."""

    @abstractmethod
    def secret(self, label: str, *indices: int) -> bytes:
        """Return 32 bytes known only to this program, deterministic in ``label`` and ``indices`` until it ends.

        Secrets survive a restart. A program that starts over from its saved state gets fresh ones, so no secret is
        used with two different inputs.
        """

    @abstractmethod
    def sign(self, label: str, data: bytes) -> Awaitable[bytes]:
        """Sign ``data`` with this party's enrolled identity, verifiably for every party and for third parties.

        The signature covers the run, this party's name, ``label`` and ``data``.
        """

    @abstractmethod
    def verify(self, party: str, label: str, data: bytes, signature: bytes) -> None:
        """Verify that ``party`` signed ``data`` under ``label`` in this run.

        Raises:
            IdentityError: the signature is invalid, or the public key of ``party`` is unknown.
        """


def get_secure_sum_emulation(me: Party) -> SecureSumEmulation | None:
    """Return :attr:`Party.secure_sum_emulation`.

    A user's stand-in for a party need not derive from :class:`Party`. It may lack the attribute or, as a mock does,
    invent a value for it. It then runs the real protocols.
    """
    emulation: SecureSumEmulation | None = getattr(me, "secure_sum_emulation", None)
    return emulation if emulation in ("direct", "phases") else None


async def broadcast(me: Party, parties: Iterable[str], message: Message) -> None:
    """Send the same message to each of ``parties``."""
    await me.send_many(parties, message)
