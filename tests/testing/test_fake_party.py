"""A program behaves the same with a ``FakeParty`` as in a simulation."""

from __future__ import annotations

import types
from collections.abc import Generator, Iterable

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution, mean
from hansa.core.examples import Shard
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import OBSERVER, Withdraw
from hansa.core.tensor import Tensor
from hansa.errors import DeadlineExpired, QuorumNotReached
from hansa.horizontal import RoundState, TrainTask
from hansa.testing import FakeParty, LeastSquares, Timeline, regression

LEARNER = LeastSquares()
DATA = regression((6, 9))
FEDAVG = hs.FedAvg(rounds=1, cohort=2, deadline=5.0, evaluation=hs.Evaluation(parties=0))


def test_fedavg_round_matches_simulation() -> None:
    timeline = Timeline()
    run = hs.simulate(hs.Plan(timeline.watch(FEDAVG), LEARNER), DATA)
    roles = FEDAVG.roles(LEARNER, mean())

    def clients(to: str, message: Message) -> Iterable[tuple[str, Message]]:
        if isinstance(message, TrainTask):
            client = FakeParty(to, received=[("server", message)], data=DATA.shard(DATA.names.index(to)))
            client.run(roles["client"].program)
            yield from ((to, answer) for _, answer in client.sent)

    central = Shard(DATA.central_test, DATA.central_test)
    server = FakeParty("server", answer=clients, data=central, roster={"client": DATA.names})
    model = server.run(roles["server"].program)
    assert run.params is not None
    np.testing.assert_array_equal(model.flat, run.params.flat)
    assert [type(state) for state in server.states] == [RoundState, RoundState]
    sent = [
        (effect.other, type(effect.value))
        for effect in timeline.effects
        if effect.party == "server" and effect.kind == "sent"
    ]
    assert [(to, type(message)) for to, message in server.sent] == sent


def test_server_rejects_invalid_contributions() -> None:
    def invalid_replies(to: str, message: Message) -> Iterable[tuple[str, Message]]:
        if to == "client-0":
            yield to, Contribution(1, Tensor(np.zeros(5)), 1.0, {})
        elif to == "client-1":
            yield to, Withdraw(1, "ValueError")

    server = FakeParty("server", answer=invalid_replies, data=DATA.shard(0), roster={"client": DATA.names})
    with pytest.raises(QuorumNotReached, match=r"client-0: an update of shape \(5,\).*; client-1: ValueError"):
        server.run(FEDAVG.roles(LEARNER, mean())["server"].program)


def test_clock_advances_only_by_sleep_and_timeout() -> None:
    async def program(me: Party) -> float:
        await me.sleep(2.0)
        with pytest.raises(DeadlineExpired, match="no TrainTask or Withdraw by 5 s"):
            await me.recv((TrainTask, Withdraw), within=3.0)
        await me.send(OBSERVER, Withdraw(1, ""))
        return me.now()

    assert FakeParty("client-0").run(program) == 5.0


def test_endless_wait_and_foreign_await_raise() -> None:
    async def forever(me: Party) -> None:
        await me.recv(TrainTask, within=None)

    @types.coroutine
    def elsewhere() -> Generator[None]:
        yield

    async def foreign(me: Party) -> None:
        await elsewhere()

    with pytest.raises(AssertionError, match="would wait forever for TrainTask"):
        FakeParty("client-0").run(forever)
    with pytest.raises(AssertionError, match="awaits something that is not a party effect"):
        FakeParty("client-0").run(foreign)


@pytest.mark.parametrize("senders", ["b", ("c", "b")])
def test_recv_filters_by_sender(senders: str | tuple[str, ...]) -> None:
    async def program(me: Party) -> str:
        _, message = await me.recv(Withdraw, within=0.0, sender=senders)
        return message.reason

    inbox = [("a", Withdraw(1, "first")), ("b", Withdraw(1, "second"))]
    assert FakeParty("client-0", received=inbox).run(program) == "second"
