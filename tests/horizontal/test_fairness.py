"""Fairness algorithms: their update rules, limiting cases, and the gain of the worst client."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.testing import LeastSquares, regression
from hansa.testing.small_data import Vector
from tests.horizontal.helpers import model, run
from tests.horizontal.reference_sgd import SIZES, assert_matches, initial_model, local_sgd, settings

DATA = regression(SIZES)


def tilted_fedavg(rounds: int, exponents: Any, weights: Any) -> Vector:
    """Return the FedAvg model with client weights scaled by ``exp(exponents(losses so far))``."""
    w, losses = initial_model(), []
    for round in range(1, rounds + 1):
        losses.append([0.5 * np.mean((x @ w - y) ** 2) for x, y in DATA.arrays])
        tilted = weights * np.exp(exponents(np.array(losses)))
        deltas = [local_sgd(w, x, y, f"client-{index}", round) - w for index, (x, y) in enumerate(DATA.arrays)]
        w = w + tilted / tilted.sum() @ deltas
    return w


@pytest.mark.parametrize("aggregation", [hs.mean(), hs.clip(1e3) | hs.secure_sum()])
def test_term_weights_clients_by_exponential_loss(aggregation: Any) -> None:
    secure = aggregation != hs.mean()
    actual = model(run(hs.TERM(**settings(tilt=0.8)), DATA, aggregation=aggregation))
    expected = tilted_fedavg(6, lambda losses: 0.8 * losses[-1], np.array(SIZES))
    np.testing.assert_allclose(actual, expected, atol=1e-3 if secure else 1e-9)


def test_afl_weights_accumulate_losses() -> None:
    actual = model(run(hs.AFL(**settings(lambda_learning_rate=0.3)), DATA))
    assert_matches(actual, tilted_fedavg(6, lambda losses: 0.3 * losses.sum(0), np.array(SIZES)))


@pytest.mark.parametrize("protocol", [hs.TERM(**settings(tilt=0.0)), hs.AFL(**settings(lambda_learning_rate=0.0))])
def test_each_reduces_to_fedavg(protocol: Any) -> None:
    np.testing.assert_allclose(model(run(protocol, DATA)), model(run(hs.FedAvg(**settings()), DATA)), atol=1e-13)


@pytest.mark.slow
def test_worst_client_loss_improves() -> None:
    def losses(protocol: Any) -> list[float]:
        actual = model(run(protocol, DATA, LeastSquares(hs.SGD(0.3), batch_size=100, epochs=1)))
        return sorted(float(np.mean((x @ actual - y) ** 2)) for x, y in DATA.arrays)

    plain = losses(hs.FedAvg(**settings(rounds=40)))
    assert losses(hs.TERM(**settings(rounds=40, tilt=3.0)))[-1] < 0.92 * plain[-1]
    agnostic = losses(hs.AFL(**settings(rounds=40, lambda_learning_rate=0.3)))
    assert agnostic[-1] < 0.88 * plain[-1]
    assert agnostic[-1] - agnostic[1] < 0.03, "at the minimax optimum, clients with nonzero weight have equal losses"


def test_weight_overflow_is_rejected() -> None:
    underflow = run(hs.TERM(**settings(tilt=-1e4)), DATA)
    assert "mean 'tilt' is 0, but the server step needs a positive value; lower" in str(underflow.error)
    outcome = run(hs.TERM(**settings(tilt=1e3)), DATA)
    assert "lower the factor on the loss" in outcome.failures[0].traceback
