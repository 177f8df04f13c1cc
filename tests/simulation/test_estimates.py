"""A rehearsal names what new nodes would substitute, and estimates the duration of each scheme."""

from dataclasses import dataclass
from typing import Literal

import numpy as np

import hansa as hs
from hansa.errors import ConfigError
from hansa.simulation.estimates import list_estimates


@dataclass(frozen=True)
class TimedMean(type(hs.mean())):
    scheme: Literal["slow", "fast", "unsuitable"] = "slow"

    def __post_init__(self):
        if self.scheme == "unsuitable":
            raise ConfigError("scheme")

    def estimate_seconds(self, workload):
        values = workload.rounds * workload.clients * workload.parameters
        return values * {"slow": 1.0, "fast": 0.1}[self.scheme]


def test_stage_is_asked_for_each_scheme_that_suits_it():
    data = hs.data.arrays(np.eye(8), np.arange(8) % 2).partition(hs.data.IID(), parties=4)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), hs.learners.Softmax(), TimedMean())

    first, second = list_estimates(plan, {"client": data}, parameters=10, published_only=False)

    assert 'scheme = "slow" takes about 60.0 s' in first
    assert second == 'estimate: 6.0 s with "fast"'
    assert list_estimates(plan, {"client": data}, parameters=0, published_only=False) == []
