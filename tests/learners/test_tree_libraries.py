"""Federated bagging and cyclic boosting with XGBoost and LightGBM, compared with the libraries' own training."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pytest

pytest.importorskip("lightgbm")
pytest.importorskip("xgboost")
import lightgbm
import xgboost

import hansa as hs
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, PlanError
from hansa.learners import LightGBM, XGBoost
from tests.horizontal.gbdt.tables import QUIET, SECURE, table

XGB: Any = {"eta": 0.4, "max_depth": 3, "min_child_weight": 2}
LGBM: Any = {"learning_rate": 0.4, "num_leaves": 6, "min_data_in_leaf": 5}
XGB_OBJECTIVE: Any = {
    2: {"objective": "binary:logistic"}, 3: {"objective": "multi:softprob", "num_class": 3}, 0: {"objective": "reg:squarederror"},
}  # fmt: skip
LGBM_OBJECTIVE: Any = {
    2: {"objective": "binary"},
    3: {"objective": "multiclass", "num_class": 3},
    0: {"objective": "regression"},
}


def run_boosting(learner: Any, x: Array, y: Array, parties: int, **settings: Any) -> tuple[Any, Any, Array]:
    """Simulate boosting; return the run, its model, and the binned features that the library saw."""
    data = hs.data.arrays(x, y, missing="keep").partition(hs.data.IID(), parties=parties, test=0.0)
    run = hs.simulate(
        hs.Plan(hs.FederatedGBDT(rounds=4, reveal_histograms=True, evaluation=QUIET, **settings), learner), data
    )
    model = learner.form.trees(run.raise_if_failed().params)
    codes = model.bins.codes(x).T.astype(np.float32)
    codes[codes == model.bins.count - 1] = np.nan
    return run, model, codes


def make_float32_table(classes: int) -> tuple[Array, Array]:
    """Return the boosting tests' table, with targets small enough for float32."""
    x, y = table(classes)
    return x, y if classes else (y - 1e6).astype(np.float32)


@pytest.mark.slow(except_for=["0"])
@pytest.mark.parametrize("classes", [2, 3, 0])
def test_single_party_bagging_matches_library(classes: int) -> None:
    x, y = make_float32_table(classes)
    learner: Any = XGBoost({**XGB, **XGB_OBJECTIVE[classes]})
    run, model, codes = run_boosting(learner, x, y, 1, bagging=True)
    start = np.tile(model.start, (len(x), 1))
    rows = xgboost.DMatrix(codes, y, base_margin=start)
    pooled = xgboost.train({**learner.params, "base_score": 0.5}, rows, 4).predict(rows)
    predictions = learner.predict(run.params, x)
    np.testing.assert_allclose(predictions, pooled, atol=1e-5 * np.ptp(pooled), rtol=0)
    np.testing.assert_allclose(run.model().predict(xgboost.DMatrix(x)), predictions, atol=1e-5 * np.ptp(pooled), rtol=0)

    learner = LightGBM({**LGBM, **LGBM_OBJECTIVE[classes]})
    run, model, codes = run_boosting(learner, x, y, 1, bagging=True)
    exact = {**learner.params, "min_data_in_bin": 1, "max_bin": 256, "verbosity": -1}
    table = lightgbm.Dataset(codes, y, init_score=start.ravel(order="F"), params=exact)
    scores = np.reshape(lightgbm.train(exact, table, 4).predict(codes, raw_score=True), (len(x), -1)) + model.start
    np.testing.assert_allclose(model.scores(x), scores, atol=1e-6 * np.ptp(scores), rtol=0)
    np.testing.assert_allclose(run.model().predict(x), learner.predict(run.params, x), rtol=1e-12)


def test_cyclic_boosting_matches_continued_training() -> None:
    """The reference passes one XGBoost booster from party to party."""
    x, y = make_float32_table(3)
    learner = XGBoost({**XGB, **XGB_OBJECTIVE[3]})
    names = ("a", "b", "c")
    data = hs.data.from_parties({name: (np.nan_to_num(x[n::3]), y[n::3]) for n, name in enumerate(names)}, test=0.0)
    plan = hs.Plan(hs.FederatedGBDT(rounds=5, cyclic=True, reveal_histograms=True, evaluation=QUIET), learner)
    params = hs.simulate(plan, data).params
    assert params is not None
    model, booster = learner.form.trees(params), None
    shards = [data.shard(index).train for index in range(3)]
    tables = [
        xgboost.DMatrix(model.bins.codes(shard.x).T, shard.y, base_margin=np.tile(model.start, (len(shard), 1)))
        for shard in shards
    ]
    for turn in range(5):
        booster = xgboost.train({**learner.params, "base_score": 0.5}, tables[turn % 3], 1, xgb_model=booster)
    assert booster is not None
    np.testing.assert_allclose(learner.predict(params, shards[0].x), booster.predict(tables[0]), atol=1e-5)


def test_parties_with_absent_classes_or_no_rows_are_supported() -> None:
    x, y = np.arange(40.0, dtype=np.float32)[:, None], np.arange(40) % 3
    data = hs.data.from_parties({"all": (x, y), "two": (x[y < 2], y[y < 2]), "one": (x[y == 1], y[y == 1])}, test=0.0)
    for learner in (XGBoost(XGB_OBJECTIVE[3]), LightGBM({**LGBM_OBJECTIVE[3], "min_data_in_leaf": 2})):
        plan = hs.Plan(hs.FederatedGBDT(rounds=2, bagging=True, reveal_histograms=True, evaluation=QUIET), learner)
        params = hs.simulate(plan, data).params
        assert params is not None
        model = learner.form.trees(params)
        assert len(model.trees) == 2 * 3 * 3
        trees = learner.grow(model, np.zeros((1, 0), np.uint8), y[:0], np.zeros((0, 3)), Key.root(0))
        assert [tree.value.tolist() for tree in trees] == [[0.0]] * 3


FOREST: Any = {"objective": "binary:logistic", "num_parallel_tree": 5, "eta": 1.0}


def test_num_parallel_tree_grows_forest() -> None:
    x, y = make_float32_table(2)
    with pytest.raises(ConfigError, match="set 'subsample' below 1"):
        XGBoost(FOREST)
    learner = XGBoost({**FOREST, "subsample": 0.6})
    run, model, _ = run_boosting(learner, x, y, 2, bagging=True)
    assert len(model.trees) == 4 * 2 * 5
    assert np.ptp(model.scores(x)) < 40 and hs.learners.metrics.accuracy(y, learner.predict(run.params, x)) > 0.8


@pytest.mark.parametrize(
    ("learner", "params", "message"),
    [
        (LightGBM, {"objective": "binary", "forcedsplits_filename": "/etc/passwd"}, "does not support the parameter 'forcedsplits_filename'"),
        (LightGBM, {"objective": "binary", "machines": "10.0.0.1:1"}, "does not support the parameter 'machines'"),
        (LightGBM, {"objective": "binary", "learning_rate": -1}, "learning_rate"),
        (LightGBM, {"objective": "lambdarank"}, "set 'objective' to one of binary, multiclass, regression"),
        (XGBoost, {"eta": 0.1}, "set 'objective' to one of binary:logistic"),
        (XGBoost, {"objective": "multi:softprob"}, "needs 'num_class'"),
        (XGBoost, {"objective": "binary:logistic", "num_class": 2}, "remove 'num_class'"),
        (XGBoost, {"objective": "binary:logistic", "base_score": 0.5}, "remove the parameter 'base_score'"),
        (XGBoost, {"objective": "binary:logistic", "max_dept": 3}, "did you mean 'max_depth'"),
        (XGBoost, {"objective": "binary:logistic", "eta": -3}, "^XGBoost: value -3 for Parameter learning_rate should be"),
        (XGBoost, {"objective": "binary:logistic", "max_bin": "many"}, "'max_bin' must be an integer"),
        (XGBoost, {"objective": "binary:logistic", "num_parallel_tree": 2, "subsample": "half"}, "'subsample' must be a finite number"),
        (XGBoost, {"objective": "binary:logistic", "monotone_constraints": {"age": 1}}, "name columns by indices"),
        (LightGBM, {"objective": "binary", "interaction_constraints": [[0, 10**9]]}, "name columns by indices below 10000"),
        (LightGBM, {"objective": "binary", "early_stopping_rounds": 5}, "protocol's 'stop'"),
        (XGBoost, {"objective": "binary:logistic", "max_depth": np.zeros}, "which a plan cannot hold"),
    ],
)  # fmt: skip
def test_invalid_parameters_are_rejected(learner: Any, params: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        learner(params)


@pytest.mark.slow
def test_monotone_and_interaction_constraints_hold_globally() -> None:
    rng = np.random.Generator(np.random.Philox(5))
    x = rng.normal(size=(300, 3)).astype(np.float32)
    y = (x.prod(axis=1) + x[:, 0] + rng.normal(size=300) > 0).astype(int)
    rising = np.zeros((50, 3), np.float32)
    rising[:, 0] = np.linspace(-3, 3, 50)
    for library, params in ((XGBoost, {**XGB, **XGB_OBJECTIVE[2]}), (LightGBM, {**LGBM, **LGBM_OBJECTIVE[2]})):
        learner = library({**params, "monotone_constraints": [1, 0, 0], "interaction_constraints": [[0, 1], [2]]})
        run, model, _ = run_boosting(learner, x, y, 2, bagging=True)
        assert (np.diff(learner.predict(run.params, rising)) >= 0).all()
        used = [{*tree.column.tolist()} - {-1} for tree in model.trees]
        assert any(len(columns) > 1 for columns in used) and not any(
            2 in columns and len(columns) > 1 for columns in used
        )


def test_plan_round_trips_and_rejects_incompatible_protocols() -> None:
    learner = XGBoost({**XGB, **XGB_OBJECTIVE[3]}, metrics=("accuracy",))
    plan = hs.Plan(hs.FederatedGBDT(rounds=3, bagging=True), learner, SECURE)
    text = plan.to_toml()
    assert 'name = "xgboost"' in text and hs.plan.parse(text, {}, "plan.toml")[0].digest == plan.digest
    for protocol, message in (
        (
            hs.FedAvg(rounds=1, cohort=2),
            "XGBoost: trees cannot be averaged; write protocol = 'boosting'",
        ),
        (hs.FederatedGBDT(rounds=1), "XGBoost sees the rows of one party; set bagging = true or cyclic = true"),
    ):
        with pytest.raises(PlanError, match=re.escape(message)):
            hs.Plan(protocol, learner, SECURE)
    with pytest.raises(ConfigError, match="set bagging or cyclic"):
        hs.FederatedGBDT(rounds=1, bagging=True, cyclic=True)
