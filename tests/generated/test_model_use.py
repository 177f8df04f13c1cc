"""A trained model gives one answer per row, whatever the route: alone or in a batch, exported, or as a warm start."""

import csv
import shutil
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.export import export
from tests.generated import horizontal, vertical
from tests.generated.horizontal import FULL_BATCH, plan_trees, predict, train
from tests.generated.relations import RELATIONS
from tests.generated.stable import stable_protocol
from tests.generated.tables import SITES, generate
from tests.generated.vertical import JOINT

pytestmark = pytest.mark.filterwarnings("ignore:.*standardize=global")
KINDS = ("plain", "missing+strings+weights", "skew+dates+long_codes", "leading_zeros+event_sorts_first+tiny_scale")


def plan_averaging(learner, **settings):
    return hs.Plan(hs.FedAvg(rounds=2, cohort=3), learner, **settings)


PLANS = {
    "softmax": lambda: plan_averaging(horizontal.LEARNERS["softmax"]()),
    "mlp": lambda: plan_averaging(hs.learners.MLP(hidden=(4,), **FULL_BATCH)),
    "sklearn": lambda: plan_averaging(hs.learners.Sklearn("sklearn.linear_model:LogisticRegression")),
    "boosted_trees": lambda: plan_trees("log_loss"),
    "xgboost": lambda: plan_trees("xgboost"),
    "lightgbm": lambda: plan_trees("lightgbm"),
}
EXPORTS = (
    *(("softmax", ".onnx"), ("mlp", ".onnx"), ("sklearn", ".onnx"), ("sklearn", ".skops")),
    *(("boosted_trees", ".json"), ("boosted_trees", ".txt"), ("xgboost", ".json"), ("lightgbm", ".txt")),
    *(("boosted_trees", ".onnx"), ("xgboost", ".onnx"), ("lightgbm", ".onnx")),
)


def select(table, rows):
    return replace(table, frame=table.frame.iloc[rows])


def choose_rows(table):
    """Return the first row, and the first with a missing value."""
    return sorted({0, int(table.frame.x.isna().argmax())})


@pytest.mark.slow(except_for=["sklearn-missing+strings+weights", "softmax-skew+dates+long_codes"])
@pytest.mark.parametrize(("name", "kind"), [(name, kind) for name in PLANS for kind in KINDS])
def test_row_alone_equals_row_in_batch(name, kind, tmp_path):
    table = generate(kind)
    saved = train(PLANS[name](), table, tmp_path)
    batch = predict(saved, table, tmp_path)
    for row in choose_rows(table):
        alone = select(table, [row]).assign(id=1)
        assert predict(saved, alone, tmp_path) == pytest.approx([batch[row]], abs=1e-5)


VERTICAL = {
    "mpc_regression": lambda: vertical.REGRESSIONS["mpc_regression"](test=0.0, epochs=10),
    "vertical_regression": lambda: vertical.REGRESSIONS["vertical_regression"](test=0.0, epochs=3),
    "secureboost": lambda: vertical.make_secureboost("log_loss"),
}
JOINT_CASES = [(name, route, kind) for name in VERTICAL for route in JOINT for kind in ("missing", *KINDS[1:])]


@pytest.mark.slow
@pytest.mark.essential(cover=[stable_protocol, "route"])
@pytest.mark.parametrize(("name", "route", "kind"), JOINT_CASES)
def test_joint_prediction_of_few_rows_equals_batch(name, route, kind, tmp_path):
    table, columns = generate(kind), ["id", "x", "code"] if kind != "missing" else ["id", "x"]
    options = {"ids": "id", "missing": "keep" if name == "secureboost" else "mean"}
    data = {
        "guest": table.load(tmp_path / "guest", [*columns, "event"], True, target="event", **options),
        "host": table.load(tmp_path / "host", ["id", "z"], ids="id"),
    }
    model = vertical.simulate(VERTICAL[name](), data, tmp_path)
    batch, rows = vertical.predict_jointly(model, data), sorted({1, 2, *choose_rows(table)})
    few = select(replace(table, weighted=False), rows).load(tmp_path / "few", columns, True, **options)
    assert vertical.predict_jointly(model, data | {"guest": few}, JOINT[route]) == pytest.approx(batch[rows], abs=1e-3)


def predict_with_export(file, x):
    """Return the probability of the second class."""
    if file.suffix == ".onnx":
        import onnxruntime

        session = onnxruntime.InferenceSession(file)
        (given,) = session.get_inputs()
        (output,) = session.run(["output"], {given.name: x.astype("f8" if "double" in given.type else "f4")})
        is_probability = (output >= 0).all() and np.allclose(output.sum(axis=1), 1, atol=1e-5)
        return output[:, 1] if is_probability else 1 / (1 + np.exp(output[:, 0] - output[:, 1]))
    if file.suffix == ".skops":
        import skops.io

        return skops.io.load(file).predict_proba(x)[:, 1]
    margin, contributions = explain(file, x)
    np.testing.assert_allclose(contributions.sum(axis=1), margin, atol=1e-4, err_msg="SHAP additivity")
    return 1 / (1 + np.exp(-margin))


def explain(file, x):
    """Return the margins and SHAP values of exported trees."""
    if file.suffix == ".txt":
        import lightgbm

        booster = lightgbm.Booster(model_file=file)
        return booster.predict(x, raw_score=True), booster.predict(x, pred_contrib=True)
    import xgboost

    booster = xgboost.Booster(model_file=file)
    rows = xgboost.DMatrix(x, feature_names=booster.feature_names)
    return booster.predict(rows, output_margin=True), booster.predict(rows, pred_contribs=True)


EXPORT_CASES = [(*pair, kind) for pair in EXPORTS for kind in ("plain", "missing+weights", "dates+huge_scale")]


@pytest.mark.slow
@pytest.mark.essential(cover=["name"])
@pytest.mark.parametrize(("name", "suffix", "kind"), EXPORT_CASES)
def test_export_equals_predict(name, suffix, kind, tmp_path):
    table = generate(kind)
    saved = train(PLANS[name](), table, tmp_path)
    export(saved, tmp_path / f"model{suffix}")
    x = horizontal.encode(table.assign(x=table.encode("x", table.frame.x), z=table.encode("z", table.frame.z)))
    complete = x.notna().all(axis=1) | (suffix != ".skops")
    seen = predict_with_export(tmp_path / f"model{suffix}", x[complete].to_numpy())
    np.testing.assert_allclose(seen, predict(saved, table, tmp_path)[complete], atol=1e-4)


@pytest.mark.parametrize("name", ["xgboost", "lightgbm"])
@pytest.mark.slow
def test_shap_values_of_native_model_add_up(name, tmp_path):
    table, file = generate("missing"), tmp_path / ("model.json" if name == "xgboost" else "model.txt")
    train(PLANS[name](), table, tmp_path).model().save_model(file)
    margin, contributions = explain(file, horizontal.encode(table).to_numpy())
    np.testing.assert_allclose(contributions.sum(axis=1), margin, atol=1e-4)


WARM_CASES = [
    (name, relation) for name in ("softmax", "mlp", "sklearn") for relation in ("reorder_columns", "reorder_rows")
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "relation"), WARM_CASES)
@pytest.mark.filterwarnings("ignore:the data is encoded as for the earlier model")
def test_warm_start_matches_columns_by_name(name, relation, tmp_path, tmp_path_factory):
    table, predictions = generate("strings+string_classes"), []
    first = train(PLANS[name](), table, tmp_path)
    for later in RELATIONS[relation](table):
        folder = tmp_path_factory.mktemp("later")
        shutil.copytree(first.folder, folder / "first")
        plan = replace(PLANS[name](), inputs={"model": "run:first"})
        predictions.append(predict(train(plan, later, folder), later, folder))
    np.testing.assert_allclose(*predictions, atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["softmax", "torch"])
def test_weight_equals_duplicated_row(name, tmp_path_factory):
    predictions = []
    for table in RELATIONS["duplicate"](generate("strings")):
        folder = tmp_path_factory.mktemp("table")

        # The scales on which the sites would agree count rows, and not their weights.
        plan = plan_averaging(horizontal.LEARNERS[name](), preparation={"standardize": "none"})
        predictions.append(predict(train(plan, table, folder, standardize="none"), table, folder))
    np.testing.assert_allclose(*predictions, atol=1e-5)


PERSONALIZED = {
    "ditto": lambda: hs.Ditto(rounds=4, cohort=3, lam=0.01),
    "ifca": lambda: hs.IFCA(rounds=6, cohort=3, clusters=2),
    "fedper": lambda: hs.FedPer(rounds=12, cohort=3),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PERSONALIZED)
def test_party_predicts_with_its_personal_model(name, tmp_path):
    table = generate("plain")
    is_reversed = table.frame.site == SITES[0]
    table = table.assign(event=table.frame.event ^ is_reversed.astype(int))
    plan = hs.Plan(PERSONALIZED[name](), hs.learners.MLP(hidden=(4,), optimizer=hs.SGD(0.3), batch_size=10))
    saved = train(plan, table, tmp_path, standardize="party")
    labels = saved.predict(horizontal.save_features(table, tmp_path), party=SITES[0])
    assert (np.array(labels, int) == table.frame.event)[is_reversed].mean() > 0.65


@pytest.mark.slow
def test_result_tables_hold_no_formulas(tmp_path):
    table = replace(generate("plain"), ids="={}+1".format, names={"x": "=3+3", "z": "@z"})
    data = vertical.load_roles(table, tmp_path, "event")
    model = vertical.simulate(VERTICAL["mpc_regression"](), data, tmp_path)
    plan = hs.Plan(hs.vertical.JointPrediction(), inputs={"model": "run:model"})
    hs.simulate(plan, data, inputs={"model": model}, folder=tmp_path / "prediction")
    files = [*tmp_path.glob("*/result-*.csv")]
    cells = [cell for file in files for row in csv.reader(file.read_text().splitlines()) for cell in row]
    assert any("3+3" in cell for cell in cells)
    assert not [cell for cell in cells if cell.startswith(("=", "@"))]
