"""Latency-aware placement shortens rounds, and no latency report can disconnect a peer."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa import Plan
from hansa.core.tensor import Tensor
from hansa.decentralized.d_psgd import DecentralizedSGD
from hansa.decentralized.latency import PeerLinks, PeerPlaces, optimize_placement, place_by_latency
from hansa.decentralized.mixing import mixing_matrix
from hansa.decentralized.push_sum import PushSum
from hansa.decentralized.topology import Complete, MixedRadix, RandomPairs, Ring
from hansa.errors import ConfigError, MessageRefused
from hansa.learners import Linear
from hansa.simulation.engine.network import Device, Devices, FaultPlan, NetworkPartition
from hansa.testing import FakeParty, SmallData, laws, regression
from tests.decentralized.helpers import PEERS, gradient_steps, initial_models, models, run

NEIGHBOURS = MixedRadix()
SITES = dict(zip(PEERS, "abbaba", strict=True))
TWO_SITES = Devices(named={name: Device(site=site) for name, site in SITES.items()}, apart=0.5)


def test_placement_keeps_most_edges_within_site() -> None:
    """Six peers alternate between pairs and triples; only the round of pairs has to cross sites."""
    runs = {
        placement: run(
            DecentralizedSGD(rounds=10, topology=NEIGHBOURS, deadline=60.0, placement=placement),
            devices=TWO_SITES,
            amnesia=True,
        )
        for placement in ("order", "links")
    }
    elapsed = {placement: outcome.history[8].time - outcome.history[0].time for placement, outcome in runs.items()}
    assert elapsed == {"order": pytest.approx(4.0), "links": pytest.approx(2.0)}

    note = runs["links"].history[0].note
    order = [PEERS.index(name) for name in note.removeprefix("places by measured links: ").split(", ")]
    x, weights = initial_models(), [mixing_matrix(NEIGHBOURS.graph(6, round)) for round in range(1, 11)]
    for w in weights:
        mixed = np.empty_like(x)
        mixed[order] = w @ x[order]
        x = mixed - gradient_steps(x)
    np.testing.assert_allclose(models(runs["links"]), x, atol=1e-12)


@given(st.integers(4, 9), st.integers(0, 2**32 - 1), st.sampled_from([0.0, 1e-300, 1e308, math.inf]))
def test_placement_is_permutation_despite_byzantine_reports(peers: int, seed: int, false_latency: float) -> None:
    links = np.random.default_rng(seed).random((peers, peers))
    links[seed % peers] = links[:, seed % peers] = false_latency
    assert sorted(optimize_placement(Ring(), links)) == [*range(peers)]


def test_peer_that_echoes_no_probe_is_still_placed() -> None:
    faults = FaultPlan(partitions=(NetworkPartition(("peer-2",), 0.0, 9.0),))
    outcome = run(
        PushSum(rounds=3, deadline=8.0, placement="links"), faults=faults, devices=TWO_SITES
    ).raise_if_failed()
    assert all(outcome.history[0].note.count(name) == 1 for name in PEERS), outcome.history[0].note


def test_missing_placement_raises_error() -> None:
    outcome = run(
        DecentralizedSGD(rounds=3, deadline=8.0, placement="links"), faults=FaultPlan(drop=1.0, only=("PeerPlaces",))
    )
    assert {failure.party for failure in outcome.failures} == {*PEERS[1:]}
    assert "timed out waiting for the peer placement from peer-0" in str(outcome.failures[0].error)


@pytest.mark.parametrize("places", [[], [0, 1, 2, 3, 4, 4], [1, 2, 3, 4, 5, 6], [-1, 0, 1, 2, 3, 4]])
def test_placement_that_is_not_permutation_is_rejected(places: list[int]) -> None:
    me = FakeParty("peer-1", received=[("peer-0", PeerPlaces(places))], roster={"peer": PEERS})
    with pytest.raises(MessageRefused, match="peer-0 sent places"):
        me.run(lambda me: place_by_latency(me, Ring(), 1.0))


@pytest.mark.parametrize(
    "links",
    [np.full(6, np.nan), np.full(6, -1.0), np.zeros(5), np.zeros((6, 1)), np.zeros(6, np.float32), np.array("x")],
)
def test_implausible_latencies_count_as_unmeasured(links: Any) -> None:
    """Only the honest peer's own measurements count then; it has none, so the placement is unchanged."""
    received = [(name, PeerLinks(Tensor(links))) for name in PEERS[1:]]
    me = FakeParty("peer-0", received=received, roster={"peer": PEERS})
    assert me.run(lambda me: place_by_latency(me, Ring(), 1.0)) == [*range(6)]


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({"topology": Complete()}, "each of 6 peers sends to all others"),
        ({"topology": RandomPairs()}, "draws other neighbours in each round"),
        ({"byzantine": 1}, "can choose its neighbours"),
        ({"placement": "near"}, "placement"),
    ],
)
def test_useless_latency_placement_is_rejected(settings: Mapping[str, Any], pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        run(DecentralizedSGD(**{"rounds": 2, "placement": "links", **settings})).raise_if_failed()


@pytest.mark.slow
def test_latency_placement_runs_over_network() -> None:
    """With identical data on a ring, the models do not depend on the placement."""
    (x, y), names = regression((8,)).arrays[0], PEERS[:4]
    data = SmallData([(x, y)] * 4, names)
    laws.runs_over_a_network(Plan(DecentralizedSGD(rounds=2, placement="links", deadline=20.0), Linear()), data)
