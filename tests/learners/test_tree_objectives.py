"""Boosting's objectives, sample weights and exports agree with XGBoost on the pooled table.

XGBoost smooths the absolute error, whereas Hansa sets each leaf to its median residual. LightGBM does so too, so it is the
reference for that loss.
"""

import json

import numpy as np
import pytest

pytest.importorskip("lightgbm")
pytest.importorskip("xgboost")
import lightgbm
import xgboost

import hansa as hs
from hansa.core.examples import Examples
from hansa.errors import ConfigError, HansaError
from hansa.export import to_lightgbm, to_xgboost
from hansa.learners import BoostedTrees, GradientBoosting, LightGBM, XGBoost
from hansa.learners.boosting.concordance import compute_c_index
from hansa.learners.boosting.encoding import encode_trees
from hansa.learners.boosting.losses import LOSSES

RNG, ROWS = np.random.default_rng(1), 600
X = RNG.integers(0, 12, (ROWS, 3)).astype(np.float64)
SIGNAL = (X[:, 0] - 6) / 5 + (X[:, 1] > 7)
WEIGHTS = RNG.integers(1, 4, ROWS).astype(np.float64)
TARGETS = {
    "log_loss": (SIGNAL + RNG.logistic(size=ROWS) > 0).astype(int),
    "squared_error": np.round(64 * (SIGNAL + RNG.normal(size=ROWS))) / 64,
    "absolute_error": np.round(1024 * (SIGNAL + RNG.standard_t(2, ROWS))) / 1024,
    "poisson": RNG.poisson(np.exp(SIGNAL)).astype(np.float64),
    "cox": RNG.exponential(np.exp(-SIGNAL)) * np.where(RNG.random(ROWS) < 0.7, 1, -1),
}
XGBOOST = dict(
    zip(
        TARGETS,
        ("binary:logistic", "reg:squarederror", "reg:absoluteerror", "count:poisson", "survival:cox"),
        strict=True,
    )
)
LIGHTGBM = dict(zip(TARGETS, ("binary", "regression", "regression_l1", "poisson", "cox"), strict=True))
SETTINGS = {"max_depth": 2, "max_bins": 16, "learning_rate": 0.5, "min_samples_leaf": 1}
QUIET = hs.Evaluation(every=0, parties=0)


def train(how, loss, y, weights=None, x=X, parties=3, aggregation=None, **more):
    """Return the trees of three rounds; ``how`` is the setting or the library."""
    if how == "single":
        return GradientBoosting(rounds=3, validation_fraction=0.0, loss=loss, **SETTINGS | more).train(x, y, weights)
    learner = {
        "xgboost": lambda: XGBoost({"objective": XGBOOST[loss], "eta": 0.5, "max_depth": 2}),
        "lightgbm": lambda: LightGBM(
            {"objective": LIGHTGBM[loss], "learning_rate": 0.5, "max_depth": 2, "lambda_l2": 1.0}
        ),
    }.get(how, lambda: BoostedTrees(loss=loss, colsample_bynode=1.0, **SETTINGS | more))()
    data = hs.data.arrays(x, y, weights=weights).partition(hs.data.IID(), parties=parties, test=0.0)
    protocol = hs.FederatedGBDT(rounds=3, bagging=how != "horizontal", reveal_histograms=True, evaluation=QUIET)
    return learner.form.trees(hs.simulate(hs.Plan(protocol, learner, aggregation or hs.mean()), data).params)


def train_pooled(loss, start, weights=None):
    """Return XGBoost's booster and its margins on the pooled table."""
    rows = xgboost.DMatrix(X, TARGETS[loss], weight=weights, base_margin=np.full(ROWS, start[0]), nthread=1)
    params = {"objective": XGBOOST[loss], "eta": 0.5, "max_depth": 2, "min_child_weight": 0, "nthread": 1}
    booster = xgboost.train(params, rows, 3)
    return booster, booster.predict(rows, output_margin=True)


def train_pooled_medians(start, weights=None):
    """Return LightGBM's booster for the absolute error, and its margins on the pooled table."""
    rows = lightgbm.Dataset(X, TARGETS["absolute_error"], weight=weights, init_score=np.full(ROWS, start[0]))
    params = {"objective": "regression_l1", "learning_rate": 0.5, "max_depth": 2, "lambda_l2": 1.0}
    booster = lightgbm.train(params | {"min_data_in_leaf": 1, "num_threads": 1, "verbose": -1}, rows, 3)
    return booster, start[0] + booster.predict(X)


@pytest.mark.slow(except_for=["log_loss-single", "poisson-single", "squared_error-bagging"])
@pytest.mark.parametrize(
    ("loss", "how"),
    [
        (loss, how)
        for loss in TARGETS
        for how in ("single", "horizontal", "bagging", "xgboost", "lightgbm")
        if (loss, how) != ("cox", "horizontal")  # summed gradients have the survival loss instead, which XGBoost lacks
    ],
)
def test_objective_matches_xgboost(loss, how):
    weights = None if loss == "cox" else WEIGHTS  # XGBoost does not weight the risk sets
    model = train(how, loss, TARGETS[loss], weights, parties=3 if how == "horizontal" else 1)
    if loss == "absolute_error":
        margins = train_pooled_medians(model.start, weights)[1]
    else:
        margins = train_pooled(loss, model.start, weights)[1]

    # LightGBM interpolates medians, and does not bound a Poisson step.
    is_exact = loss != "absolute_error" and (how, loss) != ("lightgbm", "poisson")
    assert np.abs(model.scores(X)[:, 0] - margins).mean() < (1e-4 if is_exact else 0.15 * margins.std())


@pytest.mark.slow
@pytest.mark.parametrize("how", ["single", "horizontal"])
@pytest.mark.parametrize("loss", TARGETS)
def test_integer_weights_equal_repeated_rows(loss, how):
    y, weights = TARGETS[loss], WEIGHTS - 1
    rows = np.repeat(np.arange(ROWS), weights.astype(int))
    weighted, repeated = train(how, loss, y, weights), train(how, loss, y[rows], x=X[rows])
    # The diagonal of the Cox Hessian differs by O(1 / n) between a weighted row and its copies.
    np.testing.assert_allclose(weighted.scores(X), repeated.scores(X), atol=0.1 if loss == "cox" else 2e-3)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["single", "horizontal"])
@pytest.mark.parametrize(
    ("loss", "unit"), [("log_loss", 1e-9), ("squared_error", 1e9), ("poisson", 1e9), ("cox", 1e-9)]
)
def test_scale_of_weights_does_not_matter_without_a_penalty(loss, unit, how):
    plain, scaled = (train(how, loss, TARGETS[loss], WEIGHTS * factor, l2=0.0) for factor in (1.0, unit))
    np.testing.assert_allclose(scaled.scores(X), plain.scores(X), atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["single", "horizontal", "xgboost", "lightgbm"])
@pytest.mark.parametrize(
    ("loss", "unit", "offset"),
    [("squared_error", 1e-9, 0), ("squared_error", 1e9, 0), ("squared_error", 1, 1e9), ("absolute_error", 2.0**30, 0)],
)
def test_unit_and_offset_of_target_do_not_matter(loss, unit, offset, how):
    plain, moved = (train(how, loss, y).predict(X) for y in (TARGETS[loss], TARGETS[loss] * unit + offset))
    np.testing.assert_allclose((moved - offset) / unit, plain, atol=2e-3)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["absolute_error", "poisson", "cox"])
def test_secure_aggregation_and_partition_do_not_change_the_trees(loss):
    secure = train("horizontal", loss, TARGETS[loss], WEIGHTS, aggregation=hs.clip(1.0) | hs.secure_sum())
    np.testing.assert_array_equal(
        secure.scores(X), train("horizontal", loss, TARGETS[loss], WEIGHTS, parties=1).scores(X)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "unit", "scheme"),
    [
        ("squared_error", 1e9, "paillier"),
        ("absolute_error", 1e-9, None),
        ("poisson", 1, None),
        ("cox", 1, "okamoto-uchiyama"),
    ],
)
def test_secureboost_matches_the_single_table(loss, unit, scheme):
    ids, x, y, weights = np.arange(100), X[:100], TARGETS[loss][:100] * unit, WEIGHTS[:100] - 1
    trees = GradientBoosting(rounds=2, validation_fraction=0.0, loss=loss, **{**SETTINGS, "min_samples_leaf": 5})
    data = {
        "guest": hs.data.arrays(x[:, 1:], y, ids=ids, weights=weights),
        "host": hs.data.arrays(x[:, :1], None, ids=ids),
    }
    protocol = hs.vertical.SecureBoost(trees=trees, scheme=scheme, security_level="toy", test=0.0)
    values = hs.simulate(hs.Plan(protocol), data).results["guest"].values.array
    expected = np.concatenate([tree.value for tree in trees.train(x[:, [1, 2, 0]], y, weights).trees])
    assert len(values) > 6
    np.testing.assert_allclose(values, expected, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["horizontal", "xgboost", "lightgbm"])
@pytest.mark.parametrize(
    ("loss", "value"), [("squared_error", 7.1), ("absolute_error", 0.0), ("poisson", 0.0), ("poisson", 3.0)]
)
def test_constant_target_is_predicted(loss, value, how):
    np.testing.assert_allclose(train(how, loss, np.full(ROWS, value)).predict(X), value, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "learner",
    [
        BoostedTrees(classes=3, max_depth=1, learning_rate=0.5),
        XGBoost({"objective": "multi:softprob", "num_class": 3, "max_depth": 1, "eta": 0.5}),
        LightGBM(
            {
                "objective": "multiclass",
                "num_class": 3,
                "max_depth": 1,
                "learning_rate": 0.5,
                "subsample": 0.8,
                "bagging_freq": 1,
            }
        ),
    ],
)
def test_bagging_keeps_pooled_class_shares_with_skewed_and_tiny_parties(learner):
    labels = {
        "mixed": np.arange(300) % 3,
        "one class": np.zeros(600, int),
        "two": np.arange(100) % 2,
        "tiny": np.array([2]),
    }
    data = hs.data.from_parties({name: (np.ones((len(y), 2)), y) for name, y in labels.items()}, test=0.0)
    run = hs.simulate(
        hs.Plan(hs.FederatedGBDT(rounds=6, bagging=True, reveal_histograms=True, evaluation=QUIET), learner), data
    )
    np.testing.assert_allclose(
        learner.predict(run.raise_if_failed().params, np.ones((1, 2)))[0], [0.75, 0.15, 0.1], atol=0.02
    )


@pytest.mark.slow
@pytest.mark.parametrize("how", ["horizontal", "bagging"])
@pytest.mark.parametrize("loss", TARGETS)
def test_exports_predict_and_explain(loss, how):
    model = train(how, loss, TARGETS[loss], parties=3 if how == "horizontal" else 1)
    learner, params = BoostedTrees(loss=loss, max_bins=16), encode_trees(model)
    if model.loss == "survival":  # neither format can express its risks
        for export in (to_xgboost, to_lightgbm):
            with pytest.raises(HansaError, match=r"export an \.onnx file"):
                export(learner, params)
        return

    first = xgboost.Booster(model_file=bytearray(to_xgboost(learner, params)))
    second, rows = lightgbm.Booster(model_str=to_lightgbm(learner, params).decode()), xgboost.DMatrix(X)
    assert ("estimated" in first.attr("cover")) == (how == "bagging")

    if loss == "absolute_error":
        expected = train_pooled_medians(model.start)[0].predict(X, pred_contrib=True)[:, :3]
    else:
        pooled = train_pooled(loss, model.start)[0]
        expected = pooled.predict(rows, pred_contribs=True)[:, :3]

    for predictions, shap in [
        (first.predict(rows), first.predict(rows, pred_contribs=True)),
        (second.predict(X), second.predict(X, pred_contrib=True)),
    ]:
        np.testing.assert_allclose(predictions, model.predict(X), rtol=1e-4, atol=1e-6)
        np.testing.assert_allclose(shap.sum(axis=1), model.scores(X)[:, 0], atol=1e-5)
        # Row counts and Hessians as covers give different baselines, so compare the centred values.
        assert (shap[:, :3] - expected).std(axis=0).mean() < 0.25 * np.abs(expected).mean()
    if how == "horizontal" and loss in ("log_loss", "squared_error", "poisson"):
        np.testing.assert_allclose(first.predict(rows, pred_contribs=True)[:, :3], expected, atol=1e-4)
        for kind in ("gain", "cover"):
            assert first.get_score(importance_type=kind) == pytest.approx(
                pooled.get_score(importance_type=kind), rel=1e-3
            )


def test_export_cleans_names_and_refuses_unresolved_columns():
    x, learner = X + np.array([1e9, 0, 0]), BoostedTrees(max_bins=16)
    params = encode_trees(train("horizontal", "log_loss", TARGETS["log_loss"], x=x))
    names = ["time<30", "dose [mg]", "dose (mg)"]
    with pytest.raises(ConfigError, match="splits on column 'time<30', so"):
        to_xgboost(learner, params, names=names)

    content = to_xgboost(learner, encode_trees(train("horizontal", "log_loss", TARGETS["log_loss"])), names=names)
    assert json.loads(content)["learner"]["feature_names"] == ["timelt_30", "dose (mg)_", "dose (mg)"]
    booster = lightgbm.Booster(model_str=to_lightgbm(learner, params, names=["a b", "a_b", "c"]).decode())
    assert booster.feature_name() == ["a_b_", "a_b", "c"]
    np.testing.assert_allclose(booster.predict(x), learner.predict(params, x))


def test_cox_gradient_with_ties_and_weights_is_that_of_the_partial_likelihood():
    y, weights, scores = np.array([1.0, 1, -1, 2, -2, 2, 3]), WEIGHTS[:7], SIGNAL[:7, None]

    def loss(scores):
        at_risk = (np.abs(y)[:, None] <= np.abs(y)) @ (weights * np.exp(scores[:, 0]))
        return weights * (y > 0) @ (np.log(at_risk) - scores[:, 0])

    below, above = (np.array([loss(scores + h * unit[:, None]) for unit in np.eye(7)]) for h in (-1e-4, 1e-4))
    expected = np.stack([(above - below) / 2e-4, (above - 2 * loss(scores) + below) / 1e-8], axis=1)
    np.testing.assert_allclose(LOSSES["cox"].differentiate(scores, y, weights)[:, 0], expected, atol=1e-4)


@pytest.mark.parametrize(
    ("loss", "metrics"),
    [("log_loss", ("accuracy", "roc_auc", "log_loss")), ("poisson", ("mse", "mae", "rmse", "r2")), ("cox", None)],
)
def test_weighted_metrics_equal_those_of_repeated_rows(loss, metrics):
    y, rows = TARGETS[loss], np.repeat(np.arange(ROWS), WEIGHTS.astype(int))
    learner, params = BoostedTrees(loss=loss, metrics=metrics), encode_trees(train("single", loss, y))
    weighted = learner.evaluate(params, Examples(X, y, weights=WEIGHTS))
    repeated = learner.evaluate(params, Examples(X, y, rows))
    if loss == "cox":  # the partial likelihood grows with the number of rows at risk
        del weighted["loss"], repeated["loss"]
    assert weighted == pytest.approx(repeated)


@pytest.mark.parametrize("how", ["single", "horizontal"])
def test_outlier_leaves_the_other_rows_resolved(how):
    x, y = np.column_stack([np.arange(ROWS) < 2, X]), np.append([1e7, -1e7], TARGETS["squared_error"][2:])
    x[:2, 0] = [1, -1]
    settings = {"max_depth": 4, "learning_rate": 1.0, "l2": 0.0}
    assert np.abs(train(how, "squared_error", y, x=x, **settings).predict(x) - y)[2:].mean() < 0.8


def test_c_index_matches_lifelines():
    y, risk = np.sign(TARGETS["cox"]) * np.ceil(4 * np.abs(TARGETS["cox"])), np.round(SIGNAL, 1)
    expected = pytest.importorskip("lifelines.utils").concordance_index(np.abs(y), -risk, y > 0)
    assert compute_c_index(y, risk) == pytest.approx(expected)


@pytest.mark.parametrize(("bagging", "loss"), [(False, "survival"), (True, "cox")])
def test_only_trees_of_single_sites_keep_the_cox_loss(bagging, loss):
    data = hs.data.arrays(X, TARGETS["cox"]).partition(hs.data.IID(), parties=2)
    plan = hs.Plan(
        hs.FederatedGBDT(rounds=2, bagging=bagging, reveal_histograms=True), BoostedTrees(loss="cox", **SETTINGS)
    )
    run = hs.simulate(plan, data)
    assert run.plan.learner.trees(run.params).loss == loss
    assert ("stratified by party" in run.history[0].note) == bagging
    assert run.metrics["test_c_index"] > 0.6


def load_table(tmp_path, options, **columns):
    lines = [",".join(map(str, row)) for row in zip(*X.T, *columns.values(), strict=True)]
    (tmp_path / "rows.csv").write_text("\n".join([",".join(["a", "b", "c", *columns]), *lines]))
    return hs.data.load(f"csv:{tmp_path / 'rows.csv'}?{options}")


def fit_table(data, loss, folder=None):
    learner = BoostedTrees(loss=loss, colsample_bynode=1.0, **SETTINGS)
    plan = hs.Plan(hs.FederatedGBDT(rounds=3, reveal_histograms=True), learner)
    return learner.trees(hs.simulate(plan, data, folder=folder).params)


@pytest.mark.parametrize(
    ("codes", "option"),
    [
        ((0, 1), ""),
        ((0.0, 1.0), ""),
        (("FALSE", "TRUE"), ""),
        ((1, 2), "&event_value=2"),
        (("LIVING", "DECEASED"), "&event_value=deceased"),
    ],
)
def test_event_column_marks_censored_times(tmp_path, codes, option):
    times, is_event = np.floor(4 * np.abs(TARGETS["cox"])).clip(max=9), TARGETS["cox"] > 0
    columns = {"months": times, "status": np.array(codes)[1 * is_event]}
    data = load_table(tmp_path, f"target=months&event=status{option}", **columns)
    assert data.features == ("a", "b", "c") and ((data.y > 0) == is_event).all()
    np.testing.assert_allclose(np.abs(data.y), times, atol=1e-9)
    if option:
        with pytest.raises(HansaError, match="which value of column 'status' is the event"):
            load_table(tmp_path, "target=months&event=status", **columns)


def test_exposure_equals_a_log_offset(tmp_path):
    data = load_table(tmp_path, "target=claims&exposure=years", claims=TARGETS["poisson"], years=WEIGHTS / 2)
    model = fit_table(data.partition(hs.data.IID(), parties=2, test=0.0), "poisson", tmp_path / "run")
    rows = xgboost.DMatrix(X, TARGETS["poisson"], base_margin=model.start + np.log(WEIGHTS / 2))
    params = {"objective": "count:poisson", "eta": 0.5, "max_depth": 2, "min_child_weight": 0, "nthread": 1}
    rates = np.array(hs.read_run(tmp_path / "run").predict(tmp_path / "rows.csv"), float)
    np.testing.assert_allclose(rates * WEIGHTS / 2, xgboost.train(params, rows, 3).predict(rows), rtol=1e-4)


@pytest.mark.parametrize("source", ["csv", "standardized", "parties"])
def test_target_keeps_its_digits_under_an_offset(tmp_path, source):
    y = TARGETS["squared_error"] + 1e9
    if source == "parties":
        data = hs.data.from_parties({"a": (X[::2], y[::2]), "b": hs.data.arrays(X[1::2], y[1::2])}, test=0.0)
    else:
        options = "target=y" + ("&standardize=global" if source == "standardized" else "")
        data = load_table(tmp_path, options, y=y).partition(hs.data.IID(), parties=2, test=0.0)
    assert fit_table(data, "squared_error").start[0] == pytest.approx(y.mean(), abs=1e-5, rel=0)


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "largest"), [("poisson", 1), ("poisson", 3), ("squared_error", 3)])
def test_small_counts_are_predicted_as_numbers(tmp_path, loss, largest):
    data = load_table(tmp_path, "target=claims", claims=TARGETS["poisson"].clip(max=largest).astype(int))
    model = fit_table(data.partition(hs.data.IID(), parties=2), loss, tmp_path / "run")
    np.testing.assert_allclose(hs.read_run(tmp_path / "run").predict(tmp_path / "rows.csv"), model.predict(X))


def test_weights_under_dp_and_negative_counts_are_rejected():
    protocol = hs.FederatedGBDT(
        rounds=1, record_level_dp=hs.analytics.RecordLevelDP(epsilon=5.0), ranges=((0.0, 11.0),)
    )
    data = hs.data.arrays(X, TARGETS["log_loss"], weights=WEIGHTS).partition(hs.data.IID(), parties=2)
    with pytest.raises(HansaError, match="sample weights scale them"):
        hs.simulate(hs.Plan(protocol, BoostedTrees()), data)
    with pytest.raises(HansaError, match="counts or rates of at least 0"):
        train("horizontal", "poisson", TARGETS["squared_error"])
