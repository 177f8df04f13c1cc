"""A plan and three parties' tables for feature selection."""

from __future__ import annotations

from typing import Any

import numpy as np

import hansa as hs
from hansa.core.tensor import Array
from hansa.vertical import FeatureSelection

ROWS = 240
PARTIES = {"guest": slice(0, 2), "shop": slice(2, 5), "phone": slice(5, 6)}
_RNG = np.random.Generator(np.random.Philox(7))
_LATENT = _RNG.normal(size=(ROWS, 6))
X = np.stack([*_LATENT.T[:3], _LATENT[:, 2] + 0.1 * _LATENT[:, 3], *_LATENT.T[4:]], axis=1)
Y = (X[:, 0] + X[:, 2] + X[:, 5] > 0).astype(np.int64)  # columns 1 and 4 are noise; 2 and 3 are collinear


def plan(**settings: Any) -> hs.Plan:
    config = {
        "min_information_value": 0.25,
        "max_vif": 5.0,
        "bins": 9,
        "security_level": "toy",
        "scheme": "okamoto-uchiyama",
    }
    return hs.Plan(FeatureSelection(**{**config, "deadline": 20.0, **settings}))


def data(x: Array = X, y: Array | None = Y) -> dict[str, hs.data.Columns]:
    """Return the parties' tables, with the hosts' rows in a different order from the guest's."""
    order = np.arange(len(x))[::-1]
    guest = hs.data.arrays(x[:, PARTIES["guest"]], y, ids=np.arange(len(x)), missing="keep")
    hosts = {
        name: hs.data.arrays(x[order, PARTIES[name]], None, ids=order, missing="keep") for name in ("shop", "phone")
    }
    return {"guest": hs.data.Columns({"guest": guest}), "host": hs.data.Columns(hosts)}
