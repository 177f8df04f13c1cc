"""Parties that hold Gaussian blobs, and a simulation of distillation on them."""

from __future__ import annotations

from typing import Any

import numpy as np

import hansa as hs
from hansa.distillation import Distilling
from hansa.learners import MLP

CENTERS = np.array([[2.0, 0.0], [-1.0, 1.7], [-1.0, -1.7]])
SMALL = MLP(hidden=(8,), epochs=2, optimizer=hs.SGD(0.1))


def blobs(rows: int | str = 90, spread: float = 0.6, seed: int = 3) -> hs.data.Dataset:
    """Return three Gaussian classes at the corners of a triangle."""
    rng = np.random.default_rng(seed)
    y = np.arange(int(rows)) % 3  # a source URL passes the number as a string
    return hs.data.arrays(CENTERS[y] + spread * rng.normal(size=(len(y), 2)), y)


def parties(count: int, partition: hs.data.Partitioner | None = None) -> hs.data.FederatedData:
    return blobs(30 * count).partition(partition or hs.data.IID(), parties=count)


DATA = parties(4)


def simulate(
    protocol: Distilling, aggregation: Any = None, data: Any = DATA, learner: Any = SMALL, **settings: Any
) -> hs.Run:
    plan = hs.Plan(protocol, learner, hs.mean() if aggregation is None else aggregation)
    return hs.simulate(plan, data, progress=False, **settings)
