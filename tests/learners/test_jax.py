"""The JAX learner: agreement with the NumPy learner, Flax modules, and unsupported models."""

from __future__ import annotations

import os
import signal
from typing import Any

import numpy as np
import pytest

pytest.importorskip("jax")
pytest.importorskip("flax")
import jax
from flax import linen, nnx

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, DataError
from hansa.learners import SGD, Adam, AdamW, Softmax
from hansa.learners.jax import Jax, engines
from hansa.learners.optimizers import Optimizer

KEY = Key.root(5)
RNG = np.random.default_rng(1)
X = RNG.normal(size=(40, 5)).astype(np.float32)
Y = np.arange(40) % 3


def zeros(key: Any, x: Any) -> Any:
    return [jax.numpy.zeros((3, 5)), jax.numpy.zeros(3)]


def affine(variables: Any, x: Any) -> Any:
    return x @ variables[0].T + variables[1]


class DropoutNet(linen.Module):
    @linen.compact
    def __call__(self, x: Any, train: bool = False) -> Any:
        return linen.Dense(3)(linen.Dropout(0.5, deterministic=not train)(linen.relu(linen.Dense(8)(x))))


class Affine(nnx.Module):
    def __init__(self, rngs: Any) -> None:
        self.layer = nnx.Linear(5, 3, rngs=rngs)

    def __call__(self, x: Any) -> Any:
        return self.layer(x)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "is_looped"),
    [
        (SGD(0.3, momentum=0.5, nesterov=True, weight_decay=0.1), True),
        (Adam(0.1, weight_decay=0.1), True),
        (AdamW(0.1, weight_decay=0.1), False),
    ],
    ids=["SGD-looped", "Adam-looped", "AdamW-stepwise"],
)
def test_logistic_regression_matches_numpy_learner(
    optimizer: Optimizer, is_looped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cover every ``LocalWork`` setting, unequal party sizes, per-party starts and sample weights in one call."""
    monkeypatch.setattr(engines, "should_loop", lambda *_: is_looped)
    vector = RNG.normal(size=18).astype(np.float32)
    works = [
        LocalWork(round=3, lr_scale=0.5),
        LocalWork(proximal=0.7, gradient_correction=vector, epochs=3),
        LocalWork(proximal=0.7, initial_params=vector, steps=4),
        LocalWork(full_batch=True),
        LocalWork(),
        LocalWork(epochs=0),
    ]
    ends = (9, 19, 20, 40, 40, 40)
    datas = [Examples(X, Y, np.arange(a, b)) for a, b in zip((0, 9, 19, 20, 40, 0), ends, strict=True)]
    datas[1] = Examples(X, Y, datas[1].rows, weights=np.arange(40.0))
    rngs = [KEY.child("party", index) for index in range(6)]
    numpy, flax = (kind(optimizer=optimizer, batch_size=4, epochs=2, **kwargs) for kind, kwargs in
                   ((Softmax, {"classes": 3}), (Jax, {"model": (zeros, affine)})))  # fmt: skip
    start = numpy.init(KEY, datas[0]) + vector[::-1]
    same = flax.init(KEY, datas[0]).replaced(start.flat)
    for expected, actual in zip(
        numpy.fit_many(start, datas, works, rngs), flax.fit_many(same, datas, works, rngs), strict=True
    ):
        np.testing.assert_allclose(actual.delta.array, expected.delta.array, rtol=2e-5, atol=2e-6)
        assert actual.weight == expected.weight and actual.scalars == pytest.approx(expected.scalars, rel=1e-5)
    assert flax.evaluate_many(same, datas[:3]) == [
        pytest.approx(expected) for expected in numpy.evaluate_many(start, datas[:3])
    ]


@pytest.mark.slow
def test_flax_dropout_applies_only_in_training() -> None:
    data = Examples(X, Y)
    learner = Jax(model=DropoutNet, training={"train": True}, metrics=("f1", "accuracy"))
    start = learner.init(KEY, data)
    first, same, other = (learner.fit(start, data, LocalWork(), Key.root(seed)).delta.array for seed in (1, 1, 2))
    assert np.array_equal(first, same) and not np.allclose(first, other)
    expected = np.asarray(jax.jit(DropoutNet().apply)(learner.to_native(start), X))
    np.testing.assert_allclose(learner.predict(start, X), expected, rtol=1e-5, atol=1e-6)
    assert learner.evaluate(start, data)["accuracy"] == np.mean(expected.argmax(1) == Y)
    assert not np.allclose(learner.forward(start, X, KEY), expected, atol=1e-2)


@pytest.mark.slow
def test_invalid_models_settings_and_data_are_rejected() -> None:
    normed = linen.Sequential([linen.Dense(3), linen.BatchNorm(use_running_average=False)])
    data = Examples(X, Y)
    for model, message in (
        (lambda: normed, "updates its statistics in evaluation"),
        (lambda: linen.Dense(3, param_dtype="bfloat16"), "are bfloat16; all must be float32"),
        ((lambda key, x: {"a.b": X}, lambda variables, x: x), "unsupported pytree key"),
        ((zeros, lambda p, x: x @ p[0]), "does not accept inputs of shape"),
        ((zeros, lambda p, x: {"scores": affine(p, x)}), "must return one array .* got dict"),
        ((zeros, lambda p, x: jax.nn.softmax(affine(p, x))), "ends in a softmax"),
    ):
        with pytest.raises(ConfigError, match=message):
            Jax(model=model).init(KEY, data)
    for settings, message in (
        ({"model": 3}, "must be a factory"),
        ({"model": "flax.linen"}, "must have the form"),
        ({"model": "flax.linen:Dens"}, "cannot be imported"),
        ({"model": linen.Dense}, "callable with no arguments"),
        ({"model": linen.Dense(3)}, "instance of Dense"),
        ({"training": {"train": [True]}}, "must be a boolean"),
        ({"loss": "cross_entropie"}, "'cross_entropy'"),
        ({"loss": max, "metrics": ("f1",)}, "named loss"),
        ({"metrics": ("r2",)}, "r2"),
        ({"optimizer": "sgd"}, "must be SGD, Adam or AdamW"),
    ):
        with pytest.raises(ConfigError, match=message):
            Jax(**{"model": (zeros, affine)} | settings)
    with pytest.raises(ConfigError, match="ends in a sigmoid"):
        Jax(model=(zeros, lambda p, x: jax.nn.sigmoid(affine(p, x))[:, 0]), loss="bce_with_logits").init(KEY, data)
    # Neither is a softmax: a mean of scores, and an L1 normalization.
    for scores in (lambda x: (x + 1).mean(1, keepdims=True), lambda x: (x + 1) / jax.numpy.abs(x + 1).sum()):
        Jax(model=(zeros, lambda p, x, scores=scores: scores(affine(p, x)))).init(KEY, data)
    learner = Jax(model=(zeros, affine))
    start = learner.init(KEY, data)
    with pytest.raises(ConfigError, match="do not match Jax"):
        learner.fit(Softmax(3).init(KEY, data), data, LocalWork(), KEY)
    with pytest.raises(DataError, match="label 3"):
        learner.fit(start, Examples(X, Y + 1), LocalWork(), KEY)
    with pytest.raises(DataError, match="no examples"):
        learner.evaluate(start, Examples(X[:0], Y[:0]))


@pytest.mark.slow
def test_flax_nnx_module_works_through_linen_bridge() -> None:
    learner = Jax(model=lambda: nnx.bridge.ToLinen(Affine))
    start = learner.init(KEY, Examples(X, Y))
    assert start.layout.names == ("params.layer.bias", "params.layer.kernel")
    np.testing.assert_allclose(learner.predict(start, X), X @ start["params.layer.kernel"], rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_gradient_uses_sample_weights() -> None:
    data = Examples(X, Y, weights=np.arange(40.0) % 4)  # ten examples have the weight 0
    numpy, learner = Softmax(3), Jax(model=(zeros, affine))
    start = numpy.init(KEY, data)
    gradient = learner.gradient(learner.init(KEY, data), data)
    np.testing.assert_allclose(gradient, numpy.gradient(start, data), rtol=1e-5, atol=1e-6)


@pytest.mark.slow
def test_nan_feature_raises_data_error() -> None:
    learner, with_nan = Jax(model=(zeros, affine)), X.copy()
    with_nan[7, 2] = np.nan
    start = learner.init(KEY, Examples(X, Y))
    for call in (lambda data: learner.fit(start, data, LocalWork(), KEY), lambda data: learner.evaluate(start, data)):
        with pytest.raises(DataError, match="feature 2 of example 7"):
            call(Examples(with_nan, Y))


def test_forked_process_raises_instead_of_deadlocking() -> None:
    learner, data = Jax(model=(zeros, affine)), Examples(X, Y)
    child = os.fork()
    if not child:
        signal.alarm(20)
        try:
            learner.init(KEY, data)
        except ConfigError as error:
            os._exit(7 if "workers = 1" in str(error) else 1)
        os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7


@pytest.mark.slow
def test_a_simulation_with_workers_runs_in_one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Jax, "clients_per_batch", lambda self, params: 1)  # only several batches would go to workers
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=4), Jax(model=(zeros, affine)))
    data = hs.data.arrays(X, Y).partition(hs.data.IID(), parties=4, seed=0)

    with pytest.warns(RuntimeWarning, match="JAX's threads|platform lacks"):
        with_workers = hs.simulate(plan, data, workers=2)

    alone = hs.simulate(plan, data)
    jax.tree.map(np.testing.assert_array_equal, with_workers.model(), alone.model())


@pytest.mark.slow
def test_evaluation_and_gradients_of_a_wide_model_run_in_small_blocks(monkeypatch):
    import flax.linen as linen

    from hansa.learners.jax import training

    def model():
        return linen.Sequential([linen.Dense(20_000), linen.Dense(2)])

    x = np.random.default_rng(0).normal(size=(100, 2)).astype(np.float32)
    data, rows = Examples(x, (x[:, 0] > 0).astype(np.int64)), []
    small, large = Jax(model=model, batch_size=1), Jax(model=model, batch_size=128)
    params = small.init(Key.root(0), data)
    metrics, gradient = large.evaluate(params, data), large.gradient(params, data)
    for name in ("outputs", "gradients"):
        original = getattr(training, name)
        monkeypatch.setattr(training, name, lambda *a, f=original: rows.append(a[2].size // 2) or f(*a))
    assert small.evaluate(params, data) == pytest.approx(metrics, rel=1e-5)
    np.testing.assert_allclose(small.gradient(params, data), gradient, atol=1e-4)
    assert small.predict(params, x).shape == (100, 2)
    assert max(rows) == 32
