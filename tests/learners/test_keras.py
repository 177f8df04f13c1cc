"""Keras models, trained by the JAX learner."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

pytest.importorskip("jax")
pytest.importorskip("keras")
import keras

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import Softmax
from hansa.learners.jax import Jax

X = np.random.default_rng(2).normal(size=(48, 5)).astype(np.float32)
DATA = Examples(X, np.arange(48) % 3)

pytestmark = pytest.mark.slow


def affine() -> Any:
    return keras.Sequential([keras.Input((5,)), keras.layers.Dense(3, kernel_initializer="zeros")])


def dropout_net() -> Any:
    dense = keras.layers.Dense
    return keras.Sequential([keras.Input((5,)), dense(8, "relu"), keras.layers.Dropout(0.5), dense(3)])


def test_fedprox_matches_numpy_learner() -> None:
    parties = hs.data.arrays(X, DATA.y).partition(hs.data.IID(), parties=3, seed=0)
    keras_run, numpy_run = (
        hs.simulate(hs.Plan(hs.FedProx(mu=0.1, rounds=3, cohort=3), learner), parties)
        for learner in (Jax(model=affine, optimizer=hs.SGD(0.3)), Softmax(3, optimizer=hs.SGD(0.3)))
    )
    kernel, bias = keras_run.model().get_weights()
    assert numpy_run.params is not None
    np.testing.assert_allclose(kernel.T, numpy_run.params["weight"], rtol=1e-4, atol=1e-6)
    np.testing.assert_allclose(bias, numpy_run.params["bias"], rtol=1e-4, atol=1e-6)


def test_dropout_applies_only_in_training_and_is_seeded() -> None:
    learner = Jax(model=dropout_net)
    start = learner.init(Key.root(0), DATA)
    # Keras numbers layers per process, but all parties must agree on the names.
    assert start.layout.names == tuple(f"sequential/dense{n}.{part}" for n in ("", "_1") for part in ("bias", "kernel"))
    assert learner.init(Key.root(0), DATA).equals(start) and not learner.init(Key.root(1), DATA).equals(start)
    full_batch = LocalWork(full_batch=True)  # removes the effect of shuffling
    first, same, other = (learner.fit(start, DATA, full_batch, Key.root(seed)).delta.array for seed in (1, 1, 2))
    assert np.array_equal(first, same) and not np.allclose(first, other, atol=1e-5)
    np.testing.assert_allclose(learner.to_native(start)(X), learner.predict(start, X), rtol=1e-5, atol=1e-6)


def test_unsupported_keras_model_is_rejected() -> None:
    dense = keras.layers.Dense
    for make, message in (
        (lambda: keras.Sequential([keras.Input((5,)), dense(3, "softmax")]), "ends in a softmax"),
        (lambda: keras.Sequential([keras.layers.Dense(3)]), r"not built.*keras.Input\(shape\)"),
    ):
        with pytest.raises(ConfigError, match=message):
            Jax(model=make).init(Key.root(0), DATA)
    with pytest.raises(ConfigError, match="instance of Sequential"):
        Jax(model=affine())


def test_frozen_base_batch_norm_regularizer_and_constraint_match_fit() -> None:
    def make() -> Any:
        keras.utils.set_random_seed(0)
        dense, given = keras.layers.Dense, keras.Input((5,))
        towers = [keras.Sequential([keras.Input((5,)), dense(4, name="same")], name=name) for name in ("left", "right")]
        hidden = keras.layers.Add()([tower(dense(5, trainable=False)(given)) for tower in towers])
        head = dense(3, name="head", kernel_regularizer="l2", kernel_constraint="non_neg")
        return keras.Model(given, head(keras.layers.BatchNormalization(momentum=0.5)(hidden)))

    learner, expected = Jax(model=make, optimizer=hs.SGD(0.3), batch_size=len(X), epochs=3), make()
    expected.compile(keras.optimizers.SGD(0.3), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    expected.fit(X, DATA.y, batch_size=len(X), epochs=3, verbose=0)
    start = learner.init(Key.root(0), DATA)
    trained = learner.to_native(start + learner.fit(start, DATA, LocalWork(), Key.root(0)).delta.array)
    for ours, theirs in zip(trained.get_weights(), expected.get_weights(), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-5)
    assert learner.find_layers("head", start, DATA) == {"head.kernel", "head.bias"}


def test_flax_layers_come_from_the_jaxpr() -> None:
    linen = pytest.importorskip("flax.linen")

    class Net(linen.Module):  # type: ignore[misc, name-defined]
        @linen.compact  # type: ignore[untyped-decorator]
        def __call__(self, x: Any, train: bool = False) -> Any:
            hidden = linen.BatchNorm(not train, name="z_norm")(linen.Dense(4, name="stem")(x))
            return linen.Dense(3, name="classifier")(linen.relu(hidden))

    learner = Jax(model=Net, training={"train": True}, batch_size=20)
    start = learner.init(Key.root(0), DATA)
    assert learner.find_layers("head", start, DATA) == {"params.classifier.kernel", "params.classifier.bias"}
    assert learner.find_layers("first_dense", start, DATA) == {"params.stem.kernel"}
    assert learner.find_layers("batch_norm", start, DATA) == {name for name in start.layout.names if "z_norm" in name}
    trained = start + learner.fit(start, DATA, LocalWork(full_batch=True), Key.root(0)).delta.array
    batch_mean = X.mean(0) @ start["params.stem.kernel"]
    np.testing.assert_allclose(trained["batch_stats.z_norm.mean"], 0.01 * batch_mean, atol=1e-6)
