"""XGBoost and LightGBM load the exported trees and make the same predictions."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("lightgbm")
pytest.importorskip("xgboost")
import lightgbm
import xgboost

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.export import export, to_lightgbm, to_xgboost
from hansa.learners import BoostedTrees, Softmax
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.encoding import encode_trees
from hansa.learners.boosting.gradient_boosting import GradientBoosting, Trees

RNG = np.random.default_rng(3)
X = RNG.normal(size=(200, 4)).astype(np.float32)
X[RNG.random(X.shape) < 0.15] = np.nan
SCORE = np.nan_to_num(X) @ np.array([1.0, -2.0, 0.5, 0.0])


EXAMPLES = Examples(np.nan_to_num(X), SCORE > 0)


def load_booster(model: bytes) -> Any:
    return xgboost.Booster(model_file=bytearray(model))


@pytest.mark.parametrize(
    ("loss", "y"),
    [("log_loss", SCORE > 0), ("log_loss", np.digitize(SCORE, [-1, 1])), ("squared_error", SCORE + 40)],
    ids=["two classes", "three classes", "numbers"],
)
def test_xgboost_and_lightgbm_match_learner(loss: Any, y: Any) -> None:
    """Covers missing values, values equal to a threshold, and values outside the training range."""
    model = GradientBoosting(rounds=6, max_depth=3, loss=loss, min_samples_leaf=5, max_bins=16).train(X, y)
    edges = tuple(np.resize(edges, 14) if len(edges) else np.zeros(14) for edges in model.bins.edges)
    params = encode_trees(Trees(model.loss, Bins(16, edges), model.start, model.trees))
    learner = BoostedTrees(loss=loss, max_bins=16)
    at_edges = np.stack([column[:14] for column in edges], axis=1)
    table = np.concatenate([X, at_edges, [[3e38] * 4, [-3e38] * 4, [np.nan] * 4]]).astype(np.float32)
    predicted = load_booster(to_xgboost(learner, params)).predict(xgboost.DMatrix(table))
    np.testing.assert_allclose(predicted, learner.predict(params, table), rtol=1e-5, atol=1e-6)
    text = to_lightgbm(learner, params, names=["age", "blood, pressure", 'a "b"', "d"]).decode()
    predicted = lightgbm.Booster(model_str=text).predict(table)
    np.testing.assert_allclose(predicted, learner.predict(params, table), rtol=1e-12)


def test_exported_trees_accept_unscaled_features(tmp_path: Path) -> None:
    """The export includes the feature scaling and the feature names."""
    table = np.round(RNG.normal(size=(150, 2)) * [3.0, 900.0] + [5.0, 4000.0], 1)
    lines = [f"{a},{b},{int(a / 3 + b / 900 > 6.2)}" for a, b in table]
    (tmp_path / "table.csv").write_text("\n".join(["age,income,late", *lines]))

    # Trees get no global standardization, so the scaling comes from a codebook.
    codebook = {"age": {"mean": 5.0, "deviation": 3.0}, "income": {"mean": 4000.0, "deviation": 900.0}}
    data = hs.data.load(f"csv:{tmp_path / 'table.csv'}?target=late", codebook=codebook).partition(
        hs.data.IID(), parties=2
    )
    plan = hs.Plan(
        hs.FederatedGBDT(rounds=3, bagging=True, reveal_histograms=True),
        BoostedTrees(max_depth=2, max_bins=8, learning_rate=0.5),
    )
    hs.simulate(plan, data, folder=tmp_path / "run")
    saved = hs.read_run(tmp_path / "run")
    export(saved, tmp_path / "trees.json")
    booster = xgboost.Booster(model_file=tmp_path / "trees.json")
    assert booster.feature_names == ["age", "income"]
    predicted = booster.inplace_predict(table.astype(np.float32), validate_features=False)
    export(saved, tmp_path / "trees.txt")
    lightgbm_predicted = lightgbm.Booster(model_file=tmp_path / "trees.txt").predict(table)
    np.testing.assert_allclose(lightgbm_predicted, predicted, rtol=1e-5)
    scaled = (table - [5.0, 4000.0]) / [3.0, 900.0]
    np.testing.assert_allclose(predicted, saved.learner.predict(saved.params, scaled), rtol=1e-5)  # type: ignore[attr-defined]


def test_non_tree_model_is_rejected_and_empty_ensemble_predicts_base_score() -> None:
    with pytest.raises(ConfigError, match="Softmax has none"):
        to_xgboost(Softmax(2), Softmax(2).init(Key.root(0), EXAMPLES))
    learner = BoostedTrees(classes=2)
    params = learner.init(Key.root(0), EXAMPLES)
    model = to_xgboost(learner, params)
    assert json.loads(model)["learner"]["gradient_booster"]["model"]["iteration_indptr"] == [0, 1]
    assert load_booster(model).predict(xgboost.DMatrix(X[:2])).tolist() == [0.5, 0.5]
    text = to_lightgbm(learner, params).decode()
    np.testing.assert_array_equal(lightgbm.Booster(model_str=text).predict(X[:2]), [0.5, 0.5])
