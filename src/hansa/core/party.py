"""The :class:`Party` interface: every side effect available to a role's program.

A program is a coroutine that takes a :class:`Party`. The simulator and the deployment runtime both implement the
interface, so the same program runs in either.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Protocol, TypeAlias, TypeVar, final, overload, runtime_checkable

import numpy as np

from hansa.core.examples import Examples, Shard, require_independent_rows
from hansa.core.initial_model import (
    InitialModel,
    SupportsGivenLayout,
    adopt_frozen,
    has_added_layers,
    load_into_layout,
    load_trained_tensors,
    require_finite,
)
from hansa.core.learner import Learner, TreeLearner, uses_dp_sgd
from hansa.core.message import Message, wire_size
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError

M = TypeVar("M", bound=Message)
N = TypeVar("N", bound=Message)
P = TypeVar("P", bound=Message)
R = TypeVar("R")

Senders: TypeAlias = str | Collection[str] | None
"""A sender filter: one party, several, or None for any."""


def accepts(senders: Senders, party: str) -> bool:
    """Return whether ``party`` passes the sender filter."""
    return senders is None or (senders == party if isinstance(senders, str) else party in senders)


def is_due(until: int | None, message: object) -> bool:
    """Return whether a message's round is at most ``until``. A message without a round always passes."""
    return until is None or getattr(message, "round", until) <= until


def format_kinds(kind: type[Message] | tuple[type[Message], ...]) -> str:
    """Format a message filter for an error, as in ``"Update or Withdraw"``."""
    return " or ".join(cls.__name__ for cls in (kind if isinstance(kind, tuple) else (kind,)))


def format_senders(senders: Senders) -> str:
    """Format a sender filter for a timeout error, as in ``" from bank"``; empty for any sender."""
    if senders is None:
        return ""
    return f" from {senders if isinstance(senders, str) else ' or '.join(sorted(senders))}"


class BatchReceiver(Protocol):
    """The body of a receive loop, in a form that can consume several messages in one call."""

    def awaits_all(self, senders: Sequence[str]) -> bool:
        """Return whether the program only consumes messages, with no other effect, until each sender has sent one."""
        ...

    def take_many(self, senders: Sequence[str], messages: Sequence[Message]) -> bool:
        """Consume the messages as the loop would, if it would then receive again; else return False and change nothing."""
        ...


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
    def outdated_nodes(self) -> tuple[str, ...]:
        """The run's nodes that are known to speak only wire protocol 1, as Hansa 0.2.0 does. Only the hub knows them."""
        return ()

    @property
    def replays_computation(self) -> bool:
        """Whether a deployed program is recovering, and the next result in its journal is that of :meth:`compute`.

        A program that has gained a step since an earlier release can tell by this that it is replaying that release's journal.
        """
        return False

    def has_lost_messages_since(self, agreement: bytes) -> bool:
        """Return whether the run was stopped after a state was saved under ``agreement``, losing its messages in flight."""
        return agreement != self.agreement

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


@runtime_checkable
class HasParams(Protocol):
    """A state that holds a model."""

    @property
    def params(self) -> Params:
        """The model."""
        ...


def public_rng(seed: int, party: str, label: str, *indices: int) -> Key:
    """Derive a party's :meth:`Party.rng` key, as anyone who knows the plan's ``seed`` can."""
    return Key.root(seed).child(f"{party}/{label}", *indices)


def get_initial_model(me: Party, learner: Learner, rng: Key, example: Examples) -> Params:
    """Return the initial model: from the run or file named by ``[inputs] model``, or else freshly initialized.

    With ``[inputs] layers``, a fresh model copies every tensor of the named model that matches in name and shape.
    A model whose layout omits its frozen base is taken as it is, without calling the learner.

    Args:
        me: the party, whose final state in the earlier run holds the model.
        learner: initializes the fresh model.
        rng, example: the arguments of :meth:`hansa.core.learner.Learner.init`.

    Raises:
        ConfigError: the earlier model's layout differs from the learner's, or none of its layers match, or the model
            exceeds this party's message limit.
    """
    earlier = None if "layers" in me.inputs else me.inputs.get("model")
    if isinstance(earlier, HasParams) and earlier.params.layout.omits_base:
        # init would build the base; the parties verify the layout instead
        model = (learner.adopt if isinstance(learner, SupportsGivenLayout) else require_finite)(earlier.params)
    else:
        model = begun(me.name, me.inputs, learner, learner.init(rng, example))

    require_fits(me, model)
    return model


def require_fits(me: Party, params: Params, copies: int = 1, remedy: str = "train fewer parameters") -> None:
    """Check that a checkpoint or result with ``copies`` of a model fits into one of this party's messages.

    Raises:
        ConfigError: it does not.
    """
    size = copies * wire_size(InitialModel(params)) if me.max_message_bytes else 0
    if size > me.max_message_bytes:
        subject = "the model takes" if copies == 1 else f"a checkpoint or result holds {copies} models and takes"
        raise ConfigError(
            f"message too large: {subject} {size:,} bytes, but [limits] max_message_size of {me.name!r} is"
            f" {me.max_message_bytes:,}; ask the machine's owner to raise it, or {remedy}"
        )


def begun(party: str, inputs: Mapping[str, Message], learner: Learner, fresh: Params) -> Params:
    """Return the initial model as :func:`get_initial_model` does, given the party's inputs and a fresh model."""
    earlier = inputs.get("model")
    if not fresh.size and isinstance(learner, SupportsGivenLayout):
        if not isinstance(earlier, HasParams):
            raise ConfigError(
                "the plan has no initial model. Run the script once with HANSA_SAVE_MODEL=initial.safetensors and set"
                ' [inputs] model = "file:initial.safetensors", or set initial in [learner]. For a Flower'
                " app, 'hansa import flower' writes the file, and for HuggingFace, 'hansa model init'"
            )
        return learner.adopt(earlier.params)

    if isinstance(earlier, HasParams) and has_added_layers(learner, earlier.params):
        return require_finite(earlier.params)  # the fresh model may lack them; the parties verify the layout instead

    if earlier is None:
        if "layers" not in inputs:
            return fresh
        return _copy_layers(party, inputs["layers"], learner, fresh)

    if "layers" in inputs:
        raise ConfigError("[inputs] model names a whole model, so remove layers")
    if isinstance(learner, TreeLearner) and not (
        isinstance(earlier, HasParams) and earlier.params.layout == fresh.layout
    ):
        raise ConfigError(
            "[inputs] model: a new run cannot start from boosted trees; to add trees, resume the earlier run with more rounds"
        )
    if isinstance(earlier, InitialModel):
        return load_into_layout(learner, fresh, earlier.params)
    if isinstance(earlier, HasParams) and fresh.layout.omits_base and earlier.params.layout.frozen:
        return load_trained_tensors(learner, fresh, earlier.params)

    subject = f"[inputs] model: the state of '{party}' in the earlier run"
    if not isinstance(earlier, HasParams) or replace(earlier.params.layout, frozen=fresh.layout.frozen) != fresh.layout:
        raise ConfigError(f"{subject} holds no model of this plan's learner")
    if adopt_frozen(learner, fresh, earlier.params.layout.frozen) is None:
        raise ConfigError(f"{subject} holds no model of this plan's learner: it was trained on other frozen parameters")
    return earlier.params


def _copy_layers(party: str, earlier: Message, learner: Learner, fresh: Params) -> Params:
    source = earlier.params if isinstance(earlier, HasParams) else Params.of({})
    adopted = adopt_frozen(
        learner, fresh, source.layout.frozen
    )  # layers only fit the frozen parts they were trained with
    compatible = adopted is not None
    fresh = fresh if adopted is None else adopted
    old = source.tensors() if compatible else {}
    new = fresh.tensors()
    matching = {name for name, value in new.items() if name in old and old[name].shape == value.shape}
    if not matching:
        where = "the file" if isinstance(earlier, InitialModel) else f"the state of '{party}' in the earlier run"
        raise ConfigError(
            f"[inputs] layers: {where} holds no layer of this plan's model, or of one with other frozen parts"
        )

    parts = [np.ravel(old[name] if name in matching else value) for name, value in new.items()]
    return fresh.replaced(np.concatenate(parts))


def fit_key(me: Party, learner: Learner, round: int) -> Key:
    """Return the key for this party's local training in a round.

    It is public, so that other parties can reproduce the training. Under DP-SGD it is secret, because anyone who holds
    it can recompute the noise and subtract it.

    Raises:
        ConfigError: DP-SGD is enabled, but preprocessing made each example's features depend on other examples.
    """
    if not uses_dp_sgd(learner):
        return me.rng("fit", round)
    require_independent_rows(me.data.mixed_by)
    return Key.of_secret(me.secret("fit", round))


async def broadcast(me: Party, parties: Iterable[str], message: Message) -> None:
    """Send the same message to each of ``parties``."""
    await me.send_many(parties, message)


@final
class Roster(Sequence[str]):
    """The names ``prefix-0`` to ``prefix-(total-1)``, generated lazily.

    >>> names = Roster("client", 1_000_000)
    >>> names[7], names.index("client-999999"), "client-1000000" in names
    ('client-7', 999999, False)
    """

    __slots__ = ("prefix", "total")

    def __init__(self, prefix: str, total: int) -> None:
        self.prefix = prefix
        self.total = total

    def __len__(self) -> int:
        return self.total

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[str]: ...
    def __getitem__(self, index: int | slice) -> str | Sequence[str]:
        if isinstance(index, slice):
            return [f"{self.prefix}-{i}" for i in range(*index.indices(self.total))]
        if not -self.total <= index < self.total:
            raise IndexError(index)
        return f"{self.prefix}-{index % self.total}"

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self._parse_index(name) is not None

    def index(self, value: str, start: int = 0, stop: int | None = None) -> int:
        """Return the index of a name in constant time."""
        number = self._parse_index(value)
        if number is None or number < start or (stop is not None and number >= stop):
            raise ValueError(f"{value!r} is not in this roster")
        return number

    def _parse_index(self, name: str) -> int | None:
        tail = name[len(self.prefix) + 1 :]
        if not tail.isdecimal():
            return None

        number = int(tail)

        # Accept only the canonical spelling: "client-07" is not an alias of "client-7".
        return number if number < self.total and name == f"{self.prefix}-{number}" else None


@final
class Named(Sequence[str]):
    """A sequence of explicit names with constant-time lookup.

    >>> Named(["cleveland", "hungary"]).index("hungary")
    1
    """

    __slots__ = ("_indices", "_names")

    def __init__(self, names: Iterable[str]) -> None:
        self._names = tuple(names)
        self._indices = {name: index for index, name in enumerate(self._names)}

    def __len__(self) -> int:
        return len(self._names)

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[str]: ...
    def __getitem__(self, index: int | slice) -> str | Sequence[str]:
        return self._names[index]

    def __contains__(self, name: object) -> bool:
        return name in self._indices

    def index(self, value: str, start: int = 0, stop: int | None = None) -> int:
        """Return the index of a name in constant time."""
        position = self._indices.get(value)
        if position is None or position < start or (stop is not None and position >= stop):
            raise ValueError(f"{value!r} is not in this roster")
        return position
