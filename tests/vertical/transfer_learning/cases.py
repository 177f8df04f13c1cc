"""A plan and two partly overlapping tables for federated transfer learning."""

from __future__ import annotations

import numpy as np

import hansa as hs
from hansa.vertical import TransferLearning

RNG = np.random.default_rng(4)
X = RNG.normal(size=(70, 5))
Y = (X @ [1.0, 0.5, 1.0, -1.0, 0.5] > 0).astype(np.int64)
GUEST_END, HOST_START = 50, 25
"""The guest has the rows before ``GUEST_END`` and the host those from ``HOST_START`` on; the overlap is aligned."""


def tables(guest_end=GUEST_END, host_start=HOST_START, y=Y):
    ids = np.arange(len(X))
    bank = hs.data.arrays(X[:guest_end, :2], y[:guest_end], ids=ids[:guest_end])
    return {"guest": bank, "host": hs.data.arrays(X[host_start:, 2:], None, ids=ids[host_start:])}


def plan(**settings):
    return hs.Plan(TransferLearning(**{"security_level": "toy", "deadline": 20.0, **settings}))
