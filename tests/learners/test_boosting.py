"""Gradient boosting: trees against a brute-force reference, order-independent histograms, and AUC against scikit-learn."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.rng import Key
from hansa.errors import ConfigError, DataError
from hansa.learners.boosting import GradientBoosting, grower
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.grower import build_histograms

Array = npt.NDArray[Any]
SMALL = GradientBoosting(rounds=3, max_depth=3, min_samples_leaf=2, learning_rate=0.5, validation_fraction=0.0)


def make_table(seed: int, rows: int = 60) -> tuple[Array, Array]:
    """Return three features, the last categorical, with missing values and ties, and binary labels."""
    g = np.random.default_rng(seed)
    x = np.stack([g.normal(size=rows).round(1), g.exponential(size=rows), g.integers(0, 6, rows)], axis=1)
    y = (x[:, 0] + np.array([2, -1, 0, 1, -2, 0])[x[:, 2].astype(int)] + g.normal(size=rows) > 0).astype(np.int64)
    x[g.random(x.shape) < 0.1] = np.nan
    y[:2] = 0, 1
    return x, y


def reference_tree(codes: Array, grad_hess: Array, rows: Array, depth: int, config: GradientBoosting) -> Array:
    """Return a tree's output for each row, found by exhaustive search over all splits."""

    def score(part: Array) -> float:
        g, h = grad_hess[part].sum(axis=0).tolist()
        return float(g * g / (h + config.l2))

    best, best_left = config.min_split_gain, None
    for feature, column in enumerate(codes if depth else ()):
        bins = list(range(config.max_bins - 1))
        if feature in config.categorical:
            mean = np.divide(*grad_hess[rows].sum(axis=0))
            sums = [grad_hess[rows[column[rows] == b]].sum(axis=0) for b in bins]
            bins.sort(key=lambda b: (sums[b][0] + 10.0 * mean) / (sums[b][1] + 10.0))
        for missing in ([], [config.max_bins - 1]):
            for threshold in range(1, len(bins) + 1):
                left = np.isin(column[rows], bins[:threshold] + missing)
                if config.min_samples_leaf <= left.sum() <= len(rows) - config.min_samples_leaf:
                    gain = 0.5 * (score(rows[left]) + score(rows[~left]) - score(rows))
                    if gain > best:
                        best, best_left = gain, left
    outputs = np.zeros(len(grad_hess))
    if best_left is None:
        g, h = grad_hess[rows].sum(axis=0)
        outputs[rows] = -config.learning_rate * g / (h + config.l2)
        return outputs
    return reference_tree(codes, grad_hess, rows[best_left], depth - 1, config) + reference_tree(
        codes, grad_hess, rows[~best_left], depth - 1, config
    )


@pytest.mark.slow
@given(st.integers(0, 2**32 - 1), st.sampled_from([0.0, 1.0]), st.sampled_from([1, 5]))
def test_tree_matches_brute_force_reference(seed: int, l2: float, min_samples_leaf: int) -> None:
    x, y = make_table(seed, 40)
    config = replace(
        SMALL, rounds=1, max_depth=2, max_bins=8, categorical=(2,), l2=l2, min_samples_leaf=min_samples_leaf
    )
    model = config.train(x, y)
    p = y.mean()
    grad_hess = grower.quantize(np.stack([p - y, np.full(len(y), p * (1 - p))], axis=1))
    expected = reference_tree(model.bins.codes(x), grad_hess, np.arange(len(y)), config.max_depth, config)
    np.testing.assert_allclose(model.scores(x)[:, 0] - model.start, expected, rtol=1e-9, atol=1e-12)


def test_training_is_invariant_to_row_order() -> None:
    x, y = make_table(7, 500)
    order = np.random.default_rng(7).permutation(len(y))
    original, shuffled = (SMALL.train(x[rows], y[rows]).scores(x) for rows in (slice(None), order))
    assert original.tobytes() == shuffled.tobytes()


def test_quantized_histograms_are_order_independent() -> None:
    grad_hess = np.random.default_rng(0).normal(size=(4000, 2))
    codes, order = np.zeros((1, 4000), np.uint8), np.arange(4000)

    def sums(values: Array, rows: Array) -> Array:
        return build_histograms(codes, [rows], values, 3)[0, 0, 0, :2]

    assert (sums(grad_hess, order) != sums(grad_hess, order[::-1])).any()
    assert (sums(grower.quantize(grad_hess), order) == sums(grower.quantize(grad_hess), order[::-1])).all()
    np.testing.assert_allclose(grower.quantize(grad_hess), grad_hess, atol=np.abs(grad_hess).max() * 2.0**-19)


def test_leaf_wise_growth_matches_level_wise_without_leaf_limit() -> None:
    x, y = make_table(1, 300)
    model, leaf_wise = SMALL.train(x, y), replace(SMALL, max_leaves=100).train(x, y)
    assert model.scores(x).tobytes() == leaf_wise.scores(x).tobytes()
    few = replace(SMALL, max_leaves=3).train(x, y)
    assert {int((tree.column < 0).sum()) for tree in few.trees} == {3}
    assert all(tree.gain.max() == tree.gain[0] > 0 for tree in few.trees)


@pytest.mark.parametrize("target", ["two classes", "three classes", "numbers"])
def test_early_stopping_keeps_the_last_round_near_the_best(target: str) -> None:
    x, y = make_table(2, 400)
    y = {"two classes": y, "three classes": y + (x[:, 1] > 1), "numbers": y + np.nan_to_num(x[:, 0])}[target]
    config = replace(
        SMALL,
        rounds=40,
        validation_fraction=0.25,
        patience=4,
        loss="squared_error" if target == "numbers" else "log_loss",
    )
    model = config.train(x, y, rng=Key.root(5))
    best = int(np.argmin(model.history)) + 1
    assert best < 36 and len(model.history) == best + config.patience

    # The log-likelihood of the 100 validation rows may fall short of the best by 1.
    losses = np.array(model.history)
    shortfalls = 50 * np.log(losses / losses.min()) if target == "numbers" else 100 * (losses - losses.min())
    kept = np.flatnonzero(shortfalls <= 1)[-1] + 1
    assert len(model.trees) == kept * len(model.start) == kept * (3 if target == "three classes" else 1)

    validation_rows = Key.root(5).child("held out").permutation(400)[:100]
    predictions = model.predict(x[validation_rows])
    if target == "numbers":
        loss = ((predictions - y[validation_rows]) ** 2).mean()
    elif target == "two classes":
        loss = -np.log(np.where(y[validation_rows] == 1, predictions, 1 - predictions)).mean()
    else:
        loss = -np.log(predictions[np.arange(100), y[validation_rows]]).mean()
    assert loss == pytest.approx(losses[kept - 1])
    corrupted = y.copy()
    corrupted[validation_rows] = y[validation_rows[0]]
    assert config.train(x, corrupted, rng=Key.root(5)).trees[0].value.tolist() == model.trees[0].value.tolist()


def test_sample_weight_two_equals_duplicated_row() -> None:
    x, y = make_table(3)
    twice = np.arange(len(y)) < 20
    config = replace(SMALL, max_bins=256, min_samples_leaf=1, rounds=1)
    weighted = config.train(x, y, np.where(twice, 2.0, 1.0)).predict(x)
    np.testing.assert_allclose(weighted, config.train(np.r_[x, x[twice]], np.r_[y, y[twice]]).predict(x), rtol=1e-5)


def test_goss_reduces_loss_and_stays_calibrated() -> None:
    x, y = make_table(4, 1000)
    full, goss = SMALL.train(x, y), replace(SMALL, top_rate=0.2, other_rate=0.2, rounds=6).train(x, y)
    assert goss.trees[0].value.tolist() != full.trees[0].value.tolist()
    losses = [-np.log(np.where(y == 1, model.predict(x), 1 - model.predict(x))).mean() for model in (full, goss)]
    assert losses[1] < losses[0] < np.log(2)
    assert abs(goss.predict(x).mean() - y.mean()) < 0.03


def test_missing_unseen_and_rare_values_share_a_bin() -> None:
    x = np.array([[5.0], [5.0], [7.0], [7.0], [9.0]])
    queries = np.array([[5.0], [7.0], [9.0], [6.0], [99.0], [np.nan]])
    assert Bins.of(x, 3, (0,)).codes(queries).tolist() == [[0, 1, 2, 2, 2, 2]]
    many = np.random.default_rng(0).exponential(size=(9999, 1))
    counts = np.bincount(Bins.of(many, 11).codes(many)[0])
    assert len(counts) == 10 and counts.min() > 990


def test_feature_importance_ranks_informative_features_first() -> None:
    x, y = make_table(5, 500)
    noise = np.random.default_rng(0).normal(size=(500, 1))
    importance = replace(SMALL, categorical=(2,), min_samples_leaf=20).train(np.c_[x, noise], y).importance()
    assert importance.sum() == pytest.approx(1) and min(importance[0], importance[2]) > 0.3 > 0.1 > max(
        importance[1], importance[3]
    )


@pytest.mark.parametrize(
    ("settings", "x", "y", "message"),
    [
        ({}, np.zeros((4, 2)), np.zeros(4), "log_loss needs two classes or more"),
        ({}, np.zeros((4, 2)), np.array([0.5, 1, 0, 1]), "log_loss needs two classes or more"),
        ({"loss": "squared_error"}, np.zeros((4, 2)), np.array([0.5, np.nan, 0, 1]), "one finite target for each row"),
        ({}, np.zeros((4, 2)), np.arange(5) % 2, "length mismatch"),
        ({}, np.zeros((4, 2, 2)), np.arange(4) % 2, "table of numbers"),
        ({"categorical": (2,)}, np.zeros((4, 2)), np.arange(4) % 2, "names a column that is not among the 2"),
        ({"max_bins": 257}, None, None, "between 3 and 256"),
        ({"top_rate": 0.7, "other_rate": 0.5}, None, None, "together they must be in"),
        ({"validation_fraction": 1.0}, None, None, "validation_fraction must be in"),
        ({"loss": "log"}, None, None, "loss 'log' is unknown"),
    ],
)
def test_invalid_settings_and_data_are_rejected(settings: dict[str, object], x: Array, y: Array, message: str) -> None:
    with pytest.raises((ConfigError, DataError), match=message):
        GradientBoosting(**settings).train(x, y)  # type: ignore[arg-type]


def test_predict_rejects_wrong_feature_count() -> None:
    x, y = make_table(6)
    with pytest.raises(DataError, match="was trained on 3 columns"):
        SMALL.train(x, y).predict(x[:, :2])


@pytest.mark.slow
@pytest.mark.parametrize("missing", [0.0, 0.2])
def test_auc_matches_scikit_learn(missing: float) -> None:
    datasets = pytest.importorskip("sklearn.datasets")
    from sklearn.ensemble import HistGradientBoostingClassifier
    from sklearn.metrics import roc_auc_score

    x, y = datasets.make_classification(6000, 10, n_informative=6, flip_y=0.1, random_state=1)
    x[np.random.default_rng(0).random(x.shape) < missing] = np.nan
    predictions = (
        GradientBoosting(rounds=50, max_leaves=31, max_depth=30, max_bins=256)
        .train(x[:3000], y[:3000])
        .predict(x[3000:])
    )
    baseline = HistGradientBoostingClassifier(max_iter=50, early_stopping=False).fit(x[:3000], y[:3000])
    reference = roc_auc_score(y[3000:], baseline.predict_proba(x[3000:])[:, 1])
    assert roc_auc_score(y[3000:], predictions) == pytest.approx(reference, abs=0.004)
