"""A duplicated message costs no secure sum its next round, and draws no second sample of DP noise."""

from collections import Counter

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.analytics import Analysis, Quantiles
from hansa.crypto.he import threshold_paillier
from hansa.horizontal import Hierarchical
from hansa.simulation.engine.network import FaultPlan
from hansa.testing import LeastSquares, regression

DUPLICATES = FaultPlan(duplicate=1.0, delay=(0.0, 3.0))
DATA = regression((8,) * 6)
ROWS = hs.data.arrays(np.arange(60.0)[:, None], np.arange(60) % 2, features=["x"]).partition(hs.data.IID(), parties=3)
SUMS = {
    "secure_sum": hs.secure_sum(),
    "encrypted_sum": hs.encrypted_sum(scheme="rlwe"),
    "paillier": hs.encrypted_sum(scheme="paillier"),
    "key_holders": hs.encrypted_sum(key_holders=3, scheme="rlwe"),
    "two_server_sum": hs.two_server_sum(),
    "verifiable_sum": hs.verifiable_sum(),
}


def simulate_both(plan, data):
    return (hs.simulate(plan, data, faults=faults) for faults in (FaultPlan(), DUPLICATES))


@pytest.mark.slow
@pytest.mark.parametrize("name", SUMS)
def test_every_round_has_all_clients(name, monkeypatch):
    monkeypatch.setitem(threshold_paillier.MODULUS_BITS, "128-bit", 512)
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=6, quorum=1.0), LeastSquares(), hs.clip(1.0) | SUMS[name])
    expected, run = simulate_both(plan, DATA)
    np.testing.assert_allclose(run.params.flat, expected.params.flat, atol=1e-6)
    assert not run.failures


@pytest.mark.slow
def test_edges_ignore_a_repeated_invitation():
    protocol = Hierarchical(rounds=3, edges=2, cohort=3, edge_quorum=1.0)
    expected, run = simulate_both(hs.Plan(protocol, LeastSquares(), hs.clip(1.0) | hs.secure_sum()), DATA)
    np.testing.assert_allclose(run.params.flat, expected.params.flat, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "parts",
    [(Analysis(query=Quantiles(columns=("x",))),), (hs.FederatedGBDT(rounds=1), hs.learners.BoostedTrees(max_depth=1))],
    ids=["analysis", "boosting"],
)
def test_exact_sums_complete(parts):
    plan = hs.Plan(*parts, aggregation=hs.clip(1.0) | hs.encrypted_sum(scheme="rlwe"))
    assert hs.simulate(plan, ROWS, faults=DUPLICATES).status == "completed"


@pytest.mark.parametrize(
    "protocol", [hs.FedAvg(rounds=2, cohort=6), hs.FedBuff(rounds=2, concurrency=6, buffer_size=6)]
)
def test_local_noise_is_sent_once_per_round(protocol):
    plan = hs.Plan(protocol, LeastSquares(), hs.clip(1.0) | hs.duchi(1.0) | hs.mean())
    faults = FaultPlan(duplicate=1.0, only=("TrainTask",))
    run = hs.simulate(plan, DATA, faults=faults, record=("server",))
    sent = Counter((name, sent.round) for name, sent in run.view("server").messages if isinstance(sent, Contribution))
    assert len(sent) == 12 and set(sent.values()) == {1}
