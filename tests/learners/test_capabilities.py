"""Optional learner capabilities: gradients, prediction, split forward and backward passes, and per-party models."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pytest

pytest.importorskip("jax")
pytest.importorskip("torch")
pytest.importorskip("sklearn")
import jax
from sklearn.linear_model import LogisticRegression, Perceptron, Ridge, SGDClassifier
from sklearn.neural_network import MLPClassifier
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import BatchLearner, LocalWork, SupportsGradients, SupportsPredict, SupportsSplit
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.learners import MLP, SGD, Linear, Softmax
from hansa.learners.jax import Jax
from hansa.learners.sklearn.learner import Sklearn
from hansa.learners.torch import Torch

KEY = Key.root(4)
RNG = np.random.default_rng(0)
X = RNG.normal(size=(24, 5))
CLASSES, VALUES = np.arange(24) % 3, RNG.normal(size=(24, 3))


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3)).double()


def batch_norm_net() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Linear(4, 3)).double()


def dropout_net() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 8), nn.Dropout(0.5), nn.Linear(8, 3)).double()


def jax_init(key: Any, x: Any) -> Any:
    draws = jax.random.normal(key, (2, 5, 5), "float64")
    return [{"w": draws[0, :, :4], "b": draws[1, 0, :4]}, {"w": draws[1, :4, :3], "b": draws[0, 0, :3]}]


def jax_apply(variables: Any, x: Any) -> Any:
    first, last = variables
    return jax.numpy.tanh(x @ first["w"] + first["b"]) @ last["w"] + last["b"]


@pytest.fixture(autouse=True)
def float64_in_jax() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


DIFFERENTIABLE: list[Any] = [
    (Linear(dtype="float64", l2=0.3), VALUES),
    (Softmax(dtype="float64", l2=0.3), CLASSES),
    (MLP((4, 6), activation="tanh", dtype="float64"), CLASSES),
    (MLP((4,), loss="mse", dtype="float64"), VALUES),
    (Torch(model=network), CLASSES),
    (Torch(model=network, loss="mse"), VALUES),
    (Torch(model=network, loss=lambda output, target: (output - target).abs().sum(1).mean()), VALUES),
    # JAX compilation takes half a second per call.
    pytest.param(Jax(model=(jax_init, jax_apply)), CLASSES, marks=pytest.mark.slow),
]
LEARNERS = pytest.mark.parametrize(("learner", "y"), DIFFERENTIABLE, ids=lambda value: type(value).__name__)


def random_params(learner: Any, data: Examples, seed: int = 0) -> Params:
    params: Params = learner.init(KEY, data)
    return params + np.where(np.arange(params.size) < params.layout.trained, 0.3, 0.0) * np.random.default_rng(
        seed
    ).normal(size=params.size)


def l2_penalty(learner: Any, params: Params) -> float:
    weights = [tensor for name, tensor in params.tensors().items() if name.endswith("weight")]
    return float(getattr(learner, "l2", 0.0) / 2 * sum(float((weight**2).sum()) for weight in weights))


@LEARNERS
def test_gradient_matches_finite_differences(learner: Any, y: Array) -> None:
    data = Examples(X, y)
    params = random_params(learner, data)
    gradient = learner.gradient(params, data)
    assert gradient.shape == params.flat.shape

    def loss(flat: Array) -> float:
        at = params.replaced(flat)
        return float(learner.evaluate(at, data)["loss"]) + l2_penalty(learner, at)

    for index in range(0, params.size, 3):
        perturbation = np.zeros(params.size)
        perturbation[index] = 1e-5
        numeric = (loss(params.flat + perturbation) - loss(params.flat - perturbation)) / 2e-5
        assert gradient[index] == pytest.approx(numeric, abs=1e-7)


@LEARNERS
def test_full_batch_step_follows_negative_gradient(learner: Any, y: Array) -> None:
    data = Examples(X, y)
    params = random_params(learner, data)
    rate = learner.optimizer.learning_rate
    update = learner.fit(params, data, LocalWork(steps=1, full_batch=True), KEY)
    np.testing.assert_allclose(update.delta.array, -rate * learner.gradient(params, data), rtol=1e-9, atol=1e-12)


@LEARNERS
def test_batched_gradients_match_per_party_gradients(learner: Any, y: Array) -> None:
    parts = [np.arange(7), np.array([3]), np.arange(5, 24), np.array([3, 4]), np.zeros(0, int)]
    shared = [Examples(X, y, rows) for rows in parts]
    params = random_params(learner, shared[0])
    gradients = learner.gradients(params, shared)
    eye = np.eye(len(parts))
    for index, data in enumerate(shared):
        single = learner.gradient(params, Examples(data.x, data.y)) if len(data) else np.zeros(params.size)
        np.testing.assert_allclose(gradients.weighted_sum(eye[index]), single, rtol=1e-9, atol=1e-12)
    singles = learner.gradients(params, [Examples(X, y, np.array([row])) for row in range(24)])
    np.testing.assert_allclose(
        singles.weighted_sum(np.full(24, 1 / 24)), learner.gradient(params, Examples(X, y)), atol=1e-12
    )


@LEARNERS
def test_backward_matches_gradient(learner: Any, y: Array) -> None:
    data = Examples(X, y)
    params = random_params(learner, data)
    output = learner.forward(params, X, KEY)
    np.testing.assert_allclose(output, learner.predict(params, X), rtol=1e-12)
    loss, grad_output = learner.loss_and_grad(output, y)
    assert loss == pytest.approx(learner.evaluate(params, data)["loss"])
    grad_params, grad_input = learner.backward(params, X, grad_output, KEY)
    np.testing.assert_allclose(grad_params, learner.gradient(params, data), atol=1e-12)
    assert grad_input.shape == X.shape
    with pytest.raises(ConfigError, match="output gradient has shape"):
        learner.backward(params, X, grad_output[:3], KEY)


@pytest.mark.parametrize(
    ("bottom", "top"),
    [
        (
            Torch(model=lambda: nn.Sequential(nn.Linear(5, 4), nn.Tanh()).double()),
            Torch(model=lambda: nn.Linear(4, 3).double()),
        ),
        (Torch(model=lambda: nn.Sequential(nn.Linear(5, 4), nn.Tanh()).double()), Softmax(classes=3, dtype="float64")),
    ],
)
def test_split_network_gradient_matches_full_network(bottom: Any, top: Any) -> None:
    full = Torch(model=network)
    params = random_params(full, Examples(X, CLASSES))
    bottom_params = bottom.init(KEY, Examples(X)).replaced(params.flat[:24])
    z = bottom.forward(bottom_params, X, KEY)
    top_params = top.init(KEY, Examples(z, CLASSES)).replaced(params.flat[24:])
    loss, grad_output = top.loss_and_grad(top.forward(top_params, z, KEY), CLASSES)
    grad_top, grad_z = top.backward(top_params, z, grad_output, KEY)
    grad_bottom, _ = bottom.backward(bottom_params, X, grad_z, KEY)
    assert loss == pytest.approx(full.evaluate(params, Examples(X, CLASSES))["loss"])
    np.testing.assert_allclose(
        np.concatenate([grad_bottom, grad_top]), full.gradient(params, Examples(X, CLASSES)), atol=1e-12
    )


def test_forward_and_backward_use_same_dropout_mask() -> None:
    learner = Torch(model=dropout_net)
    params = random_params(learner, Examples(X, CLASSES))
    first, same, other = (learner.forward(params, X, Key.root(seed)) for seed in (1, 1, 2))
    assert np.array_equal(first, same) and not np.allclose(first, other)
    grad_output = np.ones_like(first)
    gradient, _ = learner.backward(params, X, grad_output, Key.root(1))
    perturbation = 1e-6 * RNG.normal(size=params.size)
    change = (
        learner.forward(params + perturbation, X, Key.root(1)).sum()
        - learner.forward(params + -perturbation, X, Key.root(1)).sum()
    )
    assert change == pytest.approx(2 * float(gradient @ perturbation), rel=1e-5)


def test_split_forward_rejects_running_statistics() -> None:
    learner = Torch(model=batch_norm_net)
    params = learner.init(KEY, Examples(X))
    assert not learner.gradient(params, Examples(X, CLASSES))[params.layout.trained :].any()
    with pytest.raises(ConfigError, match="running statistics"):
        learner.forward(params, X, KEY)


@pytest.mark.parametrize(
    ("estimator", "y"),
    [(SGDClassifier(loss="log_loss"), CLASSES), (SGDClassifier(), CLASSES), (Perceptron(), CLASSES > 0), (Ridge(), VALUES),
     (LogisticRegression(), CLASSES > 0), (MLPClassifier((4,)), CLASSES)],
)  # fmt: skip
def test_sklearn_predictions_match_metrics(estimator: Any, y: Array) -> None:
    learner, data = Sklearn(estimator), Examples(X, y.astype(int) if y.ndim == 1 else y)
    params = learner.init(KEY, data)
    params = params + learner.fit(params, data, LocalWork(), KEY).delta.array
    predictions = learner.predict(params, X)
    metrics = learner.evaluate(params, data)
    if y.ndim == 2:
        assert metrics["mse"] == pytest.approx(np.mean((predictions - y) ** 2))
        return
    assert predictions.shape == (24, int(y.max()) + 1)
    assert metrics["accuracy"] == np.mean(predictions.argmax(1) == y)
    if not isinstance(estimator, Perceptron) and getattr(estimator, "loss", "") != "hinge":
        np.testing.assert_allclose(np.exp(predictions).sum(1), 1.0)


BATCHED: list[Any] = [
    Softmax(classes=3, optimizer=SGD(0.2, momentum=0.5), batch_size=4),
    Softmax(classes=3, optimizer=SGD(0.2, momentum=0.5), batch_size=4, engine="book"),
    *(Torch(model=lambda: nn.Linear(5, 3), optimizer=SGD(0.2, momentum=0.5), batch_size=4, engine=engine)
      for engine in ("auto", "sequential", "batched")),
    Sklearn(SGDClassifier(), classes=3),
]  # fmt: skip


@pytest.mark.parametrize(
    "learner", BATCHED, ids=lambda learner: f"{type(learner).__name__}-{getattr(learner, 'engine', '')}"
)
def test_fit_many_supports_per_party_models(learner: BatchLearner) -> None:
    datas = [Examples(X, CLASSES, rows) for rows in (np.arange(9), np.arange(9, 15), np.arange(9), np.arange(15, 24))]
    models: Sequence[Params] = [random_params(learner, datas[0], seed) for seed in range(4)]
    plain = not isinstance(learner, Sklearn)
    works = [LocalWork(proximal=0.3 * plain), LocalWork(), LocalWork(), LocalWork(epochs=2)]
    rngs = [KEY.child("party", index) for index in range(4)]
    batched = learner.fit_many(models, datas, works, rngs)
    for update, params, data, work, rng in zip(batched, models, datas, works, rngs, strict=True):
        single = learner.fit(params, data, work, rng)
        np.testing.assert_allclose(update.delta.array, single.delta.array, atol=1e-6)
        assert update.scalars == pytest.approx(single.scalars, rel=1e-5)
    assert not np.allclose(batched[0].delta.array, batched[2].delta.array, atol=1e-3)


def test_per_party_models_reject_layout_mismatch_and_low_rank_engine() -> None:
    data = Examples(X, CLASSES)
    learner = Torch(model=lambda: nn.Linear(5, 3), engine="layerwise")
    params = learner.init(KEY, data)
    with pytest.raises(ConfigError, match="custom starting point"):
        learner.fit_many([params, params], [data] * 2, [LocalWork()] * 2, [KEY] * 2)
    for candidate in (learner, Softmax()):
        with pytest.raises(ConfigError, match="differ in layout"):
            candidate.fit_many([params, Params.of({"w": np.zeros(18)})], [data] * 2, [LocalWork()] * 2, [KEY] * 2)


@pytest.mark.parametrize(
    "learner",
    [Linear(), Softmax(classes=3), MLP(classes=2), Torch(model=network)],
    ids=lambda learner: type(learner).__name__,
)
def test_unlabelled_data_allows_only_prediction(learner: Any) -> None:
    assert all(isinstance(learner, kind) for kind in (SupportsPredict, SupportsGradients, SupportsSplit))
    data = Examples(X, ids=np.arange(24))
    params = learner.init(KEY, data)
    assert learner.predict(params, data.x).shape[0] == 24
    for call in (
        lambda: learner.fit(params, data, LocalWork(), KEY),
        lambda: learner.evaluate(params, data),
        lambda: learner.gradient(params, data),
        lambda: Softmax().init(KEY, data),
    ):
        with pytest.raises(DataError, match="no labels"):
            call()
