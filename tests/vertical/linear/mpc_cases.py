"""A plan and two parties' tables for regression on secret shares."""

from __future__ import annotations

from typing import Any

import numpy as np

import hansa as hs
from hansa.vertical import MPCRegression
from tests.vertical.linear.he_cases import TARGETS, X


def plan(family: Any = "logistic", rate: float | None = 0.5, **settings: Any) -> hs.Plan:
    config = {"epochs": 3, "deadline": 20.0, **settings}
    return hs.Plan(MPCRegression(family=family, learning_rate=rate, **config))


def two_party_data() -> dict[str, hs.data.Columns]:
    """Return the tables of a guest and one host."""
    ids = np.arange(len(X))
    bank, shop = hs.data.arrays(X[:, :2], TARGETS["logistic"], ids=ids), hs.data.arrays(X[:, 2:], None, ids=ids)
    return {"guest": hs.data.Columns({"guest": bank}), "host": hs.data.Columns({"shop": shop})}
