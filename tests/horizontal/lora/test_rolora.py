"""RoLoRA: alternating the factors makes their average exact."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
from torch import nn

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError, PlanError
from hansa.horizontal import TrainTask

RNG = np.random.default_rng(0)
DATA = hs.data.from_parties(
    {f"p{index}": (RNG.normal(size=(9 + 4 * index, 6)), np.arange(9 + 4 * index) % 3) for index in range(3)}
)
A, B = "lora_A.weight", "lora_B.weight"


class Adapters(nn.Module):
    """A frozen layer with a LoRA adapter, and a trainable head."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Linear(6, 4).requires_grad_(False)
        self.lora_A, self.lora_B = nn.Linear(6, 2, bias=False), nn.Linear(2, 4, bias=False)
        self.head = nn.Linear(4, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        scores: torch.Tensor = self.head(torch.tanh(self.frozen(x) + self.lora_B(self.lora_A(x))))
        return scores


LEARNER = hs.learners.Torch(model=Adapters, batch_size=4, epochs=3, optimizer=hs.SGD(0.5))


def simulate(protocol: Any, learner: Any = LEARNER, aggregation: Any = None) -> Any:
    plan = hs.Plan(protocol, learner, aggregation or hs.mean())
    return hs.simulate(plan, DATA, seed=2, record=("p0", "server"))


def models(run: Any) -> list[Params]:
    """Return the global model at the start of each round, and the final model."""
    received = [message for _, message in run.view("p0").messages if isinstance(message, TrainTask)]
    return [*(task.params for task in received), run.params]


def products(run: Any) -> list[tuple[Array, Array]]:
    """Return, per round, the next global model's product BA and the mean of the clients' products."""
    result = []
    for round, (model, after) in enumerate(pairwise(models(run)), 1):
        total, weights = np.zeros((4, 6)), 0.0
        for _, sent in run.view("server").messages:
            if isinstance(sent, Contribution) and sent.round == round:
                local = model + sent.delta.array
                total, weights = total + sent.weight * local[B] @ local[A], weights + sent.weight
        result.append((after[B] @ after[A], total / weights))
    return result


def test_aggregation_is_exact_and_both_factors_learn() -> None:
    run = simulate(hs.RoLoRA(rounds=4, cohort=3))
    for actual, average in products(run):
        np.testing.assert_allclose(actual, average, atol=1e-5 * np.abs(average).max())
    pairs = pairwise(models(run))
    unchanged = [[np.array_equal(before[name], after[name]) for name in (A, B, "head.bias")] for before, after in pairs]
    assert unchanged == [[True, False, False], [False, True, False]] * 2


def test_averaging_both_factors_is_inexact() -> None:
    actual, average = products(simulate(hs.FedAvg(rounds=1, cohort=3)))[0]
    assert np.abs(actual - average).max() > 0.01 * np.abs(average).max()


def test_noise_leaves_the_frozen_factor_unchanged() -> None:
    noisy = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(noise_multiplier=1.0)
    run = simulate(hs.RoLoRA(rounds=1, cohort=3), aggregation=noisy)
    first = models(run)[0]
    assert np.array_equal(run.params[A], first[A]) and not np.array_equal(run.params[B], first[B])


def test_unmatched_patterns_and_dp_sgd_are_rejected() -> None:
    with pytest.raises(ConfigError, match="at least two patterns"):
        hs.RoLoRA(rounds=1, cohort=3, alternating_tensors=("*lora_B*",))
    with pytest.raises(ConfigError, match="the model has no tensor"):
        simulate(hs.RoLoRA(rounds=1, cohort=3), hs.learners.Softmax())
    private = replace(LEARNER, dp_sgd=hs.learners.DPSGDConfig(noise_multiplier=1.0))
    with pytest.raises(PlanError, match="does not support with dp_sgd"):
        simulate(hs.RoLoRA(rounds=1, cohort=3), private)
