"""Clients' data and learners for the tests of local baselines."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

import hansa as hs

RNG = np.random.default_rng(3)
CENTRES = 1.5 * RNG.normal(size=(3, 4))


def make_client_data(class_prior: tuple[float, ...], count: int = 120) -> Any:
    y = RNG.choice(3, size=count, p=class_prior)
    return CENTRES[y] + RNG.normal(size=(count, 4)), y


LEARNER: Any = hs.learners.Softmax(dtype="float64", batch_size=10, optimizer=hs.SGD(0.1))
DECAYED_LEARNER: Any = replace(LEARNER, optimizer=hs.SGD(0.1, schedule=hs.learners.schedules.Linear(1)))
"""Its learning rate decays to 0 after round 1; local baselines must use the undecayed rate."""
