"""A generated table, both pooled and partitioned, and a function that answers a query on it."""

from __future__ import annotations

from typing import Any

import numpy as np

import hansa as hs
from hansa.analytics import Analysis, Answer, Query
from hansa.core.tensor import Array

ROWS = 400
NAMES = ("age", "dose", "ward", "time")


def pooled() -> tuple[Array, Array]:
    rng = np.random.default_rng(3)
    age, dose, ward = rng.normal(60, 9, ROWS), rng.normal(1e4, 3, ROWS), rng.integers(0, 3, ROWS)
    time = np.ceil(rng.exponential(8, ROWS) * np.exp(-0.03 * (age - 60))).clip(1, 20)
    x = np.column_stack([age, dose, ward, time]).astype(np.float32)
    return x, (rng.random(ROWS) < 1 / (1 + np.exp(-0.08 * (age - 60) + 0.3 * ward))).astype(np.float32)


X, Y = pooled()
AGE, DOSE, WARD, TIME = X.astype(np.float64).T
DATA = hs.data.arrays(X, Y, features=NAMES).partition(hs.data.IID(), parties=4, seed=1)
SECURE: Any = hs.clip(1.0) | hs.secure_sum()
GRID = tuple(float(time) for time in range(1, 21))


def answer(query: Query, data: Any = DATA, aggregation: Any = None, **settings: Any) -> Answer:
    plan = hs.Plan(Analysis(query=query, **{"min_rows": 1, **settings}), aggregation=aggregation or hs.mean())
    result = hs.simulate(plan, data).results["server"]
    assert isinstance(result, Answer)
    return result
