"""Hierarchical FedAvg: one edge equals FedAvg, and a failed edge loses only its region."""

from __future__ import annotations

import re
from collections.abc import Callable
from io import StringIO
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.privacy.events import GaussianEvent, SelfComposed
from hansa.core.protocol import Withdraw
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError, QuorumNotReached
from hansa.horizontal import EvaluateTask, Hierarchical, SiteEvaluation, TrainTask
from hansa.horizontal.hierarchical.latency import assign_edges
from hansa.monitoring.progress import Lines
from hansa.simulation import Run
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, laws, regression
from hansa.testing.laws import TOLERANCE
from hansa.testing.small_data import Vector

RATE, ROUNDS, DEADLINE = 0.1, 3, 10.0
LEARNER = LeastSquares(hs.SGD(RATE), batch_size=1000, epochs=2)
DATA = regression((6, 9, 8, 7, 12, 5))
REGIONS = {"north": ("client-1", "client-4"), "south": ("client-0", "client-2", "client-3", "client-5")}


def plan(aggregation: Any = None, **settings: Any) -> hs.Plan:
    settings = {"rounds": ROUNDS, "edges": REGIONS, "deadline": DEADLINE, "quorum": 1.0, **settings}
    return hs.Plan(Hierarchical(**settings), LEARNER, aggregation or hs.mean())


def edge_average(w: Vector, indices: list[int], edge_rounds: int) -> tuple[Vector, int]:
    """Return a region's model after its edge rounds, and its number of examples."""
    sizes = np.array([len(DATA.arrays[i][1]) for i in indices])
    for _ in range(edge_rounds):
        models = []
        for i in indices:
            x, y = DATA.arrays[i]
            local = w
            for _ in range(LEARNER.epochs):
                local = local - RATE * x.T @ (x @ local - y) / len(y)
            models.append(local)
        w = np.average(models, axis=0, weights=sizes)
    return w, int(sizes.sum())


def oracle(regions: list[list[int]], edge_rounds: int, rounds: int = ROUNDS) -> Vector:
    """Return the HierFAVG model: edges average their regions, the server averages the edges, weighted by examples."""
    w: Vector = LEARNER.init(Key.root(0).child("server/init"), DATA.example).flat
    for _ in range(rounds):
        ends, sizes = zip(*(edge_average(w, indices, edge_rounds) for indices in regions), strict=True)
        w = np.average(ends, axis=0, weights=sizes)
    return w


def test_matches_hierfavg_with_unequal_regions() -> None:
    regions = [[1, 4], [0, 2, 3, 5]]
    assert np.abs(oracle(regions, 2) - oracle([[0, 1, 2, 3, 4, 5]], 2)).max() > 1e-3, "one edge would do the same"
    laws.equals_oracle(plan(edge_rounds=2), DATA, oracle(regions, 2))
    laws.equals_oracle(plan(edges=3, cohort=2, edge_rounds=2), DATA, oracle([[0, 1], [2, 3], [4, 5]], 2))


@pytest.mark.parametrize("edge_rounds", [1, 3])
def test_single_edge_matches_fedavg(edge_rounds: int) -> None:
    flat = hs.simulate(hs.Plan(hs.FedAvg(rounds=ROUNDS * edge_rounds, cohort=6), LEARNER, hs.mean()), DATA)
    laws.equals_oracle(plan(edges=1, cohort=6, edge_rounds=edge_rounds), DATA, flat.results["server"].flat, atol=1e-13)


TREE = {
    "north": ("client-1", "client-4"),
    "west": ("client-0", "client-2"),
    "east": ("client-3", "client-5"),
    "south": ("west", "east"),
}


def test_multi_level_hierarchy_matches_reference() -> None:
    """South aggregates west and east in each of its two rounds, and they run three rounds for each of those."""
    w: Vector = LEARNER.init(Key.root(0).child("server/init"), DATA.example).flat
    for _ in range(ROUNDS):
        north, north_size = edge_average(w, [1, 4], 2)
        south, south_size = w, sum(len(DATA.arrays[i][1]) for i in (0, 2, 3, 5))
        for _ in range(2):
            ends, sizes = zip(*(edge_average(south, indices, 3) for indices in ([0, 2], [3, 5])), strict=True)
            south = np.average(ends, axis=0, weights=sizes)
        w = np.average([north, south], axis=0, weights=[north_size, south_size])
    laws.equals_oracle(plan(edges=TREE, edge_rounds=(2, 3)), DATA, w)


def test_chain_of_edges_matches_fedavg() -> None:
    flat = hs.simulate(hs.Plan(hs.FedAvg(rounds=2 * 2 * 3, cohort=6), LEARNER, hs.mean()), DATA)
    chain = plan(rounds=2, edges=(1, 1, 1), cohort=6, edge_rounds=(2, 1, 3))
    laws.equals_oracle(chain, DATA, flat.results["server"].flat, atol=1e-13)


def test_progress_counts_server_rounds_and_accounting_counts_client_rounds() -> None:
    deep, screen = plan(edges=TREE, edge_rounds=(2, 3)), StringIO()
    hs.simulate(deep, DATA, trackers=(Lines(screen),))
    assert f"round {ROUNDS}/{ROUNDS} " in screen.getvalue()
    assert deep.protocol.terms().event(GaussianEvent(1.0), 6) == SelfComposed(GaussianEvent(1.0), ROUNDS * 2 * 3)


@pytest.mark.parametrize(("edge_quorum", "ends"), [(0.5, False), (1.0, True)])
def test_nested_edge_failure_drops_region_or_misses_quorum(edge_quorum: float, ends: bool) -> None:
    faults = FaultPlan(delay=(0.1, 0.1), crashes=(Crash("west", 0.05),))
    run = try_simulate(plan(edges=TREE, edge_quorum=edge_quorum), DATA, faults=faults)
    if ends:
        assert isinstance(run.error, QuorumNotReached)
        assert re.search("south: 1 of 2 invited .* silent: west", str(run.error))
    else:
        np.testing.assert_allclose(run.results["server"].flat, oracle([[1, 4], [3, 5]], 1), rtol=0, atol=TOLERANCE)


def two_site_devices() -> Devices:
    """Return devices at two sites, each with one edge and half of the clients; client-3 also has a slow link."""
    sites = {"edge-1-1": "oslo", "edge-1-2": "rome", **{f"client-{i}": ("rome", "oslo")[i % 2] for i in range(6)}}
    named = {name: Device(site=site, up=1e6 / (1 + (name == "client-3"))) for name, site in sites.items()}
    return Devices(named=named, apart=0.5)


@pytest.mark.slow
def test_latency_grouping_assigns_nearby_clients() -> None:
    measured = plan(edges=(1, 2), cohort=3, grouping="links")
    run = hs.simulate(measured, DATA, devices=two_site_devices(), amnesia=True)
    actual = run.results["server"].flat
    np.testing.assert_allclose(actual, oracle([[1, 3, 5], [0, 2, 4]], 1), rtol=0, atol=TOLERANCE)
    assert "edge-1-1: client-1, client-3, client-5; edge-1-2: client-0, client-2, client-4" in run.history[0].note
    laws.resumes_identically(measured, DATA)


def test_probe_timeout_still_yields_an_assignment() -> None:
    silent = FaultPlan(
        partitions=(NetworkPartition(("client-1",), 0.0, 5.0), NetworkPartition(("edge-1-2",), 0.0, 5.0))
    )
    run = hs.simulate(
        plan(edges=(1, 2), cohort=3, grouping="links", quorum=0.5), DATA, devices=two_site_devices(), faults=silent
    )
    regions = run.raise_if_failed().history[0].note
    assert all(regions.count(name) == 1 for name in DATA.names), regions


@pytest.mark.parametrize("edges", [1, 3, 4])
def test_latency_grouping_balances_region_sizes(edges: int) -> None:
    links = np.random.default_rng(edges).random((edges, 10))
    links[0, :2] = np.inf
    sizes = np.bincount(assign_edges(links), minlength=edges)
    assert sizes.sum() == 10 and sizes.max() - sizes.min() <= 1


def test_record_counts_unreachable_clients() -> None:
    """Each probe gets a fraction of the deadline, which may be shorter than any round trip."""
    hurried = plan(edges=2, cohort=3, grouping="links", deadline=1.0)
    run = hs.simulate(hurried, DATA, faults=FaultPlan(delay=(0.1, 0.1)))
    assert "links: 6 parties returned no probe in time" in run.history[0].note


def test_failed_edge_loses_only_its_region() -> None:
    faults = FaultPlan(delay=(0.1, 0.1), crashes=(Crash("edge-2", 0.05),))
    run = try_simulate(plan(edges=3, cohort=2, edge_rounds=2, edge_quorum=0.5), DATA, faults=faults)
    assert run.error is None
    np.testing.assert_allclose(run.results["server"].flat, oracle([[0, 1], [4, 5]], 2), rtol=0, atol=TOLERANCE)
    assert "edge-2: no answer in time" in run.history[1].note


def test_edge_without_quorum_withdraws_instead_of_sending_zero() -> None:
    faults = FaultPlan(partitions=(NetworkPartition(("client-2",), 0.0, 1e9),))
    run = try_simulate(plan(edges=3, cohort=2, edge_quorum=0.5), DATA, faults=faults)
    assert run.error is None
    np.testing.assert_allclose(run.results["server"].flat, oracle([[0, 1], [4, 5]], 1), rtol=0, atol=TOLERANCE)
    assert "edge-2: QuorumNotReached" in run.history[1].note
    strict = try_simulate(plan(edges=3, cohort=2), DATA, faults=faults)
    assert isinstance(strict.error, QuorumNotReached)


@pytest.mark.slow
def test_secure_aggregation_hides_updates_within_a_region() -> None:
    secure = plan(hs.clip(100.0) | hs.secure_sum(), edges=2, cohort=3, edge_rounds=2)
    at_edge = {*secure.aggregation.messages, TrainTask} - {Withdraw}
    received: dict[str, Any] = {
        "server": {Contribution, SiteEvaluation}, "edge-1": at_edge, "edge-2": at_edge,
        "client": {TrainTask, EvaluateTask, *secure.aggregation.answers},
    }  # fmt: skip
    run = hs.simulate(secure, DATA, record=("edge-1", "server"))
    received = {role: {kind for kind in kinds if kind.__name__ in run.traffic} for role, kinds in received.items()}
    laws.discloses_only(secure, DATA, received)
    plaintext_run = hs.simulate(plan(hs.mean(), edges=2, cohort=3, edge_rounds=2), DATA)
    np.testing.assert_allclose(run.results["server"].flat, plaintext_run.results["server"].flat, atol=1e-3)
    with pytest.raises(AssertionError, match="holds the update of client-"):
        laws.discloses_only(plan(edges=2, cohort=3), DATA, {
            "server": {Contribution, SiteEvaluation}, "edge-1": {Contribution, TrainTask}, "edge-2": {Contribution, TrainTask},
            "client": {TrainTask, EvaluateTask},
        })  # fmt: skip


@pytest.mark.slow
def test_passes_protocol_conformance() -> None:
    def right(run: Run) -> None:
        assert run.metrics["contributors"] >= 1

    small = plan(edges=2, cohort=3, quorum=0.6, edge_rounds=2, rounds=2)
    laws.never_deadlocks(small, DATA, right=right, within=400.0, examples=5)
    deep = plan(edges=TREE, edge_rounds=2, rounds=2)
    laws.resumes_identically(deep, DATA)
    laws.survives_state_loss(deep, DATA)


@pytest.mark.slow
def test_runs_over_network() -> None:
    # The lower edges run one round, so the result does not depend on the measured latencies.
    protocol = Hierarchical(rounds=2, edges=(1, 2), cohort=2, edge_rounds=(2, 1), grouping="links")
    laws.runs_over_a_network(hs.Plan(protocol, hs.learners.Linear()), regression((6, 9, 8, 7)))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: plan(edges=0, cohort=1), "edges"),
        (lambda: plan(edges={}), "at least one edge"),
        (lambda: plan(edges={"server": ("a", "b")}), "none of them 'server'"),
        (lambda: plan(edges={"a": ("x", "y"), "b": ("y", "z")}), "belongs to two edges"),
        (lambda: plan(edge_rounds=0), "edge_rounds"),
        (lambda: plan(edge_rounds=(2, 2)), "each of the 1 levels"),
        (lambda: plan(edges=(), cohort=1), "edges"),
        (lambda: plan(grouping="links"), "remove grouping"),
        (lambda: plan(edges={"a": ("b",), "b": ("a",)}), "a, b form a cycle"),
        (lambda: plan(edges={"a": ("a",)}), "a form a cycle"),
        (lambda: plan(edges={"a": ("x",), "b": ("a", "y")}), "'b' has parties and edges"),
        (lambda: plan(edges={"a": ()}), "no members"),
        (
            lambda: plan(edges=4, cohort=2).protocol.forecast(6),
            "cohort of 2 cannot be drawn from the 1 parties of edge-1",
        ),
        (
            lambda: hs.simulate(plan(edges={"a": ("client-0", "x")}), DATA),
            "takes no part|belongs to no",
        ),
        (
            lambda: plan(hs.clip(1.0) | hs.two_server_sum()).protocol.roles(
                LEARNER, hs.clip(1.0) | hs.two_server_sum()
            ),
            "of its own",
        ),
        (lambda: plan(hs.quarantine() | hs.median()), "an edge's quarantine"),
    ],
)
def test_invalid_configuration_is_rejected(make: Callable[[], object], message: str) -> None:
    with pytest.raises((ConfigError, PlanError), match=message):
        make()


def test_accounting_assumes_no_amplification_within_a_region() -> None:
    event = Hierarchical(rounds=2, edges=2, cohort=5, edge_rounds=5).terms().event(GaussianEvent(1.0), 100)
    assert event == SelfComposed(GaussianEvent(1.0), 10)
    assert hs.FedAvg(rounds=10, cohort=5).terms().event(GaussianEvent(1.0), 100) != event, (
        "uniform sampling would be amplified"
    )


def test_default_cohort_is_the_smallest_region():
    assert plan(edges=2).for_parties(7).protocol.cohort == 3
