"""FedBuff matches its paper, weights by staleness, bounds every wait, and beats synchronous rounds under stragglers."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from hansa.aggregation import Contribution, mean
from hansa.core.rng import Key
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal.engine.client import TrainTask
from hansa.horizontal.engine.early_stopping import EarlyStopping
from hansa.horizontal.engine.evaluation import Evaluation
from hansa.horizontal.fedbuff import BufferState, FedBuff, Staleness
from hansa.horizontal.optimization.fedavg import FedAvg
from hansa.learners.optimizers import SGD
from hansa.simulation import Run
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan
from hansa.testing import FakeParty, LeastSquares, SmallData, regression, row_order
from hansa.testing.laws import TOLERANCE
from hansa.testing.small_data import Vector
from tests.horizontal.helpers import LEARNER, QUIET, model, run, values


def fleet(count: int, slow: int, factor: float = 20.0) -> Devices:
    """Return devices with distinct speeds, of which the last ``slow`` are ``factor`` times slower."""
    named = {}
    for i in range(count):
        speed = 100.0 * (1 + 0.013 * i) / (factor if i >= count - slow else 1.0)
        named[f"client-{i}"] = Device(examples_per_second=speed, latency=0.01)
    return Devices(named=named)


def settings(**more: Any) -> dict[str, Any]:
    return {"rounds": 12, "concurrency": 4, "buffer_size": 2, "evaluation": QUIET, **more}


def oracle(
    data: SmallData, outcome: Run, staleness: Any, buffer: int, weighted: bool, rate: float, momentum: float
) -> Vector:
    """Return the FedBuff model (Nguyen et al., 2022), replaying the arrival order from the server's view."""
    w = Key.root(0).child("server/init").generator().normal(size=3)
    models, velocity = [w], np.zeros(3)
    arrived = [(name, m) for name, m in outcome.view("server").messages if isinstance(m, Contribution)]
    last: dict[str, int] = {}
    total, weight, count = np.zeros(3), 0.0, 0
    for name, message in arrived:
        if len(models) > outcome.history[-1].round:
            break
        assert last.get(name, -1) < message.round, "an invitation was answered twice"
        last[name] = message.round
        x, y = data.arrays[int(name.removeprefix("client-"))]
        start = models[message.round - 1]
        v = start.copy()
        for epoch in range(2):
            order = row_order(name, message.round, len(y), epoch)
            for first in range(0, len(y), 4):
                rows = order[first : first + 4]
                v = v - 0.05 * x[rows].T @ (x[rows] @ v - y[rows]) / len(rows)
        client_weight = float(len(y)) if weighted else 1.0
        total, weight, count = (
            total + client_weight * staleness(len(models) - message.round) * (v - start),
            weight + client_weight,
            count + 1,
        )
        if count == buffer:
            velocity = momentum * velocity + total / weight
            models.append(models[-1] + rate * velocity)
            total, weight, count = np.zeros(3), 0.0, 0
    return models[-1]


@pytest.mark.parametrize("weighted", [False, True])
@pytest.mark.parametrize(("rate", "momentum"), [(1.0, 0.0), (0.5, 0.4)])
def test_matches_algorithm_1(weighted: bool, rate: float, momentum: float) -> None:
    data = regression([8, 12, 9, 7, 16, 10, 6, 11])
    protocol = FedBuff(**settings(server_learning_rate=rate, server_momentum=momentum))
    aggregation = mean() if weighted else mean("uniform")
    outcome = run(protocol, data, aggregation=aggregation, devices=fleet(8, slow=3))
    expected = oracle(data, outcome, lambda tau: (1 + tau) ** -0.5, 2, weighted, rate, momentum)
    np.testing.assert_allclose(model(outcome), expected, rtol=0, atol=TOLERANCE)
    assert max(values(outcome, "staleness_max")) >= 3, "nobody was stale, so the weights are not tested"


def test_full_buffer_without_stragglers_matches_fedavg() -> None:
    data = regression([8, 12, 9])
    buffered = run(FedBuff(rounds=5, concurrency=3, buffer_size=3, evaluation=QUIET), data)
    rounds = run(FedAvg(rounds=5, cohort=3, evaluation=QUIET), data)
    np.testing.assert_allclose(model(buffered), model(rounds), rtol=0, atol=TOLERANCE)


@pytest.mark.slow
def test_reaches_target_sooner_than_fedavg() -> None:
    data = regression([10] * 20, spread=0.3, seed=3)
    learner = LeastSquares(SGD(0.05), epochs=1)
    trained = run(FedAvg(rounds=30, cohort=20, evaluation=QUIET), data, learner=learner).params
    assert trained is not None
    best = learner.evaluate(trained, data.central_test)["loss"]
    stop = EarlyStopping(metric="test_loss", target=1.1 * best)
    evaluation = Evaluation(every=1, parties=0)
    devices = fleet(20, slow=4)
    synchronous = run(
        FedAvg(rounds=400, cohort=8, evaluation=evaluation, stop=stop),
        data,
        learner=learner,
        devices=devices,
    )
    buffered = run(
        FedBuff(rounds=2000, concurrency=8, buffer_size=3, evaluation=evaluation, stop=stop),
        data, learner=learner, devices=devices,
    )  # fmt: skip
    for outcome in (synchronous, buffered):
        assert outcome.error is None
        assert values(outcome, "test_loss")[-1] <= 1.1 * best
    assert buffered.history[-1].time < 0.6 * synchronous.history[-1].time


def test_update_beyond_max_staleness_is_never_aggregated() -> None:
    data = regression([10] * 8)
    outcome = run(FedBuff(**settings(max_staleness=1, rounds=30)), data, devices=fleet(8, slow=2, factor=40.0))
    assert outcome.error is None
    assert max(values(outcome, "staleness_max")) <= 1
    assert sum(values(outcome, "expired")) >= 2, "nobody was that stale, so the bound is not tested"
    assert all(at_work == 4 for at_work in values(outcome, "at_work"))


def test_dropped_clients_are_replaced() -> None:
    data = regression([10] * 8)
    crashes = tuple(Crash(f"client-{i}", at=0.05) for i in range(3))
    protocol = FedBuff(**settings(deadline=5.0, quorum=0.5, rounds=20))
    outcome = run(protocol, data, devices=fleet(8, slow=0), faults=FaultPlan(crashes=crashes))
    assert outcome.error is None
    assert outcome.history[-1].round == 20
    assert outcome.time <= 20 * 5.0


def test_total_dropout_fails_within_the_deadline() -> None:
    data = regression([10] * 4)
    crashes = tuple(Crash(f"client-{i}", at=0.05) for i in range(4))
    outcome = run(FedBuff(**settings(deadline=5.0)), data, devices=fleet(4, slow=0), faults=FaultPlan(crashes=crashes))
    assert isinstance(outcome.error, QuorumNotReached)
    assert "silent: client-" in str(outcome.error)
    assert outcome.time <= 10.0


def test_skip_continues_after_outage() -> None:
    data = regression([10] * 4)
    crashes = tuple(Crash(f"client-{i}", at=0.05, restart=12.0) for i in range(4))
    outcome = run(
        FedBuff(**settings(deadline=5.0, missed_quorum="skip", rounds=8)), data, devices=fleet(4, slow=0),
        faults=FaultPlan(crashes=crashes),
    )  # fmt: skip
    assert outcome.error is None
    assert [("quorum" in report.note) for report in outcome.history[1:4]] == [True, True, True]
    assert outcome.history[-1].metrics["contributors"] == 2


def test_crashed_server_resumes_from_last_step() -> None:
    data = regression([10] * 6)
    devices = fleet(6, slow=2)
    fault_free = run(FedBuff(**settings(deadline=20.0)), data, devices=devices)
    end = fault_free.time
    crashed = run(
        FedBuff(**settings(deadline=20.0)), data, devices=devices,
        faults=FaultPlan(crashes=(Crash("server", at=end / 2, restart=0.5),)),
    )  # fmt: skip
    assert crashed.error is None
    rounds = [report.round for report in crashed.history]
    assert rounds == sorted(set(rounds)) == list(range(13))
    state = crashed.states["server"]
    assert isinstance(state, BufferState)
    assert state.round == 12


def test_busy_clients_are_not_reinvited_or_asked_to_evaluate() -> None:
    data = regression([10] * 9)
    protocol = FedBuff(**settings(evaluation=Evaluation(every=0, parties=3, parties_every=2)))
    outcome = run(protocol, data, devices=fleet(9, slow=4), record=tuple(data.names))
    assert outcome.error is None
    for i in range(9):
        tasks = [m.round for _, m in outcome.view(f"client-{i}").messages if isinstance(m, TrainTask)]
        assert tasks == sorted(set(tasks))
    scored = [report.parties for report in outcome.history if report.parties]
    assert len(scored) >= 5
    assert all(len(parties) == 3 for parties in scored)


@pytest.mark.parametrize(
    ("staleness", "tau", "factor"),
    [
        (Staleness(), 0, 1.0),
        (Staleness(a=1.0), 4, 0.2),
        (Staleness("constant"), 99, 1.0),
        (Staleness("hinge", a=2.0, b=3.0), 3, 1.0),
        (Staleness("hinge", a=2.0, b=3.0), 5, 0.2),
    ],
)
def test_staleness_factors(staleness: Staleness, tau: int, factor: float) -> None:
    assert staleness.factor(tau) == pytest.approx(factor, rel=1e-12)


@pytest.mark.parametrize(
    "changes",
    [
        {"rounds": 0},
        {"concurrency": 0},
        {"buffer_size": 0},
        {"buffer_size": 5},
        {"buffer_size": 1.5},
        {"max_staleness": -1},
        {"deadline": float("inf")},
        {"deadline": 0.0},
        {"quorum": 0.0},
        {"quorum": 2.0},
        {"missed_quorum": "wait"},
        {"server_learning_rate": 0.0},
        {"server_momentum": 1.0},
    ],
)
def test_invalid_settings_are_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        FedBuff(**settings(**changes))


@pytest.mark.parametrize(
    "arguments", [{"kind": "linear"}, {"a": 0.0}, {"a": float("nan")}, {"kind": "hinge", "b": -1.0}]
)
def test_invalid_staleness_settings_are_rejected(arguments: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        Staleness(**arguments)


def test_concurrency_above_population_is_rejected() -> None:
    me = FakeParty("server", roster={"client": ["client-0", "client-1"]})
    with pytest.raises(ConfigError, match="concurrency"):
        me.run(FedBuff(**settings()).roles(LEARNER, mean())["server"].program)
    assert me.sent == []
