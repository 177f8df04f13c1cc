"""Partial training: ``LocalWork.trainable`` freezes tensors, and ``LocalWork.initial_params`` sets a separate starting point."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import MLP, SGD, AdamW, DPSGDConfig, Softmax
from hansa.learners.torch import Torch

RNG = np.random.default_rng(1)
DATAS = [Examples(RNG.normal(size=(count, 5)), np.arange(count) % 3) for count in (20, 20, 13, 20, 20)]
MOMENTUM_SGD = SGD(0.1, momentum=0.9, weight_decay=0.3)


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3)).double()


LEARNERS: dict[str, Any] = {
    "mlp": MLP((4,), dtype="float64", batch_size=8, optimizer=MOMENTUM_SGD),
    "book": MLP((4,), dtype="float64", batch_size=8, optimizer=MOMENTUM_SGD, engine="book"),
    "adamw": MLP((4,), dtype="float64", batch_size=8, optimizer=AdamW(0.05, weight_decay=0.3)),
    "torch": Torch(model=network, batch_size=8, optimizer=MOMENTUM_SGD, max_grad_norm=0.5),
    "torch, sequential": Torch(
        model=network, batch_size=8, optimizer=MOMENTUM_SGD, max_grad_norm=0.5, engine="sequential"
    ),
    "torch, adamw": Torch(model=network, batch_size=8, optimizer=AdamW(0.05, weight_decay=0.3)),
}
ALL_LEARNERS = pytest.mark.parametrize("learner", LEARNERS.values(), ids=LEARNERS)
KEYS = [Key.root(index) for index in range(len(DATAS))]


@ALL_LEARNERS
def test_frozen_tensors_are_unchanged_and_may_differ_by_party(learner: Any) -> None:
    params = learner.init(Key.root(9), DATAS[0])
    params = params + RNG.normal(size=params.size)
    names = params.layout.names
    parts = [frozenset(names[-2:]), frozenset(names[:2]), None, frozenset[str](), frozenset(names)]
    works = [LocalWork(1, epochs=2, trainable=part) for part in parts]
    updates = learner.fit_many(params, DATAS, works, KEYS)
    for data, work, key, update in zip(DATAS, works, KEYS, updates, strict=True):
        updated = {name for name, delta in params.layout.views(update.delta.array).items() if delta.any()}
        assert updated == set(names if work.trainable is None else work.trainable)
        single = learner.fit(params, data, work, key)
        np.testing.assert_allclose(update.delta.array, single.delta.array, rtol=1e-9, atol=1e-12)


@ALL_LEARNERS
def test_proximal_term_is_centred_on_received_model(learner: Any) -> None:
    """One full-batch step from ``start``: the proximal term must pull towards the received model, not ``start``."""
    learner = replace(learner, optimizer=SGD(0.1), **({"max_grad_norm": None} if isinstance(learner, Torch) else {}))
    params = learner.init(Key.root(9), DATAS[0])
    start = params + RNG.normal(size=params.size)
    linear = RNG.normal(size=params.size)
    work = LocalWork(1, steps=1, full_batch=True, proximal=0.5, gradient_correction=linear, initial_params=start.flat)
    plain, update = learner.fit_many(params, DATAS[:2], [LocalWork(1, steps=1, full_batch=True), work], KEYS[:2])
    plain_delta = learner.fit(start, DATAS[1], LocalWork(1, steps=1, full_batch=True), KEYS[1]).delta.array
    expected = plain_delta - 0.1 * (0.5 * (start.flat - params.flat) + linear)
    np.testing.assert_allclose(update.delta.array, expected, atol=1e-12)
    assert np.abs(plain.delta.array - update.delta.array).max() > 1e-3


@pytest.mark.parametrize("factors", [(0.5, 0.5), (0.5, 2.0)], ids=["equal", "different"])
def test_batched_proximal_training_matches_reference(factors: tuple[float, float]) -> None:
    learner = MLP((4,), dtype="float64", batch_size=8, optimizer=SGD(0.3), epochs=3)
    params = learner.init(Key.root(9), DATAS[0])
    works = [LocalWork(1, proximal=factor, initial_params=params.flat + index) for index, factor in enumerate(factors)]
    updates = learner.fit_many(params, DATAS[:2], works, KEYS[:2])
    for data, work, key, update in zip(DATAS, works, KEYS, updates, strict=False):
        reference = replace(learner, engine="book").fit(params, data, work, key)
        np.testing.assert_allclose(update.delta.array, reference.delta.array, atol=1e-12)


def test_invalid_partial_training_is_rejected() -> None:
    learner = MLP((4,))
    params = learner.init(Key.root(9), DATAS[0])
    with pytest.raises(ConfigError, match="no tensor 'head' to train"):
        learner.fit(params, DATAS[0], LocalWork(trainable=frozenset({"head"})), KEYS[0])
    with pytest.raises(ConfigError, match=r"start of LocalWork has shape \(3,\)"):
        learner.fit(params, DATAS[0], LocalWork(initial_params=np.zeros(3)), KEYS[0])
    private_learner = Softmax(dp_sgd=DPSGDConfig(1.0, max_grad_norm=1.0))
    params = private_learner.init(Key.root(9), DATAS[0])
    with pytest.raises(ConfigError, match="trains some tensors only"):
        private_learner.fit(params, DATAS[0], LocalWork(trainable=frozenset()), KEYS[0])


class UnusedLayerNet(nn.Module):
    """A model with a layer that its forward does not use."""

    def __init__(self) -> None:
        super().__init__()
        self.used, self.spare = nn.Linear(5, 3), nn.Linear(5, 3)

    def forward(self, x: Any) -> Any:
        return self.used(x)


def test_freezing_does_not_persist_and_unused_layer_is_allowed() -> None:
    learner = Torch(model=UnusedLayerNet, batch_size=8, optimizer=SGD(0.1), engine="sequential")
    params = learner.init(Key.root(9), DATAS[0])
    first = learner.fit(params, DATAS[0], LocalWork(), KEYS[0]).delta.array
    for trains, moves in (({"spare.weight"}, False), ({"used.bias"}, True)):
        delta = learner.fit(params, DATAS[0], LocalWork(trainable=frozenset(trains)), KEYS[0]).delta.array
        assert delta.any() == moves
    np.testing.assert_array_equal(learner.fit(params, DATAS[0], LocalWork(), KEYS[0]).delta.array, first)
