"""Methods beyond D-PSGD match their papers' recursions, remove D-PSGD's bias, and never block indefinitely."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa import Plan
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.decentralized.choco import Choco, ChocoState, CodedModel
from hansa.decentralized.d2 import D2
from hansa.decentralized.d_psgd import DecentralizedSGD
from hansa.decentralized.exact_diffusion import CorrectedModel, ExactDiffusion
from hansa.decentralized.gosgd import GoSGD, RoundsMade
from hansa.decentralized.gradient_tracking import GradientTracking, TrackedModel, TrackingState
from hansa.decentralized.push_sum import MassState, PushSum, RunningSum, SumTaken
from hansa.decentralized.rounds import Gossip
from hansa.decentralized.topology import (
    Complete,
    ErdosRenyi,
    Exponential,
    MixedRadix,
    RandomTargets,
    Ring,
    Star,
    Topology,
)
from hansa.errors import ConfigError, PartyFailed
from hansa.horizontal import SiteEvaluation
from hansa.simulation import Run
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan, NetworkPartition
from hansa.testing import FakeParty, LeastSquares, laws, loopback, regression, schedules
from hansa.testing.laws import TOLERANCE
from hansa.testing.small_data import Vector
from tests.decentralized.helpers import (
    DATA,
    DEADLINE,
    LEARNER,
    PEERS,
    gradient_steps,
    initial_models,
    models,
    optimum,
    run,
    weights,
)

ROUNDS = 7


def reference_tracking(topology: Topology, rounds: int) -> Vector:
    """DIGing: ``x+ = W x - y+``, ``y+ = W y + g+ - g``."""
    x, w = initial_models(), weights(topology)
    y = g = np.zeros_like(x)
    for t in range(1, rounds + 1):
        new = gradient_steps(x)
        y, g = w(t) @ y + new - g, new
        x = w(t) @ x - y
    return x


def reference_diffusion(topology: Topology, rounds: int) -> Vector:
    """Exact diffusion: ``psi = x - g``, ``phi = psi + x - psi-``, ``x+ = (I + W) / 2 phi``."""
    x, w = initial_models(), weights(topology)
    before = x
    for t in range(1, rounds + 1):
        adapted = x - gradient_steps(x)
        x, before = (np.eye(len(x)) + w(t)) / 2 @ (adapted + x - before), adapted
    return x


def reference_d2(topology: Topology, rounds: int) -> Vector:
    """D2: ``x1 = W (x0 - g0)``, ``x+ = W (2 x - x- - (g - g-))``."""
    x, w = initial_models(), weights(topology)
    g = gradient_steps(x)
    x, before = w(1) @ (x - g), x
    for t in range(2, rounds + 1):
        new = gradient_steps(x)
        x, before, g = w(t) @ (2 * x - before - (new - g)), x, new
    return x


def reference_push_sum(topology: Topology, rounds: int) -> Vector:
    """SGP: ``x+ = P (x - g(z))``, ``m+ = P m``, ``z = x / m``, where the columns of ``P`` sum to 1."""
    x, m = initial_models(), np.ones((len(PEERS), 1))
    for t in range(1, rounds + 1):
        p = np.eye(len(PEERS))
        for i, targets in enumerate(topology.graph(len(PEERS), t)):
            p[list(targets), i] = 1
        p /= p.sum(axis=0)
        x, m = p @ (x - gradient_steps(x / m)), p @ m
    return x / m


def reference_d_psgd(topology: Topology, rounds: int) -> Vector:
    """D-PSGD: ``x+ = W x - g``."""
    x, w = initial_models(), weights(topology)
    for t in range(1, rounds + 1):
        x = w(t) @ x - gradient_steps(x)
    return x


@dataclass(frozen=True)
class Case:
    """A method with its reference recursion, its message types and topologies that it supports."""

    method: Callable[..., Gossip]
    oracle: Callable[[Topology, int], Vector]
    messages: frozenset[type[Message]]
    topologies: tuple[Topology, ...]


def choco(**settings: Any) -> Choco:
    return Choco(**{"codec": hs.top_k(1.0), "gamma": 1.0, **settings})


CASES: Mapping[str, Case] = {
    "gradient tracking": Case(
        GradientTracking,
        reference_tracking,
        frozenset({TrackedModel}),
        (Ring(), Exponential(one_peer=True), MixedRadix()),
    ),
    "exact diffusion": Case(ExactDiffusion, reference_diffusion, frozenset({CorrectedModel}), (Ring(), Star())),
    "d2": Case(D2, reference_d2, frozenset({CorrectedModel}), (Ring(2), Star())),
    "push-sum": Case(
        PushSum,
        reference_push_sum,
        frozenset({RunningSum, SumTaken}),
        (RandomTargets(2), Star(), Exponential(one_peer=True)),
    ),
    "choco": Case(choco, reference_d_psgd, frozenset({CodedModel}), (Ring(), ErdosRenyi(0.5, redraw=True))),
}


ASYNCHRONOUS = Case(GoSGD, reference_d_psgd, frozenset({RunningSum, SumTaken, RoundsMade}), (RandomTargets(), Ring()))
"""An asynchronous method: its peers share no rounds, so it has no reference recursion."""


@pytest.fixture(params=[*sorted(CASES), "gosgd"])
def case(request: pytest.FixtureRequest) -> Case:
    return CASES.get(request.param, ASYNCHRONOUS)


@pytest.mark.slow(except_for=["exact diffusion"])
@pytest.mark.parametrize("name", sorted(CASES))
def test_matches_paper_recursion(name: str) -> None:
    case = CASES[name]
    for topology in case.topologies:
        protocol = case.method(rounds=ROUNDS, topology=topology, deadline=DEADLINE)
        expected = case.oracle(topology, ROUNDS)
        assert np.ptp(expected, axis=0).max() > 1e-3, "the peers agree already, so the test shows little"
        np.testing.assert_allclose(models(run(protocol)), expected, rtol=0, atol=TOLERANCE)


def test_discloses_only_neighbours_messages(case: Case) -> None:
    every = 0 if case is ASYNCHRONOUS else 2
    plan = Plan(case.method(rounds=4, topology=case.topologies[0], deadline=DEADLINE, evaluate_every=every), LEARNER)
    laws.discloses_only(plan, DATA, {"peer": {SiteEvaluation, *case.messages}}, single_updates={"peer"})


@pytest.mark.slow(except_for=["d2"])
def test_interrupted_run_resumes(case: Case) -> None:
    devices = Devices(named={name: Device(latency=0.01 * (i + 1)) for i, name in enumerate(PEERS)})
    faults = FaultPlan(drop=0.1, delay=(0.0, 3.0), duplicate=0.2)
    plan = Plan(case.method(rounds=2, topology=case.topologies[0], deadline=DEADLINE), LEARNER)
    laws.resumes_identically(plan, DATA, devices=devices, faults=faults)


@pytest.mark.slow
@given(
    faults=schedules.faults(PEERS, seconds=25.0),
    case=st.sampled_from([*CASES.values(), ASYNCHRONOUS]),
    index=st.integers(0, 1),
)
def test_no_schedule_deadlocks(faults: FaultPlan, case: Case, index: int) -> None:
    outcome = run(case.method(rounds=3, topology=case.topologies[index], deadline=DEADLINE), faults=faults)
    laws.fails_with_named_error(outcome, PartyFailed)
    if outcome.error is None:
        crashed = {crash.party for crash in faults.crashes}
        assert all(np.isfinite(outcome.results[name].flat).all() for name in PEERS if name not in crashed)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gradient tracking", "exact diffusion", "d2"])
def test_non_iid_peers_reach_global_optimum_unlike_dpsgd(name: str) -> None:
    biased = models(run(DecentralizedSGD(rounds=220, deadline=DEADLINE)))
    topology = Ring(2) if name == "d2" else Ring()
    actual = models(run(CASES[name].method(rounds=220, topology=topology, deadline=DEADLINE)))
    assert np.abs(biased - optimum()).max() > 0.1
    np.testing.assert_allclose(actual, np.tile(optimum(), (len(PEERS), 1)), rtol=0, atol=1e-6)


def test_forecast_uses_each_methods_mixing_matrix() -> None:
    """A ring of six has second eigenvalue 2/3; lazy mixing with (I + W) / 2 halves the spectral gap."""
    assert "at least 33 %" in DecentralizedSGD(rounds=1).forecast(6) == GradientTracking(rounds=1).forecast(6)
    assert "at least 17 %" in ExactDiffusion(rounds=1).forecast(6)
    assert "at least 6.7 %" in (slow := choco(rounds=1, gamma=0.2).forecast(6))
    assert "slows that down" in slow
    assert DecentralizedSGD(rounds=1, byzantine=1).forecast(6) == ""
    assert "exact mean of their models after 3 rounds" in PushSum(
        rounds=1, topology=Exponential(one_peer=True)
    ).forecast(8)


def test_trackers_average_to_mean_gradient_step() -> None:
    for rounds in (1, 2, 5):
        states = run(GradientTracking(rounds=rounds, deadline=DEADLINE)).states.values()
        trackers = [state.tracker.array for state in states if isinstance(state, TrackingState)]
        last_steps = [state.step.array for state in states if isinstance(state, TrackingState)]
        np.testing.assert_allclose(np.mean(trackers, axis=0), np.mean(last_steps, axis=0), rtol=0, atol=TOLERANCE)
        assert len(last_steps) == len(PEERS)


@pytest.mark.parametrize(
    ("method", "kind"), [(PushSum, RunningSum), (GoSGD, RunningSum), (ExactDiffusion, CorrectedModel)]
)
@pytest.mark.parametrize("private", [None, hs.learners.DPSGDConfig(1.0, max_grad_norm=1.0)])
def test_dp_update_is_not_released_twice_after_restart(method: Any, kind: Any, private: Any) -> None:
    """The interrupted attempt may have released it. Without DP the round is simply repeated."""
    data = hs.data.arrays(np.eye(9, 2), np.arange(9) % 2).partition(hs.data.IID(), parties=3, test=0.0)
    program = (
        method(rounds=5, steps=None, deadline=1.0).roles(hs.learners.Softmax(dp_sgd=private), hs.mean())["peer"].program
    )

    def interrupt(to: str, message: Message) -> Any:
        if isinstance(message, kind):
            raise InterruptedError
        return ()

    sent, state = list[int](), None
    for attempt in range(3):
        me = FakeParty(
            "peer-0", answer=interrupt, data=data.shard(0), roster={"peer": ["peer-0", "peer-1"]}, saved=state
        )
        me.agreement = bytes([attempt]) * 32
        with pytest.raises(InterruptedError):
            me.run(program)
        sent += [message.round for _, message in me.sent if isinstance(message, kind)]
        state = me.saved
    assert sent == ([1, 1, 1] if private is None else [1, 2, 3])


def test_interrupted_peer_rejoins() -> None:
    """It must not race through all rounds alone because it has no neighbour left to wait for."""
    faults = FaultPlan(delay=(0.1, 0.1), partitions=(NetworkPartition(("peer-0",), 0.25, 5.0),))
    history = run(DecentralizedSGD(rounds=7, deadline=DEADLINE), faults=faults).raise_if_failed().history
    assert [record.metrics["neighbours"] for record in history] == [2, 2, 2, 0, 2, 2, 2]


# Push-sum


@dataclass(frozen=True)
class TrainsOnce:
    """Least squares that trains only in the first round, so the consensus value is known."""

    def init(self, rng: Key, example: Examples) -> Params:
        return LeastSquares().init(rng, example)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        update: Update = LEARNER.fit(params, data, work, rng)
        return update if work.round == 1 else Update(Tensor(np.zeros_like(params.flat)), update.weight, update.scalars)

    def evaluate(self, params: Params, data: Examples) -> Mapping[str, float]:
        return LeastSquares().evaluate(params, data)


def total_mass(outcome: Run) -> Vector:
    """Return the push-sum mass (model and weight) held by all peers or in flight between them."""
    states = {name: state for name, state in outcome.states.items() if isinstance(state, MassState)}
    total = sum(state.mass.array for state in states.values())
    for name, state in states.items():
        for other, given_sum in state.given.items():
            total = total + given_sum.array
            if name in states[other].taken:
                total = total - states[other].taken[name].array
    assert isinstance(total, np.ndarray)
    return total


TRUE_MEAN = (initial_models() - gradient_steps(initial_models())).mean(axis=0)


@pytest.mark.slow
@given(
    drop=st.floats(0.0, 0.9),
    late=st.floats(0.0, 3 * DEADLINE),
    duplicate=st.floats(0.0, 1.0),
    seed=st.integers(0, 10**6),
    topology=st.sampled_from([RandomTargets(), Ring(), Exponential(one_peer=True), Star()]),
    method=st.sampled_from([PushSum, GoSGD]),
)
def test_message_loss_conserves_mass(
    drop: float, late: float, duplicate: float, seed: int, topology: Topology, method: Any
) -> None:
    faults = FaultPlan(drop=drop, delay=(0.0, late), duplicate=duplicate)
    speeds = Devices(named={name: Device(examples_per_second=3.0**index) for index, name in enumerate(PEERS)})
    plan = Plan(method(rounds=3, topology=topology, deadline=DEADLINE), TrainsOnce())
    outcome = hs.simulate(plan, DATA, faults=faults, seed=seed, devices=speeds)
    np.testing.assert_allclose(total_mass(outcome) / len(PEERS), [*TRUE_MEAN, 1.0], rtol=0, atol=TOLERANCE)


@pytest.mark.slow
def test_consensus_is_unbiased_under_message_loss_unlike_dpsgd() -> None:
    faults = FaultPlan(drop=0.3)
    biased, unbiased = (
        models(hs.simulate(Plan(protocol, TrainsOnce()), DATA, faults=faults, seed=3))
        for protocol in (
            DecentralizedSGD(rounds=60, topology=Complete(), deadline=DEADLINE),
            PushSum(rounds=60, topology=Complete(), deadline=DEADLINE),
        )
    )
    assert np.ptp(biased, axis=0).max() < 1e-9 < 1e-3 < np.abs(biased - TRUE_MEAN).max()
    np.testing.assert_allclose(unbiased, np.tile(TRUE_MEAN, (len(PEERS), 1)), rtol=0, atol=1e-6)


def test_isolated_peers_keep_their_weight() -> None:
    outcome = run(PushSum(rounds=6, deadline=DEADLINE), faults=FaultPlan(drop=1.0)).raise_if_failed()
    for state in outcome.states.values():
        assert isinstance(state, MassState)
        assert state.mass.array[-1] == pytest.approx(1 / 3), "it pushed more than once to unresponsive neighbours"


def test_crashed_peer_takes_little_mass() -> None:
    faults = FaultPlan(delay=(0.1, 0.1), crashes=(Crash("peer-2", 1.05),))
    outcome = run(PushSum(rounds=25, topology=Exponential(one_peer=True), deadline=DEADLINE), faults=faults)
    assert outcome.error is None
    masses = [
        state.mass.array[-1]
        for name, state in outcome.states.items()
        if isinstance(state, MassState) and name != "peer-2"
    ]
    assert sum(masses) > 3, "the other peers lost their mass to it"


# GoSGD


@pytest.mark.slow
def test_fast_peers_do_not_wait_for_stragglers() -> None:
    slow = Devices(kinds=((1.0, Device(examples_per_second=100.0)),), named={"peer-3": Device(examples_per_second=1.0)})
    synchronous, asynchronous = (
        run(protocol, devices=slow).raise_if_failed()
        for protocol in (DecentralizedSGD(rounds=20), GoSGD(rounds=20, quorum=0.5))
    )
    assert asynchronous.time < synchronous.time / 5, (asynchronous.time, synchronous.time)
    actual = models(asynchronous)
    assert np.abs(actual - optimum()).max() < np.abs(models(run(DecentralizedSGD(rounds=4))) - optimum()).max(), (
        "they hardly learned"
    )


@pytest.mark.slow
def test_gosgd_reaches_mean_with_unequal_speeds() -> None:
    speeds = Devices(named={name: Device(examples_per_second=10.0 * 2**index) for index, name in enumerate(PEERS)})
    plan = Plan(GoSGD(rounds=60, quorum=1.0, deadline=DEADLINE), TrainsOnce())
    actual = models(hs.simulate(plan, DATA, devices=speeds, seed=3))
    np.testing.assert_allclose(actual, np.tile(TRUE_MEAN, (len(PEERS), 1)), rtol=0, atol=1e-3)


@pytest.mark.slow
def test_lost_push_is_retransmitted() -> None:
    faults = FaultPlan(partitions=(NetworkPartition(("peer-0",), 0.0, 1.0),))
    speed = Devices(kinds=((1.0, Device(examples_per_second=20.0)),))
    plan = Plan(GoSGD(rounds=60, quorum=1.0, deadline=2.0), TrainsOnce())
    actual = models(hs.simulate(plan, DATA, faults=faults, devices=speed, seed=3))
    np.testing.assert_allclose(actual, np.tile(TRUE_MEAN, (len(PEERS), 1)), rtol=0, atol=1e-3)


# CHOCO


@pytest.mark.slow
@pytest.mark.parametrize("since", [0.0, 0.35], ids=["the first model", "changes"])
def test_replicas_resynchronize_after_message_loss(since: float) -> None:
    faults = FaultPlan(delay=(0.1, 0.1), partitions=(NetworkPartition(("peer-0", "peer-1"), since, since + 0.1),))
    protocol = choco(codec=hs.quantize(4), gamma=0.8, rounds=25, deadline=DEADLINE)
    data = regression([6] * len(PEERS), features=600, names=PEERS)
    plan = Plan(protocol, LeastSquares(hs.SGD(1e-3)))
    outcome = hs.simulate(plan, data, faults=faults, record=("peer-2",))
    assert not outcome.failures
    assert any("no model from" in report.note for report in outcome.history), "nothing was lost"
    sent = {name: state.sent for name, state in outcome.states.items() if isinstance(state, ChocoState) and state.sent}
    for state in outcome.states.values():
        assert isinstance(state, ChocoState)
        assert len(state.copies) == 2
        for name, copy in state.copies.items():
            assert copy.round == 25
            np.testing.assert_array_equal(copy.params.flat, sent[name].params.flat)
    coded = [message for _, message in outcome.view("peer-2").messages if isinstance(message, CodedModel)]
    assert 2 <= sum(message.model is not None for message in coded) < 10, "the full model is sent only to resynchronize"


def test_choco_matches_paper_recursion_with_lossy_codec() -> None:
    """``h += C(x - h)`` and ``x+ = x + gamma * (W h - h) - g``, where ``C`` is top-1 sparsification."""
    x, mixing = initial_models(), weights(Ring())
    h = x
    for t in range(1, ROUNDS + 1):
        residual = x - h
        h = h + np.where(np.abs(residual) == np.abs(residual).max(axis=1, keepdims=True), residual, 0)
        x = x + 0.4 * (mixing(t) @ h - h) - gradient_steps(x)
    actual = models(run(choco(rounds=ROUNDS, deadline=DEADLINE, codec=hs.top_k(0.3), gamma=0.4)))
    np.testing.assert_allclose(actual, x, rtol=0, atol=TOLERANCE)


@pytest.mark.slow
def test_choco_consensus_rate_follows_step_size() -> None:
    def consensus_error(**settings: Any) -> float:
        outcome = hs.simulate(Plan(choco(rounds=200, deadline=DEADLINE, **settings), TrainsOnce()), DATA)
        return float(np.abs(models(outcome) - TRUE_MEAN).max())

    assert consensus_error(codec=hs.top_k(0.34), gamma=0.3) < 1e-6
    assert consensus_error(codec=hs.quantize(4), gamma=0.8) < 1e-6


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: choco(rounds=1, gamma=0.0), "gamma"),
        (lambda: GoSGD(rounds=1, evaluate_every=1), "different rounds"),
        (lambda: D2(rounds=1, topology=Ring()).forecast(6), "is -0.33, and must be above -1/3"),
        (lambda: D2(rounds=1, topology=RandomTargets()).forecast(6), "undirected"),
        (lambda: D2(rounds=1).forecast(2_000), "at most 1,000 peers, not 2,000; use ExactDiffusion"),
        (lambda: choco(rounds=1, gamma=1.1), "at most 1"),
        (lambda: choco(rounds=1, codec=hs.mean()), "Choco.codec"),
        (lambda: choco(rounds=1, topology=Exponential(one_peer=True)).forecast(6), "undirected"),
        (lambda: ExactDiffusion(rounds=1, topology=MixedRadix()).forecast(6), "static"),
        (lambda: GradientTracking(rounds=1, topology=RandomTargets()).forecast(6), "push_sum"),
    ],
)
def test_invalid_settings_are_rejected(make: Callable[[], object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make()


@pytest.mark.slow
def test_asynchronous_gossip_runs_over_network(tmp_path: Path) -> None:
    """The message order differs from a simulation, so only the learning progress is compared."""
    data, learner = regression((40, 40, 40), names=PEERS[:3]), hs.learners.Linear(optimizer=hs.SGD(0.1))
    actual = loopback.run(Plan(GoSGD(rounds=40, quorum=1.0), learner), data, tmp_path)
    once = hs.simulate(Plan(GoSGD(rounds=1), learner), data).results

    def error(results: Mapping[str, Any]) -> float:
        return sum(
            learner.evaluate(results[name], data.shard(index).test)["mse"] for index, name in enumerate(data.names)
        )

    assert error(actual) < error(once)
