"""Local SGD in plain NumPy, from which the tests build each paper's reference loop."""

from __future__ import annotations

from typing import Any

import numpy as np

from hansa.core.rng import Key
from hansa.testing import row_order
from hansa.testing.laws import TOLERANCE
from hansa.testing.small_data import Vector
from tests.horizontal.helpers import QUIET

SIZES = (7, 16, 4, 11, 9)
ROUNDS = 6
RATE, BATCH, EPOCHS = 0.05, 4, 2


def initial_model(seed: int = 0) -> Vector:
    model: Vector = Key.root(seed).child("server/init").generator().normal(size=3)
    return model


def gradient(w: Vector, x: Vector, y: Vector) -> Vector:
    value: Vector = x.T @ (x @ w - y) / len(y)
    return value


def batches(name: str, round: int, count: int) -> list[Any]:
    orders = [row_order(name, round, count, epoch) for epoch in range(EPOCHS)]
    return [order[start : start + BATCH] for order in orders for start in range(0, count, BATCH)]


def settings(**more: Any) -> dict[str, Any]:
    return {"rounds": ROUNDS, "cohort": len(SIZES), "evaluation": QUIET, **more}


def local_sgd(w: Vector, x: Vector, y: Vector, name: str, round: int, mu: float = 0.0) -> Vector:
    v = w.copy()
    for rows in batches(name, round, len(y)):
        v = v - RATE * (gradient(v, x[rows], y[rows]) + mu * (v - w))
    return v


def assert_matches(result: Vector, expected: Vector) -> None:
    np.testing.assert_allclose(result, expected, rtol=0, atol=TOLERANCE)
    assert np.abs(expected - initial_model()).max() > 0.1, "the oracle did not move, so it proves nothing"
