"""quality/vertical: two-party vertical FL against the same kind of model on the joined table.

The data are FATE's: ``default_credit`` (30,000 rows, 13 + 10 features), ``breast`` (569, 10 + 20), ``vehicle`` (846,
9 + 9, four classes) and ``student`` (395, 6 + 7). As in FATE's comparison, metrics are on the training rows, except
for ``breast``, which is cross-validated. The binary regressions use the ``"exponential"`` loss.

Data: FederatedAI/FATE v2.2, ``examples/data``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Size, Unavailable
from bench.quality import split_learning
from bench.quality.fate_tables import read_fate_table
from hansa.core.tensor import Array
from hansa.learners import GradientBoosting
from hansa.learners.boosting.losses import LOSSES
from hansa.learners.metrics import roc_auc
from hansa.vertical import GuestTrees, MPCRegression, RegressionPart, SecureBoost, VerticalRegression

FOLDS: Final = 5


def read_features(name: str, max_rows: int | None = None) -> tuple[Array, Array, Array]:
    """Return the guest's and the host's features, sorted by ID, and the targets.

    Raises:
        Unavailable: the data set is missing.
    """
    features = []
    y = np.zeros(0)
    for role in ("guest", "host"):
        header, table = read_fate_table(f"{name}_hetero_{role}")
        table = table[np.argsort(table[:, 0])][:max_rows]
        features.append(table[:, header.index("x0") :])
        if role == "guest":
            y = table[:, header.index("y")]

    return features[0], features[1], y


def tables(guest: Array, host: Array, y: Array) -> dict[str, Any]:
    """Return the parties' tables."""
    ids = np.arange(len(y))
    return {"guest": hs.data.arrays(guest, y, ids=ids), "host": hs.data.arrays(host, None, ids=ids)}


def measure(size: Size) -> Iterator[Figure]:
    """Measure each model.

    Raises:
        Unavailable: the data or scikit-learn are not there.
    """
    row_limit = 600 if size.quick else None
    yield _measure_credit_regression(size, row_limit)
    yield _measure_breast(size)
    yield _measure_vehicle(size)
    yield _measure_credit_trees(size, row_limit)
    yield _measure_student(size)
    auc, _, guest_auc = split_learning.train_and_attack(
        split_learning.read_tables(max_rows=row_limit), size.of(split_learning.EPOCHS, 1)
    )
    yield Figure("quality/vertical/network", auc, "AUC", "guest's features only", guest_auc)


def fit_logistic(x: Array, y: Array) -> Any:
    """Return a logistic regression of standardized columns.

    Raises:
        Unavailable: scikit-learn is not there.
    """
    try:
        from sklearn.linear_model import LogisticRegression
        from sklearn.pipeline import make_pipeline
        from sklearn.preprocessing import StandardScaler
    except ImportError as error:
        raise Unavailable("scikit-learn is not installed") from error
    return make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000)).fit(x, y)


def train_regression(guest: Array, host: Array, y: Array, **settings: Any) -> Mapping[str, RegressionPart]:
    """Train a regression on all rows with a toy key, which does not affect the weights, and return both parts."""
    protocol = VerticalRegression(test=0.0, scheme="okamoto-uchiyama", security_level="toy", **settings)
    run = hs.simulate(hs.Plan(protocol), tables(guest, host, y), progress=False)
    parts = {name: part for name, part in run.results.items() if isinstance(part, RegressionPart)}
    assert len(parts) == 2
    return parts


def _measure_credit_regression(size: Size, max_rows: int | None) -> Figure:
    guest, host, y = read_features("default_credit", max_rows)
    y = y.astype(np.int64)
    parts = train_regression(guest, host, y, family="exponential", epochs=size.of(15, 2), batch_size=10_000)
    score = parts["guest"].scores(guest) + parts["host"].scores(host)
    joined = np.concatenate([guest, host], axis=1)
    exact = roc_auc(y, fit_logistic(joined, y).predict_proba(joined)[:, 1])

    return Figure("quality/vertical/regression", roc_auc(y, score), "AUC", "logistic regression, joined", exact)


def _measure_breast(size: Size) -> Figure:
    guest, host, y = read_features("breast")
    y = y.astype(np.int64)
    joined = np.concatenate([guest, host], axis=1)

    fold = np.random.default_rng(0).permutation(len(y)) % FOLDS
    ours = []
    exact = []
    for number in range(size.of(FOLDS, 1)):
        train = fold != number
        test = fold == number
        settings = {"family": "exponential", "epochs": size.of(30, 2), "l2": 0.01}
        parts = train_regression(guest[train], host[train], y[train], **settings)
        ours.append(roc_auc(y[test], parts["guest"].scores(guest[test]) + parts["host"].scores(host[test])))
        exact.append(roc_auc(y[test], fit_logistic(joined[train], y[train]).predict_proba(joined[test])[:, 1]))

    return Figure(
        "quality/vertical/regression/breast",
        float(np.mean(ours)),
        "AUC",
        "logistic regression, joined",
        float(np.mean(exact)),
    )


def _measure_vehicle(size: Size) -> Figure:
    guest, host, y = read_features("vehicle_scale")
    y = y.astype(np.int64)
    joined = np.concatenate([guest, host], axis=1)
    protocol = MPCRegression(classes=4, epochs=size.of(100, 2), test=0.0)
    parts = hs.simulate(hs.Plan(protocol), tables(guest, host, y), progress=False).results
    classes = (parts["guest"].scores(guest) + parts["host"].scores(host)).argmax(axis=1)
    accuracy, exact = (
        float((predicted == y).mean()) for predicted in (classes, fit_logistic(joined, y).predict(joined))
    )

    return Figure("quality/vertical/regression/vehicle", accuracy, "accuracy", "logistic regression, joined", exact)


def train_secureboost(guest: Array, host: Array, y: Array, trees: GradientBoosting) -> Array:
    """Return SecureBoost's predictions for its training rows."""
    plan = hs.Plan(SecureBoost(trees=trees, test=0.0, security_level="toy"))
    part = hs.simulate(plan, tables(guest, host, y), progress=False).results["guest"]
    assert isinstance(part, GuestTrees)
    predictions = np.empty(len(y))
    predictions[part.own.alignment.sort_training_first()] = LOSSES[part.loss].inverse_link(part.scores.array)

    return predictions


def _measure_credit_trees(size: Size, max_rows: int | None) -> Figure:
    guest, host, y = read_features("default_credit", max_rows)
    trees = GradientBoosting(size.of(30, 2), 0.3, 3, max_bins=32, validation_fraction=0.0)
    federated = train_secureboost(guest, host, y.astype(np.int64), trees)
    joined = _joined_trees(guest, host, y, trees)
    return Figure("quality/vertical/trees", roc_auc(y, federated), "AUC", "scikit-learn, joined", roc_auc(y, joined))


def _measure_student(size: Size) -> Figure:
    guest, host, y = read_features("student")
    trees = GradientBoosting(
        size.of(50, 2), 0.3, 3, max_bins=32, loss="squared_error", min_samples_leaf=1, validation_fraction=0.0
    )
    federated, joined = (
        float(np.sqrt(np.square(predicted - y).mean()))
        for predicted in (train_secureboost(guest, host, y, trees), _joined_trees(guest, host, y, trees))
    )
    return Figure("quality/vertical/trees/student", federated, "RMSE", "scikit-learn, joined", joined)


def _joined_trees(guest: Array, host: Array, y: Array, settings: GradientBoosting) -> Array:
    """Return what scikit-learn's trees with the same settings predict for their training rows."""
    try:
        from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
    except ImportError as error:
        raise Unavailable("scikit-learn is not installed") from error

    kind = HistGradientBoostingRegressor if settings.loss == "squared_error" else HistGradientBoostingClassifier
    trees = kind(
        max_iter=settings.rounds,
        learning_rate=settings.learning_rate,
        max_depth=settings.max_depth,
        max_leaf_nodes=None,
        min_samples_leaf=settings.min_samples_leaf,
        l2_regularization=settings.l2,
        max_bins=settings.max_bins - 1,
        early_stopping=False,
    )
    x = np.concatenate([guest, host], axis=1)
    trees.fit(x, y)
    predictions: Array = trees.predict(x) if settings.loss == "squared_error" else trees.predict_proba(x)[:, 1]

    return predictions
