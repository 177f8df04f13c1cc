"""A fake party for unit-testing a single program, with the test standing in for the rest of the federation."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, TypeAlias, TypeVar, final

import numpy as np

from hansa.core.examples import Examples, Shard
from hansa.core.message import Message
from hansa.core.party import Party, Senders, accepts, format_kinds, is_due
from hansa.core.rng import Key
from hansa.errors import DeadlineExpired
from hansa.simulation.engine import signing

R = TypeVar("R")
Answer: TypeAlias = Callable[[str, Message], Iterable[tuple[str, Message]]]
"""Callback from (recipient, outgoing message) to the replies, as (sender, message) pairs."""


def _no_replies(to: str, message: Message) -> Iterable[tuple[str, Message]]:
    return ()


@final
class FakeParty(Party):
    """A party whose incoming messages are scripted by a test.

    Messages are delivered instantly and in order. The clock advances only when the program sleeps or a receive times
    out. The party has the same keys as a simulated party of the same name.

    >>> from hansa.horizontal import EvaluateTask, FedAvg
    >>> from hansa.aggregation import mean
    >>> from hansa.testing import LeastSquares, regression
    >>> data, learner = regression((8,)), LeastSquares()
    >>> client = FedAvg(rounds=1, cohort=1).roles(learner, mean())["client"]
    >>> params = learner.init(Key.root(0), data.example)
    >>> me = FakeParty("client-0", received=[("server", EvaluateTask(1, params))], data=data.shard(0))
    >>> me.run(client.program)
    >>> [(to, type(message).__name__, message.examples) for to, message in me.sent]
    [('server', 'SiteEvaluation', 2)]

    Args:
        name: the party's name.
        received: the initial inbox, as (sender, message) pairs.
        answer: returns the replies to each message that the party sends; by default there are none.
        data: the local dataset; empty by default.
        roster: all party names, by role.
        saved: the last saved state.
        inputs: the party's final states from earlier runs, keyed by the plan's input names.
        seed: seeds both the public randomness and the secrets.
    """

    def __init__(
        self,
        name: str,
        *,
        received: Iterable[tuple[str, Message]] = (),
        answer: Answer = _no_replies,
        data: Shard | None = None,
        roster: Mapping[str, Sequence[str]] | None = None,
        saved: Message | None = None,
        inputs: Mapping[str, Message] | None = None,
        seed: int = 0,
    ) -> None:
        empty = Examples(np.zeros((0, 1)), np.zeros(0))
        self.name = name
        self.data = data or Shard(empty, empty)
        self.roster = roster or {}
        self.saved = saved
        self.inputs = inputs or {}
        self.agreement = bytes(32)
        self.sent: list[tuple[str, Message]] = []
        self.states: list[Message] = []
        self.clock = 0.0
        self._inbox = deque(received)
        self._answer = answer
        self._key = Key.root(seed)

    def run(self, program: Callable[[Party], Coroutine[Any, Any, R]]) -> R:
        """Run ``program`` to completion and return its result.

        Outgoing messages are recorded in ``sent`` and saved states in ``states``.

        Raises:
            AssertionError: the program awaits something other than a party effect, or would block forever.
        """
        coroutine = program(self)
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value

        coroutine.close()
        raise AssertionError(f"{self.name} awaits something that is not a party effect; await only the party's methods")

    async def send(self, to: str, message: Message) -> None:
        self.sent.append((to, message))
        self._inbox.extend(self._answer(to, message))

    async def recv(self, kind: Any, *, within: float | None, sender: Senders = None, until: int | None = None) -> Any:
        for index, (source, message) in enumerate(self._inbox):
            if isinstance(message, kind) and accepts(sender, source) and is_due(until, message):
                del self._inbox[index]
                return source, message

        kinds = format_kinds(kind)
        if within is None:
            raise AssertionError(
                f"{self.name} would wait forever for {kinds}; add one to received=, or return one from answer="
            )

        self.clock += max(0.0, within)
        raise DeadlineExpired(f"no {kinds} by {self.clock:g} s", party=self.name)

    async def compute(self, function: Callable[..., R], *arguments: object) -> R:
        return function(*arguments)

    async def save(self, state: Message) -> None:
        self.saved = state
        self.states.append(state)

    def now(self) -> float:
        return self.clock

    async def sleep(self, seconds: float) -> None:
        self.clock += max(0.0, seconds)

    def rng(self, label: str, *indices: int) -> Key:
        return self._key.child(f"{self.name}/{label}", *indices)

    async def sign(self, label: str, data: bytes) -> bytes:
        return signing.sign(self._key, self.name, label, data)

    def verify(self, party: str, label: str, data: bytes, signature: bytes) -> None:
        signing.verify(self._key, party, label, data, signature)

    def secret(self, label: str, *indices: int) -> bytes:
        return blake2b(f"{self.name}\0{label}\0{indices}".encode(), digest_size=32, key=self._key.digest).digest()
