"""Defaults that follow the paper: equal weights for clients, and FedExP's averaged iterates."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.testing import LeastSquares, laws, regression
from tests.horizontal.helpers import QUIET, model, run

DATA = regression((7, 30, 4))


def make_classification() -> Any:
    generator = np.random.default_rng(0)
    parties = {}
    for name, size in {"small": 6, "large": 60, "medium": 15}.items():
        parties[name] = generator.normal(size=(size, 4)).astype(np.float32), np.arange(size) % 3
    return hs.data.from_parties(parties, test=0.0)


def make_learner(kind: Any) -> Any:
    if kind is not hs.FedBN:
        return hs.learners.MLP((5,), optimizer=hs.SGD(0.1))

    from torch import nn

    def build() -> nn.Module:
        return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 3))

    return hs.learners.Torch(model=build, optimizer=hs.SGD(0.1))


@pytest.mark.parametrize(
    "kind",
    [hs.FedRep, partial(hs.IFCA, clusters=1), pytest.param(hs.FedBN, marks=pytest.mark.slow)],
    ids=["fedrep", "ifca", "fedbn"],
)
def test_clients_have_equal_weights_unless_examples_are_chosen(kind: Any) -> None:
    data = make_classification()
    learner = make_learner(kind)
    sizes = {"small": 6.0, "large": 60.0, "medium": 15.0}

    def train(aggregation: Any, **settings: Any) -> Any:
        plan = hs.Plan(kind(rounds=2, cohort=3, evaluation=QUIET, **settings), learner, aggregation)
        return hs.simulate(plan, data, workers=1).params.flat

    # A mean with listed weights ignores those that the clients report.
    uniform = train(hs.mean())
    by_examples = train(hs.mean(), weights="examples")
    np.testing.assert_allclose(uniform, train(hs.mean(dict.fromkeys(sizes, 1.0))), atol=1e-6)
    np.testing.assert_allclose(by_examples, train(hs.mean(sizes)), atol=1e-6)
    assert np.abs(uniform - by_examples).max() > 1e-3


def train_fedexp(rounds: int, **settings: Any) -> Any:
    return run(hs.FedExP(rounds=rounds, cohort=3, **settings), DATA)


@pytest.mark.parametrize("broadcast", [None, hs.quantize(8)], ids=["full", "compressed"])
def test_fedexp_returns_the_mean_of_two_iterates_and_trains_from_the_last(broadcast: Any) -> None:
    iterates = [model(train_fedexp(rounds, average_iterates=False, broadcast=broadcast)) for rounds in (3, 4)]
    expected = (iterates[0] + iterates[1]) / 2

    outcome = train_fedexp(4, broadcast=broadcast)
    np.testing.assert_allclose(model(outcome), expected, atol=1e-12)


def test_fedexp_evaluates_the_model_that_it_returns() -> None:
    outcome = hs.simulate(hs.Plan(hs.FedExP(rounds=4, cohort=3), LeastSquares()), DATA)
    expected = LeastSquares().evaluate(outcome.params, DATA.central_test)["loss"]
    assert outcome.metrics["test_loss"] == pytest.approx(expected)


def test_fedexp_does_not_average_with_the_initial_model() -> None:
    np.testing.assert_array_equal(model(train_fedexp(1)), model(train_fedexp(1, average_iterates=False)))


@pytest.mark.slow
def test_fedexp_keeps_its_iterate_through_a_resumption_and_over_a_network() -> None:
    plan = hs.Plan(hs.FedExP(rounds=4, cohort=3), hs.learners.Softmax())
    laws.resumes_identically(plan, make_classification())
    laws.runs_over_a_network(plan, make_classification())


@pytest.mark.slow
@pytest.mark.parametrize("kind", [hs.FedRep, hs.IFCA])
def test_equal_weights_hold_over_a_network(kind: Any) -> None:
    laws.runs_over_a_network(hs.Plan(kind(rounds=2, cohort=3), make_learner(kind)), make_classification())
