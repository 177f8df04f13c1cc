"""The Keras learner against Keras's own ``fit``."""

import numpy as np
import pytest

pytest.importorskip("keras")
import keras

import hansa as hs
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.errors import ConfigError

pytestmark = pytest.mark.slow
layers = keras.layers
RNG = np.random.default_rng(0)
X = RNG.normal(size=(44, 4)).astype(np.float32)
Y, WEIGHTS = (X[:, 0] > 0).astype(np.int64), RNG.uniform(0.5, 2.0, 44)
DATA = Examples(X, Y)


class Penalty(layers.Layer):
    def build(self, shape):
        self.gain = self.add_weight(shape=shape[-1:], initializer="ones")  # Keras numbers it per process

    def call(self, x):
        self.add_loss(0.01 * keras.ops.mean(keras.ops.square(x)))
        return x * self.gain


def transfer_model():
    keras.utils.set_random_seed(0)
    base = keras.Sequential([keras.Input((4,)), layers.Dense(5), layers.BatchNormalization()], name="base")
    base.trainable = False
    x = keras.Input((4,))
    hidden = base(layers.Normalization(mean=0.5, variance=2.0)(x))
    hidden = layers.Dense(5, kernel_regularizer="l2", kernel_constraint=keras.constraints.MaxNorm(0.5), use_bias=False)(
        hidden
    )
    hidden = Penalty()(layers.Dropout(0.3, noise_shape=(None, 5))(layers.BatchNormalization(name="norm")(hidden)))
    model = keras.Model(x, layers.Dense(2, "softmax", name="classifier")(hidden))
    optimizer = keras.optimizers.Adam(keras.optimizers.schedules.ExponentialDecay(0.05, 5, 0.7), clipnorm=1.0)
    model.compile(optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def affine():
    model = keras.Sequential([keras.Input((4,)), layers.Dense(2, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.3), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model


class Batches(keras.utils.PyDataset):
    def __len__(self):
        return 5

    def __getitem__(self, index):
        return tuple(part[10 * index : 10 * index + 10] for part in (X, Y, WEIGHTS))


def stream():
    yield from (Batches()[index] for index in range(5))


@pytest.fixture(scope="module")
def fitted():
    model = transfer_model()
    model.fit(X, Y, sample_weight=WEIGHTS, batch_size=10, epochs=6, shuffle=False, verbose=0)
    return model


TRANSFER = hs.learners.Keras(model=transfer_model, batch_size=10, epochs=2, shuffle=False)


@pytest.mark.parametrize(
    "data",
    [Examples(X, Y, weights=WEIGHTS), LocalData(Batches), LocalData(stream)],
    ids=["arrays", "dataset", "stream"],
)
def test_rounds_of_one_party_equal_fit(data, fitted, tmp_path):
    params, site = TRANSFER.init(Key.root(0), data), Site("north", tmp_path)
    for round in (1, 2, 3):
        TRANSFER.fit(params, data.at(site), LocalWork(round), Key.root(9))  # an attempt that a crash interrupted
        update = TRANSFER.fit(params, data.at(site), LocalWork(round), Key.root(round))
        params = params + update.delta.array
    assert (update.weight, update.scalars["steps"]) == (44 if isinstance(data, LocalData) else data.total, 10)
    for ours, theirs in zip(TRANSFER.to_native(params).get_weights(), fitted.get_weights(), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-5)
    expected = fitted.evaluate(X, Y, sample_weight=WEIGHTS, batch_size=10, verbose=0, return_dict=True)
    metrics = TRANSFER.evaluate(params, data)
    assert {name: metrics[name] for name in expected} == pytest.approx(expected, abs=1e-5)


def test_single_client_run_returns_the_trained_weights_exactly(fitted):
    parties = hs.data.local({"north": {}}, loader=lambda split: Batches())
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=1), TRANSFER), parties)
    for ours, theirs in zip(run.model().get_weights(), fitted.get_weights(), strict=True):
        np.testing.assert_array_equal(ours, theirs)


def test_roles_and_layers_come_from_keras():
    params = TRANSFER.init(Key.root(0), DATA)
    roles = {spec.name: spec.role for spec in TRANSFER.list_tensors(params)}
    assert roles.items() >= {
        "base.dense.kernel": "frozen", "base.batch_normalization.moving_mean": "frozen", "penalty.variable": "trainable",
        "norm.moving_variance": "statistic", "dropout.seed_generator_state": "counter",
    }.items()  # fmt: skip
    assert {*params.layout.names} == {name for name, role in roles.items() if role in ("trainable", "statistic")}
    assert TRANSFER.find_layers("head", params, DATA) == {"classifier.kernel", "classifier.bias"}
    assert TRANSFER.find_layers("batch_norm", params, DATA) == {name for name in roles if name.startswith("norm.")}
    frozen_norm = hs.learners.Keras(model=transfer_model, roles={"norm.*": "frozen"})
    start = frozen_norm.init(Key.root(0), DATA)
    assert not start.layout.buffers and frozen_norm.fit(start, DATA, LocalWork(), Key.root(0)).delta.array.any()


def test_fedprox_matches_numpy_learner():
    parties = hs.data.arrays(X, Y).partition(hs.data.IID(), parties=2, seed=0)
    keras_run, numpy_run = (
        hs.simulate(hs.Plan(hs.FedProx(mu=0.5, rounds=2, cohort=2), learner), parties, progress=False)
        for learner in (
            hs.learners.Keras(model=affine, batch_size=44, epochs=3),
            hs.learners.Softmax(2, optimizer=hs.SGD(0.3), batch_size=44, epochs=3),
        )
    )
    np.testing.assert_allclose(keras_run.model().get_weights()[0].T, numpy_run.params["weight"], atol=1e-5)


def test_parties_have_different_dropout_masks():
    def model():
        made = keras.Sequential([keras.Input((4,)), layers.Dropout(0.5), layers.Dense(1)])
        made.compile("sgd", "mse")
        return made

    learner = hs.learners.Keras(model=model, shuffle=False)
    start = learner.init(Key.root(0), DATA)
    first, other, same = (learner.fit(start, DATA, LocalWork(), Key.root(seed)).delta.array for seed in (1, 2, 1))
    assert np.array_equal(first, same) and not np.allclose(first, other)


def test_other_frozen_weights_are_rejected():
    def model(value):
        frozen = layers.Dense(3, kernel_initializer=keras.initializers.Constant(value), trainable=False)
        made = keras.Sequential([keras.Input((4,)), frozen, layers.Dense(1)])
        made.compile("sgd", "mse")
        return made

    params = hs.learners.Keras(model=lambda: model(1.0)).init(Key.root(0), DATA)
    with pytest.raises(ConfigError, match="frozen parameter mismatch"):
        hs.learners.Keras(model=lambda: model(1.1)).evaluate(params, DATA)


def test_model_must_be_built_and_compiled():
    for model, message in (
        (lambda: keras.Sequential([layers.Dense(2)]), "not built"),
        (lambda: keras.Sequential([keras.Input((4,)), layers.Dense(2)]), "not compiled"),
    ):
        with pytest.raises(ConfigError, match=message):
            hs.learners.Keras(model=model).init(Key.root(0), DATA)


def several_steps_per_execution():
    model = affine()
    model.compile(model.optimizer, model.loss, steps_per_execution=4)
    return model


def halve_rate_after_each_epoch():
    class Halve(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None):
            self.model.optimizer.learning_rate = float(self.model.optimizer.learning_rate) / 2

    return [Halve()]


@pytest.mark.parametrize("steps", [0, 7])
def test_requests_equal_gradient_descent_in_numpy(steps):
    learner = hs.learners.Keras(model=several_steps_per_execution, shuffle=False, callbacks=halve_rate_after_each_epoch)
    start = learner.init(Key.root(0), DATA)
    correction = np.linspace(-0.2, 0.2, start.size, dtype=np.float32)
    work = LocalWork(steps=steps, batch_size=10, lr_scale=0.5, proximal=0.4, gradient_correction=correction)
    update = learner.fit(start, DATA, work, Key.root(1))

    weights = np.zeros((5, 2))  # the kernel, and the bias as its last row
    features = np.column_stack([X, np.ones(len(X))])
    for step in range(steps):
        epoch, batch = divmod(step, 5)
        rows = slice(10 * batch, 10 * batch + 10)
        odds = np.exp(features[rows] @ weights)
        errors = odds / odds.sum(axis=1, keepdims=True) - np.eye(2)[Y[rows]]
        gradient = features[rows].T @ errors / len(errors) + 0.4 * weights + correction.reshape(5, 2)
        weights -= 0.5 * 0.3 / 2**epoch * gradient

    assert update.scalars["steps"] == steps
    np.testing.assert_allclose(update.delta.array, weights.ravel(), atol=1e-5)
