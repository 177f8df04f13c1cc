"""The scikit-learn learner: agreement with the plain estimator, and rejection of estimators that cannot be averaged."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

pytest.importorskip("sklearn")

from sklearn.linear_model import (
    LinearRegression,
    LogisticRegression,
    Perceptron,
    Ridge,
    SGDClassifier,
    SGDRegressor,
)
from sklearn.naive_bayes import GaussianNB
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.tree import DecisionTreeClassifier
from sklearn.utils.class_weight import compute_class_weight

from hansa import FedAvg, Plan
from hansa.core.examples import Examples
from hansa.core.learner import BatchLearner, LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, DataError
from hansa.learners.sklearn.learner import Sklearn
from hansa.learners.sklearn.training import seed
from hansa.plan import parse

KEY = Key.root(3)


def make_examples(classes: int | None, n: int = 40) -> Examples:
    g = np.random.default_rng(0)
    x = g.normal(size=(n, 4))
    y = x @ np.array([1.0, -1.0, 0.5, 0.0])
    return Examples(x, y if classes is None else np.digitize(y, np.linspace(-1, 1, classes - 1)))


@pytest.mark.parametrize("classes", [2, 3])
@pytest.mark.parametrize("kind", [SGDClassifier, Perceptron])
def test_classifier_matches_partial_fit(kind: Any, classes: int) -> None:
    data = make_examples(classes)
    learner = Sklearn(kind())
    update = learner.fit(learner.init(KEY, data), data, LocalWork(), KEY)
    plain = kind(random_state=seed(KEY)).partial_fit(data.x, data.y, classes=np.arange(classes))
    assert update.delta.array.tobytes() == np.concatenate([plain.coef_.ravel(), plain.intercept_]).tobytes()
    assert (update.weight, update.scalars["steps"]) == (40.0, 40.0)


def test_regressor_matches_partial_fit() -> None:
    data = make_examples(None)
    learner = Sklearn("sklearn.linear_model:SGDRegressor", params={"alpha": 0.01})
    params = learner.init(KEY, data)
    update = learner.fit(params, data, LocalWork(), KEY)
    plain = SGDRegressor(alpha=0.01, random_state=seed(KEY)).partial_fit(data.x, data.y)
    assert update.delta.array.tobytes() == np.concatenate([plain.coef_, plain.intercept_]).tobytes()
    metrics = learner.evaluate(params + update.delta.array, data)
    assert metrics["mse"] == pytest.approx(np.mean((plain.predict(data.x) - data.y) ** 2))


@pytest.mark.parametrize("solver", ["sgd", "adam"])
@pytest.mark.parametrize("classes", [None, 2, 3])
def test_mlp_matches_partial_fit(solver: str, classes: int | None) -> None:
    data = make_examples(classes)
    estimator = (MLPRegressor if classes is None else MLPClassifier)(
        hidden_layer_sizes=(5,), solver=solver, batch_size=8
    )
    learner = Sklearn(estimator, epochs=2)
    params = learner.init(KEY, data)
    extra = {} if classes is None else {"classes": np.arange(classes)}
    plain = type(estimator)(
        hidden_layer_sizes=(5,),
        solver=solver,
        batch_size=8,
        random_state=seed(KEY),
        learning_rate_init=1e-300,
        alpha=0.0,
    )
    plain.partial_fit(data.x, data.y, **extra)
    start = np.concatenate([w.ravel() for w in (*plain.coefs_, *plain.intercepts_)])
    np.testing.assert_array_equal(params.flat, start)
    plain.set_params(learning_rate_init=estimator.learning_rate_init, alpha=estimator.alpha)
    del plain._optimizer
    plain.t_ = 0
    for epoch in range(2):
        plain.set_params(random_state=seed(KEY, epoch)).partial_fit(data.x, data.y, **extra)
    end = np.concatenate([w.ravel() for w in (*plain.coefs_, *plain.intercepts_)])
    update = learner.fit(params, data, LocalWork(), KEY)
    assert update.delta.array.tobytes() == (end - start).tobytes()
    assert update.scalars["steps"] == 10
    if classes is not None:
        assert learner.evaluate(params + update.delta.array, data)["accuracy"] == plain.score(data.x, data.y)


@pytest.mark.parametrize("kind", [LinearRegression, Ridge])
def test_closed_form_solvers_match_fit(kind: Any) -> None:
    data = make_examples(None)
    learner = Sklearn(kind())
    params = learner.init(KEY, data)
    update = learner.fit(params, data, LocalWork(), KEY)
    plain = kind().fit(data.x, data.y)
    np.testing.assert_array_equal(update.delta.array, [*plain.coef_, plain.intercept_])


@pytest.mark.slow
def test_logistic_regression_warm_starts() -> None:
    data = make_examples(3)
    learner = Sklearn(LogisticRegression(max_iter=3))
    params = learner.init(KEY, data)
    for _ in range(60):
        params = params + learner.fit(params, data, LocalWork(), KEY).delta.array
    plain = LogisticRegression(max_iter=1000, tol=1e-8).fit(data.x, data.y)
    np.testing.assert_allclose(params["coef_"], plain.coef_, atol=1e-2)


@pytest.mark.parametrize("estimator", [SGDClassifier, Perceptron, LogisticRegression])
@pytest.mark.parametrize("class_weight", [None, "balanced", {0: 0.5, 2: 4.0}])
@pytest.mark.parametrize("lacking", [(2,), (1, 2)])
def test_training_works_with_absent_classes(estimator: Any, class_weight: Any, lacking: tuple[int, ...]) -> None:
    data = make_examples(3)
    rows = np.flatnonzero(~np.isin(data.y, lacking))
    learner = Sklearn(estimator(class_weight=class_weight))
    update = learner.fit(learner.init(KEY, data), Examples(data.x, data.y, rows), LocalWork(), KEY)
    assert update.delta.array.any() and update.weight == len(rows)


def test_balanced_class_weights_match_scikit_learn() -> None:
    data = make_examples(3)
    weights = dict(enumerate(compute_class_weight("balanced", classes=np.arange(3), y=data.y)))
    start = Sklearn(LogisticRegression()).init(KEY, data)
    for estimator in (SGDClassifier, LogisticRegression):
        balanced, explicit = (
            Sklearn(estimator(class_weight=setting)).fit(start, data, LocalWork(), KEY)
            for setting in ("balanced", weights)
        )
        assert balanced == explicit
    plain = LogisticRegression(class_weight="balanced").fit(data.x, data.y)
    np.testing.assert_allclose((start + balanced.delta.array)["coef_"], plain.coef_, atol=1e-3)  # type: ignore[possibly-undefined]


@pytest.mark.parametrize(
    "estimator",
    [
        SGDClassifier(),
        SGDRegressor(),
        MLPRegressor(
            hidden_layer_sizes=(3,),
            solver="sgd",
            learning_rate="invscaling",
            momentum=0.0,
            learning_rate_init=0.1,
            batch_size=40,
        ),
    ],
    ids=str,
)
def test_learning_rate_decay_continues_across_rounds(estimator: Any) -> None:
    data = make_examples(2 if isinstance(estimator, SGDClassifier) else None)
    learner = Sklearn(estimator, epochs=2)
    params = start = learner.init(KEY, data)
    for round in (1, 2, 3):
        params = params + learner.fit(params, data, LocalWork(round=round), KEY.child("round", round)).delta.array
    plain = learner.to_native(start)
    for round in (1, 2, 3):
        for epoch in range(2):
            plain.set_params(random_state=seed(KEY.child("round", round), epoch)).partial_fit(data.x, data.y)
    parts = (
        [*plain.coefs_, *plain.intercepts_] if isinstance(estimator, MLPRegressor) else [plain.coef_, plain.intercept_]
    )
    np.testing.assert_allclose(params.flat, np.concatenate([np.ravel(part) for part in parts]), rtol=1e-12)


@pytest.mark.parametrize(
    "estimator",
    [
        SGDClassifier(
            alpha=np.float32(0.5), class_weight={0: 1, 1: np.float64(2.5)}, random_state=np.random.RandomState(0)
        ),
        MLPClassifier(hidden_layer_sizes=[8, 4], solver="sgd"),
        Ridge(alpha=np.array([1.0, 2.0])),
        LogisticRegression(alpha=10.0, max_iter=7),
    ],
    ids=lambda estimator: type(estimator).__name__,
)
def test_estimator_settings_round_trip_through_plan(estimator: Any) -> None:
    protocol = FedAvg(rounds=1, cohort=1)
    plan = Plan(protocol, Sklearn(estimator))
    loaded, _ = parse(plan.to_toml(), {})
    assert loaded == plan and loaded.digest == plan.digest
    assert plan.digest != Plan(protocol, Sklearn(type(estimator)())).digest
    assert isinstance(loaded.learner, Sklearn)
    restored = loaded.learner.to_native(
        loaded.learner.init(KEY, make_examples(None if isinstance(estimator, Ridge) else 2))
    )
    assert type(restored) is type(estimator)


@pytest.mark.parametrize("labels", [lambda y: y[:, None], lambda y: y.astype(float), lambda y: y.astype(bool)[:, None]])
@pytest.mark.parametrize("estimator", [SGDClassifier(), LogisticRegression(), MLPClassifier((3,))], ids=str)
def test_label_dtype_and_column_shape_do_not_matter(labels: Any, estimator: Any) -> None:
    data, learner = make_examples(2), Sklearn(estimator)
    relabelled = Examples(data.x, labels(data.y))
    params = learner.init(KEY, relabelled)
    assert params.flat.tobytes() == learner.init(KEY, data).flat.tobytes()
    assert learner.fit(params, relabelled, LocalWork(), KEY) == learner.fit(params, data, LocalWork(), KEY)
    assert learner.evaluate(params, relabelled) == learner.evaluate(params, data)


def test_column_regression_targets_are_flattened() -> None:
    data = make_examples(None)
    for estimator in (SGDRegressor(), Ridge(), MLPRegressor(hidden_layer_sizes=(3,))):
        learner = Sklearn(estimator)
        params = learner.init(KEY, Examples(data.x, data.y[:, None]))
        update = learner.fit(params, Examples(data.x, data.y[:, None]), LocalWork(), KEY)
        assert update == learner.fit(params, data, LocalWork(), KEY)


def test_fit_many_matches_fit_and_is_pure() -> None:
    data = make_examples(3)
    datas = [Examples(data.x, data.y, np.arange(i, 40, 3)) for i in range(3)]
    estimator = SGDClassifier(random_state=1)
    learner = Sklearn(estimator, epochs=2)
    params = learner.init(KEY, data)
    before = params.flat.copy()
    rngs = [KEY.child("party", i) for i in range(3)]
    many = learner.fit_many(params, datas, [LocalWork()] * 3, rngs)
    for update, party, rng in zip(many, datas, rngs, strict=True):
        assert update == learner.fit(params, party, LocalWork(), rng)
    assert params.flat.tobytes() == before.tobytes()
    assert set(vars(estimator)) == set(vars(SGDClassifier(random_state=1)))
    assert isinstance(learner, BatchLearner)


def test_empty_party_returns_zero_update() -> None:
    data = make_examples(2)
    none = Examples(data.x, data.y, np.arange(0))
    learner = Sklearn(SGDClassifier())
    params = learner.init(KEY, data)
    update = learner.fit(params, none, LocalWork(), KEY)
    assert update.weight == 0 and not update.delta.array.any()
    with pytest.raises(DataError, match="no examples"):
        learner.evaluate(params, none)


@pytest.mark.parametrize(
    ("work", "message"),
    [
        (LocalWork(proximal=0.1), "proximal term.*Softmax"),
        (LocalWork(gradient_correction=np.ones(5)), "linear correction"),
        (LocalWork(steps=3), "number of local steps"),
        (LocalWork(full_batch=True), "full-batch gradients"),
        (LocalWork(lr_scale=0.5, proximal=1.0), "proximal term and a factor on the learning rate"),
    ],
)
def test_unsupported_local_work_is_rejected(work: LocalWork, message: str) -> None:
    data = make_examples(2)
    learner = Sklearn(SGDClassifier())
    with pytest.raises(ConfigError, match=message):
        learner.fit(learner.init(KEY, data), data, work, KEY)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((GaussianNB(),), "cannot average the state of 'GaussianNB'"),
        ((DecisionTreeClassifier(),), "cannot average the trees of 'DecisionTreeClassifier'; use BoostedTrees"),
        (("xgboost:XGBClassifier",), "use BoostedTrees"),
        (("sklearn.linear_model:SGDClasifier",), "did you mean 'SGDClassifier'"),
        (("os:system",), "cannot average"),
        (("sklearn.os:SGDClassifier",), "cannot average"),
        (("sklearn.neural_network:SGDClassifier",), "cannot average"),
        (("SGDClassifier",), "cannot average"),
        ((SGDClassifier,), "cannot average"),
        ((SGDClassifier(), 1), "classes"),
        ((SGDClassifier(), 2, 0), "epochs"),
        ((SGDRegressor(), 2), "does not apply"),
        ((Ridge(), None, 2), "set Sklearn.epochs to 1"),
        (("sklearn.linear_model:Ridge", None, 1, {"alhpa": 1}), "did you mean 'alpha'"),
        ((Ridge(), None, 1, {"alpha": 1}), "instance"),
        ((SGDClassifier(alpha=-1.0),), "'alpha' parameter"),
        ((SGDClassifier(loss="hing"),), "'loss' parameter"),
        ((SGDClassifier(average=True),), "average"),
        ((SGDClassifier(early_stopping=True),), "early_stopping"),
        ((MLPClassifier(solver="lbfgs"),), "lbfgs"),
        ((MLPClassifier(solver="sgd", learning_rate="adaptive"),), "'invscaling' or 'constant'"),
        (("sklearn.linear_model:SGDClassifier", 2, 1, {"class_weight": {"yes": 2.0}}), "class indices"),
        ((SGDClassifier(class_weight={0: -1.0}),), "class_weight of class 0"),
        ((SGDClassifier(alpha=len),), "which a plan cannot hold"),
        ((LogisticRegression(solver="liblinear"),), "liblinear"),
    ],
    ids=str,
)
def test_invalid_settings_are_rejected(arguments: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Sklearn(*arguments)


@pytest.mark.parametrize(
    ("x", "y", "message"),
    [
        (np.ones((2, 4)), np.array([0, 2]), "label 2"),
        (np.ones((2, 4)), np.array([0, -1]), "label -1"),
        (np.ones((2, 4)), np.array([0.0, 0.5]), "non-integer label"),
        (np.ones((2, 3)), np.array([0, 1]), "4 features"),
        (np.array([[1, 1, 1, 1], [1, np.nan, 1, 1]]), np.array([0, 1]), "feature 1 of example 1"),
        (np.array([["a"] * 4] * 2), np.array([0, 1]), "numeric features"),
    ],
)
def test_invalid_examples_are_rejected(x: np.ndarray, y: np.ndarray, message: str) -> None:
    learner = Sklearn(SGDClassifier())
    params = learner.init(KEY, make_examples(2))
    for call in (
        lambda: learner.fit(params, Examples(x, y), LocalWork(), KEY),
        lambda: learner.evaluate(params, Examples(x, y)),
    ):
        with pytest.raises(DataError, match=message):
            call()


def test_sample_weights_match_scikit_learn() -> None:
    labelled, valued = make_examples(3), make_examples(None)
    counts = np.arange(40) % 4
    sample_weight, repeated = counts / counts.mean(), np.repeat(np.arange(40), counts)
    for estimator, data in ((LogisticRegression(), labelled), (Ridge(), valued), (SGDClassifier(), labelled)):
        learner, weighted = Sklearn(estimator), Examples(data.x, data.y, weights=counts)
        start = learner.init(KEY, data)
        update = learner.fit(start, weighted, LocalWork(), KEY)
        if isinstance(estimator, SGDClassifier):
            estimator.set_params(random_state=seed(KEY)).partial_fit(data.x, data.y, np.arange(3), sample_weight)
        else:
            estimator.fit(data.x, data.y, sample_weight)
        plain = np.concatenate([np.ravel(estimator.coef_), np.ravel(estimator.intercept_)])
        np.testing.assert_allclose(update.delta.array, plain, rtol=1e-6)
        assert update.weight == weighted.total == 60.0
        restored = learner.evaluate(start, Examples(data.x, data.y, repeated))
        assert learner.evaluate(start, weighted) == pytest.approx(restored)
    Sklearn(MLPClassifier((3,))).check_weights()
    with pytest.raises(ConfigError, match="do not support sample weights"):
        Sklearn(SGDClassifier(), metrics=("f1",)).check_weights()
