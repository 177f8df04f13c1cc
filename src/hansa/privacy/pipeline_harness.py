"""A minimal runtime that runs an aggregation pipeline on given updates, for audits.

All programs share one loop, so a round costs little more than its arithmetic. No message is lost, and the clock
never advances.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from hmac import compare_digest
from typing import Any, Final, TypeVar, final

import numpy as np

from hansa.core.examples import Examples, Shard
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, SecureSumEmulation, Senders, accepts, is_due
from hansa.core.pipeline import Pipeline
from hansa.core.protocol import NOTHING, Aggregation, CollectRequest, RoundContext, StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mean, Noised, Update, get_mean
from hansa.errors import Deadlock, IdentityError

R = TypeVar("R")

_AGGREGATOR: Final = "server"
_TIMEOUT: Final = 60.0
"""The round timeout. It never expires, because the clock is frozen."""
_NO_ROWS: Final = Examples(np.zeros((0, 1)), np.zeros(0))


def run_pipeline(
    pipeline: Aggregation[Any, Any],
    changes: Mapping[str, Array],
    cohort: int,
    key: Key,
    *,
    quorum: int | None = None,
    emulation: SecureSumEmulation | None = None,
) -> Array:
    """Run the pipeline with a fixed set of parties, and return each round's aggregate, shape (rounds, size).

    Args:
        pipeline: the stages.
        changes: each party's update in each round, shape (rounds, size).
        cohort: the number of contributions that the plan expects.
        key: the root of all randomness, including secrets.
        quorum: the number of contributions that a round needs. By default it tolerates one missing contribution.
        emulation: how secure sums are computed without cryptography; None runs the real protocols.

    Raises:
        RunError: a stage rejected a contribution or the aggregate.
    """
    if isinstance(pipeline, Pipeline):
        pipeline = replace(pipeline, terms=None)  # the audit's cohort may be smaller than the plan's terms allow

    network = _Network(key, {"server": (_AGGREGATOR,), "client": tuple(changes)}, emulation)
    parties = {name: _LocalParty(name, network) for name in (_AGGREGATOR, *changes)}
    states: dict[str, StageState] = dict.fromkeys(parties, NOTHING)

    updates_by_round = np.stack(list(changes.values()), axis=1)  # shape (rounds, parties, size)
    aggregates = []
    for index, updates in enumerate(updates_by_round):
        params = Params.of({"weight": np.zeros(updates.shape[1], np.float32)})
        broadcast = pipeline.get_broadcast_settings(states[_AGGREGATOR])
        context = RoundContext(
            round=index + 1,
            agreement=network.agreement,
            params=params,
            seconds=_TIMEOUT,
            quorum=quorum or max(1, cohort - 1),
            told=broadcast,
            cohort=cohort,
        )
        update_by_party = dict(zip(changes, updates, strict=True))
        aggregates.append(_run_round(pipeline, context, parties, update_by_party, cohort, states))

    return np.stack(aggregates)


def run_alone[R](program: Callable[[Party], Coroutine[Any, Any, R]], name: str, examples: Examples, key: Key) -> R:
    """Run a party's program that exchanges no messages, and return its result.

    Args:
        program: the program.
        name, examples: the party's name and training examples.
        key: the root of all randomness. With a run's key, the party draws the same values as in that run.

    Raises:
        Deadlock: the program waits for a message.
    """
    coroutine = program(_LocalParty(name, _Network(key, {"client": (name,)}), examples))
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value

    coroutine.close()
    raise Deadlock("the program is waiting, but no message is in flight")


def _run_round(
    pipeline: Aggregation[Any, Any],
    context: RoundContext,
    parties: Mapping[str, _LocalParty],
    updates: Mapping[str, Array],
    cohort: int,
    states: dict[str, StageState],
) -> Array:
    """Run one round and return its aggregate, updating each party's stage state in place."""
    aggregates: list[Mean[Any] | Noised] = []

    async def contribute(name: str) -> None:
        update = Update(Tensor(updates[name].astype(np.float32)), 1.0, {})
        states[name] = await pipeline.contribute(parties[name], _AGGREGATOR, context, update, states[name])

    async def collect() -> None:
        invited = dict.fromkeys(updates, context.round)
        request = CollectRequest(
            invited=invited,
            deadline=_TIMEOUT,
            quorum=context.quorum,
            enough=len(updates),
            size=context.params.size,
            dtype="float32",
            occasion=context,
            cohort=cohort,
        )
        collected = await pipeline.collect(parties[_AGGREGATOR], request, states[_AGGREGATOR])
        states[_AGGREGATOR] = collected.memory
        aggregates.append(collected.value)

    programs = [contribute(name) for name in updates]
    programs.append(collect())
    _run(programs, parties[_AGGREGATOR].network)

    (aggregate,) = aggregates
    mean = get_mean(aggregate)
    return mean.delta


@final
@dataclass
class _Network:
    """The parties' inboxes and the root key of their randomness. ``received`` counts the messages taken from them."""

    key: Key
    roster: Mapping[str, Sequence[str]]
    emulation: SecureSumEmulation | None = None
    inboxes: dict[str, list[tuple[str, Message]]] = field(default_factory=dict)
    received: int = 0

    @property
    def agreement(self) -> bytes:
        """A stand-in for the identifier of a run and its attempt, on which real parties agree."""
        return self.key.digest * 2


@final
class _Yield:
    """An awaitable that yields to the other programs."""

    def __await__(self) -> Any:
        yield


def _run(programs: list[Coroutine[Any, Any, None]], network: _Network) -> None:
    """Run the programs round-robin until all have finished.

    Raises:
        Deadlock: every program is blocked.
    """
    try:
        while programs:
            # A pass in which no message is received and no program ends would repeat forever.
            received_before = network.received
            blocked = [program for program in programs if _blocks_when_resumed(program)]
            is_stuck = network.received == received_before and len(blocked) == len(programs)
            programs = blocked
            if is_stuck:
                raise Deadlock("every party is waiting, but no message is in flight")
    finally:
        for program in programs:
            program.close()


def _blocks_when_resumed(program: Coroutine[Any, Any, None]) -> bool:
    """Resume a program; return True once it waits for a message, or False if it finishes."""
    try:
        program.send(None)
    except StopIteration:
        return False
    return True


@final
class _LocalParty(Party):
    """An in-memory party whose secrets and signatures are keyed hashes."""

    def __init__(self, name: str, network: _Network, examples: Examples = _NO_ROWS) -> None:
        self.name = name
        self.network = network
        self.roster = network.roster
        self.data = Shard(examples, _NO_ROWS)
        self.saved = None
        self.inputs = {}
        self.agreement = network.agreement
        network.inboxes[name] = []

    @property
    def secure_sum_emulation(self) -> SecureSumEmulation | None:
        return self.network.emulation

    async def send(self, to: str, message: Message) -> None:
        self.network.inboxes[to].append((self.name, message))

    async def recv(self, kind: Any, *, within: float | None, sender: Senders = None, until: int | None = None) -> Any:
        inbox = self.network.inboxes[self.name]
        while True:
            for index, (source, message) in enumerate(inbox):
                if isinstance(message, kind) and accepts(sender, source) and is_due(until, message):
                    self.network.received += 1
                    return inbox.pop(index)
            await _Yield()

    async def compute(self, function: Callable[..., R], *arguments: object) -> R:
        return function(*arguments)

    async def save(self, state: Message) -> None:
        self.saved = state

    def now(self) -> float:
        return 0.0

    async def sleep(self, seconds: float) -> None:
        await _Yield()

    def rng(self, label: str, *indices: int) -> Key:
        return self.network.key.child(f"{self.name}/{label}", *indices)

    def secret(self, label: str, *indices: int) -> bytes:
        return self._hash("secret", self.name, label, indices)

    async def sign(self, label: str, data: bytes) -> bytes:
        return self._hash("signature", self.name, label, data)

    def verify(self, party: str, label: str, data: bytes, signature: bytes) -> None:
        if not compare_digest(self._hash("signature", party, label, data), signature):
            raise IdentityError(f"the signature under {label!r} is not that of '{party}'")

    def _hash(self, *parts: object) -> bytes:
        return blake2b(repr(parts).encode(), digest_size=32, key=self.network.key.digest).digest()
