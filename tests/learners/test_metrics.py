"""Metrics: agreement with scikit-learn, pooling across parties, and undefined cases."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.config import registry, schema
from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.learners import MLP, Linear, Softmax, metrics
from hansa.learners.evaluation.metric_distribution import distribution
from hansa.learners.metrics import Metric, direction, measure, own_metrics, resolved, values

NAMES = [*registry.BUILT_IN["metrics"]]
REGRESSION_METRICS = [name for name in NAMES if registry.find("metrics", name).reads == "numbers"]
CLASSIFICATION_METRICS = [
    name for name in NAMES if name not in {*REGRESSION_METRICS, "ks", "lift", "pooled_roc_auc", "calibration_error"}
]  # scikit-learn lacks the first two, and the others are binned


def make_examples(task: str, n: int = 120, seed: int = 0) -> tuple[Array, Array]:
    g = np.random.default_rng(seed)
    if task == "binary":
        return g.integers(0, 2, n), g.random(n).round(1)  # with ties, and scores at the threshold
    if task == "multiclass":
        return g.integers(0, 7, n), g.dirichlet(np.ones(7), n)
    if task == "multilabel":
        return g.integers(0, 2, (n, 3)), g.uniform(0.01, 0.99, (n, 3))
    target = g.normal(50.0, 3.0, n if task == "regression" else (n, 2))
    return target, target + g.normal(size=target.shape)


def sklearn_recall_at_alert_rate(rate: float, task: str, y: Array, score: Array) -> float:
    """Return the true positive rate at the point of scikit-learn's ROC curve at which ``rate`` of the rows are flagged."""
    sk: Any = pytest.importorskip("sklearn.metrics")
    positives = np.eye(score.shape[1])[y] if task == "multiclass" else y.reshape(len(y), -1)

    recalls = []
    for positive, column in zip(positives.T, score.reshape(len(y), -1).T, strict=True):
        fpr, tpr, _ = sk.roc_curve(positive, column)
        alert_rates = positive.mean() * tpr + (1 - positive.mean()) * fpr
        recalls.append(np.interp(rate, alert_rates, tpr))
    return float(np.mean(recalls))


def sklearn_metric(name: str, task: str, y: Array, score: Array) -> float:
    """Return scikit-learn's value of the named metric."""
    sk: Any = pytest.importorskip("sklearn.metrics")
    labels = score.argmax(1) if task == "multiclass" else (score > 0.5).astype(int)
    average = "binary" if task == "binary" else "macro"
    references: dict[str, Callable[[], float]] = {
        "accuracy": lambda: float((y == labels).mean()),
        "balanced_accuracy": lambda: (
            np.mean([sk.balanced_accuracy_score(a, b) for a, b in zip(y.T, labels.T, strict=True)])
            if task == "multilabel"
            else sk.balanced_accuracy_score(y, labels)
        ),
        "top5_accuracy": lambda: sk.top_k_accuracy_score(y, score, k=5) if task == "multiclass" else 1.0,
        "precision": lambda: sk.precision_score(y, labels, average=average),
        "recall": lambda: sk.recall_score(y, labels, average=average),
        "f1": lambda: sk.f1_score(y, labels, average=average),
        "roc_auc": lambda: sk.roc_auc_score(y, score, multi_class="ovr"),
        "average_precision": lambda: sk.average_precision_score(y, score),
        "recall_at_1_percent": lambda: sklearn_recall_at_alert_rate(0.01, task, y, score),
        "recall_at_5_percent": lambda: sklearn_recall_at_alert_rate(0.05, task, y, score),
        "log_loss": lambda: (
            np.mean([sk.log_loss(a, b) for a, b in zip(y.T, score.T, strict=True)])
            if task == "multilabel"
            else sk.log_loss(y, np.clip(score, 0.01, 0.99) if task == "binary" else score)
        ),
        "brier": lambda: (
            np.mean([sk.brier_score_loss(a, b) for a, b in zip(y.T, score.T, strict=True)])
            if task == "multilabel"
            else sk.brier_score_loss(y, score)
        ),
        "mean_squared_error": lambda: sk.mean_squared_error(y, score),
        "root_mean_squared_error": lambda: sk.root_mean_squared_error(y, score),
        "mean_absolute_error": lambda: sk.mean_absolute_error(y, score),
        "mean_absolute_percentage_error": lambda: sk.mean_absolute_percentage_error(y, score),
        "r2": lambda: sk.r2_score(y, score),
    }
    alias = {"auc": "roc_auc", "mse": "mean_squared_error", "mae": "mean_absolute_error"}
    alias |= {"rmse": "root_mean_squared_error", "mape": "mean_absolute_percentage_error"}
    return float(references[alias.get(name, name)]())


CASES = [(name, task) for name in CLASSIFICATION_METRICS for task in ("binary", "multiclass", "multilabel")]
CASES = [case for case in CASES if case != ("top5_accuracy", "multilabel")]
CASES += [(name, task) for name in REGRESSION_METRICS if name != "c_index" for task in ("regression", "multioutput")]


@pytest.mark.parametrize(("name", "task"), CASES)
def test_metric_matches_scikit_learn_locally_and_pooled(name: str, task: str) -> None:
    y, score = make_examples(task)
    clipped = np.clip(score, 0.01, 0.99) if (name, task) == ("log_loss", "binary") else score
    metric, is_regression = registry.find("metrics", name), name in REGRESSION_METRICS
    expected = sklearn_metric(name, task, y, score)
    assert metric(y, clipped) == pytest.approx(expected)

    # Parties of unequal size, sorted by target, so some have a single class. Pooling must give the same value.
    order = np.argsort(y if y.ndim == 1 else y[:, 0], kind="stable")
    parts = np.split(order, [5, 30, 70])
    parties = {
        f"p{i}": measure({name: metric}, y[part], clipped[part], numbers=is_regression) | {"examples": float(len(part))}
        for i, part in enumerate(parts)
    }
    result = distribution(parties)
    if name in ("auc", "roc_auc", "average_precision", "recall_at_1_percent", "recall_at_5_percent"):
        defined = [(parties[p][name], parties[p]["examples"]) for p in parties if parties[p][name] == parties[p][name]]
        expected = (
            float(np.average([value for value, _ in defined], weights=[w for _, w in defined])) if defined else np.nan
        )
    assert result.get(f"party_{name}", np.nan) == pytest.approx(expected, nan_ok=True)


@pytest.mark.parametrize(("rate", "percent"), [(0.005, "0_5"), (0.07, "7"), (0.5, "50"), (1.0, "100")])
def test_recall_at_alert_rate_is_the_recall_of_the_highest_scores(rate: float, percent: str) -> None:
    sk: Any = pytest.importorskip("sklearn.metrics")
    generator = np.random.default_rng(0)
    y = (generator.random(1000) < 0.1).astype(int)
    score = y + generator.normal(size=1000)
    is_alert = score >= np.sort(score)[-round(rate * 1000)]

    metric = metrics.recall_at_alert_rate(rate)

    assert metric.name == f"recall_at_{percent}_percent"
    assert metric(y, score) == pytest.approx(sk.recall_score(y, is_alert))
    assert metric(y, np.zeros(1000)) == pytest.approx(rate)  # a constant score is a random choice


@pytest.mark.parametrize("rate", [0.0, -0.1, 5.0, float("nan")])
def test_alert_rate_must_be_a_fraction(rate: float) -> None:
    with pytest.raises(ConfigError, match="rate"):
        metrics.recall_at_alert_rate(rate)


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 4)), min_size=1, max_size=30))
def test_auc_matches_pairwise_definition(pairs: list[tuple[bool, int]]) -> None:
    target, scores = np.array([int(p) for p, _ in pairs]), np.array([float(s) for _, s in pairs])
    high, low = scores[target == 1], scores[target == 0]
    result = metrics.auc(target, scores)
    if not len(high) or not len(low):
        assert np.isnan(result)
        return
    assert result == pytest.approx((high[:, None] > low).mean() + 0.5 * (high[:, None] == low).mean())


def test_ks_and_lift_handle_tied_scores() -> None:
    rng = np.random.Generator(np.random.Philox(4))
    target, score = rng.integers(0, 2, 200), rng.integers(0, 30, 200) / 30
    thresholds = np.unique(score)
    tpr, fpr = ((score[target == label][:, None] >= thresholds).mean(axis=0) for label in (1, 0))
    assert metrics.ks(target, score) == pytest.approx(np.abs(tpr - fpr).max())
    # Interpolating ties must equal the mean over random tie-breaking orders.
    orders = (np.lexsort((rng.random(200), -score)) for _ in range(2000))
    first = np.mean([target[order[:20]].mean() for order in orders]) / target.mean()
    assert metrics.lift(target, score) == pytest.approx(first, rel=0.02)
    assert metrics.gains(target, score)["found"][-1] == 1 and np.isnan(metrics.ks(target * 0, score))


@pytest.mark.parametrize(
    "name", [name for name in CLASSIFICATION_METRICS if registry.find("metrics", name).sums is not None]
)
def test_absent_class_is_excluded_from_macro_average(name: str) -> None:
    negatives = np.zeros(4, int)
    result = registry.find("metrics", name)(negatives, np.array([0.1, 0.2, 0.3, 0.4]))
    assert result == 1.0 if name == "balanced_accuracy" else np.isnan(result)
    # The last of three classes is neither present nor predicted.
    one_hot = np.eye(3)[[0, 1, 1]]
    assert registry.find("metrics", name)(np.array([0, 1, 1]), one_hot) == 1.0


def test_nan_metric_is_skipped_but_nan_loss_propagates() -> None:
    parties = {
        "both": {"loss": 1.0, "auc": 0.9, "examples": 2.0},
        "one": {"loss": float("nan"), "auc": float("nan"), "examples": 98.0},
    }
    result = distribution(parties)
    assert {result[f"party_auc{end}"] for end in ("", "_mean", "_median", "_worst_decile")} == {0.9}
    assert np.isnan(result["party_loss"])
    assert "party_auc" not in distribution({"one": parties["one"]})


@pytest.mark.parametrize(
    "sums",
    [
        {"f1:0": 1.0},  # fewer statistics than the other party reports
        {"f1:0": float("nan"), "f1:1": 1.0, "f1:2": 1.0},
        {"f1:1": 5.0, "f1:2": 5.0},
    ],
)
def test_invalid_sufficient_statistics_fall_back_to_weighted_mean(sums: dict[str, float]) -> None:
    honest = measure({"f1": metrics.f1}, np.array([0, 1]), np.array([0.1, 0.9])) | {"examples": 1.0}
    result = distribution({"a": honest, "b": {"f1": 0.5, "examples": 3.0, **sums}})
    assert result["party_f1"] == pytest.approx(0.625)
    assert not [name for name in result if ":" in name]


@pytest.mark.parametrize("name", NAMES)
def test_builtin_direction_is_inferred_from_name(name: str) -> None:
    better = registry.find("metrics", name).better
    assert direction(f"party_{name}_worst_decile") == better
    assert direction(f"test_my_{name}") == better  # unregistered, so inferred from the name


@pytest.mark.parametrize(
    ("name", "better"),
    [
        *(
            (name, "smaller")
            for name in ("perplexity", "wer", "nll", "deviance", "hamming_distance", "CrossEntropyLoss")
        ),
        *((name, "larger") for name in ("own_auc", "neg_mean_squared_error", "word_accuracy", "true_positive_rate")),
        ("negative_log_likelihood", "smaller"),
        ("false_negative_rate", "smaller"),
        ("map", "larger"),
        ("width", None),
        ("", None),
    ],
)
def test_direction_of_custom_names(name: str, better: str | None) -> None:
    assert direction(name) == better
    scores = {party: {name: value, "examples": 1.0} for party, value in (("a", 1.0), ("b", 5.0))}
    worst = {"smaller": 5.0, "larger": 1.0, None: None}[better]
    assert distribution(scores).get(f"party_{name}_worst_decile") == worst


def width(target: Array, predicted: Array) -> float:
    return float(np.ptp(predicted))


def test_custom_metric_declares_direction_and_round_trips() -> None:
    custom = Metric(width, better="smaller", reads="scores")
    learner = Softmax(classes=3, metrics=(custom, "f1"))
    data = Examples(np.eye(3), np.array([0, 1, 2]))
    params = learner.init(Key.root(0), data)
    assert values(learner.evaluate(params, data)) == {"loss": pytest.approx(np.log(3)), "width": 0.0, "f1": 1 / 6}
    result = distribution({p: {"width": w, "examples": 1.0} for p, w in (("a", 1.0), ("b", 2.0))}, own_metrics(learner))
    assert result["party_width_worst_decile"] == 2.0

    # The metric survives a round trip through a plan, by its import path.
    notes: list[Any] = []
    written = schema.write(learner)
    assert written["metrics"][0] == {
        "name": "metric", "function": f"{__name__}:width", "better": "smaller", "reads": "scores"
    }  # fmt: skip
    loaded = schema.build(
        Softmax, {k: v for k, v in written.items() if k != "name"}, "learner", lambda *n: notes.append(n)
    )
    assert not notes
    assert schema.write(loaded) == written
    assert loaded.evaluate(params, data) == learner.evaluate(params, data)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Softmax(metrics=("acuracy",)), "did you mean 'accuracy'"),
        (lambda: Softmax(metrics=("f1", "f1")), "twice"),
        (lambda: Softmax(metrics=("loss",)), "is not a metric"),
        (lambda: Softmax(metrics=(7,)), "names or functions"),  # type: ignore[arg-type]
        (lambda: Softmax(metrics=("r2",)), "is a classifier; use one of accuracy, .*brier$"),
        (lambda: Linear(metrics=("log_loss",)), "no probabilities; use one of accuracy"),
        (lambda: MLP(loss="mse", metrics=("brier",)), "use one of .*r2"),
        (lambda: Metric("no-function"), "'package.module:name'"),
        (lambda: Metric(width, better="up"), "Metric.better 'up'"),  # type: ignore[arg-type]
        (lambda: Metric(width, reads="all"), "Metric.reads 'all'"),  # type: ignore[arg-type]
    ],
)
def test_invalid_metrics_are_rejected_at_construction(make: Callable[[], Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make()


def test_classification_metrics_on_regressor_need_binary_targets() -> None:
    learner, x = Linear(metrics=("auc", "accuracy")), np.array([[0.0], [1.0]])
    params = Params.of({"weight": np.ones((1, 1)), "bias": np.zeros(1)}, dtype="float32")
    assert learner.evaluate(params, Examples(x, np.array([0, 1]))) == {"loss": 0.0, "auc": 1.0, "accuracy": 1.0}
    with pytest.raises(DataError, match="'auc' needs targets of 0 and 1, got 7"):
        learner.evaluate(params, Examples(x, np.array([0, 7])))


def test_empty_or_mismatched_inputs_and_unimportable_metric_are_rejected() -> None:
    for metric in (metrics.accuracy, metrics.mse, metrics.mae, metrics.auc):
        with pytest.raises(DataError, match="at least one"):
            metric(np.zeros(0), np.zeros(0))
        with pytest.raises(DataError, match="must be equal"):
            metric(np.zeros((3, 1)), np.zeros(3))
    assert np.isfinite(metrics.cross_entropy(np.array([0]), np.array([[0.0, 1.0]])))
    with pytest.raises(ConfigError, match="cannot be imported"):
        resolved("x", ("hansa.learners:nothing",), numbers=None)["nothing"](np.zeros(1), np.zeros(1))
