"""The bytes that all parties together copy under ``secure_sum``, per byte of one client's input."""

import numpy as np
import pytest

import hansa as hs
from bench.noop_learner import Resting
from tests.costs.meter import check_budget, measure_per_unit

pytestmark = pytest.mark.slow

PARTIES = 3
QUIET = hs.Evaluation(every=0, parties=0)


@pytest.mark.parametrize("bound", [0.01, 1000.0], ids=["clipped", "unclipped"])
@pytest.mark.parametrize(("has_session", "budget"), [(True, 2.0), (False, 2.4)])
@pytest.mark.parametrize(("weights", "word_bytes"), [("examples", 8), ("uniform", 4)])
def test_copies_of_an_update(bound, has_session, budget, weights, word_bytes, monkeypatch):
    """A client allocates its masked vector; the server the masked sum, the unmasked sum, the mean and the model."""
    monkeypatch.setattr("hansa.simulation.engine.party.SimulatedParty.keeps_session_keys", has_session)
    data = hs.data.arrays(np.ones((6, 2)), np.zeros(6, np.int64)).partition(hs.data.IID(), parties=PARTIES, test=0.0)
    parameters, aggregation = 1 << 21, hs.clip(bound) | hs.secure_sum(weights=weights)

    def run(rounds):
        plan = hs.Plan(hs.FedAvg(rounds=rounds, cohort=PARTIES, evaluation=QUIET), Resting(parameters), aggregation)
        hs.simulate(plan, data, progress=False)

    check_budget(measure_per_unit(run, 1, 2).copied / (word_bytes * parameters * PARTIES), budget)


def test_copies_of_a_gradient_histogram():
    """Counted beyond plaintext sums, so that the budget does not depend on how trees are grown."""
    x = np.random.default_rng(0).normal(size=(255, 8)).astype(np.float32)  # a value for every bin
    data = hs.data.arrays(x, (x[:, 0] > 0).astype(np.int64)).partition(hs.data.IID(), parties=PARTIES, test=0.0)
    trees = hs.learners.BoostedTrees(max_depth=1, max_bins=256, min_samples_leaf=1)

    def count_copies(aggregation):
        def run(rounds):
            plan = hs.Plan(
                hs.FederatedGBDT(rounds=rounds, reveal_histograms=True, evaluation=QUIET), trees, aggregation
            )
            hs.simulate(plan, data, progress=False)

        return measure_per_unit(run, 1, 2).copied / (8 * 256 * 3 * 8)

    count_copies(hs.secure_sum())  # the first measurement includes allocations that happen only once
    check_budget((count_copies(hs.clip(1.0) | hs.secure_sum()) - count_copies(hs.mean())) / PARTIES, 0.8)
