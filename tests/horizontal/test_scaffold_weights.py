"""SCAFFOLD with clients weighted by their number of examples."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from hansa import Plan
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.horizontal.engine.client import PartyState
from hansa.horizontal.engine.round import RoundState
from hansa.horizontal.optimization.fedavg import FedAvg
from hansa.horizontal.optimization.scaffold import Scaffold
from hansa.learners.optimizers import SGD
from hansa.testing import LeastSquares, laws, regression, row_order
from hansa.testing.laws import TOLERANCE
from tests.horizontal.helpers import QUIET, model, run

SIZES = (7, 16, 4, 11, 9)


def settings(**more: Any) -> dict[str, Any]:
    return {"rounds": 6, "cohort": len(SIZES), "evaluation": QUIET, "weights": "examples", **more}


def test_matches_algorithm_1_with_weighted_means() -> None:
    data = regression(SIZES)
    p = np.array(SIZES) / sum(SIZES)
    w, c = Key.root(0).child("server/init").generator().normal(size=3), np.zeros(3)
    c_i = [np.zeros(3) for _ in data.arrays]
    for t in range(1, 7):
        dy, dc = np.zeros(3), np.zeros(3)
        for i, (x, y) in enumerate(data.arrays):
            y_i, steps = w.copy(), 0
            for epoch in range(2):
                order = row_order(f"client-{i}", t, len(y), epoch)
                for start in range(0, len(y), 4):
                    rows = order[start : start + 4]
                    gradient = x[rows].T @ (x[rows] @ y_i - y[rows]) / len(rows)
                    y_i, steps = y_i - 0.05 * (gradient - c_i[i] + c), steps + 1
            plus = c_i[i] - c + (w - y_i) / (steps * 0.05)
            dy, dc, c_i[i] = dy + p[i] * (y_i - w), dc + p[i] * (plus - c_i[i]), plus
        w, c = w + 0.8 * dy, c + dc
    outcome = laws.equals_oracle(Plan(Scaffold(**settings(server_learning_rate=0.8)), LeastSquares()), data, w)
    state = outcome.states["server"]
    assert isinstance(state, RoundState)
    client_states = [outcome.states[f"client-{i}"] for i in range(len(data))]
    controls = [state.slots["c"].array for state in client_states if isinstance(state, PartyState)]
    np.testing.assert_allclose(state.slots["c"].array, p @ np.array(controls), rtol=0, atol=TOLERANCE)


@pytest.mark.slow
def test_converges_to_pooled_optimum() -> None:
    data = regression(SIZES)
    learner = LeastSquares(SGD(0.3), batch_size=64, epochs=3)
    optimum = np.linalg.lstsq(
        np.concatenate([x for x, _ in data.arrays]), np.concatenate([y for _, y in data.arrays]), rcond=None
    )[0]
    actual = model(run(Scaffold(**settings(rounds=30)), data, learner))
    uniform = model(run(Scaffold(**settings(rounds=30, weights="uniform")), data, learner))
    drift = model(run(FedAvg(rounds=30, cohort=len(SIZES), evaluation=QUIET), data, learner))
    assert np.linalg.norm(actual - optimum) < 1e-6
    assert np.linalg.norm(uniform - optimum) > 1e-2
    assert np.linalg.norm(drift - optimum) > 1e-3


@pytest.mark.parametrize("weights", ["rows", "", "Uniform"])
def test_unknown_weights_are_rejected(weights: str) -> None:
    with pytest.raises(ConfigError, match="weights"):
        Scaffold(**settings(weights=weights))


@pytest.mark.slow
def test_converges_to_pooled_optimum_with_partial_participation() -> None:
    data = regression(SIZES)
    x, y = (np.concatenate(columns) for columns in zip(*data.arrays, strict=True))
    learner = LeastSquares(SGD(0.1), batch_size=64, epochs=3)

    actual = model(run(Scaffold(**settings(rounds=100, cohort=2)), data, learner))

    assert np.linalg.norm(actual - np.linalg.lstsq(x, y, rcond=None)[0]) < 1e-4
