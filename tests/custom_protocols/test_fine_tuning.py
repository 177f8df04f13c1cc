"""examples/custom_protocols/fine_tuning.py: personalized models match a local reference, stay private and seed a later run."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from examples.custom_protocols.fine_tuning import FineTune, Tuned, TuneTask
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.testing import LeastSquares, laws, regression

DATA = regression((8, 9, 7, 10))


def test_personalized_models_are_saved_and_seed_next_run() -> None:
    learner = LeastSquares()
    global_run = hs.simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=4), learner), DATA)
    first = hs.simulate(hs.Plan(FineTune(), learner), DATA, inputs={"model": global_run})
    second = hs.simulate(hs.Plan(FineTune(), learner), DATA, inputs={"model": first})
    params = global_run.params
    assert params is not None
    expected = []
    for index, name in enumerate(DATA.names):
        personalized, shard = params, DATA.shard(index)
        losses = [learner.evaluate(personalized, shard.train)["loss"]]
        for run in (first, second):
            key = Key.root(0).child(f"{name}/fit", 1)
            personalized = (
                personalized + learner.fit(personalized, shard.train, LocalWork(round=1, epochs=5), key).delta.array
            )
            np.testing.assert_allclose(laws.outcome(run, name), personalized.flat, rtol=0, atol=laws.TOLERANCE)
            losses.append(learner.evaluate(personalized, shard.train)["loss"])
        assert losses[0] > losses[1] > losses[2]
        expected.append(losses)
    before, between, after = np.array(expected).T
    np.testing.assert_allclose(laws.outcome(first, "server"), [*before, *between], rtol=0, atol=laws.TOLERANCE)
    np.testing.assert_allclose(laws.outcome(second, "server"), [*between, *after], rtol=0, atol=laws.TOLERANCE)


def test_personalized_models_are_never_sent() -> None:
    laws.discloses_only(hs.Plan(FineTune(), LeastSquares()), DATA, {"server": {Tuned}, "client": {TuneTask}})


@pytest.mark.slow
def test_terminates_under_dropouts() -> None:
    laws.never_deadlocks(hs.Plan(FineTune(), LeastSquares()), DATA, within=10.0, examples=15)


@pytest.mark.slow
def test_runs_over_network() -> None:
    run = laws.runs_over_a_network(hs.Plan(FineTune(), hs.learners.Linear()), DATA)
    before, after = laws.outcome(run, "server").reshape(2, 4)
    assert (after < before).all()
