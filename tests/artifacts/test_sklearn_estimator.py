"""scikit-learn's tools work on a trained model, and a model takes a threshold and rows as dictionaries."""

import json
import pickle

import numpy as np
import pytest

import hansa as hs
from hansa.cli import main
from hansa.errors import ConfigError, DataError

pd = pytest.importorskip("pandas")
pytest.importorskip("sklearn", minversion="1.6")

from sklearn import base, calibration, frozen, inspection, metrics, model_selection, pipeline, preprocessing  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:the model does not know")]

LEARNERS = {
    "trees": lambda: hs.learners.BoostedTrees(max_depth=3, learning_rate=0.5),
    "linear": hs.learners.Softmax,
    "mlp": hs.learners.MLP,
    "svm": lambda: hs.learners.Sklearn("sklearn.linear_model:SGDClassifier"),
}


def train(folder, kind, labels, suffix="csv"):
    """Return the model file's model, a reordered frame with a further column, and its target, which follows `dose`."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "dose": rng.normal(size=600),
            "fee": np.where(rng.random(600) < 0.1, np.nan, rng.normal(size=600)),
            "ward": pd.Categorical(rng.choice(["a", "b", "c"], 600)),
            "city": rng.choice(["Riga", "Turku", None], 600),
            "day": np.datetime64("2022-01-01") + rng.integers(0, 900, 600),
        }
    )
    risk = table["dose"] + 0.2 * rng.normal(size=600)
    table["y"] = pd.qcut(risk, len(labels), labels=labels) if labels else risk
    for site in range(3):
        getattr(table[site::3], f"to_{suffix}")(folder / f"site{site}.{suffix}", index=False)

    protocol = hs.FederatedGBDT(rounds=5, reveal_histograms=True) if kind == "trees" else hs.FedAvg(rounds=15)
    plan = hs.Plan(protocol, LEARNERS[kind](), target="y", variables={"month": "MONTH(day)"})
    hs.simulate(plan, hs.data.load(f"{suffix}:{folder}/*.{suffix}"), folder=folder / "run")

    x = table[["day", "city", "ward", "fee", "dose"]].assign(note="text")
    return hs.read_model(folder / "run/model.safetensors"), x, pd.Series(table["y"].tolist())


@pytest.mark.parametrize(
    ("kind", "labels", "suffix"),
    [
        ("trees", ["no", "yes"], "csv"),
        ("trees", [False, True], "csv"),
        ("trees", ["well", "ill"], "parquet"),
        ("trees", ["low", "mid", "high"], "parquet"),
        ("linear", [1, 2], "csv"),
        ("mlp", [-1, 2, 10], "csv"),
        ("svm", ["well", "ill"], "parquet"),
        ("trees", None, "csv"),
        ("mlp", None, "csv"),
    ],
)
def test_tools_of_sklearn_work_on_raw_frames(kind, labels, suffix, tmp_path):
    model, x, y = train(tmp_path, kind, labels, suffix)
    estimator = pickle.loads(pickle.dumps(base.clone(model.to_sklearn())))
    assert list(map(str, estimator.predict(x).tolist())) == list(map(str, model.predict(x)))
    assert pipeline.make_pipeline(preprocessing.FunctionTransformer(), estimator).fit(x, y).score(x, y) > 0.7

    importances = inspection.permutation_importance(estimator, x, y, n_repeats=1, random_state=0).importances_mean
    assert x.columns[importances.argmax()] == "dose" and importances[-1] == 0
    assert np.ptp(inspection.partial_dependence(estimator, x, ["dose"], grid_resolution=3).average) > 0.5
    by_ward = inspection.partial_dependence(estimator, x, ["ward"], categorical_features=["ward"])
    assert by_ward.average.shape[1] == 3

    with pytest.warns(UserWarning, match="valid feature names"):
        assert (estimator.predict(x[estimator.feature_names_in_].to_numpy()) == estimator.predict(x)).all()

    if not labels:
        assert base.is_regressor(estimator)
        return

    assert repr(estimator.classes_.tolist()) == repr(sorted(labels))
    assert metrics.get_scorer("roc_auc" if len(labels) == 2 else "roc_auc_ovr")(estimator, x, y) > 0.85
    tools = [calibration.CalibratedClassifierCV]
    if len(labels) == 2:
        tools += [model_selection.TunedThresholdClassifierCV, model_selection.FixedThresholdClassifier]
    for tool in tools:
        assert tool(frozen.FrozenEstimator(estimator)).fit(x, y).score(x, y) > 0.7


@pytest.fixture(scope="module")
def binary(tmp_path_factory):
    return train(tmp_path_factory.mktemp("binary"), "trees", ["no", "yes"])


def test_labels_follow_the_users_table(binary):
    model, x, y = binary
    accuracy = model.to_sklearn().score(x, y)
    for spelled in (y == "yes", (y == "yes").astype(int), y.str.upper()):
        assert model.to_sklearn(labels=spelled).score(x, spelled) == accuracy
        with pytest.raises(DataError, match=r"labels=y"):
            model.to_sklearn().score(x, spelled)

    codes = {"no": 2, "yes": 1}
    assert metrics.get_scorer("roc_auc")(model.to_sklearn(labels=codes), x, y.map(codes)) > 0.9
    for invalid in (["maybe"], ["yes", "YES"], {"yes": 1}, {"no": 1, "yes": 1}):
        with pytest.raises(DataError, match="label"):
            model.to_sklearn(labels=invalid)


def test_passing_the_model_itself_names_the_method(binary):
    model, x, y = binary
    attempts = [
        base.clone,
        lambda given: calibration.CalibratedClassifierCV(frozen.FrozenEstimator(given)).fit(x, y),
        lambda given: calibration.CalibratedClassifierCV(given).fit(x, y),
        lambda given: model_selection.TunedThresholdClassifierCV(given).fit(x, y),
        lambda given: inspection.permutation_importance(given, x, y),
        lambda given: inspection.partial_dependence(given, x, ["dose"]),
        lambda given: metrics.get_scorer("roc_auc")(given, x, y),
        lambda given: pipeline.make_pipeline(given).predict(x),
    ]
    for attempt in attempts:
        attempt(model.to_sklearn())
        for given in (model, hs.read_run(model.source.parent)):
            with pytest.raises(TypeError, match=r"to_sklearn\(\)"):
                attempt(given)


def test_rows_columns_and_frames_agree(binary):
    model, x, _ = binary
    expected = model.predict_proba(x)
    records = x.to_dict("records")
    assert model.predict_proba(records) == expected
    assert model.predict_proba({name: x[name] for name in x}) == expected
    assert [model.predict_proba(row)["yes"][0] for row in records] == expected["yes"]
    assert model.predict_proba(records[:4])["yes"] == expected["yes"][:4]


def test_threshold_agrees_with_sklearn(binary, capsys):
    model, x, y = binary
    attained = sorted(model.predict_proba(x)["yes"])[150]
    run = model.source.parent
    for threshold in (0, attained, 1):
        fixed = model_selection.FixedThresholdClassifier(model.to_sklearn(), threshold=threshold)
        expected = fixed.fit(x, y).predict(x).tolist()
        assert hs.read_run(run).predict(x, threshold=threshold) == expected != model.predict(x)

        with pytest.raises(SystemExit, match="0"):
            main(["predict", str(run), str(run.parent / "site0.csv"), "--json", f"--threshold={threshold}"])
        printed = capsys.readouterr()
        assert json.loads(printed.out) == expected[::3]
        assert "Predicted 'yes' where" in printed.err

    for invalid in (-0.1, 20, float("nan"), "0.5", True):
        with pytest.raises(ConfigError, match="from 0 to 1"):
            model.predict(x, threshold=invalid)

    for option in ("--id", "--data"):
        with pytest.raises(SystemExit, match=r"[12]"):
            main(["predict", "run", option, "a", "--threshold=0", "--home", str(run)])
        assert "--threshold applies only" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("kind", "labels", "message"),
    [("trees", None, "regression"), ("trees", [1, 2, 3], "has 3"), ("svm", [0, 1], "not probabilities")],
)
def test_threshold_needs_the_probabilities_of_two_classes(kind, labels, message, tmp_path):
    model, x, _ = train(tmp_path, kind, labels)
    with pytest.raises(ConfigError, match=message):
        model.predict(x, threshold=0.3)
