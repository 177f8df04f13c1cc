"""FedMGDA+: optimality conditions of the min-norm problem, and common descent."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.robust.rules.fedmgda import solve_min_norm
from hansa.errors import ConfigError
from hansa.testing import LeastSquares
from tests.aggregation.robust.rule_cases import aggregate
from tests.horizontal.helpers import model, run
from tests.horizontal.reference_sgd import SIZES, settings

RNG = np.random.default_rng(2)


def normalize(rows: Any) -> Any:
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)


@pytest.mark.parametrize("count", [2, 5, 12])
def test_result_is_a_common_descent_direction(count: int) -> None:
    """KKT conditions: directions with positive weight have the same inner product with the result, others more."""
    rows = normalize(RNG.normal(size=(count, 20)) + 0.5) * RNG.uniform(0.5, 3, size=(count, 1))
    units = normalize(rows)
    weights = solve_min_norm(units @ units.T, 1.0)
    direction = weights @ units
    assert weights.sum() == pytest.approx(1)
    assert weights.min() >= 0
    np.testing.assert_allclose((units @ direction)[weights > 1e-9], direction @ direction, atol=1e-9)
    assert (units @ direction).min() >= direction @ direction - 1e-9
    np.testing.assert_allclose(
        aggregate(hs.fed_mgda(), rows), np.median(np.linalg.norm(rows, axis=1)) * direction, atol=1e-9
    )


def test_zero_spread_averages_normalized_updates() -> None:
    rows = RNG.normal(size=(4, 6))
    median_norm = np.median(np.linalg.norm(rows, axis=1))
    np.testing.assert_allclose(aggregate(hs.fed_mgda(0.0), rows), median_norm * normalize(rows).mean(0), atol=1e-12)
    limited = solve_min_norm(normalize(rows) @ normalize(rows).T, 0.1)
    assert np.abs(limited - 0.25).max() <= 0.1 + 1e-12


def test_opposed_and_zero_updates_give_zero_step() -> None:
    step = RNG.normal(size=6)
    np.testing.assert_allclose(aggregate(hs.fed_mgda(), np.array([step, -2 * step])), 0, atol=1e-12)
    np.testing.assert_allclose(aggregate(hs.fed_mgda(), np.array([step, 0 * step])), step, atol=1e-12)
    assert not aggregate(hs.fed_mgda(), np.zeros((3, 6))).any()
    with pytest.raises(ConfigError, match="epsilon"):
        hs.fed_mgda(1.5)


@pytest.mark.slow
def test_no_client_loss_increases() -> None:
    """With a small step size no client's loss increases, whereas it does for some under the mean."""
    data = hs.testing.regression(SIZES)

    def losses(aggregation: Any, rounds: int) -> Any:
        protocol = hs.FedAvg(**settings(rounds=rounds, server_learning_rate=0.2))
        weights = model(run(protocol, data, LeastSquares(batch_size=100, epochs=1), aggregation))
        return np.array([float(np.mean((x @ weights - y) ** 2)) for x, y in data.arrays])

    def max_increase(aggregation: Any) -> Any:
        return (losses(aggregation, 60) - losses(aggregation, 30)).max()

    assert max_increase(hs.fed_mgda()) < 1e-6 < 1e-2 < max_increase(hs.mean("uniform"))
