"""The synchronous round: sampling, stragglers, quorum, evaluation and early stopping."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from hansa.aggregation import Contribution, clip, mean
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError, NonFinite, QuorumNotReached
from hansa.horizontal.engine.algorithm import apply_mean_update
from hansa.horizontal.engine.client import PartyState
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping
from hansa.horizontal.engine.evaluation import Evaluation
from hansa.horizontal.engine.round import RoundState
from hansa.horizontal.engine.sampling import Fixed, Poisson
from hansa.horizontal.optimization.fedavg import FedAvg
from hansa.horizontal.optimization.fednova import FedNova
from hansa.horizontal.optimization.fedopt import FedAdam
from hansa.horizontal.optimization.scaffold import Scaffold
from hansa.learners.evaluation.metric_distribution import distribution
from hansa.learners.optimizers import SGD
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan
from hansa.testing import FakeParty, LeastSquares, SmallData, Timeline, regression
from tests.horizontal.helpers import LEARNER, QUIET, model, run, values


@pytest.fixture(scope="module")
def data() -> SmallData:
    return regression([8, 10, 6, 9, 7, 8, 12, 5])


def fedavg(**more: Any) -> FedAvg:
    return FedAvg(**{"rounds": 3, "cohort": 4, "evaluation": QUIET, "deadline": 10.0, **more})


def stragglers(count: int, slow: set[int]) -> Devices:
    return Devices(
        named={f"client-{i}": Device(examples_per_second=1.0 if i in slow else 1000.0 + i) for i in range(count)}
    )


def test_over_selection_aggregates_the_fastest_clients(data: SmallData) -> None:
    devices = stragglers(8, {1, 4, 6})
    outcome = run(fedavg(over_selection=2.0), data, devices=devices)
    assert outcome.error is None
    assert outcome.time < 1.0, "a straggler was waited for"
    assert values(outcome, "contributors") == [4.0] * 3
    invited = [entry.to for entry in outcome.log.entries if entry.kind == "TrainTask"]
    assert len(invited) == 24
    assert not {"client-1", "client-4", "client-6"} & {sender for sender, _ in outcome.view("server").messages}


def test_without_over_selection_stragglers_are_waited_for(data: SmallData) -> None:
    outcome = run(fedavg(rounds=1, cohort=8, deadline=60.0), data, devices=stragglers(8, {1, 4}))
    assert values(outcome, "contributors") == [8.0]
    assert outcome.time >= 10.0, "the slowest client processes its ten examples at one per second"


def test_timeout_ends_round_with_partial_cohort(data: SmallData) -> None:
    outcome = run(fedavg(rounds=2, cohort=8, deadline=3.0, quorum=0.5), data, devices=stragglers(8, {0, 6}))
    assert outcome.error is None
    assert values(outcome, "contributors") == [6.0, 6.0]
    assert outcome.time == pytest.approx(6.0)


@pytest.mark.parametrize(
    ("quorum", "dead", "fails"), [(0.5, 4, False), (0.5, 5, True), (1.0, 1, True), (0.125, 7, False)]
)
def test_quorum_threshold_is_exact(data: SmallData, quorum: float, dead: int, fails: bool) -> None:
    faults = FaultPlan(delay=(0.2, 0.2), crashes=tuple(Crash(f"client-{i}", 0.1) for i in range(dead)))
    outcome = run(fedavg(cohort=8, quorum=quorum, rounds=1), data, faults=faults)
    assert isinstance(outcome.error, QuorumNotReached) == fails
    if fails:
        assert f"{8 - dead} of 8 invited parties contributed" in str(outcome.error)
        assert "round 1" in str(outcome.error)
        assert "quorum is" in str(outcome.error)


def test_skipped_round_keeps_model_and_logs_note(data: SmallData) -> None:
    faults = FaultPlan(delay=(0.2, 0.2), crashes=tuple(Crash(f"client-{i}", 0.1, restart=5.0) for i in range(8)))
    fault_free = run(fedavg(cohort=8, rounds=1), data)
    outcome = run(fedavg(cohort=8, missed_quorum="skip", rounds=2), data, faults=faults)
    assert outcome.error is None
    notes = [report.note for report in outcome.history]
    assert "quorum" in notes[1]
    assert "0 of 8" in notes[1]
    skipped = run(fedavg(cohort=8, missed_quorum="skip", rounds=1), data, faults=faults)
    first = LEARNER.init(Key.root(0).child("server/init"), data.example).flat
    assert skipped.status == "failed"
    np.testing.assert_array_equal(skipped.states["server"].params.flat, first)
    assert np.abs(model(outcome) - first).max() > 1e-3
    assert np.abs(model(fault_free) - first).max() > 1e-3


def test_empty_poisson_cohort_keeps_model(data: SmallData) -> None:
    outcome = run(fedavg(cohort=1, sampling=Poisson(), rounds=30, quorum=0.01), data)
    assert outcome.error is None
    empty = [report for report in outcome.history[1:] if "contributors" not in report.metrics]
    assert 3 < len(empty) < 20, "about a third of such cohorts are empty"
    assert all("no site was drawn" in report.note for report in empty)


def test_fixed_sampling_selects_named_clients(data: SmallData) -> None:
    outcome = run(fedavg(sampling=Fixed(("client-6", "client-2"))), data)
    sent = [(m.round, sender) for sender, m in outcome.view("server").messages if isinstance(m, Contribution)]
    assert sorted(sent) == [(round, name) for round in (1, 2, 3) for name in ("client-2", "client-6")]


def test_cohort_larger_than_population_is_rejected_before_sending(data: SmallData) -> None:
    me = FakeParty("server", roster={"client": data.names})
    with pytest.raises(ConfigError, match="8 sites"):
        me.run(fedavg(cohort=9).roles(LEARNER, mean())["server"].program)
    assert me.sent == []


class ByzantineLearner:
    """A learner that returns a given update for client-0 and trains honestly otherwise."""

    def __init__(self, update: Update) -> None:
        self.honest = LeastSquares()
        self.update = update
        self.optimizer = SGD(0.05)

    init = property(lambda self: self.honest.init)
    evaluate = property(lambda self: self.honest.evaluate)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        if len(data) == 8 and rng == Key.root(0).child("client-0/fit", work.round):
            return self.update
        return self.honest.fit(params, data, work, rng)


@pytest.mark.slow(except_for=["delta4-8.0-NaN or infinity", "delta5-0.0-weight"])
@pytest.mark.parametrize(
    ("delta", "weight", "word"),
    [
        (np.ones(4), 8.0, "shape"),
        (np.ones((3, 1)), 8.0, "shape"),
        (np.array([1, 2, 3]), 8.0, "dtype"),
        (np.array([1.0, np.nan, 0.0]), 8.0, "NaN"),
        (np.array([1.0, np.inf, 0.0]), 8.0, "NaN or infinity"),
        (np.ones(3), 0.0, "weight"),
        (np.ones(3), -1.0, "weight"),
        (np.ones(3), float("inf"), "weight"),
    ],
)
def test_invalid_update_is_dropped_and_its_sender_named(data: SmallData, delta: Any, weight: float, word: str) -> None:
    byzantine = ByzantineLearner(Update(Tensor(delta), weight, {"loss": 0.0, "steps": 1.0}))
    outcome = run(fedavg(cohort=8, rounds=1, quorum=0.5), data, learner=byzantine)
    assert values(outcome, "contributors") == [7.0]
    assert outcome.history[-1].note.startswith("client-0: ")
    assert word in outcome.history[-1].note
    without = run(fedavg(cohort=8, rounds=1, sampling=Fixed(tuple(f"client-{i}" for i in range(1, 8)))), data)
    np.testing.assert_allclose(model(outcome), model(without), rtol=0, atol=1e-12)


def test_update_above_clip_norm_is_dropped(data: SmallData) -> None:
    outcome = run(fedavg(cohort=8, rounds=1), data, aggregation=clip(0.01) | mean())
    norms = [m.delta.norm() for _, m in outcome.view("server").messages if isinstance(m, Contribution)]
    assert max(norms) <= 0.01 * (1 + 1e-12)
    assert values(outcome, "contributors") == [8.0]


def test_model_overflow_raises_non_finite(data: SmallData) -> None:
    huge = ByzantineLearner(Update(Tensor(np.full(3, 1e18)), 8.0, {"loss": 0.0, "steps": 1.0}))
    with np.errstate(over="ignore"):
        outcome = run(fedavg(cohort=1, sampling=Fixed(("client-0",)), server_learning_rate=1e300), data, learner=huge)
    assert isinstance(outcome.error, NonFinite)


class BufferedLearner:
    """A learner with running statistics beside its weights."""

    optimizer = SGD(0.5)

    def init(self, rng: Key, example: Examples) -> Params:
        return Params.of({"w": np.zeros(2), "mean": np.zeros(2)}, buffers=["mean"], dtype="float64")

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        level = float(len(data))
        return Update(Tensor(np.array([1.0, 1.0, level, level]) - params.flat), level, {"loss": 0.0, "steps": level})

    def evaluate(self, params: Params, data: Examples) -> dict[str, float]:
        return {"loss": 0.0}


@pytest.mark.parametrize(
    "protocol",
    [
        fedavg(cohort=2),
        fedavg(cohort=2, server_learning_rate=0.5),
        FedAdam(rounds=3, cohort=2, server_learning_rate=0.1, evaluation=QUIET),
        FedNova(rounds=3, cohort=2, evaluation=QUIET),
        Scaffold(rounds=3, cohort=2, evaluation=QUIET),
    ],
)
def test_running_statistics_are_averaged_by_every_algorithm(protocol: Any) -> None:
    outcome = run(protocol, regression([4, 12], features=2), learner=BufferedLearner())
    expected = 8.0 if isinstance(protocol, Scaffold) else (4 * 4 + 12 * 12) / 16
    np.testing.assert_allclose(model(outcome)[2:], [expected, expected])
    if isinstance(protocol, Scaffold):
        state = outcome.states["server"]
        assert isinstance(state, RoundState)
        np.testing.assert_array_equal(state.slots["c"].array[2:], [0, 0])


@pytest.mark.parametrize(
    ("dtype", "buffers", "writeable", "over"),
    [
        ("float32", [], True, True),
        ("float64", [], True, False),
        ("float32", ["w"], True, False),
        ("float32", [], False, False),
    ],
)
def test_fedavg_step_reuses_the_mean_buffer_when_safe(
    dtype: str, buffers: list[str], writeable: bool, over: bool
) -> None:
    params = Params.of({"w": np.array([1.0, 2.0])}, buffers=buffers, dtype=dtype)
    delta = np.array([0.5, 0.25], np.float32)
    delta.setflags(write=writeable)
    actual = apply_mean_update(params, Mean(delta, 1.0, 1, {}))
    assert (actual is delta) == over
    assert actual.tolist() == [1.5, 2.25] and actual.dtype == dtype
    assert params.flat.tolist() == [1.0, 2.0]
    if not over:
        assert delta.tolist() == [0.5, 0.25]


def test_stateful_client_ignores_stale_task(data: SmallData) -> None:
    # Tasks arrive out of order; a client that has trained for round 3 must not go back to round 2.
    timeline = Timeline()
    scaffold = Scaffold(rounds=12, cohort=4, deadline=1.0, quorum=0.01, missed_quorum="skip", evaluation=QUIET)
    outcome = run(timeline.watch(scaffold), data, faults=FaultPlan(delay=(0.0, 3.0)))
    assert outcome.error is None
    for i in range(8):
        sent = [effect.value for effect in timeline.effects if effect.party == f"client-{i}" and effect.kind == "sent"]
        rounds = [m.round for m in sent if isinstance(m, Contribution)]
        assert rounds == sorted(rounds)
    state = outcome.states["server"]
    assert isinstance(state, RoundState)
    counted = []
    for i in range(8):
        client_state = outcome.states.get(f"client-{i}", PartyState(0, {}))
        assert isinstance(client_state, PartyState)
        slots = client_state.slots if state.counted.get(f"client-{i}", 0) == client_state.round else client_state.before
        counted.append(slots["c"].array if slots else np.zeros(3))
    np.testing.assert_allclose(state.slots["c"].array, np.mean(counted, axis=0), atol=1e-9)


def test_evaluation_runs_on_schedule_and_in_last_round(data: SmallData) -> None:
    plan = Evaluation(every=2, parties=3, parties_every=3)
    outcome = run(fedavg(rounds=5, evaluation=plan), data)
    reports = {report.round: report for report in outcome.history}
    assert [round for round, report in reports.items() if "test_loss" in report.metrics] == [0, 2, 4, 5]
    assert [round for round, report in reports.items() if report.parties] == [0, 3, 5]
    assert all(len(report.parties) in (0, 3) for report in reports.values())


def test_evaluator_dropout_costs_one_timeout(data: SmallData) -> None:
    faults = FaultPlan(delay=(0.2, 0.2), crashes=(Crash("client-0", 0.9),))
    protocol = fedavg(rounds=2, cohort=2, sampling=Fixed(("client-1", "client-2")), evaluation=Evaluation(0, parties=8))
    outcome = run(protocol, data, faults=faults)
    assert outcome.error is None
    assert sorted(outcome.history[-1].parties) == [f"client-{i}" for i in range(1, 8)]
    assert outcome.time == pytest.approx(0.8 + 10.0)


@pytest.mark.slow
def test_early_stop_triggers_federated_evaluation(data: SmallData) -> None:
    full_run = run(fedavg(rounds=20, cohort=8, evaluation=Evaluation()), data)
    losses = values(full_run, "test_loss")
    target = losses[6]
    outcome = run(
        fedavg(rounds=20, cohort=8, evaluation=Evaluation(), stop=EarlyStopping(metric="test_loss", target=target)),
        data,
    )
    first = next(i for i, loss in enumerate(losses) if loss <= target)
    assert outcome.history[-1].round == first < 20
    assert outcome.history[-1].parties
    np.testing.assert_allclose(values(outcome, "test_loss"), losses[: first + 1])


def test_early_stop_on_federated_metric(data: SmallData) -> None:
    plan = Evaluation(every=0, parties=8, parties_every=1)
    full_run = values(run(fedavg(rounds=12, cohort=8, evaluation=plan), data), "party_error")
    stop = EarlyStopping(metric="party_error", target=full_run[4])
    outcome = run(fedavg(rounds=12, cohort=8, evaluation=plan, stop=stop), data)
    assert outcome.history[-1].round == next(i for i, error in enumerate(full_run) if error <= full_run[4])


def test_patience_counts_reports_without_improvement() -> None:
    stop, best = EarlyStopping(metric="test_accuracy", patience=2), Best()
    for round, value in enumerate([0.5, 0.6, 0.6]):
        best = stop.updated(best, round, {"test_accuracy": value})
        assert not stop.reached(best)
    best = stop.updated(best, 3, {"other": 1.0})
    assert not stop.reached(best)
    best = stop.updated(best, 4, {"test_accuracy": 0.59})
    assert stop.reached(best)
    assert (best.value, best.round) == (0.6, 1)


@pytest.mark.parametrize(
    ("metric", "mode", "value", "reached"),
    [
        ("test_accuracy", "auto", 0.91, True),
        ("test_accuracy", "auto", 0.89, False),
        ("test_loss", "auto", 0.89, True),
        ("test_rmse", "auto", 0.91, False),
        ("party_error_worst_decile", "auto", 0.89, True),
        ("score", "min", 0.89, True),
        ("loss", "max", 0.91, True),
    ],
)
def test_early_stop_infers_metric_direction(metric: str, mode: Any, value: float, reached: bool) -> None:
    stop = EarlyStopping(metric=metric, target=0.9, mode=mode)
    assert stop.reached(stop.updated(Best(), 1, {metric: value})) == reached


def test_nan_is_never_the_best_value() -> None:
    stop, best = EarlyStopping(metric="test_loss", target=0.1, patience=3), Best()
    for round, value in enumerate([float("nan"), 0.5, float("nan")]):
        best = stop.updated(best, round, {"test_loss": value})
    assert (best.value, best.round, best.rounds_since) == (0.5, 1, 1)
    never_improved = Best()
    for round in range(3):
        never_improved = stop.updated(never_improved, round, {"test_loss": float("nan")})
    assert stop.reached(never_improved)


@pytest.mark.parametrize("wrong", [{"patience": 0}, {"target": float("nan")}, {"target": float("inf")}, {"mode": "up"}])
def test_invalid_stop_settings_are_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        EarlyStopping(**wrong)


@pytest.mark.parametrize("wrong", [{"every": -1}, {"parties": -1}, {"parties_every": -2}])
def test_invalid_evaluation_settings_are_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        Evaluation(**wrong)


def test_client_metric_distribution() -> None:
    parties = {f"p{i}": {"accuracy": i / 20, "loss": float(i), "examples": 1.0 + i} for i in range(20)}
    actual = distribution(parties)
    weights, values = np.arange(1, 21), np.arange(20)
    assert actual["party_count"] == 20
    assert actual["party_loss"] == pytest.approx(np.average(values, weights=weights))
    assert actual["party_loss_mean"] == pytest.approx(9.5)
    assert actual["party_loss_median"] == pytest.approx(9.5)
    assert actual["party_loss_worst_decile"] == pytest.approx(18.5)
    assert actual["party_accuracy_worst_decile"] == pytest.approx(0.025)
    assert distribution({}) == {}


def test_metric_distribution_skips_clients_without_metric() -> None:
    parties = {"a": {"loss": 1.0, "examples": 1.0}, "b": {"loss": 3.0, "auc": 0.5, "examples": 3.0}}
    actual = distribution(parties)
    assert actual["party_loss"] == pytest.approx(2.5)
    assert actual["party_auc"] == pytest.approx(0.5)
