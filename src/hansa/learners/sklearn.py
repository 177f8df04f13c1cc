"""A learner for scikit-learn estimators whose fitted state is a set of coefficients that can be averaged.

A classifier's ``classes_`` are the indices 0 .. classes - 1. Coefficients are sent as float64.

The learner holds no fitted estimator. Each call creates a new one from the stored import path and settings, and loads
the received coefficients into it. The estimators form three families:

- SGD models (``_SGD_MODELS``) train with ``partial_fit``, and have the tensors ``coef_`` and ``intercept_``.
- Solver models (``_SOLVER_MODELS``) have the same tensors, but train with a single call of ``fit``.
- Networks (``_NETWORKS``) train with ``partial_fit``, and have ``coefs_.i`` and ``intercepts_.i`` for each layer ``i``.

Throughout the module, ``classes`` is the number of classes, or None for a regression.
"""

from __future__ import annotations

import inspect
import math
import re
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, final

import numpy as np
import sklearn.base
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import (
    LinearRegression,
    LogisticRegression,
    Perceptron,
    Ridge,
    SGDClassifier,
    SGDRegressor,
)
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.neural_network._stochastic_optimizers import SGDOptimizer

from hansa.config import validation
from hansa.config.schema import ASIDE
from hansa.config.settings import coerce_fields, plain_value, read_settings
from hansa.core.capabilities import Capabilities, Feature, check_work
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, Metrics, Scale, fit_sequentially
from hansa.core.params import Layout, Params
from hansa.core.renames.classes import keep_former_names
from hansa.core.renames.table import LEARNER
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError, nearest
from hansa.learners import metrics as measures
from hansa.learners.numpy.inputs import check_labels

_SGD_MODELS = (SGDClassifier, SGDRegressor, Perceptron)
_NETWORKS = (MLPClassifier, MLPRegressor)
_SOLVER_MODELS = (LogisticRegression, LinearRegression, Ridge)
_TREES = re.compile("Tree|Forest|Boost|XGB|LGBM")
"""Matches the names of tree-based estimators, including XGBoost's, LightGBM's and CatBoost's."""
_ESTIMATORS: dict[str, Any] = {kind.__name__: kind for kind in (*_SGD_MODELS, *_NETWORKS, *_SOLVER_MODELS)}
_AUTO_BATCH_SIZE = 200
"""The batch size of scikit-learn's MLPs with ``batch_size="auto"``."""


@final
@keep_former_names(LEARNER)
@dataclass(frozen=True, slots=True)
class Sklearn:
    """Train a scikit-learn linear model or MLP.

    ``SGDClassifier``, ``SGDRegressor``, ``Perceptron``, ``MLPClassifier`` and ``MLPRegressor`` run one ``partial_fit``
    per epoch from the received coefficients. ``LogisticRegression`` warm-starts ``fit`` from them and runs for its
    ``max_iter``; under label skew, a few iterations (5, say) average better than many. ``LinearRegression`` and ``Ridge``
    solve the local problem exactly, so one round is one-shot averaging. Estimators whose state cannot be averaged
    (trees, nearest neighbours, ``GaussianNB``, ...) are rejected.

    *Guarantees*: one local epoch is bit-identical to the estimator's ``partial_fit`` from the same coefficients with
    ``random_state=seed(rng)``. A decaying learning rate continues across rounds, as if the party had trained in each.
    Optimizer moments are reset every round. ``scalars["loss"]`` is the loss after local training.

    ``class_weight`` is set on the estimator. ``"balanced"`` uses each party's local class counts; to balance the global
    distribution, pass explicit weights: ``class_weight={0: 0.6, 1: 3.0}``.

    >>> from sklearn.linear_model import SGDClassifier
    >>> data = Examples(np.array([[0.0], [1.0]]), np.array([0, 1]))
    >>> learner = Sklearn(SGDClassifier(loss="log_loss"))
    >>> learner.init(Key.root(0), data)["coef_"].shape
    (1, 1)

    Args:
        estimator: an instance, or ``"sklearn.linear_model:SGDClassifier"``. An instance is stored as its import path,
            with its non-default settings in ``params``; ``random_state`` derives from the plan's seed.
        classes: number of classes, at least 2; None infers it from the largest label that ``init`` sees.
        epochs: local epochs, at least 1.
        params: the estimator's settings, if it is given by import path.
        metrics: names from ``hansa list metrics``, or functions ``(targets, predictions) -> number``; None for
            ``accuracy``, or ``mse`` and ``mae``.

    Raises:
        ConfigError: the estimator, a setting or the algorithm's local work is unsupported.
        DataError: examples do not match the model, labels are out of range, or a value is NaN or infinite.
    """

    estimator: Any
    classes: int | None = None
    epochs: int = 1
    params: Mapping[str, Any] = field(default_factory=dict)
    metrics: tuple[measures.MetricSpec, ...] | None = None
    restarts_schedule: bool = field(default=False, kw_only=True, repr=False, metadata={ASIDE: True})
    """Whether the learning-rate schedule restarts in each round. Set when a run that 0.1.0 began is resumed."""

    def __post_init__(self) -> None:
        coerce_fields(self, "classes", "epochs")
        _serialize_estimator(self)
        validation.count("Sklearn.epochs", self.epochs)

        if self.classes is not None:
            validation.count("Sklearn.classes", self.classes, least=2)
            if not sklearn.base.is_classifier(_make_estimator(self)):
                raise ConfigError(f"Sklearn.classes does not apply to the regressor {_estimator_name(self)}; remove it")

        estimator = _make_estimator(self)
        _check_estimator(estimator, _estimator_name(self), self.epochs)
        _resolve_metrics(self, estimator)  # raises for an invalid metric

    @property
    def minibatch_size(self) -> int | None:
        """The rows per gradient step; None for an estimator whose solver uses all rows."""
        estimator = _make_estimator(self)
        if isinstance(estimator, _NETWORKS):
            return _AUTO_BATCH_SIZE if estimator.batch_size == "auto" else int(estimator.batch_size)
        return None if isinstance(estimator, _SOLVER_MODELS) else 1

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        features = {Feature.TRAINING_LOSS}
        if self.minibatch_size is not None:  # the other solvers train in a single call
            features.add(Feature.EPOCHS)
        return Capabilities(features=features, settings=read_settings(self, "epochs"), data_options=("weight",))

    def init(self, rng: Key, example: Examples) -> Params:
        """Return zeros; for the networks, scikit-learn's own random weights from ``rng``."""
        estimator = _make_estimator(self)
        features = int(np.prod(example.base[0].shape[1:], dtype=np.int64))
        classes = _count_classes(self, example)
        _validate_examples(_estimator_name(self), example, features, classes)
        y = _squeeze_column(example.base[1])
        if isinstance(estimator, _NETWORKS):
            return _initial_network(estimator, features, classes, y, rng)

        # The shapes are those that scikit-learn's own fit would give.
        if classes is not None:
            outputs = 1 if classes == 2 else classes
            tensors = {"coef_": np.zeros((outputs, features)), "intercept_": np.zeros(outputs)}
        elif y.ndim == 1:
            tensors = {"coef_": np.zeros(features), "intercept_": np.zeros(1)}
        elif isinstance(estimator, _SGD_MODELS):
            raise DataError(
                f"{_estimator_name(self)} has a single output, but the targets have shape {y.shape}; use shape (n,)"
            )
        else:
            tensors = {"coef_": np.zeros((y.shape[-1], features)), "intercept_": np.zeros(y.shape[-1])}

        return Params.of(tensors, dtype="float64")

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party; a party without examples returns a zero update of weight 0."""
        name = _estimator_name(self)
        check_work(self, work)
        estimator = _make_estimator(self)
        classes, features = _read_dimensions(self, params)
        x, y = _validate_examples(name, data, features, classes)
        sample_weight = data.normalized_weights()
        epochs = self.epochs if work.epochs is None else work.epochs
        if isinstance(estimator, _SOLVER_MODELS) and epochs > 1:
            raise ConfigError(
                f"the algorithm requests {epochs} epochs, but {name} trains with a single call of fit; request 1"
            )
        if len(data) == 0 or epochs == 0:
            return Update(Tensor(np.zeros_like(params.flat)), float(len(data)), {"loss": 0.0, "steps": 0.0})

        with warnings.catch_warnings():
            # Local training stops before convergence by design.
            warnings.simplefilter("ignore", ConvergenceWarning)
            if isinstance(estimator, _SOLVER_MODELS):
                fitted = _fit_with_solver(estimator, params, x, y, classes, rng, sample_weight)
                steps = 1
            else:
                earlier_rounds = 0 if self.restarts_schedule else max(work.round - 1, 0)
                examples_seen = earlier_rounds * epochs * len(x)
                fitted, steps = _fit_incrementally(
                    estimator,
                    params,
                    x,
                    y,
                    classes=classes,
                    epochs=epochs,
                    rng=rng,
                    examples_seen=examples_seen,
                    sample_weight=sample_weight,
                )

        delta = _flatten_coefficients(fitted, params.layout) - params.flat
        loss = _measure(fitted, x, y, classes, metrics={}, sample_weight=sample_weight)["loss"]
        return Update(Tensor(delta), data.total, {"loss": loss, "steps": float(steps)})

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train each party, one after the other, all from one model or each from its own."""
        return fit_sequentially(self.fit, params, datas, works, rngs)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return ``loss``, and the metrics: by default ``accuracy``, or ``mse`` and ``mae``.

        A classifier's loss is the cross-entropy where it gives probabilities, else the error rate.
        """
        if len(data) == 0:
            raise DataError(
                f"{_estimator_name(self)} has no examples to evaluate on; exclude parties with an empty test set"
            )

        classes, features = _read_dimensions(self, params)
        x, y = _validate_examples(_estimator_name(self), data, features, classes)
        estimator = _make_estimator(self)

        return _measure(
            fitted=_load_coefficients(estimator, params, classes),
            x=x,
            y=y,
            classes=classes,
            metrics=_resolve_metrics(self, estimator),
            sample_weight=data.normalized_weights(),
        )

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as :meth:`evaluate` does."""
        return [self.evaluate(params, data) for data in datas]

    def to_native(self, params: Params) -> Any:
        """Return an estimator with these coefficients, as if it had been fitted."""
        classes, _ = _read_dimensions(self, params)
        return _load_coefficients(_make_estimator(self), params, classes)

    def predict(self, params: Params, x: Array) -> Array:
        """Return the predicted values; for a classifier log-probabilities of the classes, or its scores."""
        classes, features = _read_dimensions(self, params)
        fitted = _load_coefficients(_make_estimator(self), params, classes)
        x = _validate_features(_estimator_name(self), x, features)
        if classes is None:
            return fitted.predict(x)
        if _has_probabilities(fitted):
            return np.log(np.maximum(_probabilities(fitted, x), np.finfo(np.float64).tiny))

        scores: Array = fitted.decision_function(x)
        return scores if scores.ndim == 2 else np.stack([-scores, scores], axis=1)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return whether the estimator outputs regression values, logits or uncalibrated scores."""
        estimator = _make_estimator(self)
        if not sklearn.base.is_classifier(estimator):
            return "numbers"
        if _has_probabilities(estimator):
            return "logits"
        return "scores"

    def check_weights(self) -> None:
        """Reject explicit metrics, which ignore sample weights, and estimators without ``sample_weight``."""
        if self.metrics is not None:
            raise ConfigError(
                "Sklearn.metrics do not support sample weights; remove metrics to get the weighted defaults"
            )

        estimator = _make_estimator(self)
        train = estimator.fit if isinstance(estimator, _SOLVER_MODELS) else estimator.partial_fit
        if "sample_weight" not in inspect.signature(train).parameters:
            raise ConfigError(
                f"{_estimator_name(self)} does not support sample weights in scikit-learn {sklearn.__version__}; install 1.7 or later, or use MLP"
            )

    def clients_per_batch(self, params: Params) -> int:
        """Return a small number, since scikit-learn trains parties one by one."""
        return 4


def seed(rng: Key, epoch: int = 0) -> int:
    """Return the ``random_state`` of the local ``epoch`` in a training with ``rng``."""
    key = rng if epoch == 0 else rng.child("epoch", epoch)
    return int.from_bytes(key.digest[:4], "little")


def _check_estimator(estimator: Any, name: str, epochs: int) -> None:
    """Reject invalid settings, and those with which training cannot continue from received coefficients."""
    try:
        estimator._validate_params()
    except ValueError as error:
        raise ConfigError(f"invalid parameter for scikit-learn's {name}: {error}") from error

    if isinstance(estimator, _SOLVER_MODELS) and epochs != 1:
        raise ConfigError(f"{name} trains with a single call of fit; set Sklearn.epochs to 1")
    if isinstance(estimator, _NETWORKS) and estimator.solver == "lbfgs":
        raise ConfigError(f"{name} has no partial_fit with solver 'lbfgs'; use 'sgd' or 'adam'")
    if isinstance(estimator, _NETWORKS) and estimator.solver == "sgd" and estimator.learning_rate == "adaptive":
        raise ConfigError(
            f"{name}(learning_rate='adaptive') tracks the loss across epochs, which is not kept"
            " between rounds; use 'invscaling' or 'constant'"
        )
    if isinstance(estimator, (*_SGD_MODELS, *_NETWORKS)) and estimator.early_stopping:
        raise ConfigError(f"{name} has no partial_fit with early_stopping; disable it")
    if isinstance(estimator, SGDClassifier | SGDRegressor) and estimator.average:
        raise ConfigError(f"{name}(average=...) keeps a running mean that cannot be aggregated; remove it")
    if isinstance(estimator, LogisticRegression) and estimator.solver == "liblinear":
        raise ConfigError("LogisticRegression cannot warm-start with solver 'liblinear'; use 'lbfgs'")


def _estimator_name(learner: Sklearn) -> str:
    """Return the name of the estimator's class, such as ``Ridge``."""
    return str(learner.estimator.rpartition(":")[2])


def _import_path(kind: type) -> str:
    """Return an estimator class's import path, such as ``sklearn.linear_model:Ridge``."""
    public_module = ".".join(kind.__module__.split(".")[:2])
    return f"{public_module}:{kind.__name__}"


def _serialize_estimator(learner: Sklearn) -> None:
    """Replace an instance by its name and its settings, so that a plan holds them and its digest covers them."""
    estimator = learner.estimator
    params = dict(learner.params)
    if not isinstance(estimator, str):
        if type(estimator) not in _ESTIMATORS.values():
            raise _unsupported_error(type(estimator).__name__)
        if params:
            raise ConfigError(
                "Sklearn.params needs an estimator given by import path; set them on the instance instead"
            )

        params = _get_changed_settings(estimator)
        object.__setattr__(learner, "estimator", _import_path(type(estimator)))

    settings = {name: plain_value(f"{_estimator_name(learner)}({name}=...)", value) for name, value in params.items()}
    object.__setattr__(learner, "params", settings)


def _get_changed_settings(estimator: Any) -> dict[str, Any]:
    """Return the settings that differ from their defaults, except ``random_state``."""
    parameters = inspect.signature(type(estimator)).parameters
    changed = {}
    for name, value in estimator.get_params(deep=False).items():
        default = parameters[name].default
        is_default = type(value) is type(default) and value == default
        if name != "random_state" and not is_default:
            changed[name] = value
    return changed


def _make_estimator(learner: Sklearn) -> Any:
    """Return a fresh, unfitted estimator."""
    kind = _ESTIMATORS.get(_estimator_name(learner))
    if kind is None or learner.estimator not in _list_accepted_paths(kind):
        raise _unsupported_error(learner.estimator)

    params = dict(learner.params)
    parameters = inspect.signature(kind).parameters
    for key in params:
        if key not in parameters:
            raise ConfigError(f"{_estimator_name(learner)} has no setting {key!r}; {nearest(key, parameters)}")

    if isinstance(params.get("class_weight"), Mapping):
        params["class_weight"] = _class_weight(_estimator_name(learner), params["class_weight"])

    return kind(**params)


def _list_accepted_paths(kind: type) -> list[str]:
    """Return the import paths by which a plan may name this estimator class."""
    if kind in _NETWORKS:
        return [_import_path(kind)]

    # 0.1.0 stored an instance by its private module, without settings. A linear model predicts without them.
    return [_import_path(kind), f"{kind.__module__}:{kind.__name__}"]


def _class_weight(name: str, weights: Mapping[str, Any]) -> dict[int, float]:
    """Return the weights keyed by class index; a plan file stores the keys as strings."""
    for label, weight in weights.items():
        if not label.isdecimal():
            raise ConfigError(
                f"{name}(class_weight=...) has the key {label!r}; its keys must be zero-based class indices"
            )
        validation.not_negative(f"{name}: class_weight of class {label}", weight)
    return {int(label): float(weight) for label, weight in weights.items()}


def _unsupported_error(name: str) -> ConfigError:
    if _TREES.search(name):
        return ConfigError(
            f"Sklearn cannot average the trees of {name!r}; use BoostedTrees (name = 'boosted_trees') with the FederatedGBDT"
            " protocol, which grows trees on all parties' rows. For a random forest, set num_parallel_tree=50,"
            " learning_rate=1.0, subsample=0.6 and colsample_bynode=0.4, and run one round"
        )
    return ConfigError(
        f"Sklearn cannot average the state of {name!r}; {nearest(name.rpartition(':')[2], _ESTIMATORS)}"
        f" (an import path has the form 'sklearn.linear_model:SGDClassifier')"
    )


def _count_classes(learner: Sklearn, example: Examples) -> int | None:
    """Return the configured number of classes, or else the number that the labels imply; None for a regressor."""
    if not sklearn.base.is_classifier(_make_estimator(learner)):
        return None
    if learner.classes is not None:
        return learner.classes

    labels = _squeeze_column(example.base[1])
    check_labels(_estimator_name(learner), labels, None)
    return max(int(labels.max(initial=0)) + 1, 2)


def _read_dimensions(learner: Sklearn, params: Params) -> tuple[int | None, int]:
    """Return the number of classes (None for a regression) and of features of the model with these parameters."""
    estimator = _make_estimator(learner)
    names = params.layout.names
    shapes = params.layout.shapes
    is_mlp = isinstance(estimator, _NETWORKS)
    first_name = "coefs_.0" if is_mlp else "coef_"
    if not names or names[0] != first_name:
        raise ConfigError(f"the parameters do not match {_estimator_name(learner)}: {', '.join(names)}")

    if is_mlp:  # the first layer's weights have the shape (features, units), and the last biases (outputs,)
        outputs = shapes[-1][0]
        features = shapes[0][0]
    else:
        outputs = shapes[0][0]
        features = shapes[0][-1]

    if not sklearn.base.is_classifier(estimator):
        return None, features
    classes = 2 if outputs == 1 else outputs
    return classes, features


def _validate_examples(name: str, data: Examples, features: int, classes: int | None) -> tuple[Array, Array]:
    """Check the examples, and return their features and targets in the form that scikit-learn takes."""
    x = _validate_features(name, data.x, features)
    y = _squeeze_column(data.y)
    if classes is None:
        if y.dtype.kind not in "biuf" or not np.isfinite(y).all():
            raise DataError(f"{name} needs finite numeric targets; impute or drop invalid ones before training")
        return x, y

    check_labels(name, y, classes)
    return x, y.astype(np.int64, copy=False)


def _squeeze_column(y: Array) -> Array:
    """Return targets of shape (n, 1) as (n,)."""
    return y[:, 0] if y.ndim == 2 and y.shape[1] == 1 else y


def _validate_features(name: str, raw: Array, features: int) -> Array:
    """Return features as float64 of shape (n, features)."""
    x = raw.reshape(len(raw), -1) if len(raw) else np.zeros((0, features))
    if x.dtype.kind not in "biuf":
        raise DataError(f"{name} needs numeric features, got {x.dtype}; encode them first")
    if x.shape[1] != features:
        raise DataError(f"{name} expects {features} features but the examples have {x.shape[1]}")

    if not np.isfinite(x).all():
        example, feature = np.argwhere(~np.isfinite(x))[0].tolist()
        raise DataError(
            f"{name} found a NaN or an infinite value in feature {feature} of example {example}; impute it first"
        )

    return x.astype(np.float64, copy=False)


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
    del estimator._optimizer
    estimator.t_ = 0
    estimator._no_improvement_count = 0
    estimator.best_loss_ = np.inf

    return estimator


def _initial_network(estimator: Any, features: int, classes: int | None, y: Array, rng: Key) -> Params:
    """Return an MLP's random initial parameters: the weights of all layers, followed by their biases."""
    outputs = int(np.prod(y.shape[1:], dtype=np.int64))
    estimator = _initialize_mlp(estimator, features, outputs, classes, seed(rng))
    weights = {f"coefs_.{layer}": weight for layer, weight in enumerate(estimator.coefs_)}
    biases = {f"intercepts_.{layer}": bias for layer, bias in enumerate(estimator.intercepts_)}
    return Params.of(weights | biases, dtype="float64")


def _load_coefficients(estimator: Any, params: Params, classes: int | None) -> Any:
    """Return the estimator with the coefficients of ``params``, as if it had been fitted."""
    tensors = {name: tensor.astype(np.float64) for name, tensor in params.tensors().items()}
    if isinstance(estimator, _NETWORKS):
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
    if isinstance(estimator, _SGD_MODELS):
        estimator.t_ = 1.0  # the count of weight updates, which drives the learning-rate schedule, starts at 1

    return estimator


def _fit_incrementally(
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
    estimator = _resolve_balanced_weights(_load_coefficients(estimator, params, classes), y)
    estimator.t_ += examples_seen

    batch_size = 1
    if isinstance(estimator, _NETWORKS):
        batch_size = _AUTO_BATCH_SIZE if estimator.batch_size == "auto" else estimator.batch_size
        batch_size = min(batch_size, len(x))
        estimator.set_params(batch_size=batch_size)
        if estimator.solver == "sgd" and estimator.learning_rate == "invscaling" and examples_seen:
            _resume_rate_decay(estimator)

    keywords = _classes_keyword(classes)
    if sample_weight is not None:
        keywords["sample_weight"] = sample_weight

    for epoch in range(epochs):
        estimator.set_params(random_state=seed(rng, epoch))
        estimator.partial_fit(x, y, **keywords)

    return estimator, epochs * math.ceil(len(x) / batch_size)


def _resume_rate_decay(network: Any) -> None:
    """Give an MLP an optimizer whose learning rate has decayed for the ``t_`` examples that it has seen."""
    network._optimizer = SGDOptimizer(
        [*network.coefs_, *network.intercepts_],
        network.learning_rate_init,
        network.learning_rate,
        network.momentum,
        network.nesterovs_momentum,
        network.power_t,
    )
    network._optimizer.iteration_ends(network.t_)


def _fit_with_solver(
    estimator: Any, params: Params, x: Array, y: Array, classes: int | None, rng: Key, sample_weight: Array | None
) -> Any:
    """Return the estimator after one call of ``fit``. Only logistic regression starts from ``params``."""
    if not isinstance(estimator, LogisticRegression):
        return estimator.fit(x, y, sample_weight)

    estimator = _resolve_balanced_weights(_load_coefficients(estimator, params, classes), y)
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


def _flatten_coefficients(fitted: Any, layout: Layout) -> Array:
    """Return a fitted estimator's parameters as one vector, in the order of ``layout``."""
    if isinstance(fitted, _NETWORKS):
        return np.concatenate([np.ravel(part) for part in (*fitted.coefs_, *fitted.intercepts_)])
    intercept = np.broadcast_to(np.ravel(fitted.intercept_), layout.shapes[1])
    return np.concatenate([np.ravel(fitted.coef_), intercept])


def _resolve_metrics(learner: Sklearn, estimator: Any) -> dict[str, measures.Metric]:
    """Return the learner's configured metrics, or the defaults."""
    is_regression = not sklearn.base.is_classifier(estimator)
    if learner.metrics is None:
        return measures.resolved("", ("mse", "mae") if is_regression else ("accuracy",), numbers=is_regression)

    specs = (learner.metrics,) if isinstance(learner.metrics, str) else learner.metrics
    is_calibrated = is_regression or _has_probabilities(estimator)
    return measures.resolved("Sklearn.metrics", specs, numbers=is_regression, sure=is_calibrated)


def _measure(
    fitted: Any,
    x: Array,
    y: Array,
    classes: int | None,
    metrics: Mapping[str, measures.Metric],
    sample_weight: Array | None,
) -> Metrics:
    """Return the loss and ``metrics``. With sample weights, the default metrics take the place of ``metrics``."""
    if sample_weight is not None:
        return _measure_weighted(fitted, x, y, classes, sample_weight)

    if classes is None:
        predictions = fitted.predict(x).reshape(y.shape)
        return {"loss": measures.mse(y, predictions), **measures.measure(metrics, y, predictions, numbers=True)}

    if _has_probabilities(fitted):
        score = _probabilities(fitted, x)
        score = score[:, 1] if classes == 2 else score
        return {"loss": measures.log_loss(y, score), **measures.measure(metrics, y, score)}

    # These scores only rank. Map a binary score monotonically so that its threshold moves from 0 to 0.5.
    score = fitted.decision_function(x)
    score = score if score.ndim == 2 else 0.5 + np.arctan(score) / np.pi
    return {"loss": 1.0 - measures.accuracy(y, score), **measures.measure(metrics, y, score)}


def _measure_weighted(fitted: Any, x: Array, y: Array, classes: int | None, sample_weight: Array) -> Metrics:
    """Return the loss and the default metrics as sample-weighted means."""
    predicted = fitted.predict(x)
    if classes is None:
        errors = (predicted.reshape(y.shape) - y).reshape(len(y), -1)
        mse = float(np.average(np.square(errors).mean(axis=1), weights=sample_weight))
        return {"loss": mse, "mse": mse, "mae": float(np.average(np.abs(errors).mean(axis=1), weights=sample_weight))}

    accuracy = float(np.average(predicted == y, weights=sample_weight))
    if not _has_probabilities(fitted):
        return {"loss": 1.0 - accuracy, "accuracy": accuracy}

    eps = np.finfo(np.float64).eps
    label_probs = np.clip(fitted.predict_proba(x)[np.arange(len(y)), y], eps, 1.0 - eps)
    cross_entropy = float(np.average(-np.log(label_probs), weights=sample_weight))
    return {"loss": cross_entropy, "accuracy": accuracy}


def _probabilities(fitted: Any, x: Array) -> Array:
    """Return class probabilities whose argmax agrees with ``predict``.

    Far from the decision boundary, an SGDClassifier's probabilities saturate and tie although its scores differ.
    """
    probs: Array = fitted.predict_proba(x)
    predicted = fitted.predict(x)
    tied = np.flatnonzero(probs.argmax(axis=1) != predicted)
    probs[tied, predicted[tied]] = probs[tied].max(axis=1) * (1 + 1e-12)
    return probs


def _has_probabilities(fitted: Any) -> bool:
    if isinstance(fitted, SGDClassifier):
        return fitted.loss in ("log_loss", "modified_huber")
    return isinstance(fitted, LogisticRegression | MLPClassifier)
