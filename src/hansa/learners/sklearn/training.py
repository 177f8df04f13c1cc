"""Load a model's coefficients into a scikit-learn estimator, train it from there, and read them back.

The estimators form three families:

- :data:`SGD_MODELS` train with ``partial_fit``, and have the tensors ``coef_`` and ``intercept_``.
- :data:`SOLVER_MODELS` have the same tensors, but train with a single call of ``fit``.
- :data:`NETWORKS` train with ``partial_fit``, and have ``coefs_.i`` and ``intercepts_.i`` for each layer ``i``.

Throughout the module, ``classes`` is the number of classes, or None for a regression.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from sklearn.linear_model import (
    LinearRegression,
    LogisticRegression,
    Perceptron,
    Ridge,
    SGDClassifier,
    SGDRegressor,
)
from sklearn.neural_network import MLPClassifier, MLPRegressor

from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.sklearn.private_api import drop_optimizer, resume_rate_decay

SGD_MODELS = (SGDClassifier, SGDRegressor, Perceptron)
NETWORKS = (MLPClassifier, MLPRegressor)
SOLVER_MODELS = (LogisticRegression, LinearRegression, Ridge)
AUTO_BATCH_SIZE = 200
"""The batch size of scikit-learn's MLPs with ``batch_size="auto"``."""


def seed(rng: Key, epoch: int = 0) -> int:
    """Return the ``random_state`` of the local ``epoch`` in a training with ``rng``."""
    key = rng if epoch == 0 else rng.child("epoch", epoch)
    return int.from_bytes(key.digest[:4], "little")


def _classes_keyword(classes: int | None) -> dict[str, Array]:
    """Return the keyword by which a classifier's ``partial_fit`` learns of all classes."""
    return {} if classes is None else {"classes": np.arange(classes)}


def _initialize_mlp(estimator: Any, features: int, outputs: int, classes: int | None, random_state: int) -> Any:
    """Initialize an MLP with scikit-learn's random weights, by a ``partial_fit`` with a negligible learning rate."""
    settings = estimator.get_params(deep=False)
    estimator.set_params(learning_rate_init=1e-300, alpha=0.0, random_state=random_state, batch_size="auto")

    # The targets are placeholders, from which scikit-learn takes the size of the output layer.
    y: Array
    if classes is not None:
        y = np.arange(classes)
    elif outputs > 1:
        y = np.zeros((2, outputs))
    else:
        y = np.zeros(2)
    estimator.partial_fit(np.zeros((len(y), features)), y, **_classes_keyword(classes))
    estimator.set_params(**settings)

    # Force the next partial_fit to create a new optimizer over the weights that are loaded by then.
    drop_optimizer(estimator)
    estimator.t_ = 0
    estimator.best_loss_ = np.inf

    return estimator


def make_initial_network(estimator: Any, features: int, classes: int | None, y: Array, rng: Key) -> Params:
    """Return an MLP's random initial parameters: the weights of all layers, followed by their biases."""
    outputs = int(np.prod(y.shape[1:], dtype=np.int64))
    estimator = _initialize_mlp(estimator, features, outputs, classes, seed(rng))
    weights = {f"coefs_.{layer}": weight for layer, weight in enumerate(estimator.coefs_)}
    biases = {f"intercepts_.{layer}": bias for layer, bias in enumerate(estimator.intercepts_)}
    return Params.of(weights | biases, dtype="float64")


def load_coefficients(estimator: Any, params: Params, classes: int | None) -> Any:
    """Return the estimator with the coefficients of ``params``, as if it had been fitted."""
    tensors = {name: tensor.astype(np.float64) for name, tensor in params.tensors().items()}
    if isinstance(estimator, NETWORKS):
        features = params.layout.shapes[0][0]
        outputs = params.layout.shapes[-1][0]
        estimator = _initialize_mlp(estimator, features, outputs, classes, random_state=0)
        expected_shapes = [part.shape for part in (*estimator.coefs_, *estimator.intercepts_)]
        if expected_shapes != list(params.layout.shapes):
            raise ConfigError(f"the parameters do not match {estimator}: their shapes are {params.layout.shapes}")

        estimator.coefs_ = [tensors[f"coefs_.{i}"] for i in range(len(estimator.coefs_))]
        estimator.intercepts_ = [tensors[f"intercepts_.{i}"] for i in range(len(estimator.intercepts_))]
        return estimator

    estimator.coef_ = tensors["coef_"]
    estimator.intercept_ = tensors["intercept_"]
    estimator.n_features_in_ = estimator.coef_.shape[-1]
    if classes is not None:
        estimator.classes_ = np.arange(classes)
    if isinstance(estimator, SGD_MODELS):
        estimator.t_ = 1.0  # the count of weight updates, which drives the learning-rate schedule, starts at 1

    return estimator


def fit_incrementally(
    estimator: Any,
    params: Params,
    x: Array,
    y: Array,
    classes: int | None,
    epochs: int,
    rng: Key,
    examples_seen: int,
    sample_weight: Array | None,
) -> tuple[Any, int]:
    """Run the local epochs; return the estimator and its step count. ``examples_seen`` advances the rate schedule."""
    estimator = load_coefficients(estimator, params, classes)
    estimator = _resolve_balanced_weights(estimator, y)
    estimator.t_ += examples_seen

    batch_size = 1
    if isinstance(estimator, NETWORKS):
        batch_size = AUTO_BATCH_SIZE if estimator.batch_size == "auto" else estimator.batch_size
        batch_size = min(batch_size, len(x))
        estimator.set_params(batch_size=batch_size)
        if estimator.solver == "sgd" and estimator.learning_rate == "invscaling" and examples_seen:
            resume_rate_decay(estimator)

    keywords = _classes_keyword(classes)
    if sample_weight is not None:
        keywords["sample_weight"] = sample_weight

    for epoch in range(epochs):
        estimator.set_params(random_state=seed(rng, epoch))
        estimator.partial_fit(x, y, **keywords)

    return estimator, epochs * math.ceil(len(x) / batch_size)


def fit_with_solver(
    estimator: Any, params: Params, x: Array, y: Array, classes: int | None, rng: Key, sample_weight: Array | None
) -> Any:
    """Return the estimator after one call of ``fit``. Only logistic regression starts from ``params``."""
    if not isinstance(estimator, LogisticRegression):
        return estimator.fit(x, y, sample_weight)

    estimator = load_coefficients(estimator, params, classes)
    estimator = _resolve_balanced_weights(estimator, y)
    estimator.set_params(warm_start=True, random_state=seed(rng))

    # The solver needs an example of every class, so absent classes are padded with rows of weight 0.
    absent = np.setdiff1d(estimator.classes_, y)
    if len(absent):
        weights = np.ones(len(y)) if sample_weight is None else sample_weight
        sample_weight = np.concatenate([weights, np.zeros(len(absent))])
        x = np.concatenate([x, np.zeros((len(absent), x.shape[1]))])
        y = np.concatenate([y, absent])

    return estimator.fit(x, y, sample_weight)


def _resolve_balanced_weights(estimator: Any, y: Array) -> Any:
    """Replace ``class_weight="balanced"``, which fails with ``partial_fit`` or absent classes, by explicit weights.

    This is scikit-learn's formula over the classes present, so the example weights sum to the number of examples.
    """
    if estimator.get_params(deep=False).get("class_weight") != "balanced":
        return estimator

    present, counts = np.unique(y, return_counts=True)
    weights = len(y) / (len(present) * counts)
    class_weight = dict.fromkeys(estimator.classes_.tolist(), 1.0)
    class_weight.update(zip(present.tolist(), weights.tolist(), strict=True))
    estimator.set_params(class_weight=class_weight)
    return estimator


def flatten_coefficients(fitted: Any, layout: Layout) -> Array:
    """Return a fitted estimator's parameters as one vector, in the order of ``layout``."""
    if isinstance(fitted, NETWORKS):
        return np.concatenate([np.ravel(part) for part in (*fitted.coefs_, *fitted.intercepts_)])
    intercept = np.broadcast_to(np.ravel(fitted.intercept_), layout.shapes[1])
    return np.concatenate([np.ravel(fitted.coef_), intercept])
