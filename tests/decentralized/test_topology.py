"""Topologies, their doubly stochastic mixing matrices, and their spectral gaps."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.decentralized.mixing import (
    consensus_error,
    describe_consensus_rate,
    make_meeting,
    mixing_matrix,
    spectral_gap,
)
from hansa.decentralized.topology import (
    Complete,
    ErdosRenyi,
    Exponential,
    Graph,
    Grid,
    Hypercube,
    MixedRadix,
    RandomPairs,
    RandomTargets,
    Ring,
    SmallWorld,
    Star,
    Topology,
    Torus,
    connected,
)
from hansa.errors import ConfigError

STATIC: list[Topology] = [
    Ring(),
    Ring(neighbors_per_side=3),
    Torus(),
    Grid(),
    Complete(),
    Star(),
    Exponential(),
    ErdosRenyi(0.7, seed=3),
    SmallWorld(seed=4),
    SmallWorld(neighbors_per_side=1, rewire=0.2, seed=1),
]
TIME_VARYING: list[Topology] = [MixedRadix(), RandomPairs(), ErdosRenyi(0.3, redraw=True)]
DIRECTED: list[Topology] = [Exponential(one_peer=True)]


@given(topology=st.sampled_from(STATIC + TIME_VARYING + DIRECTED), peers=st.integers(1, 40), round=st.integers(1, 50))
def test_mixing_matrices_are_doubly_stochastic_and_symmetric_if_undirected(
    topology: Topology, peers: int, round: int
) -> None:
    graph = topology.graph(peers, round)
    assert len(graph) == peers
    for i, neighbours in enumerate(graph):
        assert list(neighbours) == sorted(set(neighbours))
        assert i not in neighbours
        assert topology in DIRECTED or all(i in graph[j] for j in neighbours)
    matrix = mixing_matrix(graph)
    if topology not in DIRECTED:
        np.testing.assert_array_equal(matrix, matrix.T)
    assert (matrix >= 0).all()
    np.testing.assert_allclose(matrix.sum(axis=0), 1, atol=1e-12)
    np.testing.assert_allclose(matrix.sum(axis=1), 1, atol=1e-12)
    edges = {(j, i) for i in range(peers) for j in graph[i]}
    assert {(i, j) for i, j in np.argwhere(matrix > 0).tolist() if i != j} == edges
    assert (np.diag(matrix) > 0).all()
    assert graph == topology.graph(peers, round), "the same round is the same graph"


@given(topology=st.sampled_from(STATIC), peers=st.integers(2, 40))
def test_static_topologies_are_connected_and_contract(topology: Topology, peers: int) -> None:
    graph = topology.graph(peers, 1)
    assert connected(graph)
    assert graph == topology.graph(peers, 17)
    matrix = mixing_matrix(graph)
    gap = spectral_gap(matrix)
    assert 0 < gap <= 1 + 1e-12
    x = np.random.default_rng(peers).normal(size=(peers, 2))
    mixed = matrix @ x
    np.testing.assert_allclose(mixed.mean(axis=0), x.mean(axis=0), atol=1e-12)
    before, after = (np.linalg.norm(v - x.mean(axis=0)) for v in (x, mixed))
    assert after <= (1 - gap) * before + 1e-9


@given(seed=st.integers(0, 10**6), peers=st.integers(2, 20), probability=st.floats(0.01, 1.0))
def test_zero_spectral_gap_means_disconnected(seed: int, peers: int, probability: float) -> None:
    graph = ErdosRenyi(probability, seed=seed, redraw=True).graph(peers, 1)
    assert (spectral_gap(mixing_matrix(graph)) > 1e-9) == connected(graph)


def test_known_spectral_gaps() -> None:
    def gap(topology: Topology, peers: int) -> float:
        return spectral_gap(mixing_matrix(topology.graph(peers, 1)))

    assert gap(Complete(), 16) == pytest.approx(1.0)
    # A ring's matrix is circulant: its eigenvalues are (1 + 2 cos(2 pi k / n)) / 3.
    assert gap(Ring(), 16) == pytest.approx(1 - (1 + 2 * math.cos(2 * math.pi / 16)) / 3)
    assert gap(Ring(), 16) < gap(Torus(), 16) < gap(Exponential(), 16) < gap(Complete(), 16)
    assert gap(Star(), 16) < gap(Torus(), 16)
    assert spectral_gap(np.ones((1, 1))) == 1.0


EXACT: list[tuple[Topology, int, int]] = [
    (Exponential(one_peer=True), 64, 6),
    (Hypercube(), 64, 6),
    (MixedRadix(), 64, 6),
    (MixedRadix(), 60, 4),
    (MixedRadix(), 7, 1),
    (MixedRadix(), 2, 1),
]


@pytest.mark.parametrize(("topology", "peers", "rounds"), EXACT)
def test_exact_topologies_average_in_any_full_cycle(topology: Topology, peers: int, rounds: int) -> None:
    for first in (1, 2, 5):
        product = np.eye(peers)
        for round in range(first, first + rounds):
            assert np.abs(product - 1 / peers).max() > 1e-3, "exact too early: the test shows nothing"
            product = mixing_matrix(topology.graph(peers, round)) @ product
        np.testing.assert_allclose(product, 1 / peers, rtol=0, atol=1e-15)
    assert consensus_error(topology, peers) == (rounds, 0.0)


@given(peers=st.integers(1, 300), round=st.integers(1, 20))
def test_mixed_radix_degree_is_below_largest_prime_factor(peers: int, round: int) -> None:
    largest_factor = max(
        (p for p in range(2, peers + 1) if peers % p == 0 and all(p % q for q in range(2, p))), default=1
    )
    graph = MixedRadix().graph(peers, round)
    assert {len(neighbours) for neighbours in graph} <= {p - 1 for p in range(1, largest_factor + 1)}
    assert consensus_error(MixedRadix(), min(peers, 60))[1] == 0.0


def test_hypercube_rejects_non_power_of_two() -> None:
    with pytest.raises(ConfigError, match="not a power of 2; use MixedRadix"):
        Hypercube().graph(12, 1)
    assert consensus_error(Exponential(one_peer=True), 12)[1] > 0


def test_forecast_matches_observed_consensus() -> None:
    assert "removes at least 8.9 %" in describe_consensus_rate(Ring(), 12)
    assert "never agree" in describe_consensus_rate(_Halves(), 6)
    rounds, contraction = consensus_error(ErdosRenyi(0.3, seed=2, redraw=True), 12)
    x = np.random.default_rng(0).normal(size=(12, 500))
    distance = np.linalg.norm(x - x.mean(axis=0))
    for round in range(1, rounds + 1):
        x = mixing_matrix(ErdosRenyi(0.3, seed=2, redraw=True).graph(12, round)) @ x
    assert 0 < np.linalg.norm(x - x.mean(axis=0)) <= contraction * distance * (1 + 1e-6)


class _Halves(Topology):
    def graph(self, peers: int, round: int) -> Graph:
        return tuple(tuple(j for j in range(peers) if j != i and j % 2 == i % 2) for i in range(peers))


def test_graphs_without_doubly_stochastic_weights_are_rejected() -> None:
    with pytest.raises(ConfigError, match="push_sum"):
        mixing_matrix(RandomTargets(1, seed=1).graph(9, 1))
    with pytest.raises(ConfigError, match="push_sum"):
        describe_consensus_rate(RandomTargets(), 9)


def test_resampled_graphs_depend_on_seed_and_round() -> None:
    graphs = [ErdosRenyi(0.4, seed=s, redraw=True).graph(12, r) for s, r in [(0, 1), (0, 2), (1, 1), (0, 1)]]
    assert graphs[0] == graphs[3]
    assert graphs[0] != graphs[1]
    assert graphs[0] != graphs[2]


def test_edge_density_matches_probability() -> None:
    edges = sum(len(row) for r in range(1, 60) for row in ErdosRenyi(0.3, redraw=True).graph(20, r)) / 2
    expected, pairs = 0.3, 59 * 190
    assert abs(edges / pairs - expected) < 5 * math.sqrt(expected * (1 - expected) / pairs)


def test_small_world_interpolates_ring_and_random_graph() -> None:
    ring, small = (mixing_matrix(t.graph(40, 1)) for t in (Ring(neighbors_per_side=2), SmallWorld(rewire=0.3, seed=2)))
    assert spectral_gap(small) > 2 * spectral_gap(ring)
    assert np.count_nonzero(small) == np.count_nonzero(ring), "rewiring keeps the number of edges"


@pytest.mark.parametrize(("peers", "rows"), [(12, 3), (16, 4), (7, 1), (1, 1), (2, 1)])
def test_grid_is_as_square_as_possible(peers: int, rows: int) -> None:
    degrees = [len(row) for row in Grid().graph(peers, 1)]
    assert sum(degrees) // 2 == rows * (peers // rows - 1) + (rows - 1) * (peers // rows)


def test_peer_weights_match_matrix_row() -> None:
    graph = SmallWorld(seed=9).graph(15, 1)
    matrix = mixing_matrix(graph)
    for i in range(15):
        row = make_meeting(graph).weights(i)
        np.testing.assert_array_equal([row.get(j, 0.0) for j in range(15)], matrix[i])


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        (Ring, {"neighbors_per_side": 0}),
        (ErdosRenyi, {"probability": 0.0}),
        (ErdosRenyi, {"probability": 1.1}),
        (ErdosRenyi, {"probability": float("nan")}),
        (RandomTargets, {"count": 0}),
        (SmallWorld, {"neighbors_per_side": 0}),
        (SmallWorld, {"rewire": -0.1}),
        (SmallWorld, {"rewire": float("nan")}),
    ],
)
def test_settings_out_of_range_are_rejected(kind: type[Any], arguments: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        kind(**arguments)


def test_disconnecting_probability_is_rejected_with_suggestion() -> None:
    with pytest.raises(ConfigError, match="raise probability to 0"):
        ErdosRenyi(0.01).graph(30, 1)
