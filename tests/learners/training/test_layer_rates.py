"""Per-layer learning rates, gradual unfreezing, and warm starts from some layers of an earlier run."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError
from hansa.learners import SGD, Adam, AdamW, DPSGDConfig, Torch
from hansa.testing import laws

RNG = np.random.default_rng(2)
DATAS = [Examples(RNG.normal(size=(count, 5)), np.arange(count) % 3) for count in (12, 9, 12, 12, 12)]
KEYS = [Key.root(index) for index in range(len(DATAS))]
MOMENTUM_SGD = SGD(0.1, momentum=0.9, weight_decay=0.3)


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 3))).double()


PLAIN = Torch(model=network, batch_size=5, epochs=2, optimizer=MOMENTUM_SGD)
START = PLAIN.init(Key.root(9), DATAS[0])
TOP = frozenset(name for name in START.layout.names if name.startswith("2."))


def fit_deltas(learner: Torch, work: LocalWork | None = None) -> Any:
    works = [work or LocalWork(1)] * len(DATAS)
    return np.stack([update.delta.array for update in learner.fit_many(START, DATAS, works, KEYS)])


def test_unit_rates_change_nothing_and_zero_rate_freezes() -> None:
    assert np.array_equal(fit_deltas(replace(PLAIN, layer_lr_scales={"0": 1.0, "2": 1.0})), fit_deltas(PLAIN))
    frozen = fit_deltas(replace(PLAIN, layer_lr_scales={"0": 0.0}))
    assert np.array_equal(frozen, fit_deltas(PLAIN, LocalWork(1, trainable=TOP))) and frozen.any()
    both = replace(PLAIN, layer_lr_scales={"0": 0.0, "2": 0.5}, max_grad_norm=0.5)
    assert not both.fit(START, DATAS[0], LocalWork(1), KEYS[0]).delta.array[:24].any()
    half = replace(PLAIN, layer_lr_scales={"0": 0.5, "2": 0.5})
    slower = replace(PLAIN, optimizer=replace(MOMENTUM_SGD, learning_rate=0.05))
    np.testing.assert_allclose(fit_deltas(half), fit_deltas(slower), rtol=1e-9, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    "optimizer", [SGD(0.1), MOMENTUM_SGD, Adam(0.05, weight_decay=0.1), AdamW(0.05, weight_decay=0.3)]
)
def test_rates_match_torch_param_groups(optimizer: Any) -> None:
    learner = replace(PLAIN, optimizer=optimizer, epochs=3, batch_size=12, layer_lr_scales={"2": 0.1, "2.1": 1.0})
    delta = learner.fit(START, DATAS[0], LocalWork(1), KEYS[0]).delta.array
    module = learner.to_native(START)
    rates = {"0": 1.0, "2.0": 0.1, "2.1": 1.0}
    groups = [
        {"params": [*module.get_submodule(name).parameters()], "lr": optimizer.learning_rate * rate}
        for name, rate in rates.items()
    ]
    settings: Any = {"weight_decay": optimizer.weight_decay}
    if isinstance(optimizer, SGD):
        settings["momentum"] = optimizer.momentum
    steps = getattr(torch.optim, type(optimizer).__name__)(groups, **settings)
    for _ in range(3):
        steps.zero_grad()
        nn.functional.cross_entropy(module(torch.from_numpy(DATAS[0].x)), torch.from_numpy(DATAS[0].y)).backward()  # type: ignore[no-untyped-call]
        steps.step()
    after = np.concatenate([part.detach().numpy().ravel() for part in module.parameters()])
    np.testing.assert_allclose(delta, after - START.flat, rtol=1e-6, atol=1e-10)


def test_layer_unfreezes_at_its_round() -> None:
    learner = replace(PLAIN, unfreeze_at_round={"0": 3, "2.0": 2})
    trained_layers = [
        {
            name.rpartition(".")[0]
            for name, part in START.layout.views(fit_deltas(learner, LocalWork(round))[0]).items()
            if part.any()
        }
        for round in (1, 2, 3)
    ]
    assert trained_layers == [{"2.1"}, {"2.0", "2.1"}, {"0", "2.0", "2.1"}]
    assert np.array_equal(fit_deltas(learner, LocalWork(3)), fit_deltas(PLAIN, LocalWork(3)))
    only = LocalWork(2, trainable=frozenset({"0.bias", "2.0.bias"}))
    assert [name for name, part in START.layout.views(fit_deltas(learner, only)[0]).items() if part.any()] == [
        "2.0.bias"
    ]


def test_unfreezing_rounds_are_one_based() -> None:
    data = hs.data.arrays(DATAS[0].x, DATAS[0].y).partition(hs.data.IID(), parties=2)
    learner = replace(PLAIN, unfreeze_at_round={"0": 2, "2": 3})
    runs = [
        hs.simulate(hs.Plan(hs.FedAvg(rounds=rounds, cohort=2), learner), data, progress=False) for rounds in (1, 2)
    ]
    first, second = (run.raise_if_failed().params for run in runs)
    start = learner.init(Key.root(0).child("server/init"), data.example)
    assert first is not None and second is not None and first.equals(start)
    assert {name for name, part in start.layout.views(second.flat - start.flat).items() if part.any()} == {
        "0.weight",
        "0.bias",
    }


def test_invalid_layer_settings_are_rejected() -> None:
    for settings, message in (
        ({"layer_lr_scales": {"0": -1.0}}, "must be 0 or above"),
        ({"unfreeze_at_round": {"0": 0}}, "integer of at least 1"),
        ({"layer_lr_scales": {"0": 0.5}, "dp_sgd": DPSGDConfig(1.0)}, "per-layer settings"),
    ):
        with pytest.raises(ConfigError, match=message):
            replace(PLAIN, **settings)
    for invalid in ({"layer_lr_scales": {"1": 0.5}}, {"unfreeze_at_round": {"head": 2}}):
        with pytest.raises(ConfigError, match="the model has no layer"):
            replace(PLAIN, **invalid).fit(START, DATAS[0], LocalWork(1), KEYS[0])
    layered = replace(PLAIN, optimizer=SGD(0.1), layer_lr_scales={"0": 0.5})
    with pytest.raises(ConfigError, match="per-layer learning rates"):
        replace(layered, engine="batched").fit(START, DATAS[0], LocalWork(1), KEYS[0])
    with pytest.raises(PlanError, match="one learning rate for all layers"):
        hs.Plan(hs.Scaffold(rounds=1, cohort=2), layered).protocol.roles(layered, hs.mean())
    with pytest.raises(ConfigError, match="protocol does not support per-layer settings"):
        layered.backward(START, DATAS[0].x, np.zeros((12, 3)), KEYS[0])


def test_warm_start_copies_matching_layers() -> None:
    data = hs.data.arrays(DATAS[0].x, DATAS[0].y).partition(hs.data.IID(), parties=2)
    once, zero_rate = hs.FedAvg(rounds=1, cohort=2), hs.learners.MLP((4,), classes=5, optimizer=SGD(1e-30))
    source_run = hs.simulate(hs.Plan(once, hs.learners.MLP((4,), classes=3)), data, progress=False)
    plan = hs.Plan(once, zero_rate, inputs={"layers": "run:known"})
    run = hs.simulate(plan, data, inputs={"layers": source_run}, progress=False)
    fresh = hs.simulate(hs.Plan(once, zero_rate), data, progress=False).params
    assert run.params is not None and source_run.params is not None and fresh is not None
    for name in run.params.layout.names:
        source = source_run.params if name.startswith("layers.0.") else fresh
        np.testing.assert_allclose(run.params[name], source[name], atol=1e-20)
    for inputs, learner, message in (
        ({"layers": "run:known"}, hs.learners.Softmax(), "holds no layer of this plan's model"),
        ({"layers": "run:known", "model": "run:known"}, zero_rate, "remove layers"),
    ):
        with pytest.raises(ConfigError, match=message):
            hs.simulate(hs.Plan(once, learner, inputs=inputs), data, inputs=dict.fromkeys(inputs, source_run))


@pytest.mark.slow
def test_layer_warm_start_works_over_network() -> None:
    data = hs.data.arrays(DATAS[0].x, DATAS[0].y).partition(hs.data.IID(), parties=2)
    source_run = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.MLP((4,), classes=3), name="known")
    plan = replace(source_run, learner=hs.learners.MLP((4,), classes=5), name="new", inputs={"layers": "run:known"})
    laws.runs_over_a_network(plan, data, earlier=source_run)
