"""A run returns its model as a native library object whose predictions match the learner's evaluation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hansa as hs
from hansa.errors import ConfigError, RunError
from hansa.simulation.simulate import try_simulate
from tests.deployment.federation import iris


def net() -> nn.Module:
    return nn.Sequential(nn.LazyLinear(8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


class MixedTensors(nn.Module):
    """A module with every kind of non-federated tensor: integer, boolean and float64 buffers, tied and frozen weights."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(4)
        self.one, self.two = nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False)
        self.two.weight = self.one.weight
        self.head, self.fixed = nn.Linear(4, 3), nn.Linear(4, 4).requires_grad_(False)
        self.register_buffer("mask", torch.tensor([True, True, False, True]))
        self.register_buffer("mean", torch.full((4,), 0.25, dtype=torch.float64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        inner = self.fixed(self.norm(x) * self.mask - self.mean.float())
        return self.head(self.two(self.one(inner)))  # type: ignore[no-any-return]


def run(learner: Any, **changes: Any) -> hs.Run:
    return hs.simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=4), learner), iris(), **changes)


def accuracy(predictions: Any) -> float:
    return float(np.mean(predictions == iris().central_test.y))


def test_model_is_torch_module() -> None:
    result = run(hs.learners.Torch(model=net, batch_size=8, optimizer=hs.SGD(0.1)))
    with torch.no_grad():
        output = result.model()(torch.from_numpy(iris().central_test.x.astype(np.float32)))
    assert accuracy(output.argmax(dim=1).numpy()) == pytest.approx(result.metrics["test_accuracy"])


@pytest.mark.slow
def test_model_file_loads_into_module(tmp_path: Path) -> None:
    result = run(hs.learners.Torch(model=MixedTensors, batch_size=8, optimizer=hs.SGD(0.1)), folder=tmp_path / "run")
    fresh, state_dict = MixedTensors(), load_file(tmp_path / "run" / "model.safetensors")
    assert {name: value.dtype for name, value in state_dict.items()} == {
        n: v.dtype for n, v in fresh.state_dict().items()
    }
    fresh.load_state_dict(state_dict)
    x = torch.from_numpy(iris().central_test.x.astype(np.float32))
    in_memory, read = result.model(), hs.read_run(tmp_path / "run").model()
    with torch.no_grad():
        assert torch.equal(fresh.eval()(x), in_memory(x)) and torch.equal(read(x), in_memory(x))
    assert read.two.weight is read.one.weight


@pytest.mark.slow
def test_saved_run_restores_model_and_metrics(tmp_path: Path) -> None:
    result = run(
        hs.learners.Sklearn("sklearn.linear_model:SGDClassifier", params={"loss": "log_loss"}), folder=tmp_path
    )
    saved = hs.read_run(tmp_path)
    x = iris().central_test.x
    np.testing.assert_array_equal(saved.model().predict(x), result.model().predict(x))
    assert saved.metrics == result.metrics and result.params is not None
    assert saved.params.layout == result.params.layout


@pytest.mark.slow
def test_unnamed_model_needs_explicit_learner(tmp_path: Path) -> None:
    for index, learner in enumerate((hs.learners.Torch(model=lambda: nn.Linear(4, 3)), hs.learners.Torch(model=net()))):
        run(learner, folder=tmp_path / str(index))
        with pytest.raises(ConfigError, match=r"is not importable|model was an instance"):
            hs.read_run(tmp_path / str(index)).model()
        assert isinstance(hs.read_run(tmp_path / str(index)).model(learner), nn.Module)


def test_model_is_sklearn_estimator() -> None:
    result = run(hs.learners.Sklearn("sklearn.linear_model:SGDClassifier", params={"loss": "log_loss"}))
    assert accuracy(result.model().predict(iris().central_test.x)) == pytest.approx(result.metrics["test_accuracy"])


def test_model_is_arrays_by_name_and_failed_run_has_none() -> None:
    result = run(hs.learners.Softmax(batch_size=8))
    model = result.model()
    scores = iris().central_test.x @ model["weight"].T + model["bias"]
    assert accuracy(scores.argmax(axis=1)) == pytest.approx(result.metrics["test_accuracy"])
    failed = try_simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=4), hs.learners.Softmax(optimizer=hs.SGD(1e300))), iris())
    with pytest.raises(RunError, match="ended without a model"):
        failed.model()
