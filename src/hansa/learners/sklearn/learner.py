"""A learner for scikit-learn estimators whose fitted state is a set of coefficients that can be averaged.

A classifier's ``classes_`` are the indices 0 .. classes - 1. Coefficients are sent as float64.

The learner holds no fitted estimator. Each call creates a new one from the stored import path and settings, and loads
the received coefficients into it. This module checks the settings and the examples. Training is in
:mod:`hansa.learners.sklearn.training`, which also describes the three families of estimators, and scoring is in
:mod:`hansa.learners.sklearn.evaluation`.

Throughout the module, ``classes`` is the number of classes, or None for a regression.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, final

import numpy as np
import sklearn.base
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import (
    LogisticRegression,
    SGDClassifier,
    SGDRegressor,
)

from hansa.config import validation
from hansa.config.settings import coerce_fields, plain_value, read_settings
from hansa.core.capabilities import Capabilities, Feature, LearnerFacts, check_work
from hansa.core.examples import Examples
from hansa.core.introspection import get_signature
from hansa.core.learner import LocalWork, Metrics, Scale, fit_sequentially
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError, nearest
from hansa.learners import metrics as measures
from hansa.learners.numpy.inputs import check_labels
from hansa.learners.sklearn.evaluation import (
    has_probabilities,
    measure_estimator,
    predict_probabilities,
)
from hansa.learners.sklearn.private_api import validate_settings
from hansa.learners.sklearn.training import (
    AUTO_BATCH_SIZE,
    NETWORKS,
    SGD_MODELS,
    SOLVER_MODELS,
    fit_incrementally,
    fit_with_solver,
    flatten_coefficients,
    load_coefficients,
    make_initial_network,
)

_TREES = re.compile("Tree|Forest|Boost|XGB|LGBM")
"""Matches the names of tree-based estimators, including XGBoost's, LightGBM's and CatBoost's."""
_ESTIMATORS: dict[str, Any] = {kind.__name__: kind for kind in (*SGD_MODELS, *NETWORKS, *SOLVER_MODELS)}


@final
@dataclass(frozen=True, slots=True)
@applies_scaling
class Sklearn:
    """Train a scikit-learn linear model or MLP.

    ``SGDClassifier``, ``SGDRegressor``, ``Perceptron``, ``MLPClassifier`` and ``MLPRegressor`` run one ``partial_fit``
    per epoch from the received coefficients. ``LogisticRegression`` warm-starts ``fit`` from them and runs for its
    ``max_iter``; under label skew, a few iterations (5, say) average better than many. ``LinearRegression`` and ``Ridge``
    solve the local problem exactly, so one round is one-shot averaging. Estimators whose state cannot be averaged
    (trees, nearest neighbours, ``GaussianNB``, ...) are rejected.

    *Guarantees*: one local epoch is bit-identical to the estimator's ``partial_fit`` from the same coefficients with
    ``random_state=sklearn_training.seed(rng)``. A decaying learning rate continues across rounds, as if the party had
    trained in each. Optimizer moments are reset every round. ``scalars["loss"]`` is the loss after local training.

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

    def __post_init__(self) -> None:
        coerce_fields(self, "classes", "epochs")
        _store_by_import_path(self)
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
        if isinstance(estimator, NETWORKS):
            return AUTO_BATCH_SIZE if estimator.batch_size == "auto" else int(estimator.batch_size)
        return None if isinstance(estimator, SOLVER_MODELS) else 1

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        features = {Feature.TRAINING_LOSS}
        if self.minibatch_size is not None:  # the other solvers train in a single call
            features.add(Feature.EPOCHS)
        return Capabilities(features=features, settings=read_settings(self, "epochs"), data_options=("weight",))

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            metrics=self.metrics, expects_classes=True, infers_classes=not self.classes, epochs=self.epochs
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return zeros; for the networks, scikit-learn's own random weights from ``rng``."""
        estimator = _make_estimator(self)
        all_x, all_y = example.base
        features = int(np.prod(all_x.shape[1:], dtype=np.int64))
        classes = _count_classes(self, example)
        _validate_examples(_estimator_name(self), example, features, classes)

        y = _squeeze_column(all_y)
        if isinstance(estimator, NETWORKS):
            return make_initial_network(estimator, features, classes, y, rng)

        # The shapes are those that scikit-learn's own fit would give.
        if classes is not None:
            outputs = 1 if classes == 2 else classes
            tensors = {"coef_": np.zeros((outputs, features)), "intercept_": np.zeros(outputs)}
        elif y.ndim == 1:
            tensors = {"coef_": np.zeros(features), "intercept_": np.zeros(1)}
        elif isinstance(estimator, SGD_MODELS):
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
        if isinstance(estimator, SOLVER_MODELS) and epochs > 1:
            raise ConfigError(
                f"the algorithm requests {epochs} epochs, but {name} trains with a single call of fit; request 1"
            )
        if len(data) == 0 or epochs == 0:
            return Update(Tensor(np.zeros_like(params.flat)), float(len(data)), {"loss": 0.0, "steps": 0.0})

        with warnings.catch_warnings():
            # Local training stops before convergence by design.
            warnings.simplefilter("ignore", ConvergenceWarning)
            if isinstance(estimator, SOLVER_MODELS):
                fitted = fit_with_solver(estimator, params, x, y, classes, rng, sample_weight)
                steps = 1
            else:
                earlier_rounds = max(work.round - 1, 0)
                examples_seen = earlier_rounds * epochs * len(x)
                fitted, steps = fit_incrementally(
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

        delta = flatten_coefficients(fitted, params.layout) - params.flat
        loss = measure_estimator(fitted, x, y, classes, metrics={}, sample_weight=sample_weight)["loss"]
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

        return measure_estimator(
            fitted=load_coefficients(estimator, params, classes),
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
        return load_coefficients(_make_estimator(self), params, classes)

    def predict(self, params: Params, x: Array) -> Array:
        """Return the predicted values; for a classifier log-probabilities of the classes, or its scores."""
        classes, features = _read_dimensions(self, params)
        fitted = load_coefficients(_make_estimator(self), params, classes)
        x = _validate_features(_estimator_name(self), x, features)
        if classes is None:
            return fitted.predict(x)
        if has_probabilities(fitted):
            return np.log(np.maximum(predict_probabilities(fitted, x), np.finfo(np.float64).tiny))

        # A binary classifier gives only the score of class 1.
        scores: Array = fitted.decision_function(x)
        return scores if scores.ndim == 2 else np.stack([-scores, scores], axis=1)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return whether the estimator outputs regression values, logits or uncalibrated scores."""
        estimator = _make_estimator(self)
        if not sklearn.base.is_classifier(estimator):
            return "numbers"
        if has_probabilities(estimator):
            return "logits"
        return "scores"

    def check_weights(self) -> None:
        """Reject explicit metrics, which ignore sample weights, and estimators without ``sample_weight``."""
        if self.metrics is not None:
            raise ConfigError(
                "Sklearn.metrics do not support sample weights; remove metrics to get the weighted defaults"
            )

        estimator = _make_estimator(self)
        train = estimator.fit if isinstance(estimator, SOLVER_MODELS) else estimator.partial_fit
        if "sample_weight" not in get_signature(train).parameters:
            raise ConfigError(
                f"{_estimator_name(self)} does not support sample weights in scikit-learn {sklearn.__version__}; install 1.7 or later, or use MLP"
            )

    def clients_per_batch(self, params: Params) -> int:
        """Return a small number, since scikit-learn trains parties one by one."""
        return 4


def _check_estimator(estimator: Any, name: str, epochs: int) -> None:
    """Reject invalid settings, and those with which training cannot continue from received coefficients."""
    try:
        validate_settings(estimator)
    except ValueError as error:
        raise ConfigError(f"invalid parameter for scikit-learn's {name}: {error}") from error

    if isinstance(estimator, SOLVER_MODELS) and epochs != 1:
        raise ConfigError(f"{name} trains with a single call of fit; set Sklearn.epochs to 1")
    if isinstance(estimator, NETWORKS) and estimator.solver == "lbfgs":
        raise ConfigError(f"{name} has no partial_fit with solver 'lbfgs'; use 'sgd' or 'adam'")
    if isinstance(estimator, NETWORKS) and estimator.solver == "sgd" and estimator.learning_rate == "adaptive":
        raise ConfigError(
            f"{name}(learning_rate='adaptive') tracks the loss across epochs, which is not kept"
            " between rounds; use 'invscaling' or 'constant'"
        )
    if isinstance(estimator, (*SGD_MODELS, *NETWORKS)) and estimator.early_stopping:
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


def _store_by_import_path(learner: Sklearn) -> None:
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
    parameters = get_signature(type(estimator)).parameters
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
    parameters = get_signature(kind).parameters
    for key in params:
        if key not in parameters:
            raise ConfigError(f"{_estimator_name(learner)} has no setting {key!r}; {nearest(key, parameters)}")

    if isinstance(params.get("class_weight"), Mapping):
        params["class_weight"] = _class_weight(_estimator_name(learner), params["class_weight"])

    return kind(**params)


def _list_accepted_paths(kind: type) -> list[str]:
    """Return the import paths by which a plan may name this estimator class."""
    if kind in NETWORKS:
        return [_import_path(kind)]

    # A stored plan may name an estimator by its private module, without settings. A linear model predicts without them.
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
    is_mlp = isinstance(estimator, NETWORKS)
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


def _resolve_metrics(learner: Sklearn, estimator: Any) -> dict[str, measures.Metric]:
    """Return the learner's configured metrics, or the defaults."""
    is_regression = not sklearn.base.is_classifier(estimator)
    if learner.metrics is None:
        return measures.resolved("", ("mse", "mae") if is_regression else ("accuracy",), numbers=is_regression)

    specs = (learner.metrics,) if isinstance(learner.metrics, str) else learner.metrics
    allows_probability_metrics = is_regression or has_probabilities(estimator)
    return measures.resolved("Sklearn.metrics", specs, numbers=is_regression, sure=allows_probability_metrics)
