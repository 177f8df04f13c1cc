"""Clipping bounds the trainable parameters only; stages that need a full bound reject running statistics."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa import gaussian
from hansa.aggregation import Contribution
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Dense, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate

DATA = hs.data.arrays(np.zeros((12, 1)), np.arange(12) % 2).partition(hs.data.IID(), parties=3, test=0.0)


class BatchNormLearner:
    """A learner with two weights and a running mean. Its update is (3, 4, 1000 * round, -1000)."""

    optimizer = hs.SGD(1.0)
    rows = True

    def init(self, rng: Key, example: Examples) -> Params:
        return Params.of({"w": np.zeros(2), "mean": np.zeros(2)}, buffers=["mean"])

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        delta = np.array([3, 4, 1000 * work.round, -1000], np.float32)
        tensor = Tensor(None, Dense(delta[None]), 0) if self.rows else Tensor(delta)
        return Update(tensor, 1.0, {"loss": 0.0, "steps": 1.0})

    def evaluate(self, params: Params, data: Examples) -> dict[str, float]:
        return {"loss": 0.0}


class UnbatchedLearner(BatchNormLearner):
    """The same learner, returning a plain vector instead of a row of a batch."""

    rows = False


def run(protocol: Any, aggregation: Any, learner: Any = None, **settings: Any) -> hs.Run:
    return try_simulate(hs.Plan(protocol, learner or BatchNormLearner(), aggregation), DATA, **settings)


NO_EVALUATION = hs.Evaluation(every=0, parties=0)


@pytest.mark.parametrize("learner", [BatchNormLearner(), UnbatchedLearner()])
@pytest.mark.parametrize(("bound", "trained"), [(6.0, [3, 4]), (1.0, [0.6, 0.8])])
def test_running_statistics_are_neither_counted_nor_scaled(learner: Any, bound: float, trained: list[float]) -> None:
    for protocol in (
        hs.FedAvg(rounds=1, cohort=3, evaluation=NO_EVALUATION),
        hs.Cyclic(rounds=1, evaluation=NO_EVALUATION),
    ):
        result = run(protocol, hs.clip(bound) | hs.mean(), learner, record=("server",)).raise_if_failed()
        assert result.params is not None
        np.testing.assert_allclose(result.params.flat, [*trained, 1000, -1000], rtol=1e-6)
        assert all(message.delta.norm(2) <= bound * (1 + 1e-6) for message in result.view("server").of(Contribution))  # type: ignore[attr-defined]


def test_scaffold_update_and_control_variate_are_clipped_jointly() -> None:
    protocol = hs.Scaffold(rounds=1, cohort=3, evaluation=NO_EVALUATION)
    result = run(protocol, hs.clip(1.0) | hs.mean(), record=("server",)).raise_if_failed()
    assert result.params is not None
    for message in result.view("server").of(Contribution):
        assert isinstance(message, Contribution) and message.delta.shape == (6,)
        np.testing.assert_allclose(message.delta.array[:4], np.array([3, 4, -3, -4]) / np.sqrt(50), rtol=1e-6)
        assert message.delta.array[4:].tolist() == [1000, -1000]
    np.testing.assert_allclose(result.params["mean"], [1000, -1000])


@pytest.mark.parametrize(
    "aggregation", [hs.clip(1.0) | hs.mean("uniform") | gaussian(1.0), hs.clip(1.0) | hs.verifiable_sum()]
)
def test_stages_needing_full_bound_reject_running_statistics(aggregation: Any) -> None:
    result = run(hs.FedAvg(rounds=1, cohort=3, evaluation=NO_EVALUATION), aggregation)
    assert result.status == "failed" and "running statistics ('mean')" in str(result.cause)


@pytest.mark.parametrize("bound", [0.0, 8e-46, math.inf, math.nan])
def test_clip_norm_below_float32_range_is_rejected(bound: float) -> None:
    with pytest.raises(ConfigError, match="clip: clip_norm must be at least 1e-30"):
        hs.clip(bound)
