"""Budgets for one simulated client, including its share of a round of 100."""

from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest

import hansa as hs
from hansa.core.params import Params
from hansa.core.tensor import Dense, Tensor
from hansa.core.update import Update
from hansa.simulation import session
from hansa.simulation.engine import scheduler
from hansa.simulation.engine.message_log import MessageLog
from tests.costs.meter import check_budget, count_calls, measure_per_unit

pytestmark = pytest.mark.slow

COHORT = 100
X = np.random.default_rng(0).normal(size=(18 * COHORT, 64)).astype(np.float32)
DATA = hs.data.arrays(X, np.arange(len(X)) % 10).partition(hs.data.IID(examples=18), parties=COHORT, test=0.0)


@dataclass(frozen=True)
class NoOp:
    """A learner that allocates one zero update per client, and nothing else."""

    size: int = 650

    def init(self, rng, example):
        return Params.of({"weight": np.zeros(self.size, np.float32)})

    def fit(self, params, data, work, rng):
        return self.fit_many(params, [data], [work], [rng])[0]

    def evaluate(self, params, data):
        return {"loss": 0.0}

    def fit_many(self, params, datas, works, rngs):
        rows = Dense(np.zeros((len(datas), self.size), np.float32))
        return [Update(Tensor(None, rows, index), 18.0, {"loss": 0.0, "steps": 2.0}) for index in range(len(datas))]

    def evaluate_many(self, params, datas):
        return [{"loss": 0.0} for _ in datas]

    def clients_per_batch(self, params):
        return COHORT


@pytest.fixture(autouse=True)
def fill_log(monkeypatch):
    """Count messages without storing entries, as in all but the first rounds of a run."""
    monkeypatch.setattr(session, "MessageLog", partial(MessageLog, keep=0))


def simulate_clients(learner, aggregation, clients, **settings):
    evaluation = hs.Evaluation(every=0, parties=0)
    protocol = hs.FedAvg(rounds=clients // COHORT, cohort=COHORT, quorum=0.66, evaluation=evaluation)
    hs.simulate(hs.Plan(protocol, learner, aggregation), DATA, progress=False, **settings)


def measure_client(learner, aggregation, **settings):
    return measure_per_unit(partial(simulate_clients, learner, aggregation, **settings), 2 * COHORT, 6 * COHORT)


def count_client_calls(aggregation, **settings):
    """Return only the calls of a client, which are much quicker to count than its allocations."""
    run = partial(simulate_clients, NoOp(), aggregation, **settings)
    run(COHORT)
    return (count_calls(lambda: run(3 * COHORT)) - count_calls(lambda: run(COHORT))) / (2 * COHORT)


def test_a_client_of_a_vectorized_round():
    cost = measure_client(NoOp(), hs.mean())
    check_budget(cost.calls, 21)
    check_budget(cost.allocations, 63)


def test_a_client_under_central_dp():
    cost = measure_client(NoOp(), hs.clip(1.0) | hs.mean("uniform") | hs.aggregation.gaussian(1.0))
    check_budget(cost.calls, 45)
    check_budget(cost.allocations, 100)


def test_a_client_with_its_own_coroutine(monkeypatch):
    monkeypatch.setattr(scheduler, "plan_round", lambda *_: None)
    cost = measure_client(NoOp(), hs.mean())
    check_budget(cost.calls, 95)
    check_budget(cost.allocations, 160)


def test_a_client_whose_messages_are_delayed():
    check_budget(count_client_calls(hs.mean(), faults=hs.simulation.FaultPlan(delay=(0.0, 1.0))), 162)


def test_a_client_whose_messages_may_be_lost():
    check_budget(count_client_calls(hs.mean(), faults=hs.simulation.FaultPlan(drop=0.05)), 78)


def test_a_client_that_compresses_its_update():
    check_budget(count_client_calls(hs.top_k(0.1) | hs.mean()), 246)


def test_a_client_that_quantizes_its_update():
    check_budget(count_client_calls(hs.aggregation.quantize(8) | hs.mean()), 225)


def test_a_client_of_an_emulated_secure_sum():
    check_budget(count_client_calls(hs.clip(1.0) | hs.secure_sum(), emulate_secure_sums=True), 112)


def test_a_client_of_the_pytorch_logistic_model():
    torch = pytest.importorskip("torch")
    learner = hs.learners.Torch(model=lambda: torch.nn.Linear(64, 10), optimizer=hs.SGD(0.05), batch_size=10, epochs=1)
    cost = measure_client(learner, hs.mean())
    check_budget(cost.calls, 35)
    check_budget(cost.allocations, 98)


def test_the_simulator_copies_no_update():
    size = 20_000
    check_budget(measure_client(NoOp(size), hs.mean()).copied / (4 * size), 1.1)  # 1 is the learner's own allocation
