"""DP-FTRL's noise cancels across rounds, including failed ones, and requires a minimum separation."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError
from hansa.horizontal import Fixed, Poisson, RoundRobin
from hansa.privacy import BLT, Banded, Correlated, GaussianEvent, Tree, noise_multiplier
from hansa.simulation.engine.network import FaultPlan, NetworkPartition
from hansa.testing import LeastSquares, laws, regression

FEATURES, BOUND, MULTIPLIER = 2000, 1e-3, 1e3


def plan(noise: Any, **settings: Any) -> hs.Plan:
    settings = {"cohort": 1, "sampling": RoundRobin(), "evaluation": hs.Evaluation(parties=0), **settings}
    return hs.Plan(hs.FedAvg(rounds=3, **settings), LeastSquares(), hs.clip(BOUND) | hs.mean("uniform") | noise)


@pytest.mark.parametrize("failed", [False, True])
@pytest.mark.parametrize(
    ("noise", "variance"),
    [
        (hs.dp_ftrl(MULTIPLIER, Banded(3)), 1 + 1 / 4 + 9 / 64),
        (hs.dp_ftrl(MULTIPLIER, Tree(4)), 2 / 3 + 1),
        (hs.gaussian(MULTIPLIER), None),
    ],
)
def test_model_noise_has_prefix_sum_variance(noise: Any, variance: float | None, failed: bool) -> None:
    """The updates are 0.001 of the noise.

    A failed round's noise is added in the next one, or the rest would not cancel.
    """
    data = regression((8, 9, 7), features=FEATURES)
    second = RoundRobin().draw(Key.root(0), data.names, 1, 2)
    faults = FaultPlan(partitions=(NetworkPartition(tuple(second), 0.0, 1e9),) if failed else ())
    run = hs.simulate(plan(noise, missed_quorum="skip", deadline=5.0), data, faults=faults)
    start = LeastSquares().init(Key.root(0).child("server/init"), data.example).flat
    measured = float(np.var((laws.outcome(run, "server") - start) / (MULTIPLIER * BOUND)))
    assert measured == pytest.approx(variance or 3 - failed, rel=5 * (2 / FEATURES) ** 0.5)


@pytest.mark.parametrize("settings", [{"sampling": Poisson()}, {"sampling": Fixed(("a",))}, {"over_selection": 1.5}])
def test_sampling_without_min_separation_is_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises((ConfigError, PlanError), match="sampling = 'round_robin'"):
        plan(hs.dp_ftrl(1.0, BLT(3)), **settings)


@pytest.mark.slow
def test_beats_independent_noise_at_equal_epsilon() -> None:
    data = hs.data.load("sklearn:digits").partition(hs.data.IID(), parties=1000, seed=0, test=0.5)
    protocol = hs.FedAvg(rounds=200, cohort=50, sampling=RoundRobin())
    correlation = BLT(20)

    def accuracy(noise: Any) -> float:
        learner = hs.learners.Softmax(optimizer=hs.SGD(0.1), batch_size=10)
        run = hs.simulate(hs.Plan(protocol, learner, hs.clip(0.3) | hs.mean("uniform") | noise), data)
        return run.metrics["test_accuracy"]

    multiplier = noise_multiplier(3.0, lambda noise: Correlated(noise, correlation), protocol.terms(), 1000)
    assert accuracy(hs.dp_ftrl(multiplier, correlation)) > 0.88
    assert accuracy(hs.gaussian(noise_multiplier(3.0, GaussianEvent, protocol.terms(), 1000))) < 0.80
