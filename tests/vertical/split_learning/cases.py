"""A plan and the parties' tables for split learning."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import numpy as np

import hansa as hs
from hansa.core.tensor import Array
from hansa.learners import MLP
from hansa.vertical import SplitLearning

COLUMNS = {"guest": slice(0, 1), "shop": slice(1, 3), "phone": slice(3, 4)}


def table(rows: int) -> tuple[Array, Array]:
    x = np.random.Generator(np.random.Philox(5)).normal(size=(rows, 4)).astype(np.float32) * [1, 3, 0.1, 1]
    return x, (x[:, 0] + x[:, 1] / 3 + x[:, 3] > 1.6).astype(np.int64)


def data(
    rows: int = 40, labelled: bool = True, hosts: Sequence[str] = ("shop", "phone")
) -> dict[str, hs.data.FederatedData]:
    """Return the parties' tables, each in a different row order."""
    x, y = table(rows)

    def party_table(name: str) -> hs.data.Dataset:
        order = np.random.Generator(np.random.Philox(len(name))).permutation(rows)
        return hs.data.arrays(x[order, COLUMNS[name]], y[order] if name == "guest" and labelled else None, ids=order)

    return {
        "guest": hs.data.Columns({"guest": party_table("guest")}),
        "host": hs.data.Columns({name: party_table(name) for name in hosts}),
    }


def plan(activation: Literal["relu", "tanh"] = "relu", **settings: Any) -> hs.Plan:
    config: dict[str, Any] = {
        "epochs": 2,
        "batch_size": 10,
        "embedding_dim": 3,
        "deadline": 20.0,
        "label_defense": "none",
        **settings,
    }
    bottom = MLP(hidden=(4,), loss="mse", activation=activation)
    top = MLP(hidden=(5,), classes=2, activation=activation)
    return hs.Plan(SplitLearning(bottom=bottom, top=top, **config))
