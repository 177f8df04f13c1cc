"""Conformance of the client-server protocols: correct results or a named error, declared messages, no deadlock."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import cycle
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa import Plan
from hansa.aggregation import Contribution, clip, mean
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.message import decode, encode
from hansa.core.params import Params
from hansa.core.protocol import Progress, Withdraw
from hansa.core.rng import Key
from hansa.core.update import Mean
from hansa.errors import QuorumNotReached, RunError
from hansa.horizontal import SiteEvaluation
from hansa.horizontal.engine.algorithm import ClientRound
from hansa.horizontal.engine.client import TrainTask
from hansa.horizontal.engine.evaluation import EvaluateTask, Evaluation
from hansa.horizontal.engine.sampling import Fixed
from hansa.horizontal.engine.server import Synchronous
from hansa.horizontal.fedbuff import FedBuff
from hansa.horizontal.optimization.fedavg import FedAvg
from hansa.horizontal.optimization.fednova import FedNova
from hansa.horizontal.optimization.fedopt import FedAdagrad, FedAdam, FedAvgM, FedYogi
from hansa.horizontal.optimization.fedprox import FedProx
from hansa.horizontal.optimization.fedsgd import FedSGD
from hansa.horizontal.optimization.scaffold import Scaffold
from hansa.simulation import Run
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan, NetworkPartition
from hansa.testing import Effect, LeastSquares, SmallData, Timeline, laws, regression, schedules
from hansa.testing.small_data import Vector
from tests.horizontal.helpers import QUIET, model, run

WITH_EVALUATION = Evaluation(every=2, parties=4, parties_every=2)
SIZES = (6, 9, 5, 8, 7, 10, 4, 12)
DEADLINE = 10.0
LEARNER = LeastSquares(epochs=1)
BROKEN = SmallData([*regression((6, 8, 9)).arrays, (np.zeros((0, 3)), np.zeros(0))])
"""Four clients, the last of which has no training rows."""

Make = Callable[..., Any]


def rounds(kind: type[Synchronous], **fixed: Any) -> Make:
    def make(cohort: int = 4, **more: Any) -> Synchronous:
        defaults = {"rounds": 6, "deadline": DEADLINE, "evaluation": QUIET, **fixed, **more}
        return kind(cohort=cohort, **defaults)

    return make


def fedbuff(cohort: int = 4, over_selection: float = 1.0, **more: Any) -> FedBuff:
    defaults = {"rounds": 6, "deadline": DEADLINE, "evaluation": QUIET, "max_staleness": 3, **more}
    return FedBuff(concurrency=cohort, buffer_size=max(1, cohort // 2), **defaults)


SYNCHRONOUS: Mapping[str, Make] = {
    "fedsgd": rounds(FedSGD),
    "fedavg": rounds(FedAvg),
    "fedprox": rounds(FedProx, mu=0.1),
    "fedavgm": rounds(FedAvgM),
    "fedadagrad": rounds(FedAdagrad, server_learning_rate=0.1),
    "fedadam": rounds(FedAdam, server_learning_rate=0.1),
    "fedyogi": rounds(FedYogi, server_learning_rate=0.1),
    "scaffold": rounds(Scaffold),
    "fednova": rounds(FedNova),
}
ALL: Mapping[str, Make] = {**SYNCHRONOUS, "fedbuff": fedbuff}
every_protocol = pytest.mark.parametrize("name", sorted(ALL))


@pytest.fixture(scope="module")
def data() -> SmallData:
    return regression(SIZES, seed=5)


def reference(protocol: Any, data: SmallData, effects: Sequence[Effect], restart: float = float("inf")) -> Vector:
    """Return the model implied by the timely replies, computed without parties, messages or a clock.

    The algorithms' pure functions, which test_oracles.py checks against the papers, are applied to each invited
    client's first reply while the step is open. A step must not close while a reply could still count.
    """
    params = LEARNER.init(Key.root(0).child("server/init"), data.example)
    replay = _Buffered(protocol, data, params) if isinstance(protocol, FedBuff) else _Rounds(protocol, data, params)
    for effect in [effect for effect in effects if effect.party == "server"]:
        if effect.time >= restart:
            # A restart loses the replies received since the last checkpoint.
            replay.replies, restart = [], float("inf")
        if effect.kind == "sent" and isinstance(effect.value, TrainTask):
            replay.invited[effect.other] = effect.value.round
            replay.since[effect.other] = effect.time
        elif effect.kind == "received" and isinstance(effect.value, Contribution):
            if replay.invited.get(effect.other) == effect.value.round and len(replay.replies) < replay.enough:
                replay.replies.append((effect.other, replay.invited.pop(effect.other)))
        elif isinstance(effect.value, Progress) and effect.value.round > 0:
            missed = "quorum" in effect.value.note
            assert effect.value.metrics.get("contributors", 0) == (0 if missed else len(replay.replies))
            if not missed:
                assert replay.may_close(effect.time), "the step was closed while others could still answer"
                replay.step(effect.value.round)
            replay.close(effect.value.round, effect.time)
    return replay.params.flat


class _Replay:
    """The pending invitations and the replies since the last step."""

    enough: int

    def __init__(self, protocol: Any, data: SmallData, params: Params) -> None:
        self.protocol, self.data, self.params = protocol, data, params
        self.invited: dict[str, int] = {}
        self.since: dict[str, float] = {}
        self.replies: list[tuple[str, int]] = []

    def may_close(self, time: float) -> bool:
        """Return whether enough clients replied, or no invited client can still reply in time."""
        latest = max((self.since[name] for name in self.invited), default=-math.inf)
        return len(self.replies) == self.enough or time >= latest + self.protocol.deadline - 1e-9

    def fit(self, name: str, params: Params, round: int, work: LocalWork) -> Any:
        x, y = self.data.arrays[int(name.removeprefix("client-"))]
        key = Key.root(0).child(f"{name}/fit", round)
        return LEARNER.fit(params, Examples(x, y), work, key)


class _Rounds(_Replay):
    def __init__(self, protocol: Synchronous, data: SmallData, params: Params) -> None:
        _Replay.__init__(self, protocol, data, params)
        self.algorithm = protocol.algorithm(LEARNER)
        self.slots = dict(self.algorithm.init_server_state(params))
        self.client_states: dict[str, Any] = {}
        self.enough = protocol.cohort

    def step(self, round: int) -> None:
        shared = {name: self.slots[name] for name in self.algorithm.broadcast_state}
        total, weight, scalars = np.zeros(self.params.size * self.algorithm.vectors_per_update), 0.0, dict[str, float]()
        for name, _ in self.replies:
            local = ClientRound(round, self.params, shared, self.client_states.get(name, {}))
            update = self.fit(name, self.params, round, self.algorithm.work(local))
            update, self.client_states[name] = self.algorithm.report(local, update)
            total, weight = total + update.weight * update.delta.array, weight + update.weight
            for key, value in update.scalars.items():
                scalars[key] = scalars.get(key, 0.0) + update.weight * value
        averaged: Mean[Any] = Mean(
            total / weight, weight, len(self.replies), {k: v / weight for k, v in scalars.items()}
        )
        flat, self.slots = self.algorithm.server_step(  # type: ignore[assignment]
            self.params, self.slots, averaged, round, len(self.replies) / len(self.data)
        )
        self.params = self.params.replaced(flat)

    def close(self, round: int, time: float) -> None:
        self.replies, self.invited = [], {}


class _Buffered(_Replay):
    def __init__(self, protocol: FedBuff, data: SmallData, params: Params) -> None:
        _Replay.__init__(self, protocol, data, params)
        self.enough = protocol.buffer_size
        self.models = [params]

    def step(self, round: int) -> None:
        total, weight = 0.0, 0.0
        for name, invited in self.replies:
            update = self.fit(name, self.models[invited - 1], invited, LocalWork(round=invited))
            factor = (1.0 + round - invited) ** -0.5
            total, weight = total + update.weight * factor * update.delta.array, weight + update.weight
        self.params = self.params.replaced(self.params.flat + total / weight)

    def close(self, round: int, time: float) -> None:
        self.models.append(self.params)
        self.replies = []
        bound = self.protocol.max_staleness
        self.invited = {
            name: step
            for name, step in self.invited.items()
            if round + 1 - step <= bound and time < self.since[name] + self.protocol.deadline
        }


def run_with_timeline(protocol: Any, data: SmallData, **more: Any) -> tuple[Run, list[Effect]]:
    timeline = Timeline()
    return run(timeline.watch(protocol), data, LEARNER, **more), timeline.effects


def assert_correct(
    protocol: Any, data: SmallData, outcome: Run, effects: Sequence[Effect], restart: float = float("inf")
) -> None:
    laws.fails_with_named_error(outcome, *laws.MISSED)
    assert not outcome.failures
    if outcome.error is None:
        np.testing.assert_allclose(model(outcome), reference(protocol, data, effects, restart), rtol=0, atol=1e-9)
    else:
        assert isinstance(outcome.error, RunError)
        assert outcome.error.party == "server"
        assert outcome.error.round is not None


FAULTS: Mapping[str, FaultPlan] = {
    "drops": FaultPlan(drop=0.25),
    "duplicates": FaultPlan(duplicate=0.6, delay=(0.0, 2 * DEADLINE)),
    "delays past the deadline": FaultPlan(delay=(0.0, 1.3 * DEADLINE)),
    "all at once": FaultPlan(drop=0.1, duplicate=0.3, delay=(0.0, 0.8 * DEADLINE)),
    "crashes": FaultPlan(
        delay=(0.1, 1.0),
        crashes=(Crash("client-1", 0.5), Crash("client-2", 3.0, restart=2.0), Crash("client-3", 1.2, restart=20.0)),
    ),
    "a partition": FaultPlan(delay=(0.1, 3.0), partitions=(NetworkPartition(("client-0", "client-4"), 0.0, 15.0),)),
}


@pytest.mark.slow(except_for=["a partition-1.0-fedavgm", "crashes-1.0-fedadagrad", "crashes-1.0-fedprox"])
@every_protocol
@pytest.mark.parametrize(("fault", "over"), [*zip(sorted(FAULTS), cycle([1.0, 2.0]), strict=False)])
def test_aggregates_each_timely_update_once(name: str, fault: str, over: float, data: SmallData) -> None:
    protocol = ALL[name](over_selection=over, quorum=0.25, missed_quorum="skip")
    names = ("server", *data.names)
    outcome, effects = run_with_timeline(protocol, data, faults=FAULTS[fault], record=names)
    assert outcome.error is None
    assert_correct(protocol, data, outcome, effects)
    sent = Counter((effect.party, effect.other, id(effect.value)) for effect in effects if effect.kind == "sent")
    delivered = Counter((sender, to, id(message)) for to in names for sender, message in outcome.view(to).messages)
    assert sent != delivered, "no message was lost or duplicated, so nothing was tested"


@pytest.mark.slow(except_for=["fedadagrad", "fedyogi"])
@pytest.mark.parametrize("name", sorted(SYNCHRONOUS))
def test_tolerates_half_of_clients_dropping_out(name: str) -> None:
    data = regression(SIZES[:4])

    @cache
    def train_only(contributors: tuple[str, ...]) -> Run:
        return run(ALL[name](rounds=1, sampling=Fixed(contributors)), data, LEARNER)

    def right(outcome: Run) -> None:
        contributors = tuple(
            sorted({sender for sender, message in outcome.view("server").messages if isinstance(message, Contribution)})
        )
        expected = train_only(contributors)
        np.testing.assert_allclose(model(outcome), model(expected), rtol=0, atol=laws.TOLERANCE)

    laws.survives_dropouts(Plan(ALL[name](rounds=1, quorum=0.5), LEARNER), data, 2, right)


@every_protocol
def test_missed_quorum_names_dropouts(name: str, data: SmallData) -> None:
    dropouts = tuple(Crash(f"client-{i}", at=0.5) for i in range(5))
    protocol = ALL[name](cohort=8, quorum=1.0)
    outcome = run(protocol, data, learner=LEARNER, faults=FaultPlan(delay=(0.6, 1.0), crashes=dropouts))
    assert isinstance(outcome.error, QuorumNotReached)
    for i in range(5):
        assert f"client-{i}" in str(outcome.error)
    assert "server" not in outcome.results
    assert outcome.time <= DEADLINE * 2


@every_protocol
def test_failing_client_withdraws_without_timeout(name: str) -> None:
    outcome = run(ALL[name](cohort=4, quorum=0.25), BROKEN, learner=LEARNER)
    assert outcome.error is None
    assert {failure.party for failure in outcome.failures} == {"client-3"}
    assert "nothing to train on" in outcome.failures[0].traceback
    assert outcome.time == 0.0
    noted = [report.note for report in outcome.history if "client-3: ValueError" in report.note]
    assert len(noted) >= 3


@every_protocol
def test_discloses_only_declared_messages(name: str, data: SmallData) -> None:
    protocol = ALL[name](evaluation=WITH_EVALUATION)
    declared: Any = {"server": {Contribution, SiteEvaluation}, "client": {TrainTask, EvaluateTask}}
    names = ("server", *data.names)
    outcome = laws.discloses_only(Plan(protocol, LEARNER), data, declared, single_updates={"server"}, record=names)
    width = 2 if name == "scaffold" else 1
    for _, message in outcome.view("server").messages:
        if isinstance(message, Contribution):
            assert set(message.scalars) <= {"loss", "steps", "reach"}
            assert message.delta.shape == (3 * width,)
        else:
            assert isinstance(message, SiteEvaluation)
            assert set(message.metrics) == {"loss", "error"}
    shared = set(protocol.algorithm(LEARNER).broadcast_state) if isinstance(protocol, Synchronous) else set()
    for party in data.names:
        assert {sender for sender, _ in outcome.view(party).messages} <= {"server"}
        tasks = [message for _, message in outcome.view(party).messages if isinstance(message, TrainTask)]
        assert all(set(task.shared) == shared for task in tasks)


@every_protocol
def test_messages_and_state_round_trip_through_codec(name: str, data: SmallData) -> None:
    protocol, aggregation = ALL[name](evaluation=WITH_EVALUATION), clip(5.0) | mean()
    outcome = run(protocol, data, LEARNER, aggregation, record=("server", *data.names))
    roles = protocol.roles(LEARNER, aggregation)
    kinds = set()
    for party in ("server", *data.names):
        for message in {type(message): message for _, message in outcome.view(party).messages}.values():
            decoded = decode(encode(message), roles["server" if party == "server" else "client"].receives)
            assert encode(decoded) == encode(message)
            kinds.add(type(message))
    assert kinds == {TrainTask, EvaluateTask, Contribution, SiteEvaluation}
    for party, state in outcome.states.items():
        kind = roles["server" if party == "server" else "client"].saves
        assert kind is not None
        decoded = decode(encode(state), [kind])
        assert encode(decoded) == encode(state)


@pytest.mark.slow
@every_protocol
def test_interrupted_run_resumes_identically(name: str, data: SmallData) -> None:
    devices = Devices(
        named={f"client-{i}": Device(examples_per_second=3.0 + i, latency=0.01 * (i + 1)) for i in range(len(SIZES))}
    )
    plan = Plan(ALL[name](evaluation=WITH_EVALUATION, over_selection=1.5, rounds=3), LEARNER)
    laws.resumes_identically(plan, data, devices=devices)


@pytest.mark.slow(except_for=["fedadam", "fedavg", "fedsgd"])
@every_protocol
def test_server_restart_gives_correct_result(name: str, data: SmallData) -> None:
    faults = FaultPlan(delay=(0.1, 1.0), crashes=(Crash("server", 2.2, restart=0.7),))
    protocol = ALL[name](quorum=0.25)
    outcome, effects = run_with_timeline(protocol, data, faults=faults)
    assert [report.round for report in outcome.history] == list(range(7))
    assert_correct(protocol, data, outcome, effects, restart=2.9)


@pytest.mark.slow
@every_protocol
@given(
    faults=schedules.faults([f"client-{i}" for i in range(len(SIZES))], seconds=25.0),
    cohort=st.integers(1, len(SIZES)),
    over=st.sampled_from([1.0, 1.3, 3.0]),
    quorum=st.floats(0.01, 1.0),
    missed=st.sampled_from(["stop", "skip"]),
    loud=st.booleans(),
)
def test_no_schedule_deadlocks_or_corrupts_result(
    name: str, faults: FaultPlan, cohort: int, over: float, quorum: float, missed: str, loud: bool, data: SmallData
) -> None:
    protocol = ALL[name](
        cohort=cohort,
        over_selection=over,
        quorum=quorum,
        missed_quorum=missed,
        evaluation=WITH_EVALUATION if loud else QUIET,
        rounds=3,
    )
    outcome, effects = run_with_timeline(protocol, data, faults=faults)
    assert outcome.time <= 3 * DEADLINE * 2.5
    if not loud:
        assert_correct(protocol, data, outcome, effects)
    else:
        laws.fails_with_named_error(outcome, *laws.MISSED)


def test_fedbuff_invitation_expires_at_its_deadline_despite_rounding(data: SmallData) -> None:
    faults = FaultPlan(drop=0.3, duplicate=0.3, delay=(4.0, 6.16015625), crashes=(Crash("client-0", 6.0),))
    protocol = fedbuff(cohort=7, quorum=0.25, missed_quorum="skip", rounds=3)
    outcome, effects = run_with_timeline(protocol, data, faults=faults)
    assert outcome.error is None
    assert_correct(protocol, data, outcome, effects)


def test_withdrawal_reveals_only_error_class() -> None:
    outcome = run(FedAvg(rounds=1, cohort=4), BROKEN, learner=LEARNER)
    reasons = [m.reason for _, m in outcome.view("server").messages if isinstance(m, Withdraw)]
    assert reasons == ["ValueError"]
