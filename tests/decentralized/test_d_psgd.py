"""D-PSGD matches the paper's recursion, tolerates dropouts, and never blocks indefinitely."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa import Plan
from hansa.aggregation import mean
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.message import decode, encode
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.decentralized.d_psgd import DecentralizedSGD, PeerModel
from hansa.decentralized.mixing import mixing_matrix
from hansa.decentralized.rounds import PeerState
from hansa.decentralized.topology import (
    Complete,
    ErdosRenyi,
    Exponential,
    Hypercube,
    MixedRadix,
    Ring,
    Star,
    Topology,
    Torus,
)
from hansa.errors import ConfigError, PartyFailed
from hansa.learners.evaluation.site_evaluation import SiteEvaluation
from hansa.learners.optimizers import SGD
from hansa.simulation import Run
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import (
    Effect,
    Intercepted,
    LeastSquares,
    SmallData,
    Timeline,
    arrays,
    laws,
    regression,
    row_order,
    schedules,
)
from hansa.testing.interception import Program
from hansa.testing.laws import TOLERANCE
from hansa.testing.small_data import Vector

LEARNER: Any = LeastSquares()
SIZES = (9, 12, 6, 8, 11, 7)
ROUNDS, RATE, BATCH, DEADLINE = 8, 0.05, 4, 10.0


PEERS = [f"peer-{i}" for i in range(len(SIZES))]


@pytest.fixture(scope="module")
def data() -> SmallData:
    return regression(SIZES, names=PEERS)


def d_psgd(**more: Any) -> DecentralizedSGD:
    return DecentralizedSGD(**{"rounds": ROUNDS, "deadline": DEADLINE, **more})


def run(protocol: Protocol, data: SmallData, learner: Any = LEARNER, **settings: Any) -> Run:
    return try_simulate(Plan(protocol, learner), data, **settings)


def run_with_timeline(protocol: Protocol, data: SmallData, **settings: Any) -> tuple[Run, list[Effect]]:
    timeline = Timeline()
    return run(timeline.watch(protocol), data, **settings), timeline.effects


def initial_model() -> Vector:
    model: Vector = Key.root(0).child("init").generator().normal(size=3)
    return model


def gradient_step(i: int, w: Vector, data: SmallData, round: int) -> Vector:
    """Return ``-gamma * grad F_i(w; xi)`` on the peer's first minibatch of the round."""
    x, y = data.arrays[i]
    rows = row_order(f"peer-{i}", round, len(y), 0)[:BATCH]
    step: Vector = -RATE * x[rows].T @ (x[rows] @ w - y[rows]) / len(rows)
    return step


def oracle(data: SmallData, topology: Topology) -> Vector:
    """Run D-PSGD (Lian et al., 2017) in matrix form: ``X <- W X - gamma G(X)``."""
    n = len(data)
    x = np.tile(initial_model(), (n, 1))
    for t in range(1, ROUNDS + 1):
        graph = topology.graph(n, t)
        w = np.zeros((n, n))
        for i in range(n):
            for j in graph[i]:
                w[j, i] = 1 / (1 + max(len(graph[i]), len(graph[j])))
        np.fill_diagonal(w, 1 - w.sum(axis=1))
        x = w @ x + np.array([gradient_step(i, x[i], data, t) for i in range(n)])
    return x


def models(outcome: Run) -> Vector:
    outcome.raise_if_failed()
    return np.array([outcome.results[f"peer-{i}"].flat for i in range(len(outcome.results))])


TOPOLOGIES: Mapping[str, Topology] = {
    "ring": Ring(),
    "torus": Torus(),
    "complete": Complete(),
    "star": Star(),
    "exponential": Exponential(),
    "one peer": Exponential(one_peer=True),
    "mixed radix": MixedRadix(),
    "redrawn": ErdosRenyi(0.4, redraw=True),
}


@pytest.mark.slow(except_for=["complete", "one peer"])
@pytest.mark.parametrize("name", sorted(TOPOLOGIES))
def test_matches_algorithm_1(name: str, data: SmallData) -> None:
    outcome = run(d_psgd(topology=TOPOLOGIES[name]), data)
    expected = oracle(data, TOPOLOGIES[name])
    np.testing.assert_allclose(models(outcome), expected, rtol=0, atol=TOLERANCE)
    assert np.abs(expected - initial_model()).max() > 0.1


def test_early_message_is_buffered_until_its_round(data: SmallData) -> None:
    devices = Devices(
        named={f"peer-{i}": Device(examples_per_second=[900, 50, 4, 300, 2, 80][i], latency=0.01 * i) for i in range(6)}
    )
    faults = FaultPlan(duplicate=0.5, delay=(0.0, 1.0))
    outcome, effects = run_with_timeline(
        d_psgd(topology=Torus(), deadline=1000.0), data, devices=devices, faults=faults
    )
    np.testing.assert_allclose(models(outcome), oracle(data, Torus()), rtol=0, atol=TOLERANCE)
    received = [(e.party, e.value.round) for e in effects if e.kind == "received" and isinstance(e.value, PeerModel)]
    overtaken = [b for a, b in pairwise(received) if a[0] == b[0] and b[1] < a[1]]
    assert overtaken, "no model arrived out of order, so nothing was tested"


def test_steps_none_trains_full_epochs(data: SmallData) -> None:
    outcome = run(d_psgd(topology=Complete(), steps=None, rounds=1), data)
    learner, start = LeastSquares(), initial_model()
    for i, (x, y) in enumerate(data.arrays):
        update = learner.fit(
            Params.of({"w": start}, dtype="float64"), Examples(x, y), LocalWork(round=1),
            Key.root(0).child(f"peer-{i}/fit", 1),
        )  # fmt: skip
        np.testing.assert_allclose(models(outcome)[i], start + update.delta.array, atol=TOLERANCE)


@pytest.mark.slow
def test_peers_reach_consensus_at_global_optimum() -> None:
    data = regression([40] * 8, spread=0.5, names=[f"peer-{i}" for i in range(8)])
    x, y = np.concatenate([x for x, _ in data.arrays]), np.concatenate([y for _, y in data.arrays])
    optimum = np.linalg.lstsq(x, y, rcond=None)[0]
    learner = LeastSquares(SGD(0.05), batch_size=40)
    final = models(run(d_psgd(topology=Torus(), rounds=100), data, learner=learner))
    assert np.abs(final.mean(axis=0) - optimum).max() < 0.03
    local_optima = np.array([np.linalg.lstsq(x, y, rcond=None)[0] for x, y in data.arrays])
    assert np.linalg.norm(final - optimum) < 0.2 * np.linalg.norm(local_optima - optimum)


@dataclass(frozen=True)
class TrainsOnce:
    """Least squares that trains only in the first round."""

    def init(self, rng: Key, example: Examples) -> Params:
        return LeastSquares().init(rng, example)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        update = LeastSquares().fit(params, data, work, rng)
        return update if work.round == 1 else Update(Tensor(np.zeros_like(params.flat)), update.weight, update.scalars)

    def evaluate(self, params: Params, data: Examples) -> Mapping[str, float]:
        return LeastSquares().evaluate(params, data)


@pytest.mark.slow
@pytest.mark.parametrize("topology", [Hypercube(), Exponential(one_peer=True)])
def test_exact_topologies_average_64_peers_in_6_rounds(topology: Topology) -> None:
    data = regression([4] * 64, names=[f"peer-{i}" for i in range(64)], tested=False)
    initial, mixed = (
        models(run(d_psgd(topology=topology, rounds=rounds, deadline=1e6), data, learner=TrainsOnce()))
        for rounds in (1, 7)
    )
    assert np.abs(initial - initial.mean(axis=0)).max() > 0.1
    np.testing.assert_allclose(mixed, np.tile(initial.mean(axis=0), (64, 1)), rtol=0, atol=1e-14)


def test_peer_without_examples_mixes_but_does_not_train() -> None:
    data = SmallData([*regression((8, 9, 7)).arrays, (np.zeros((0, 3)), np.zeros(0))], PEERS[:4])
    outcome = run(d_psgd(topology=Complete(), rounds=1), data)
    np.testing.assert_allclose(models(outcome)[3], initial_model(), atol=1e-12)
    assert sorted(outcome.history[-1].parties) == ["peer-0", "peer-1", "peer-2"]


def test_single_peer_trains_alone() -> None:
    outcome = run(d_psgd(), regression([10]))
    assert outcome.error is None
    assert outcome.traffic == {}


def replay(
    outcome: Run, effects: list[Effect], data: SmallData, topology: Topology, crashed: frozenset[str] = frozenset()
) -> int:
    """Check every sent model against what its peer had received, and return the number of missed neighbours.

    A missed neighbour's mixing weight moves to the peer itself. A neighbour may be missed only after the deadline,
    or if it was also missed in the previous round.
    """
    n = len(data)
    graph = topology.graph(n, 1)
    matrix = mixing_matrix(graph)
    inbox: dict[tuple[str, str, int], Vector] = {}
    current = {name: (1, initial_model()) for name in PEERS}
    began = dict.fromkeys(PEERS, 0.0)
    dropped: dict[str, set[int]] = {name: set() for name in PEERS}
    missed = 0

    def expected(name: str, now: float) -> Vector:
        nonlocal missed
        i, (round, local) = PEERS.index(name), current[name]
        received = {j: inbox[key] for j in graph[i] if (key := (name, PEERS[j], round)) in inbox}
        missing = set(graph[i]) - received.keys()
        assert missing <= dropped[name] or now >= began[name] + DEADLINE - 1e-9, "a neighbour was not waited for"
        began[name], dropped[name], missed = now, missing, missed + len(missing)
        mixed = local * (1 - sum(matrix[i, j] for j in received))
        for j, model in received.items():
            mixed = mixed + matrix[i, j] * model
        result: Vector = mixed + gradient_step(i, local, data, round)
        return result

    for effect in effects:
        name, message = effect.party, effect.value
        if effect.kind == "received" and isinstance(message, PeerModel):
            inbox.setdefault((name, effect.other, message.round), message.model.array)
        elif effect.kind == "sent" and isinstance(message, PeerModel) and message.round == current[name][0] + 1:
            np.testing.assert_allclose(message.model.array, expected(name, effect.time), rtol=0, atol=TOLERANCE)
            current[name] = (message.round, message.model.array)
        elif effect.kind == "sent" and isinstance(message, SiteEvaluation):
            np.testing.assert_allclose(outcome.results[name].flat, expected(name, effect.time), rtol=0, atol=TOLERANCE)
    for name, (round, _) in current.items():
        assert round == ROUNDS or name in crashed
    return missed


FAULTS: Mapping[str, tuple[FaultPlan, frozenset[str]]] = {
    "drops": (FaultPlan(drop=0.2), frozenset()),
    "late": (FaultPlan(delay=(0.0, 1.5 * DEADLINE), duplicate=0.3), frozenset()),
    "dead": (
        FaultPlan(delay=(0.1, 1.0), crashes=(Crash("peer-2", 1.5), Crash("peer-5", 0.05))),
        frozenset({"peer-2", "peer-5"}),
    ),
    "reporter crashes": (FaultPlan(delay=(0.1, 1.0), crashes=(Crash("peer-0", 2.0),)), frozenset({"peer-0"})),
    "network partition": (
        FaultPlan(delay=(0.1, 1.0), partitions=(NetworkPartition(("peer-0", "peer-1", "peer-2"), 1.0, 25.0),)),
        frozenset(),
    ),
}


@pytest.mark.slow(except_for=["complete-dead", "star-late", "star-reporter crashes"])
@pytest.mark.parametrize("fault", sorted(FAULTS))
@pytest.mark.parametrize("name", ["ring", "complete", "star"])
def test_dropout_weight_moves_to_self(name: str, fault: str, data: SmallData) -> None:
    faults, crashed = FAULTS[fault]
    # Without test examples, nothing happens between a peer's last mixing step and its final report.
    untested = SmallData(data.arrays, PEERS, tested=False)
    outcome, effects = run_with_timeline(d_psgd(topology=TOPOLOGIES[name]), untested, faults=faults)
    assert outcome.error is None
    assert {failure.party for failure in outcome.failures} == crashed
    missed = replay(outcome, effects, data, TOPOLOGIES[name], crashed)
    assert missed > 0, "nobody was missed, so nothing was tested"
    if fault != "reporter crashes":
        assert any("no model from peer-" in report.note for report in outcome.history) or name != "complete"
    assert outcome.time <= (ROUNDS + 1) * DEADLINE


def test_crashed_peer_times_out_only_once(data: SmallData) -> None:
    faults = FaultPlan(delay=(0.1, 0.1), crashes=(Crash("peer-3", 0.05),))
    outcome = run(d_psgd(topology=Complete(), rounds=50), data, faults=faults)
    assert outcome.error is None
    # One timeout for its model, and one at the end for its metrics.
    assert outcome.time < 2 * DEADLINE + 50 * 0.2


def test_recovered_peer_rejoins(data: SmallData) -> None:
    faults = FaultPlan(delay=(0.1, 0.2), crashes=(Crash("peer-3", 1.0, restart=2.0),))
    outcome = run(d_psgd(topology=Complete(), rounds=40), data, faults=faults)
    assert outcome.error is None
    assert sorted(outcome.results) == [f"peer-{i}" for i in range(6)]
    notes = [report.note for report in outcome.history]
    assert any("peer-3" in note for note in notes)
    final = models(outcome)
    assert np.abs(final - final.mean(axis=0)).max() < 0.5


def test_run_fails_when_last_peer_crashes(data: SmallData) -> None:
    crashes = tuple(Crash(f"peer-{i}", 0.05 + 0.01 * i) for i in range(6))
    outcome = run(d_psgd(), data, faults=FaultPlan(delay=(0.1, 0.1), crashes=crashes))
    assert isinstance(outcome.error, PartyFailed)
    assert outcome.error.party == "peer-5"
    assert len(outcome.failures) == 5


@dataclass(frozen=True)
class Failing:
    """Least squares that fails for the party with seven examples."""

    optimizer: SGD = field(default_factory=lambda: SGD(RATE))

    def init(self, rng: Key, example: Examples) -> Params:
        return LeastSquares().init(rng, example)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        if len(data) == 7 and work.round == 3:
            raise ValueError("a corrupt disk")
        return LeastSquares().fit(params, data, work, rng)

    def evaluate(self, params: Params, data: Examples) -> Mapping[str, float]:
        return LeastSquares().evaluate(params, data)


def test_failing_peer_is_named_and_others_continue(data: SmallData) -> None:
    outcome = run(d_psgd(), data, learner=Failing())
    assert outcome.error is None
    assert [failure.party for failure in outcome.failures] == ["peer-5"]
    assert "a corrupt disk" in outcome.failures[0].traceback
    assert outcome.results["peer-5"] is None
    assert sum(result is not None for result in outcome.results.values()) == 5


async def silent_peer(me: Party, original: Program) -> Any:
    return await original(me) if me.name != "peer-2" else None


async def hostile_peer(me: Party, original: Program) -> Any:
    """Act as ``peer-2`` and send malformed models and metrics."""
    if me.name != "peer-2":
        return await original(me)
    for round in range(-1, 12):
        for name in me.roster["peer"]:
            if name != me.name:
                await me.send(name, PeerModel(round, Tensor(np.full(4, 1e9))))
                await me.send(name, PeerModel(round, Tensor(np.full(3, 1e9, np.float32))))
                await me.send(name, PeerModel(round, Tensor(np.full(3, np.nan))))
                await me.send(name, SiteEvaluation(round + 100, {"loss": -1.0}, 10**9))
    return None


def test_malformed_neighbour_models_are_ignored(data: SmallData) -> None:
    protocol = d_psgd(topology=Complete())
    silent, hostile = (run(Intercepted(protocol, program), data) for program in (silent_peer, hostile_peer))
    assert silent.error is None
    assert hostile.error is None
    for i in (0, 1, 3, 4, 5):
        np.testing.assert_array_equal(hostile.results[f"peer-{i}"].flat, silent.results[f"peer-{i}"].flat)
    assert "peer-2" not in hostile.history[-1].parties


def test_discloses_only_neighbours_models(data: SmallData) -> None:
    plan = Plan(d_psgd(topology=Ring(), evaluate_every=3), LEARNER)
    outcome = laws.discloses_only(plan, data, {"peer": {PeerModel, SiteEvaluation}}, record=tuple(PEERS))
    graph = Ring().graph(6, 1)
    for i, peer in enumerate(PEERS):
        view = outcome.view(peer).messages
        assert {sender for sender, message in view if isinstance(message, PeerModel)} == {PEERS[j] for j in graph[i]}
        others = {type(message) for _, message in view} - {PeerModel}
        assert others == ({SiteEvaluation} if i == 0 else set())
        assert all(len(arrays(message)) == 1 for _, message in view if isinstance(message, PeerModel))


def test_messages_and_state_round_trip_through_codec(data: SmallData) -> None:
    outcome = run(d_psgd(topology=Ring(), evaluate_every=1), data, record=("peer-0",))
    role = d_psgd().roles(LEARNER, mean())["peer"]
    kinds = {type(message): message for _, message in outcome.view("peer-0").messages}
    assert set(kinds) == {PeerModel, SiteEvaluation}
    for message in kinds.values():
        assert encode(decode(encode(message), role.receives)) == encode(message)
    for state in outcome.states.values():
        assert encode(decode(encode(state), [PeerState])) == encode(state)


def test_reports_once_per_round_with_scheduled_evaluations(data: SmallData) -> None:
    outcome = run(d_psgd(evaluate_every=3), data)
    assert {entry.sender for entry in outcome.log.entries if entry.kind == "Progress"} == {"peer-0"}
    assert [report.round for report in outcome.history] == list(range(1, ROUNDS + 1))
    full = [report.round for report in outcome.history if len(report.parties) == 6]
    assert full == [3, 6, 8]
    assert [round for round, _ in outcome.curve("party_loss")] == full
    disagreement = [value for _, value in outcome.curve("disagreement")]
    assert disagreement[0] == 0.0
    assert all(value > 0 for value in disagreement[1:])


def test_interrupted_run_resumes(data: SmallData) -> None:
    devices = Devices(
        named={f"peer-{i}": Device(examples_per_second=3.0 + i, latency=0.01 * (i + 1)) for i in range(len(SIZES))}
    )
    faults = FaultPlan(drop=0.1, delay=(0.0, 3.0))
    plan = Plan(d_psgd(topology=Torus(), evaluate_every=2, rounds=4), LEARNER)
    laws.resumes_identically(plan, data, devices=devices, faults=faults)


@pytest.mark.slow
@given(
    faults=schedules.faults(PEERS, seconds=25.0),
    topology=st.sampled_from(list(TOPOLOGIES.values())),
    every=st.integers(0, 3),
)
def test_no_schedule_deadlocks(faults: FaultPlan, topology: Topology, every: int, data: SmallData) -> None:
    outcome = run(d_psgd(topology=topology, rounds=4, evaluate_every=every), data, faults=faults)
    laws.fails_with_named_error(outcome, PartyFailed)
    assert outcome.time <= 50 + 30 * len(faults.crashes) + (len(faults.crashes) + 1) * 4 * 2 * DEADLINE
    if outcome.error is None:
        done = [result for result in outcome.results.values() if result is not None]
        assert done
        assert all(np.isfinite(result.flat).all() for result in done)
        dead = {crash.party for crash in faults.crashes}
        assert all(outcome.results[name] is not None for name in PEERS if name not in dead)


@pytest.mark.parametrize(
    "changes",
    [
        {"rounds": 0},
        {"steps": 0},
        {"steps": 1.5},
        {"deadline": 0.0},
        {"deadline": float("inf")},
        {"evaluate_every": -1},
        {"topology": "ring"},
    ],
)
def test_settings_out_of_range_are_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        d_psgd(**changes)


def test_has_no_aggregator_role() -> None:
    roles = d_psgd().roles(LeastSquares(), mean())
    assert list(roles) == ["peer"]
    assert roles["peer"].multi_party
    assert roles["peer"].starts
