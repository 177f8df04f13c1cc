"""A failed run's cause includes the parties' exception and the matching hint."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.errors import ConfigError, QuorumNotReached
from hansa.simulation import FaultPlan
from hansa.simulation.simulate import try_simulate

torch = pytest.importorskip("torch")
nn = torch.nn


class Detached(nn.Linear):  # type: ignore[misc, name-defined]
    """A model whose training output is detached from its parameters."""

    def forward(self, x: Any) -> Any:
        output = nn.Linear.forward(self, x)
        return output.detach() if self.training else output


def make_mlp() -> Any:
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))


def make_batch_norm_mlp() -> Any:
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))


CAUSES: dict[str, tuple[dict[str, Any], dict[str, Any], str]] = {
    "a last batch of one row": (
        {"model": make_batch_norm_mlp, "batch_size": 32},
        {},
        "one example.*set drop_last=True",
    ),
    "a diverging loss": ({"model": make_mlp, "optimizer": hs.SGD(1e20), "epochs": 2}, {}, "lower the learning rate"),
    "an output without a gradient": ({"model": lambda: Detached(4, 2)}, {}, r"remove detach\(\) and no_grad\(\)"),
    "lost messages": ({}, {"faults": FaultPlan(drop=1.0)}, "0 of 4 invited parties contributed.*raise the deadline"),
}


@pytest.mark.parametrize("case", CAUSES)
def test_cause_includes_matching_hint(case: str) -> None:
    settings, changes, message = CAUSES[case]
    x = np.random.default_rng(0).normal(size=(4 * 33, 4))
    data = hs.data.arrays(x, (x[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=4, test=0.0)
    learner = hs.learners.Torch(**{"model": make_mlp, "engine": "sequential", **settings})
    run = try_simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=4), learner), data, **changes)
    assert run.status == "failed"
    with pytest.raises(QuorumNotReached, match=message):
        run.raise_if_failed()
    assert ("raise the deadline" in run.cause) == (case == "lost messages")


@pytest.mark.parametrize("protocol", [
    hs.FedAvg(rounds=1, cohort=1), hs.vertical.MPCRegression(family="linear", epochs=1),
    hs.vertical.VerticalRegression(family="poisson", epochs=1),
    hs.vertical.SecureBoost(trees=hs.learners.GradientBoosting(rounds=1, loss="squared_error")),
], ids=lambda protocol: type(protocol).__name__)  # fmt: skip
def test_regression_rejects_label_encoded_targets(protocol: Any) -> None:
    """The model would regress on the class indices 0, 1 and 2 instead of the values."""
    x, ids = np.arange(60.0)[:, None], np.arange(60)
    table = hs.data.arrays(x, ids % 3, ids=ids, classes=("5", "7", "9"))
    if isinstance(protocol, hs.FedAvg):
        with pytest.raises(ConfigError, match=r"read as the classes 5, 7, 9, .* add task=regression"):
            try_simulate(hs.Plan(protocol, hs.learners.Linear()), table.partition(hs.data.IID(), parties=2))
        return
    named = hs.data.arrays(x, ids % 3, ids=ids, classes=("low", "medium", "high"))  # integers are decoded
    run = try_simulate(hs.Plan(protocol), {"guest": named, "host": hs.data.arrays(x, None, ids=ids)})
    assert "read as the classes low, medium, high" in str(run.error)
