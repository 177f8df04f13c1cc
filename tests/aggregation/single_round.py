"""Runs one round of an aggregation pipeline on given updates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

import hansa as hs
from hansa.aggregation import Coded, Contribution
from hansa.core.examples import Examples, Shard
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, Roster
from hansa.core.protocol import Aggregation, Collected, CollectRequest, Role, RoundContext, Withdraw, sent_by
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Mean, Update
from hansa.simulation.engine.batching import Batching
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.scheduler import Scheduler
from hansa.testing import LeastSquares

EMPTY = Examples(np.zeros((0, 1)), np.zeros(0))
SIZE = 4


def round_context(round: int) -> RoundContext:
    return RoundContext(round, bytes(32), Params.of({}), 1.0)


class Go(Message, frozen=True):
    tag = "test.go/1"
    discloses = "nothing"


Answer = Contribution | Coded | Withdraw | Update


def collect(
    answers: Mapping[int, Sequence[Answer]],
    aggregation: Aggregation[Any, Any] | None = None,
    clients: int = 3,
    **settings: Any,
) -> Collected[Mean[Any]]:
    """Run one round. Each client sends its answers in order: an Update through the pipeline, others unchanged."""
    pipeline: Aggregation[Any, Any] = hs.mean() if aggregation is None else aggregation
    names = Roster("client", clients)
    request = {
        "invited": dict.fromkeys(names, 1), "deadline": 10.0, "quorum": 1, "enough": clients, "size": SIZE, **settings
    }  # fmt: skip

    async def server(me: Party) -> Any:
        for name in Roster("client", 6):
            await me.send(name, Go())
        return await pipeline.collect(me, CollectRequest(**request), {})

    async def client(me: Party) -> None:
        await me.recv(Go, within=None)
        for answer in answers.get(int(me.name.removeprefix("client-")), ()):
            if isinstance(answer, Update):
                await pipeline.contribute(me, "server", round_context(1), answer, {})
            else:
                await me.send("server", answer)

    roles = {
        "server": Role(server, sent_by("client", kinds=pipeline.messages), starts=True),
        "client": Role(client, {Go: ("server",)}, invitations=(Go,), multi_party=True, owns_data=True),
    }
    scheduler = Scheduler(
        roles, {"server": ["server"], "client": Roster("client", 6)}, lambda role, index: Shard(EMPTY, EMPTY), Key.root(0),
        Batching(LeastSquares()), None, MessageLog(), lambda s, m: None, lambda n: None, lambda f: None,
    )  # fmt: skip
    result: Collected[Mean[Any]] = scheduler.run()["server"]
    return result


def update(values: Any, weight: float = 1.0, **scalars: float) -> Update:
    return Update(Tensor(np.array(values, np.float32)), weight, scalars)
