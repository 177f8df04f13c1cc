"""Each conformance check passes for FedAvg and fails for a protocol built to violate it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from hypothesis import Phase, settings

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import OBSERVER, Aggregation, Progress, Protocol, Role
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.core.update import Update
from hansa.errors import QuorumNotReached
from hansa.horizontal import EvaluateTask, SiteEvaluation, TrainTask
from hansa.testing import Intercepted, LeastSquares, laws, regression

DATA = regression((6, 9, 8, 7))
HONEST = LeastSquares()
DECLARED: Mapping[str, set[type[Message]]] = {
    "server": {Contribution, SiteEvaluation},
    "client": {TrainTask, EvaluateTask},
}


def make_plan(learner: Any = None, **settings: Any) -> hs.Plan:
    return hs.Plan(hs.FedAvg(**{"rounds": 2, "cohort": 4, "deadline": 10.0, **settings}), learner or HONEST, hs.mean())


def assert_quorum(run: hs.Run) -> None:
    assert run.metrics["contributors"] >= 2


class Count(Message, frozen=True):
    tag = "test.count/1"
    discloses = "nothing"
    round: int
    total: Tensor


class Call(Message, frozen=True):
    tag = "test.call/1"
    discloses = "nothing"


@dataclass(frozen=True)
class Counting(Protocol):
    """A server that runs ``program``, and clients that echo its calls."""

    program: Callable[[Party], Any]

    def terms(self) -> Terms:
        return Terms(rounds=None, timeout=None)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def client(me: Party) -> None:
            server, call = await me.recv(Call, within=None)
            await me.send(server, call)

        return {
            "server": Role(self.program, {Call: ("client",)}, starts=True, saves=Count, result=Count),
            "client": Role(client, {Call: ("server",)}, invitations=(Call,), multi_party=True, owns_data=True),
        }


async def count_without_saving(me: Party) -> Count:
    """Keep a running total in a local variable instead of the saved state."""
    total, state = 0, me.saved if isinstance(me.saved, Count) else Count(0, Tensor(np.zeros(1)))
    while state.round < 3:
        total += 1
        state = Count(state.round + 1, Tensor(np.array([float(total)])))
        await me.send(OBSERVER, Progress(state.round, {}))
        await me.save(state)
    return state


async def wait_forever(me: Party) -> None:
    """Wait for every client with no timeout."""
    for name in me.roster["client"]:
        await me.send(name, Call())
    for _ in me.roster["client"]:
        await me.recv(Call, within=None)


def test_equals_oracle_detects_mismatch() -> None:
    model = hs.simulate(make_plan(), DATA).params
    assert model is not None
    laws.equals_oracle(make_plan(), DATA, model.flat)
    laws.equals_oracle(make_plan(), DATA, {"server": model.flat})
    with pytest.raises(AssertionError, match="outcome of server"):
        laws.equals_oracle(make_plan(), DATA, model.flat + 1e-6)


def test_survives_dropouts_accepts_the_true_threshold() -> None:
    laws.survives_dropouts(make_plan(rounds=1, quorum=0.5), DATA, 2, assert_quorum)


@pytest.mark.parametrize(
    ("most", "quorum", "message"),
    [(3, 0.5, "the run aborts"), (1, 0.5, "1 is not its threshold"), (2, 0.25, "assert 1 >= 2")],
)
def test_survives_dropouts_detects_wrong_threshold(most: int, quorum: float, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        laws.survives_dropouts(make_plan(rounds=1, quorum=quorum), DATA, most, assert_quorum)


def test_survives_dropouts_requires_error_to_name_a_party() -> None:
    async def vague(me: Party, original: Callable[[Party], Any]) -> Any:
        try:
            return await original(me)
        except QuorumNotReached:
            raise QuorumNotReached("too few", party=me.name) from None

    hidden = hs.Plan(Intercepted(make_plan(rounds=1, quorum=0.5).protocol, vague), HONEST)
    with pytest.raises(AssertionError, match="the error names none of them"):
        laws.survives_dropouts(hidden, DATA, 2, assert_quorum)


@dataclass(frozen=True)
class TamperingLearner:
    """A learner that applies ``change`` to each honest update."""

    change: Callable[[Update, Examples], Update]

    def init(self, rng: Key, example: Examples) -> Params:
        return HONEST.init(rng, example)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        return self.change(HONEST.fit(params, data, work, rng), data)

    def evaluate(self, params: Params, data: Examples) -> Mapping[str, float]:
        return HONEST.evaluate(params, data)


@pytest.mark.parametrize(
    "change",
    [
        lambda update, data: Update(update.delta, update.weight, {**update.scalars, "y": float(data.y[0])}),
        lambda update, data: Update(Tensor(data.x[3].copy()), update.weight, update.scalars),
        lambda update, data: Update(
            Tensor(data.x[3].astype(np.float32).astype(np.float64)), update.weight, update.scalars
        ),
    ],
)
def test_discloses_only_detects_leaked_example(change: Callable[[Update, Examples], Update]) -> None:
    with pytest.raises(AssertionError, match="a raw value from client-0's examples"):
        laws.discloses_only(make_plan(TamperingLearner(change)), DATA, DECLARED, single_updates={"server"})


def test_discloses_only_detects_undeclared_messages_and_updates() -> None:
    laws.discloses_only(make_plan(), DATA, DECLARED, single_updates={"server"})
    with pytest.raises(AssertionError, match=r"client received \['EvaluateTask', 'TrainTask'\]"):
        laws.discloses_only(make_plan(), DATA, {**DECLARED, "client": {TrainTask}}, single_updates={"server"})
    # With a cohort of one, the global model is that party's model, and the next party receives it.
    single_client = make_plan(cohort=1, rounds=8)
    with pytest.raises(AssertionError, match="the Contribution of client-"):
        laws.discloses_only(single_client, DATA, DECLARED)


@pytest.fixture
def unshrunk() -> Iterator[None]:
    """Disable Hypothesis's shrinking, since any failing schedule is enough, and fix the examples, so that one is found."""
    before = settings.get_current_profile_name()
    settings.register_profile("unshrunk", settings.get_profile(before), phases=[Phase.generate], derandomize=True)
    settings.load_profile("unshrunk")
    yield
    settings.load_profile(before)


@pytest.mark.usefixtures("unshrunk")
def test_never_deadlocks_detects_deadlock_and_overrun() -> None:
    with pytest.raises(AssertionError, match="Deadlock"):
        laws.never_deadlocks(hs.Plan(Counting(wait_forever), HONEST), DATA, examples=10)
    with pytest.raises(AssertionError, match="virtual seconds, above the limit of 9"):
        laws.never_deadlocks(make_plan(), DATA, within=9.0, examples=10)


def test_survives_amnesia_detects_unsaved_state() -> None:
    counting = hs.Plan(Counting(count_without_saving), HONEST)
    with pytest.raises(AssertionError, match=r"restarted at each save, .* of server differs"):
        laws.survives_state_loss(counting, DATA)


def test_resumes_identically_detects_stateful_learner() -> None:
    calls = []

    def counted(update: Update, data: Examples) -> Update:
        calls.append(len(data))
        return Update(update.delta.scaled(len(calls)), update.weight, update.scalars)

    with pytest.raises(AssertionError, match=r"report of round 1 and resumed, .* of server differs"):
        laws.resumes_identically(make_plan(TamperingLearner(counted)), DATA)


class Unregistered(hs.FedAvg):
    pass


def test_runs_over_a_network_names_a_missing_entry_point() -> None:
    plan = hs.Plan(Unregistered(rounds=1, cohort=4), hs.learners.Linear())
    with pytest.raises(hs.errors.ConfigError, match=r"Unregistered has no name.*hansa\.protocols"):
        laws.runs_over_a_network(plan, DATA)


def test_runs_over_a_network_detects_different_result(monkeypatch: pytest.MonkeyPatch) -> None:
    softmax = hs.Plan(hs.FedAvg(rounds=1, cohort=4), hs.learners.Linear())
    monkeypatch.setattr("hansa.testing.loopback.run", lambda *_, **__: {"server": Params.of({"w": np.zeros(4)})})
    with pytest.raises(AssertionError, match="the result of server"):
        laws.runs_over_a_network(softmax, DATA)
    monkeypatch.setattr("hansa.testing.loopback.run", lambda *_, **__: {})
    with pytest.raises(AssertionError, match=r"results of \[\]"):
        laws.runs_over_a_network(softmax, DATA)
