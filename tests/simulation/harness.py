"""A scheduler test harness: one server and some clients that run plain programs, without a protocol."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hansa.core.examples import Examples, Shard
from hansa.core.message import Message
from hansa.core.party import Party, Roster
from hansa.core.protocol import Role, sent_by
from hansa.core.rng import Key
from hansa.errors import DeadlineExpired, RunError
from hansa.simulation.engine.batching import Batching
from hansa.simulation.engine.checkpoint import restore, take
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.network import Devices, FaultPlan, Network
from hansa.simulation.engine.scheduler import Failure, Scheduler
from hansa.testing import LeastSquares


class Ping(Message, frozen=True):
    tag = "test.ping/1"
    discloses = "a number"

    number: int


class Pong(Message, frozen=True):
    tag = "test.pong/1"
    discloses = "a number"

    number: int


class Note(Message, frozen=True):
    tag = "test.note/1"
    discloses = "a string"

    text: str


Program = Callable[[Party], Coroutine[Any, Any, Any]]
EMPTY_SHARD = Shard(Examples(np.zeros((0, 1)), np.zeros(0)), Examples(np.zeros((0, 1)), np.zeros(0)))


@dataclass
class Harness:
    """A scheduler with one self-starting server and some clients, which records failures and snapshots."""

    server: Program
    client: Program
    clients: int = 3
    faults: FaultPlan | None = None
    devices: Devices | None = None
    receives: tuple[type[Message], ...] = (Ping, Pong, Note)
    invitations: tuple[type[Message], ...] = (Ping,)
    shard: Shard = EMPTY_SHARD
    epochs: int = 1
    batch_size: int = 0
    failures: list[Failure] = field(default_factory=list)
    stop: bool = False
    views: bool = True
    saved: Callable[[], object] | None = None
    snapshots: list[bytes] = field(default_factory=list)

    def __post_init__(self) -> None:
        rosters: Mapping[str, Sequence[str]] = {"server": ["server"], "client": Roster("client", self.clients)}
        accepted = sent_by("server", "client", kinds=self.receives)
        roles = {
            "server": Role(self.server, accepted, starts=True, saves=Note),
            "client": Role(
                self.client,
                accepted,
                invitations=self.invitations,
                multi_party=True,
                owns_data=True,
                saves=Note,
            ),
        }
        network = None
        if self.faults or self.devices:
            key = Key.root(0)
            network = Network(self.faults or FaultPlan(), self.devices or Devices(), key, self.epochs, self.batch_size)
        self.network = network
        self.log = MessageLog(["server", *rosters["client"]] if self.views else ())
        self.scheduler = Scheduler(
            roles, rosters, lambda role, index: self.shard, Key.root(0), Batching(LeastSquares()), network, self.log,
            lambda sender, message: None, self._saved, self._failed,
        )  # fmt: skip

    def _saved(self, name: str) -> None:
        if self.saved is None:
            self.snapshots.append(b"".join(take(self.scheduler, name, "plan")))
        else:
            self.saved()

    def resume(self, snapshot: bytes) -> Any:
        restore(self.scheduler, snapshot, "plan", "another run")
        return self.run()

    def _failed(self, failure: Failure) -> None:
        self.failures.append(failure)
        if self.stop:
            raise RunError("stopped", party=failure.party)

    def run(self) -> Any:
        return self.scheduler.run()["server"]


async def echo(me: Party) -> None:
    sender, ping = await me.recv(Ping, within=None)
    await me.send(sender, Pong(ping.number))


async def silent(me: Party) -> None:
    await me.recv(Ping, within=None)


async def invite(me: Party) -> None:
    for name in me.roster["client"]:
        await me.send(name, Ping(0))


async def gather(me: Party, kind: type[Message] = Pong, within: float = 100.0) -> list[tuple[float, str, Message]]:
    """Return (time, sender, message) for every message that arrives within a timeout."""
    received: list[tuple[float, str, Message]] = []
    deadline = me.now() + within
    while True:
        try:
            sender, message = await me.recv(kind, within=deadline - me.now())
        except DeadlineExpired:
            return received
        received.append((me.now(), sender, message))


async def ping_all(me: Party) -> list[tuple[float, str]]:
    await invite(me)
    return [(time, sender) for time, sender, _ in await gather(me)]
