"""Frozen parameters: never trained or sent, verified at every party, and included in the final model."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, get_full_model
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners.torch import Torch

SEED, KEY = Key.root(0), Key.root(1)


class FrozenBaseNet(nn.Module):
    """A frozen random base, scaled by ``factor``, and a trainable head with BatchNorm."""

    def __init__(self, factor: float = 1.0) -> None:
        super().__init__()
        self.base = nn.Linear(6, 9).requires_grad_(False)
        self.norm, self.head = nn.BatchNorm1d(9), nn.Linear(9, 3)
        with torch.no_grad():
            self.base.weight.mul_(factor)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(self.norm(torch.relu(self.base(x))))
        return logits


def head() -> nn.Module:
    return nn.Sequential(nn.BatchNorm1d(9), nn.Linear(9, 3))


def make_data(count: int = 20) -> Examples:
    rng = np.random.default_rng(0)
    return Examples(rng.normal(size=(count, 6)).astype(np.float32), rng.integers(0, 3, count))


def test_training_matches_head_on_base_features() -> None:
    learner, head_learner = Torch(model=FrozenBaseNet, batch_size=5), Torch(model=head, batch_size=5)
    params = learner.init(SEED, make_data())
    model = learner.with_frozen(params, make_data())
    assert not any(name.startswith("base") for name in params.layout.names)
    z = np.maximum(make_data().x @ model["base.weight"].T + model["base.bias"], 0)
    features = Examples(z, make_data().y)
    start = head_learner.init(SEED, features).replaced(params.flat)
    update, expected = (
        learner.fit(params, make_data(), LocalWork(), KEY),
        head_learner.fit(start, features, LocalWork(), KEY),
    )
    np.testing.assert_allclose(update.delta.array, expected.delta.array, atol=1e-6)
    assert learner.evaluate(params, make_data()) == pytest.approx(head_learner.evaluate(start, features), rel=1e-5)


def test_full_model_matches_exchanged_parameters() -> None:
    learner = Torch(model=FrozenBaseNet, batch_size=5)
    params = learner.init(SEED, make_data())
    model = learner.with_frozen(params, make_data())
    assert set(model.layout.names) == set(FrozenBaseNet().state_dict()) - {"norm.num_batches_tracked"}
    assert get_full_model(learner, params, make_data()).flat.tobytes() == model.flat.tobytes()
    assert learner.with_frozen(model, make_data()).flat.tobytes() == model.flat.tobytes()
    assert model.layout.trained == params.layout.trained == 9 + 9 + 30
    assert learner.evaluate(model, make_data()) == learner.evaluate(params, make_data())
    part, full = (learner.fit(start, make_data(), LocalWork(), KEY).delta.array for start in (params, model))
    assert full.shape == (model.size,)
    assert full[: len(part)].tobytes() == part.tobytes() and not full[len(part) :].any()


def test_frozen_values_of_full_model_apply_to_one_call() -> None:
    learner = Torch(model=FrozenBaseNet)
    params = learner.init(SEED, make_data())
    before = learner.evaluate(params, make_data())
    model = learner.with_frozen(params, make_data())
    modified = model + np.where(np.arange(model.size) < model.layout.trained, 0.0, 0.5)
    metrics = learner.evaluate(modified, make_data())
    assert metrics["loss"] != before["loss"]
    assert learner.with_frozen(modified, make_data()).flat.tobytes() == modified.flat.tobytes()
    assert learner.evaluate(params, make_data()) == before
    assert learner.evaluate(modified, make_data()) == metrics


def test_frozen_base_is_reproduced_from_seed() -> None:
    learner = Torch(model=FrozenBaseNet)
    params_1, params_2 = (learner.init(Key.root(seed), make_data()) for seed in (1, 2))
    first, second = (learner.with_frozen(params, make_data())["base.weight"] for params in (params_1, params_2))
    assert not np.allclose(first, second)
    np.testing.assert_array_equal(learner.with_frozen(params_1, make_data())["base.weight"], first)


@pytest.mark.parametrize(
    ("factor", "accepted"), [(1 + 1e-6, True), (1.001, False), (-1.0, False), (float("nan"), False)]
)
def test_frozen_value_mismatch_is_detected_beyond_rounding(factor: float, accepted: bool) -> None:
    params = Torch(model=FrozenBaseNet).init(SEED, make_data())
    learner = Torch(model=lambda: FrozenBaseNet(factor))
    if accepted:
        learner.fit(params, make_data(), LocalWork(), KEY)
        return
    for call in (
        lambda: learner.fit(params, make_data(), LocalWork(), KEY),
        lambda: learner.evaluate(params, make_data()),
    ):
        with pytest.raises(ConfigError, match="frozen parameter mismatch"):
            call()


@pytest.mark.parametrize("fingerprint", [b"", b"1", bytes(135), bytes(136)])
def test_invalid_fingerprint_is_rejected(fingerprint: bytes) -> None:
    learner = Torch(model=FrozenBaseNet)
    params = learner.init(SEED, make_data())
    tampered = Params(params.flat, dataclasses.replace(params.layout, frozen=fingerprint))
    with pytest.raises(ConfigError, match="frozen parameter mismatch"):
        learner.fit(tampered, make_data(), LocalWork(), KEY)


def test_a_pretrained_instance_keeps_its_values() -> None:
    module = FrozenBaseNet()
    learner = Torch(model=module)
    params = learner.init(KEY, make_data())
    learner.fit(params, make_data(), LocalWork(), KEY)
    np.testing.assert_array_equal(learner.with_frozen(params, make_data())["base.weight"], module.base.weight.numpy())


@pytest.mark.parametrize(
    "protocol", [hs.FedAvg(rounds=2, cohort=3), hs.Cyclic(rounds=2), hs.decentralized.DecentralizedSGD(rounds=2)]
)
def test_run_sends_only_trainable_parameters_and_returns_full_model(protocol: Any) -> None:
    rows = make_data(30)
    federation = hs.data.arrays(rows.x, rows.y).partition(hs.data.IID(), parties=3)
    learner = Torch(model=FrozenBaseNet, batch_size=4, drop_last=True)
    run = hs.simulate(hs.Plan(protocol, learner), federation, seed=3)
    assert run.params is not None
    base = run.params["base.weight"]
    assert np.array_equal(base, learner.with_frozen(run.params, rows)["base.weight"]) and base.any()
    sent = {name: traffic.nbytes / traffic.messages for name, traffic in run.traffic.items()}
    vectors = [sent[name] for name in ("TrainTask", "Contribution", "PeerModel") if name in sent]
    assert vectors and max(vectors) < 4 * (run.params.size - 63) + 600


@pytest.mark.slow
@pytest.mark.parametrize("source", ["run", "file", "layers"])
def test_a_run_with_frozen_parameters_starts_the_next_under_another_seed(source, tmp_path):
    def plan(scale):
        def model():
            base = nn.Linear(4, 4).requires_grad_(False)
            base.weight.mul_(scale)
            return nn.Sequential(base, nn.Linear(4, 3))

        return hs.Plan(hs.FedAvg(rounds=1, cohort=2), Torch(model=model))

    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=2)
    first = hs.simulate(plan(1.0), data, seed=1, folder=tmp_path)
    start = tmp_path / "model.safetensors" if source == "file" else first
    inputs = {"layers" if source == "layers" else "model": start}
    second = hs.simulate(plan(1.0), data, seed=2, inputs=inputs)
    assert second.curve("test_loss")[0][1] == pytest.approx(first.metrics["test_loss"])
    with pytest.raises(ConfigError, match="frozen"):
        hs.simulate(plan(2.0), data, seed=2, inputs=inputs)
