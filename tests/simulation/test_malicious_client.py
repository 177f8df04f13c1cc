"""A malicious client loses its own contribution, but cannot stop the run or obtain other clients' updates."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import OBSERVER, Protocol, Role
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.horizontal import TrainTask
from tests.simulation.cases import PARTIES, federation

ROUNDS = 3
TASK = TrainTask(1, Params.of({"weight": np.zeros((4, 3), np.float32), "bias": np.zeros(3, np.float32)}))


class Undeclared(Message, frozen=True):
    tag = "test.odd/1"
    discloses = "nothing"


async def impersonate_server(me: Party) -> None:
    """Ask the others for their updates."""
    for name in me.roster["client"]:
        await me.send(name, TASK)


async def send_to_observer(me: Party) -> None:
    await me.send(OBSERVER, Undeclared())


async def send_to_unknown_party(me: Party) -> None:
    await me.send("client-1000", TASK)


async def send_undeclared_message(me: Party) -> None:
    await me.send("server", Undeclared())


async def flood_server(me: Party) -> None:
    server, task = await me.recv(TrainTask, within=None)
    for _ in range(200):
        await me.send(server, Contribution(task.round, Tensor(np.full(15, np.nan, np.float32)), 1.0, {}))


@dataclass(frozen=True)
class MaliciousFedAvg(Protocol):
    """FedAvg in which the first client runs ``program``."""

    program: Callable[[Party], Awaitable[None]]

    def terms(self) -> Terms:
        return Terms(ROUNDS, 600.0, PARTIES)

    def roles(self, learner: Any, aggregation: Any) -> Mapping[str, Role]:
        protocol = hs.FedAvg(rounds=ROUNDS, cohort=PARTIES, evaluation=hs.Evaluation(every=0, parties=0))
        roles = protocol.roles(learner, aggregation)
        honest = roles["client"].program

        def client(me: Party) -> Any:
            return (self.program if me.name == me.roster["client"][0] else honest)(me)

        return {**roles, "client": replace(roles["client"], program=client)}


@pytest.mark.parametrize(
    ("program", "refused", "failures"),
    [
        (impersonate_server, {("client", "TrainTask", "client"): PARTIES * ROUNDS}, 0),
        (send_undeclared_message, {("client", "Undeclared", "server"): ROUNDS}, 0),
        (send_to_observer, {}, ROUNDS),
        (send_to_unknown_party, {}, ROUNDS),
        (flood_server, {}, 0),
    ],
)
def test_malicious_client_cannot_stop_run_or_read_updates(program: Any, refused: Any, failures: int) -> None:
    data = federation()
    first = data.names[0]
    run = hs.simulate(hs.Plan(MaliciousFedAvg(program), hs.learners.Softmax()), data, record=(first,))
    assert len(run.history) == ROUNDS + 1
    assert all(record.metrics["contributors"] == PARTIES - 1 for record in run.history[1:])
    assert run.refused == refused
    assert [failure.party for failure in run.failures] == [first] * failures
    assert (f"1 party failed {ROUNDS} times in all" in run.summary()) == (failures > 0)
    assert {type(message) for _, message in run.view(first).messages} == {TrainTask}
    for _, kind, to in refused:
        assert f"{kind} from client to {to} were dropped: add the class to Role.receives of {to}" in run.summary()
