"""Plans and tables for regression under homomorphic encryption, with centralized training as the oracle."""

from __future__ import annotations

from typing import Any

import numpy as np

import hansa as hs
from hansa.core.tensor import Array
from hansa.vertical import RegressionPart, VerticalRegression
from hansa.vertical.linear.glm import Family

ROWS = 36
COLUMNS = {"guest": slice(0, 1), "shop": slice(1, 3), "phone": slice(3, 4)}
X = np.random.Generator(np.random.Philox(5)).normal(size=(ROWS, 4)).astype(np.float32) * [1, 3, 0.1, 1] + [0, 5, 0, 1]
SCORE = (X - X.mean(0)) / X.std(0) @ [0.5, -1.0, 0.3, 0.8]
TARGETS: dict[Family, Array] = {
    "linear": (70 + 9 * SCORE).astype(np.float32),
    "logistic": (SCORE > 0.1).astype(np.int64),
    "exponential": (SCORE > 0.1).astype(np.int64),
    "poisson": np.rint(np.exp(1 + 0.5 * SCORE)).astype(np.float32),
}


def plan(family: Family = "logistic", rate: float = 0.5, **settings: Any) -> hs.Plan:
    config: dict[str, Any] = {"epochs": 3, "optimizer": hs.SGD(rate), "scheme": "okamoto-uchiyama", "deadline": 20.0}
    return hs.Plan(VerticalRegression(family=family, security_level="toy", **{**config, **settings}))


def data(family: Family = "logistic", y: Array | None = None) -> dict[str, hs.data.Columns]:
    """Return the parties' tables, each in a different row order."""

    def table(name: str, y: Array | None = None) -> hs.data.Dataset:
        order = np.random.Generator(np.random.Philox(len(name))).permutation(ROWS)
        return hs.data.arrays(X[order, COLUMNS[name]], None if y is None else y[order], ids=order)

    return {
        "guest": hs.data.Columns({"guest": table("guest", TARGETS[family] if y is None else y)}),
        "host": hs.data.Columns({"shop": table("shop"), "phone": table("phone")}),
    }


def large_data(family: Family = "logistic", hosts: tuple[str, ...] = ("shop", "phone")) -> dict[str, Any]:
    """Return tables with so many rows per feature that the secret noise on the targets vanishes."""
    x, y = np.tile(X, (6, 1)), np.tile(TARGETS[family], 6)
    ids = np.arange(len(y))
    tables = {name: hs.data.arrays(x[:, COLUMNS[name]], None, ids=ids) for name in hosts}
    guest = hs.data.arrays(x[:, COLUMNS["guest"]], y, ids=ids)
    return {"guest": hs.data.Columns({"guest": guest}), "host": hs.data.Columns(tables)}


def part_of(run: hs.Run, name: str) -> RegressionPart:
    part = run.raise_if_failed().results[name]
    assert isinstance(part, RegressionPart)
    return part


def central(
    family: Family,
    train: Array,
    batches: int,
    rate: float,
    l1: float,
    l2: float,
    y: Array | None = None,
    noise: Any = 0.0,
) -> Array:
    """Return the weights (intercept last) after three epochs of centralized gradient descent on the rows ``train``."""
    x, y = X[train].astype(np.float64), (TARGETS[family] if y is None else y)[train].astype(np.float64)
    x = np.concatenate([(x - x.mean(0)) / x.std(0), np.ones((len(x), 1))], axis=1)
    y = (y - y.mean()) / y.std() if family == "linear" else y
    w = np.array([0, 0, 0, 0, np.log(y.mean()) if family == "poisson" else 0.0])
    for noisy in np.broadcast_to(y + noise, (3, len(y))):
        for index in range(batches):
            rows = slice(len(x) * index // batches, len(x) * (index + 1) // batches)
            v = x[rows] @ w
            residual = {
                "linear": v - noisy[rows],
                "logistic": 1 / (1 + np.exp(-v)) - noisy[rows],
                "exponential": (0.5 - noisy[rows]) * np.exp(v * (0.5 - y[rows])),
                "poisson": np.exp(v) - noisy[rows],
            }[family]
            gradient = x[rows].T @ residual / len(v)
            gradient[:4] += l2 * w[:4]
            w = w - rate * gradient
            w[:4] = np.sign(w[:4]) * np.maximum(np.abs(w[:4]) - rate * l1, 0)
    return w
