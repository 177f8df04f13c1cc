"""A client ends a sum of histograms with its only answer, and the trees are those of a plaintext run."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.learners import BoostedTrees
from hansa.simulation import Crash, FaultPlan

X = np.random.default_rng(0).normal(size=(150, 3))
DATA = hs.data.arrays(X, X[:, 0] + X[:, 1] ** 2).partition(hs.data.IID(), parties=3)
PROTOCOL = hs.FederatedGBDT(rounds=2, propose_trees=False, evaluation=hs.Evaluation(parties=0))
LEARNER = BoostedTrees("squared_error", max_depth=2)


def simulate(protocol=PROTOCOL, learner=LEARNER, **options):
    plan = hs.Plan(protocol, learner, hs.secure_sum())
    return hs.simulate(plan, DATA, progress=False, **options)


def simulate_plaintext(learner=LEARNER):
    return hs.simulate(hs.Plan(replace(PROTOCOL, reveal_histograms=True), learner), DATA, progress=False)


def count_unexcused(run):
    """Return the number of masked inputs that no ``Excused`` follows, besides the three of the key exchange."""
    return run.traffic["Masked"].messages - run.traffic["Excused"].messages - 3


@pytest.mark.parametrize("loss", ["squared_error", pytest.param("absolute_error", marks=pytest.mark.slow)])
def test_only_the_setup_excuses_clients(loss):
    learner = replace(LEARNER, loss=loss)
    run = simulate(learner=learner)

    assert count_unexcused(run) == run.traffic["Masked"].messages - run.traffic["BinTask"].messages > 0
    assert run.params.equals(simulate_plaintext(learner).params)


@pytest.mark.slow
def test_request_is_repeated_if_a_client_has_lost_its_keys():
    delays = FaultPlan(delay=(1.0, 1.0))
    undisturbed = simulate(faults=delays)

    # Each sum takes two seconds, and so does the key exchange. The crash comes in the second sum of the first tree.
    setup_seconds = 2 * (undisturbed.traffic["BinTask"].messages // 3 + 1)
    run = simulate(faults=replace(delays, crashes=(Crash("client-1", at=setup_seconds + 2.5, restart=0.1),)))

    assert run.traffic["LeafTask"].messages == undisturbed.traffic["LeafTask"].messages + 3
    assert run.traffic["RenewKeys"].messages == 2
    assert run.params.equals(undisturbed.params)
