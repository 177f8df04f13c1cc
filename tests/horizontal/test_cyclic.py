"""Cyclic weight transfer matches a reference loop, tolerates missed turns and enforces its quorum."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa import Plan
from hansa.aggregation import Contribution, clip, gaussian, mean
from hansa.config.registry import find
from hansa.core.message import decode, encode
from hansa.core.protocol import Progress
from hansa.core.rng import Key
from hansa.errors import ConfigError, NonFinite, QuorumNotReached
from hansa.horizontal import SiteEvaluation
from hansa.horizontal.cyclic import CycleState, Cyclic
from hansa.horizontal.engine.client import TrainTask
from hansa.horizontal.engine.early_stopping import EarlyStopping
from hansa.horizontal.engine.evaluation import EvaluateTask, Evaluation
from hansa.learners.optimizers import SGD
from hansa.simulation import Run
from hansa.simulation.engine.network import Crash, FaultPlan, NetworkPartition
from hansa.testing import Effect, LeastSquares, SmallData, Timeline, laws, regression, row_order, schedules
from hansa.testing.laws import TOLERANCE
from hansa.testing.small_data import Vector
from tests.horizontal.helpers import QUIET, model, run, values

SIZES = (7, 16, 4, 11, 9)
DEADLINE = 10.0


def settings(**more: Any) -> dict[str, Any]:
    return {"rounds": 12, "deadline": DEADLINE, "evaluation": QUIET, **more}


@pytest.fixture(scope="module")
def data() -> SmallData:
    return regression(SIZES)


def initial_model(seed: int = 0) -> Vector:
    model: Vector = Key.root(seed).child("server/init").generator().normal(size=3)
    return model


def train_locally(w: Vector, data: SmallData, party: str, round: int) -> Vector:
    """Return the model after one visit: two epochs of SGD with learning rate 0.05 and batch size 4."""
    x, y = data.arrays[int(party.removeprefix("client-"))]
    for epoch in range(2):
        order = row_order(party, round, len(y), epoch)
        for start in range(0, len(y), 4):
            rows = order[start : start + 4]
            w = w - 0.05 * x[rows].T @ (x[rows] @ w - y[rows]) / len(rows)
    return w


def run_with_timeline(protocol: Cyclic, data: SmallData, **more: Any) -> tuple[Run, list[Effect]]:
    timeline = Timeline()
    return run(timeline.watch(protocol), data, **more), timeline.effects


def visit_order(effects: Sequence[Effect]) -> list[str]:
    """Return the visited client of each round."""
    return [effect.other for effect in effects if effect.kind == "sent" and isinstance(effect.value, TrainTask)]


def timely_replies(effects: Sequence[Effect]) -> dict[int, str]:
    """Return the rounds whose client replied in time. Check that no turn ends before its reply or deadline."""
    replies, turn = dict[int, str](), (0, "", 0.0)
    for effect in effects:
        if effect.kind == "sent" and isinstance(effect.value, TrainTask):
            turn = (effect.value.round, effect.other, effect.time)
        elif effect.kind == "received" and isinstance(effect.value, Contribution):
            if (effect.value.round, effect.other) == turn[:2]:
                replies[effect.value.round] = effect.other
        elif isinstance(effect.value, Progress) and turn[0] == effect.value.round > 0:
            assert turn[0] in replies or effect.time >= turn[2] + DEADLINE - 1e-9
    return replies


def reference_model(effects: Sequence[Effect], data: SmallData) -> Vector:
    w = initial_model()
    for round, party in sorted(timely_replies(effects).items()):
        w = train_locally(w, data, party, round)
    return w


@pytest.mark.parametrize("rounds", [1, 5, 12])
def test_fixed_order_follows_the_roster(data: SmallData, rounds: int) -> None:
    w = initial_model()
    for t in range(rounds):
        w = train_locally(w, data, f"client-{t % 5}", t + 1)
    outcome = run(Cyclic(**settings(rounds=rounds)), data)
    np.testing.assert_allclose(model(outcome), w, rtol=0, atol=TOLERANCE)
    assert np.abs(w - initial_model()).max() > 0.05, "the oracle did not move, so it proves nothing"


def test_shuffled_order_visits_every_client_once_per_cycle(data: SmallData) -> None:
    outcome, effects = run_with_timeline(Cyclic(**settings(rounds=25, order="shuffled")), data)
    w, turns = initial_model(), visit_order(effects)
    for t, party in enumerate(turns):
        w = train_locally(w, data, party, t + 1)
    np.testing.assert_allclose(model(outcome), w, rtol=0, atol=TOLERANCE)
    cycles = [tuple(turns[start : start + 5]) for start in range(0, 25, 5)]
    assert all(sorted(cycle) == [f"client-{i}" for i in range(5)] for cycle in cycles)
    assert len(set(cycles)) >= 4
    assert visit_order(run_with_timeline(Cyclic(**settings(rounds=25, order="shuffled")), data, seed=1)[1]) != turns


def test_single_client_matches_local_training(data: SmallData) -> None:
    w = initial_model()
    for t in range(4):
        w = train_locally(w, data, "client-0", t + 1)
    laws.equals_oracle(Plan(Cyclic(**settings(rounds=4)), LeastSquares()), SmallData(data.arrays[:1]), w)


def test_clipping_bounds_each_update(data: SmallData) -> None:
    outcome = run(Cyclic(**settings()), data, aggregation=clip(0.01) | mean())
    deltas = [m.delta.array for _, m in outcome.view("server").messages if isinstance(m, Contribution)]
    assert len(deltas) == 12
    assert all(np.linalg.norm(delta) <= 0.01 * (1 + 1e-9) for delta in deltas)
    np.testing.assert_allclose(model(outcome), initial_model() + np.sum(deltas, axis=0), rtol=0, atol=TOLERANCE)


FAULTS = {
    "drops": FaultPlan(drop=0.2),
    "duplicates": FaultPlan(duplicate=0.7, delay=(0.0, 0.8 * DEADLINE)),
    "delays past the deadline": FaultPlan(delay=(0.0, 1.2 * DEADLINE)),
    "crashes": FaultPlan(delay=(0.1, 1.0), crashes=(Crash("client-1", 0.5), Crash("client-3", 2.0, restart=9.0))),
    "a partition": FaultPlan(delay=(0.1, 2.0), partitions=(NetworkPartition(("client-0", "client-4"), 0.0, 15.0),)),
}


@pytest.mark.slow(except_for=["fixed-delays past the deadline", "shuffled-a partition", "shuffled-crashes"])
@pytest.mark.parametrize("fault", sorted(FAULTS))
@pytest.mark.parametrize("order", ["fixed", "shuffled"])
def test_missed_turn_keeps_model_and_run_continues(fault: str, order: str, data: SmallData) -> None:
    protocol = Cyclic(**settings(quorum=0.01, order=order, rounds=20))
    outcome, effects = run_with_timeline(protocol, data, faults=FAULTS[fault])
    assert not outcome.failures
    np.testing.assert_allclose(model(outcome), reference_model(effects, data), rtol=0, atol=TOLERANCE)
    missed = [report.round for report in outcome.history if "missed its turn" in report.note]
    assert 0 < len(missed) < 20
    assert set(missed).isdisjoint(timely_replies(effects))
    assert values(outcome, "contributors").count(0.0) == len(missed)


def test_too_many_missed_turns_raise_quorum_error(data: SmallData) -> None:
    dropouts = tuple(Crash(f"client-{i}", at=0.0) for i in (1, 2, 4))
    outcome = run(Cyclic(**settings(quorum=0.5)), data, faults=FaultPlan(delay=(0.1, 0.2), crashes=dropouts))
    assert isinstance(outcome.error, QuorumNotReached)
    assert outcome.error.party == "server"
    assert outcome.error.round == 5
    for i in (1, 2, 4):
        assert f"client-{i}" in str(outcome.error)
    assert "server" not in outcome.results
    assert outcome.time <= 3 * DEADLINE + 2


def test_run_continues_at_exactly_the_quorum(data: SmallData) -> None:
    dropouts = tuple(Crash(f"client-{i}", at=0.0) for i in (1, 4))
    faults = FaultPlan(delay=(0.1, 0.2), crashes=dropouts)
    outcome, effects = run_with_timeline(Cyclic(**settings(quorum=0.5, rounds=20)), data, faults=faults)
    np.testing.assert_allclose(model(outcome), reference_model(effects, data), rtol=0, atol=TOLERANCE)
    assert set(timely_replies(effects).values()) == {"client-0", "client-2", "client-3"}
    state = outcome.states["server"]
    assert isinstance(state, CycleState)
    assert set(state.missed) == {"client-1", "client-4"}


def test_failing_client_withdraws_without_timeout(data: SmallData) -> None:
    broken = SmallData([*data.arrays, (np.zeros((0, 3)), np.zeros(0))])
    outcome = run(Cyclic(**settings(quorum=0.5)), broken)
    assert outcome.error is None
    assert outcome.time == 0.0
    assert {failure.party for failure in outcome.failures} == {"client-5"}
    assert [report.round for report in outcome.history if "client-5: ValueError" in report.note] == [6, 12]


def test_discloses_only_declared_messages(data: SmallData) -> None:
    loud = Cyclic(**settings(evaluation=Evaluation(every=3, parties=3, parties_every=3)))
    declared: Any = {"server": {Contribution, SiteEvaluation}, "client": {TrainTask, EvaluateTask}}
    plan = Plan(loud, LeastSquares())
    outcome = laws.discloses_only(plan, data, declared, single_updates={"server"}, record=tuple(data.names))
    for index, party in enumerate(data.names):
        tasks = [m for _, m in outcome.view(party).messages if isinstance(m, TrainTask)]
        assert [m.round for m in tasks] == [round for round in range(1, 13) if (round - 1) % 5 == index]
        assert all(not m.shared for m in tasks)


def test_with_two_clients_each_can_derive_the_others_update() -> None:
    outcome = run(Cyclic(**settings(rounds=4)), regression((6, 8)), record=("server", "client-0"))
    first = [m.params.flat for _, m in outcome.view("client-0").messages if isinstance(m, TrainTask)]
    sent = [(name, m.delta.array) for name, m in outcome.view("server").messages if isinstance(m, Contribution)]
    np.testing.assert_allclose(first[1] - first[0] - sent[0][1], sent[1][1], rtol=0, atol=TOLERANCE)
    assert [name for name, _ in sent] == ["client-0", "client-1"] * 2


@pytest.mark.slow
def test_interrupted_run_resumes(data: SmallData) -> None:
    loud = Evaluation(every=2, parties=2, parties_every=3)
    plan = Plan(Cyclic(**settings(order="shuffled", evaluation=loud, rounds=4)), LeastSquares())
    laws.resumes_identically(plan, data)


def test_missed_turns_survive_server_restart(data: SmallData) -> None:
    dropouts = tuple(Crash(f"client-{i}", at=0.0) for i in (0, 1))
    crashes = (*dropouts, Crash("server", at=2.1 * DEADLINE, restart=0.5))
    outcome = run(Cyclic(**settings(quorum=0.8)), data, faults=FaultPlan(delay=(0.1, 0.2), crashes=crashes))
    assert isinstance(outcome.error, QuorumNotReached)
    fault_free = run(Cyclic(**settings(quorum=0.6)), data, faults=FaultPlan(delay=(0.1, 0.2), crashes=crashes))
    assert fault_free.error is None
    assert [report.round for report in fault_free.history] == list(range(13))


def test_checkpoint_round_trips_through_the_codec(data: SmallData) -> None:
    dropouts = (Crash("client-3", at=0.0),)
    outcome = run(Cyclic(**settings(rounds=4, quorum=0.5)), data, faults=FaultPlan(delay=(0.1, 0.2), crashes=dropouts))
    state = outcome.states["server"]
    assert isinstance(state, CycleState)
    assert set(state.missed) == {"client-3"}
    assert encode(decode(encode(state), [CycleState])) == encode(state)


@pytest.mark.slow
@given(
    faults=schedules.faults([f"client-{i}" for i in range(5)], seconds=25.0),
    quorum=st.floats(0.01, 1.0),
    order=st.sampled_from(["fixed", "shuffled"]),
    loud=st.booleans(),
)
def test_no_schedule_deadlocks_or_corrupts_result(
    faults: FaultPlan, quorum: float, order: str, loud: bool, data: SmallData
) -> None:
    evaluation = Evaluation(every=2, parties=3, parties_every=2) if loud else QUIET
    outcome, effects = run_with_timeline(
        Cyclic(**settings(quorum=quorum, order=order, evaluation=evaluation)), data, faults=faults
    )
    laws.fails_with_named_error(outcome, *laws.MISSED)
    assert not outcome.failures
    assert outcome.time <= 12 * DEADLINE * 2.5
    if outcome.error is None:
        np.testing.assert_allclose(model(outcome), reference_model(effects, data), rtol=0, atol=TOLERANCE)


def test_central_noise_scales_with_clip_norm(data: SmallData) -> None:
    noised = clip(0.1) | mean("uniform") | gaussian(0.5)
    runs = [run(Cyclic(**settings()), data, aggregation=end) for end in (noised, clip(0.1) | mean("uniform"))]
    distance = np.linalg.norm(model(runs[0]) - model(runs[1]))
    assert 0.05 < distance < 5 * 0.05 * np.sqrt(3 * 12)


def test_stops_at_target(data: SmallData) -> None:
    stop = EarlyStopping(metric="test_loss", target=1e9)
    outcome = run(Cyclic(**settings(stop=stop, evaluation=Evaluation(every=1, parties=0))), data)
    assert outcome.error is None
    assert outcome.history[-1].round == 0


def test_divergence_error_names_round(data: SmallData) -> None:
    outcome = run(Cyclic(**settings(rounds=400)), data, learner=LeastSquares(SGD(50.0)))
    assert isinstance(outcome.error, NonFinite | QuorumNotReached)
    assert outcome.error.round is not None


def test_is_registered() -> None:
    assert find("protocols", "cyclic") is Cyclic


@pytest.mark.parametrize(
    "changes",
    [
        {"rounds": 0},
        {"rounds": 1.5},
        {"order": "random"},
        {"deadline": 0.0},
        {"deadline": float("inf")},
        {"quorum": 0.0},
        {"quorum": 1.1},
        {"quorum": float("nan")},
    ],
)
def test_invalid_settings_are_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        Cyclic(**settings(**changes))
