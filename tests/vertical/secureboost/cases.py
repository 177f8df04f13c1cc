"""A plan and three parties' tables for SecureBoost, and the model joined from their parts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

import hansa as hs
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners.boosting import GradientBoosting, Trees
from hansa.learners.boosting.gradient_boosting import ValidationRows
from hansa.vertical import GuestTrees, OwnSplits, SecureBoost
from tests.vertical.row_parts import divide_rows

ROWS = 150
COLUMNS = {"guest": slice(0, 1), "shop": slice(1, 3), "phone": slice(3, 4)}
_RNG = np.random.Generator(np.random.Philox(5))
X = np.stack(
    [_RNG.normal(size=ROWS), _RNG.exponential(size=ROWS), _RNG.integers(0, 5, ROWS), _RNG.normal(size=ROWS)], 1
)
X = X.astype(np.float32)
SCORE = X[:, 0] - X[:, 1] + np.array([1, -2, 0, 2, -1])[X[:, 2].astype(int)] + X[:, 3]
X[_RNG.random(X.shape) < 0.1] = np.nan
TARGETS = {
    "two classes": (SCORE > 0).astype(np.int64),
    "three classes": np.digitize(SCORE, [-1.0, 1.0]).astype(np.int64),
    "numbers": SCORE.astype(np.float32),
}
SMALL_TREES = GradientBoosting(rounds=2, max_depth=2, min_samples_leaf=8, learning_rate=0.5, max_bins=8)


def plan(trees: GradientBoosting = SMALL_TREES, **settings: Any) -> hs.Plan:
    config: dict[str, Any] = {
        "scheme": "okamoto-uchiyama",
        "security_level": "toy",
        "deadline": 20.0,
        "categorical": {"shop": (1,)},
    }
    return hs.Plan(SecureBoost(trees=trees, **{**config, **settings}))


def data(target: str = "two classes") -> dict[str, hs.data.FederatedData]:
    """Return the parties' tables, each in a different row order."""

    def table(name: str, y: Array | None = None) -> hs.data.Dataset:
        order = np.random.Generator(np.random.Philox(len(name))).permutation(ROWS)
        return hs.data.arrays(X[order, COLUMNS[name]], None if y is None else y[order], ids=order, missing="keep")

    return {
        "guest": hs.data.Columns({"guest": table("guest", TARGETS[target])}),
        "host": hs.data.Columns({"shop": table("shop"), "phone": table("phone")}),
    }


def parts(run: hs.Run) -> tuple[GuestTrees, list[OwnSplits]]:
    guest, *hosts = (run.raise_if_failed().results[name] for name in COLUMNS)
    assert isinstance(guest, GuestTrees) and all(isinstance(host, OwnSplits) for host in hosts)
    return guest, hosts


def joined(run: hs.Run, config: GradientBoosting, target: str) -> tuple[Trees, Array]:
    """Return the plaintext model trained on the joined table, and that table."""
    ids = data(target)["guest"].shard(0).train.ids
    rows = divide_rows(parts(run)[0].own.alignment)
    train = ids[rows.training]
    validation = ValidationRows(np.isin(rows.training, rows.validation), len(rows.validation))

    settings = replace(config, categorical=(2,))
    rng = Key.root(0).child("guest/boosting")
    return settings.train(X[train], TARGETS[target][train], rng=rng, validation_rows=validation), X
