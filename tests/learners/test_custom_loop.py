"""``TorchLoop``: agreement with the Torch learner, determinism, and detection of loops whose training would be lost."""

from __future__ import annotations

from copy import deepcopy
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
from hansa.errors import ConfigError
from hansa.learners import SGD, Torch, TorchLoop

KEY = Key.root(4)
RNG = np.random.Generator(np.random.Philox(2))
X, Y = RNG.normal(size=(40, 3)).astype(np.float32), RNG.integers(0, 2, 40)
DATA = Examples(X, Y)


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 2))


def train(model: Any, batches: Any, epochs: int = 1) -> dict[str, float]:
    optimizer, loss = torch.optim.SGD(model.parameters(), 0.1), torch.zeros(())
    for _ in range(epochs):
        for x, y in batches:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x), y)
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
    return {"loss": float(loss.detach())}


def test_single_batch_matches_torch_learner() -> None:
    plain = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    loop_learner = TorchLoop(model=plain, train=train, batch_size=40)
    reference = Torch(model=plain, optimizer=SGD(0.1), batch_size=40)
    start = loop_learner.init(KEY, DATA)
    update, expected = (learner.fit(start, DATA, LocalWork(), KEY) for learner in (loop_learner, reference))
    np.testing.assert_allclose(update.delta.array, expected.delta.array, atol=1e-6)
    assert update.scalars == pytest.approx(expected.scalars) and update.weight == 40.0
    assert loop_learner.evaluate(start, DATA) == reference.evaluate(start, DATA)


def test_training_is_deterministic_and_restores_global_rng() -> None:
    learner = TorchLoop(model=net, train=train, batch_size=8)
    start = learner.init(KEY, DATA)
    before = torch.get_rng_state()
    first, again = (learner.fit(start, DATA, LocalWork(), KEY).delta.array for _ in range(2))
    assert (first == again).all() and (torch.get_rng_state() == before).all()
    assert (learner.fit(start, DATA, LocalWork(), Key.root(5)).delta.array != first).any()
    empty = learner.fit(start, Examples(X[:0], Y[:0]), LocalWork(), KEY)
    assert empty.weight == 0.0 and not empty.delta.array.any()


def test_fedavg_runs_with_functions_given_by_import_path() -> None:
    parties = hs.data.arrays(X, Y).partition(hs.data.IID(), parties=3)
    learner = TorchLoop(model=f"{__name__}:net", train=f"{__name__}:train", test=f"{__name__}:evaluate", batch_size=8)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), learner)
    assert hs.Plan(plan.protocol, learner).to_toml().count("torch_loop") == 1
    assert hs.simulate(plan, parties).metrics["test_hits"] > 0


def evaluate(model: Any, batches: Any) -> dict[str, float]:
    assert not model.training and not torch.is_grad_enabled()
    correct = sum(int((model(x).argmax(1) == y).sum()) for x, y in batches)
    return {"loss": 1 - correct / 40, "hits": correct}


def test_full_batch_is_rejected() -> None:
    learner = TorchLoop(model=net, train=train)
    with pytest.raises(ConfigError, match=r"full-batch gradients.*TorchLoop"):
        learner.fit(learner.init(KEY, DATA), DATA, LocalWork(full_batch=True), KEY)


def train_copy(model: Any, batches: Any) -> None:
    train(deepcopy(model), batches)


def optimize_other_model(model: Any, batches: Any) -> None:
    optimizer = torch.optim.SGD(net().parameters(), 0.1)
    for x, y in batches:
        nn.functional.cross_entropy(model(x), y).backward()  # type: ignore[no-untyped-call]
        optimizer.step()


def unfreeze_and_train(model: Any, batches: Any) -> None:
    train(model.requires_grad_(True), batches)


def replace_head_and_train(model: Any, batches: Any) -> None:
    model[3] = nn.Linear(4, 3)
    train(model, batches)


def partly_frozen_net() -> nn.Module:
    module: Any = net()
    module[0].requires_grad_(False)
    return module  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    ("loop", "message"),
    [
        (train_copy, "model unchanged"),
        (optimize_other_model, "model unchanged"),
        (unfreeze_and_train, "layers at '0.weight'"),
        (replace_head_and_train, "at '3.weight'"),
    ],
)
def test_loop_that_loses_its_training_is_rejected(loop: Any, message: str) -> None:
    learner = TorchLoop(model=partly_frozen_net, train=loop)
    with pytest.raises(ConfigError, match=message):
        learner.fit(learner.init(KEY, DATA), DATA, LocalWork(), KEY)


def test_loop_may_disable_grad_and_restore_initial_weights() -> None:
    def restore_best(model: Any, batches: Any) -> dict[str, torch.Tensor]:
        best = deepcopy(model.state_dict())
        train(model, batches)
        model.load_state_dict(best)
        torch.set_grad_enabled(False)
        return {"loss": model[0].weight.sum()}

    learner = TorchLoop(model=net, train=restore_best)
    start = learner.init(KEY, DATA)
    for _ in range(2):
        assert not learner.fit(start, DATA, LocalWork(), KEY).delta.array.any()
    assert torch.is_grad_enabled()


def test_invalid_train_and_test_functions_are_rejected() -> None:
    with pytest.raises(ConfigError, match="train must be a function"):
        TorchLoop(model=net, train=3)  # type: ignore[arg-type]
    start = TorchLoop(model=net, train=train).init(KEY, DATA)
    for test, message in (
        (lambda model, batches: 0.5, "must return a dict"),
        (lambda model, batches: {"loss": "low"}, "dict of numbers"),
    ):
        with pytest.raises(ConfigError, match=message):
            TorchLoop(model=net, train=train, test=test).evaluate(start, DATA)
    with pytest.raises(
        ConfigError,
        match=r"TorchLoop\.train 'tests.learners.test_custom_loop:trian'.* has no 'trian'",
    ):
        TorchLoop(model=net, train=f"{__name__}:trian").fit(start, DATA, LocalWork(), KEY)
