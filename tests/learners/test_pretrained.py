"""``Pretrained``: equivalence to training the head on features, feature caching, and verification of the base."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
from torch import nn

import hansa as hs
from hansa.config.registry import importing_only
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError, DataError
from hansa.learners import MLP, DPSGDConfig, Linear, Pretrained, Softmax, Torch
from hansa.learners.torch.model.feature_extractor import FrozenNetwork
from hansa.testing import laws

KEY = Key.root(1)
RNG = np.random.default_rng(0)
X = RNG.normal(size=(70, 6)).astype(np.float32)
DATA = Examples(X, np.arange(70) % 3)


def backbone() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Dropout(0.5))


def deterministic_base() -> nn.Module:
    """Return a base whose values are the same on every machine."""
    module = backbone()
    for parameter in module.parameters():
        parameter.data = torch.linspace(-1, 1, parameter.numel()).view(parameter.shape)
    return module


BASE = backbone()
HEAD = Softmax(classes=3, epochs=2)


def parties() -> Any:
    return hs.data.arrays(X.copy(), DATA.y).partition(hs.data.IID(), parties=4)


@pytest.fixture
def computed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the number of rows in each call of the feature extractor."""
    counts: list[int] = []
    features = FrozenNetwork.features

    def counted(self: FrozenNetwork, x: Any) -> Any:
        counts.append(len(x))
        return features(self, x)

    monkeypatch.setattr(FrozenNetwork, "features", counted)
    return counts


@pytest.mark.parametrize("head", [HEAD, Linear(), MLP(hidden=(4,), classes=3), Torch(model=lambda: nn.Linear(9, 3))])
def test_training_matches_head_on_features(head: Any) -> None:
    learner, subset = Pretrained(base=BASE, head=head), DATA.subset(np.array([3, 68, 5, 40]))
    features = learner.features(X)
    expected = BASE.eval()(torch.from_numpy(X)).detach().numpy()
    np.testing.assert_allclose(features, expected, atol=1e-6)
    params = learner.init(KEY, DATA)
    head_params = head.init(KEY, Examples(features, DATA.y))
    assert np.array_equal(params.flat, head_params.flat)
    feature_data = Examples(features, DATA.y, subset.rows)
    update = learner.fit(params, subset, LocalWork(), KEY)
    assert np.array_equal(update.delta.array, head.fit(head_params, feature_data, LocalWork(), KEY).delta.array)
    assert learner.evaluate(params, subset) == head.evaluate(head_params, feature_data)
    np.testing.assert_allclose(learner.predict(params, subset.x), head.predict(head_params, feature_data.x), atol=1e-6)
    assert np.array_equal(learner.gradient(params, subset), head.gradient(head_params, feature_data))


def test_run_extracts_features_once_and_matches_precomputed(computed: list[int]) -> None:
    learner, secure_aggregation = Pretrained(base=BASE, head=HEAD), hs.clip(1.0) | hs.secure_sum()
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=3), learner, secure_aggregation | hs.gaussian(noise_multiplier=1.0))
    run = hs.simulate(plan, parties(), progress=False)
    assert sum(computed) == len(X)
    feature_data = hs.data.arrays(learner.features(X), DATA.y).partition(hs.data.IID(), parties=4)
    reference_run = hs.simulate(hs.Plan(plan.protocol, HEAD, plan.aggregation), feature_data, progress=False)
    assert run.params is not None and reference_run.params is not None
    assert np.array_equal(run.params.flat, reference_run.params.flat)


def test_predict_does_not_cache_mutated_input() -> None:
    learner, buffer = Pretrained(base=BASE, head=HEAD), X[:2].copy()
    params = learner.init(KEY, DATA)
    params = params + learner.fit(params, DATA, LocalWork(), KEY).delta.array
    first = learner.predict(params, buffer)
    buffer[:] = X[5:7]
    assert np.array_equal(learner.predict(params, buffer), learner.predict(params, X[5:7]))
    assert not np.array_equal(first, learner.predict(params, buffer))


def test_mismatched_base_is_rejected() -> None:
    params = Pretrained(base=BASE, head=HEAD).init(KEY, DATA)
    base_copy = backbone()
    base_copy.load_state_dict(BASE.state_dict())
    matching = Pretrained(base=base_copy, head=HEAD)
    assert matching.fit(params, DATA, LocalWork(), KEY).delta.array.any()
    changed = backbone()
    changed.load_state_dict(BASE.state_dict())
    with torch.no_grad():
        changed[0].weight.view(torch.int32)[0, 0] ^= 1  # type: ignore[index]
    mismatched = Pretrained(base=changed, head=HEAD)
    plain = HEAD.init(KEY, Examples(np.zeros((70, 9)), DATA.y))
    for call in (
        lambda: mismatched.fit(params, DATA, LocalWork(), KEY),
        lambda: mismatched.evaluate(params, DATA),
        lambda: mismatched.predict(params, X),
        lambda: matching.fit(plain, DATA, LocalWork(), KEY),
    ):
        with pytest.raises(ConfigError, match="base model mismatch"):
            call()


def test_dp_sgd_applies_to_head() -> None:
    private = DPSGDConfig(noise_multiplier=1.0)
    inside, outside = (
        Pretrained(base=BASE, head=Softmax(classes=3, dp_sgd=private)),
        Pretrained(base=BASE, head=Softmax(classes=3), dp_sgd=private),
    )
    assert (
        inside == outside
        and inside.privacy_event(70) == Softmax(classes=3, dp_sgd=private).privacy_event(70) is not None
    )
    params, key = inside.init(KEY, DATA), Key.of_secret(bytes(32))
    noisy = inside.fit(params, DATA, LocalWork(), key)
    assert "loss" not in noisy.scalars
    head = Softmax(classes=3, dp_sgd=private)
    feature_data = Examples(inside.features(X), DATA.y)
    assert np.array_equal(
        noisy.delta.array, head.fit(head.init(KEY, feature_data), feature_data, LocalWork(), key).delta.array
    )


def test_invalid_settings_and_data_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="head must be Softmax, Linear, MLP or Torch, not BoostedTrees"):
        Pretrained(base=BASE, head=hs.learners.BoostedTrees())
    with pytest.raises(ConfigError, match="does not accept inputs of shape"):
        Pretrained(base=BASE, head=HEAD).init(KEY, Examples(X[:, :4], DATA.y))
    with pytest.raises(ConfigError, match=r"Pretrained\.device 'tpu' is not a valid device"):
        Pretrained(base=BASE, head=HEAD, device="tpu").init(KEY, DATA)
    listed = Pretrained(base="hf:unlisted/model", head=HEAD)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), listed)
    assert summary_of(plan).code == ("hf:unlisted/model",)
    (tmp_path / "plan.toml").write_text(plan.to_toml())
    assert hs.Plan.load(tmp_path / "plan.toml").learner == listed
    with (
        importing_only(["hf:other/model"]),
        pytest.raises(ConfigError, match="allowed_models does not allow 'hf:unlisted/model'"),
    ):
        listed.init(KEY, DATA)


SIZES: dict[str, Any] = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}


@pytest.mark.slow
def test_text_and_image_transformer_features(tmp_path: Path) -> None:
    transformers: Any = pytest.importorskip("transformers")
    bert = transformers.BertModel(transformers.BertConfig(vocab_size=50, pad_token_id=0, **SIZES))
    bert.eval().save_pretrained(tmp_path / "texts")
    tokens = np.random.default_rng(0).integers(1, 50, (40, 5))
    padded = np.concatenate([tokens, np.zeros((40, 3), np.int64)], 1)
    text_learner = Pretrained(base=f"hf:{tmp_path}/texts", head=HEAD)
    with torch.no_grad():
        mean = bert(input_ids=torch.from_numpy(tokens)).last_hidden_state.mean(1).numpy()
    np.testing.assert_allclose(text_learner.features(padded), mean, atol=1e-5)

    vit = transformers.ViTModel(transformers.ViTConfig(image_size=8, patch_size=4, **SIZES))
    vit.eval().save_pretrained(tmp_path / "images")
    settings = {"image_mean": [0.5, 0.4, 0.3], "image_std": [0.2, 0.3, 0.4], "size": {"height": 8, "width": 8}}
    transformers.ViTImageProcessor(**settings).save_pretrained(tmp_path / "images")
    pixels = np.random.default_rng(1).integers(0, 256, (40, 3, 8, 8)).astype(np.uint8)
    image_learner = Pretrained(base=f"hf:{tmp_path}/images", head=HEAD)
    mean, std = (np.array(settings[name]).reshape(3, 1, 1) for name in ("image_mean", "image_std"))
    with torch.no_grad():
        normalized = torch.from_numpy(((pixels / 255 - mean) / std).astype(np.float32))
        expected = vit(pixel_values=normalized).last_hidden_state.mean(1).numpy()
    np.testing.assert_allclose(image_learner.features(pixels), expected, atol=1e-5)
    np.testing.assert_allclose(image_learner.features(hs.data.arrays(pixels, np.zeros(40)).x), expected, atol=1e-5)
    with pytest.raises(DataError, match="do not standardize them"):
        image_learner.features(normalized.numpy())


@pytest.mark.slow
def test_network_and_worker_runs_match_single_process(computed: list[int]) -> None:
    learner = Pretrained(base="tests.learners.test_pretrained:deterministic_base", head=HEAD)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=4), learner, hs.clip(1.0) | hs.secure_sum())
    run = laws.runs_over_a_network(plan, parties())
    parallel_run = hs.simulate(plan, parties(), workers=2, progress=False)
    assert run.params is not None and run.params.equals(parallel_run.params)
