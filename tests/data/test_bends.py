"""``[preparation] bends``: which numbers get one, what the model computes, and who refuses it."""

import json
import warnings
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LinearRegression
from sklearn.metrics import roc_auc_score

import hansa as hs
from hansa.artifacts import formats, model_file
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.errors import ConfigError, DataError, PlanError
from hansa.reporting.importance import measure_effects

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def draw(rows, seed=0):
    """Return patients whose risk rises on both sides of a normal sodium."""
    rng = np.random.default_rng(seed)
    table = pd.DataFrame(
        {
            "ward": rng.choice(["east", "west", "north"], rows),
            "sodium": rng.normal(140, 4, rows).round(1),
            "smokes": rng.integers(0, 2, rows),
            "age": rng.normal(60, 12, rows).round(),
        }
    )
    risk = 3 * abs(table.sodium - 140) / 4 + (table.age - 60) / 24 - 3
    return table.assign(outcome=np.where(risk + rng.logistic(size=rows) > 0, "ill", "well"))


def write_sites(folder, table):
    for site in range(3):
        table[site::3].to_csv(folder / f"site{site}.csv", index=False)
    return f"{folder}/site*.csv"


def make_plan(sites, learner=None, rounds=15, **preparation):
    return hs.Plan(
        hs.FedAvg(rounds=rounds),
        learner or hs.learners.Softmax(),
        data=hs.plan.DataSpec(f"csv:{sites}"),
        target="outcome",
        preparation=preparation,
    )


def train(plan, **options):
    return hs.simulate(plan, progress=False, **options)


def score(model):
    new = draw(3000, seed=1)
    return roc_auc_score(new.outcome == "ill", model.predict_proba(new)["ill"])


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    return write_sites(tmp_path_factory.mktemp("sites"), draw(3000))


@pytest.fixture(scope="module", params=["private starter", "softmax", "mlp"])
def run(request, sites, tmp_path_factory):
    if request.param == "private starter":
        plan = hs.starter_plan(sites, "outcome", private=True)
    else:
        plan = make_plan(sites, hs.learners.MLP() if request.param == "mlp" else None, bends=True)
    return train(plan, folder=tmp_path_factory.mktemp("run"))


def draw_untidy_rows():
    rows = draw(20, seed=2).drop(columns="outcome")
    rows.loc[:3, "sodium"] = [np.nan, 90, 200, 140]
    return rows


def test_a_model_learns_a_risk_that_rises_on_both_sides(run):
    assert score(run.artifact()) > 0.8


def test_a_linear_model_without_bends_cannot(sites):
    run = train(make_plan(sites))
    assert score(run.artifact()) < 0.65 and not run.params.layout.bends


def test_the_private_starter_bends_only_measurements(sites):
    model = train(hs.starter_plan(sites, "outcome", private=True)).artifact()
    further_inputs = model.input_names[len(model.signature.features) :]
    assert sorted(further_inputs) == ["age (distance from the mean)", "sodium (distance from the mean)"]

    # The weights and the transformed rows must go together.
    rows = draw_untidy_rows()
    logits = model.transform(rows) @ model.model()["weight"].T + model.model()["bias"]
    expected = 1 / (1 + np.exp(logits[:, 0] - logits[:, 1]))
    np.testing.assert_allclose(model.predict_proba(rows)[model.signature.classes[1]], expected, atol=1e-5)

    effects = measure_effects(model.params, model.recipe)
    assert max(effects, key=effects.get) == "sodium"


def test_the_starter_asks_for_bends_only_where_they_can_help():
    table = draw(300)
    findings = table.assign(other=table.age > 60, outcome=table.outcome == "ill")
    assert hs.starter_plan(table, "age", private=True).preparation["bends"]
    assert hs.starter_plan(findings, ["outcome", "other"], private=True).preparation["bends"]

    assert "bends" not in hs.starter_plan(table, "outcome", model="linear").preparation
    assert "bends" not in hs.starter_plan(table, "outcome", private=True, model="trees").preparation
    assert "bends" not in hs.starter_plan(table.drop(columns=["age", "sodium"]), "outcome", private=True).preparation


def test_bends_raise_the_default_rate_of_a_private_classifier(tmp_path, sites):
    text = f'target = "outcome"\nprotocol.name = "fedavg"\nlearner.name = "softmax"\ndata.source = "csv:{sites}"\n'
    rates = []
    for value in ("true", "false"):
        (tmp_path / "plan.toml").write_text(
            f'{text}privacy = {{ epsilon = 3, unit = "example" }}\npreparation.bends = {value}\n'
        )
        rates.append(hs.Plan.load(tmp_path / "plan.toml").learner.optimizer.learning_rate)
    assert rates == [1.0, 0.5]


def test_a_regression_equals_least_squares_on_a_linear_spline(tmp_path):
    table = draw(900)[["sodium", "age"]]
    table["outcome"] = 50 + 2 * abs(table.sodium - 140) + table.age / 10
    learner = hs.learners.Linear(optimizer=hs.learners.SGD(0.1))
    plan = make_plan(write_sites(tmp_path, table), learner, rounds=60, bends=True, task="regression")
    model = train(replace(plan, data=replace(plan.data, test=0.0))).artifact()

    numbers = table[["sodium", "age"]]
    spline = np.hstack([numbers, abs(numbers - numbers.mean())])
    expected = LinearRegression().fit(spline, table.outcome).predict(spline)
    np.testing.assert_allclose(np.ravel(model.predict(numbers)), expected, atol=0.05)


def test_the_file_the_estimator_and_the_onnx_graph_take_raw_rows(run, tmp_path):
    onnxruntime = pytest.importorskip("onnxruntime")
    onnxruntime.disable_telemetry_events()
    rows = draw_untidy_rows()
    expected = np.column_stack(list(run.artifact().predict_proba(rows).values()))

    model = hs.read_model(run.folder / "model.safetensors")
    estimator = model.to_sklearn()
    order = [list(estimator.classes_).index(name) for name in model.signature.classes]
    np.testing.assert_allclose(estimator.predict_proba(rows)[:, order], expected, atol=1e-6)
    first_row = rows.iloc[1].to_dict()
    np.testing.assert_allclose(np.ravel(list(model.predict_proba(first_row).values())), expected[1], atol=1e-6)

    hs.export.export(model, tmp_path / "model.onnx")
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    columns = json.loads(session.get_modelmeta().custom_metadata_map["columns"])
    table = pd.get_dummies(rows, prefix_sep="=")[columns].to_numpy(np.float32)
    (logits,) = session.run(None, {"table": table})
    np.testing.assert_allclose(1 / (1 + np.exp(logits[:, 0] - logits[:, 1])), expected[:, 1], atol=1e-4)

    hs.export.export(run, tmp_path / "card.md")
    assert "sodium (distance from the mean)" in (tmp_path / "card.md").read_text()


def test_reader_of_the_plain_format_refuses_the_file(run):
    marker = model_file.read_metadata(run.folder / "model.safetensors")["hansa.format"]
    with pytest.raises(ConfigError, match="upgrade Hansa"):
        formats.WHOLE_MODEL.check(marker, "the file")


@pytest.mark.parametrize("source", ["model", "layers"])
@pytest.mark.parametrize(("had_bends", "asks_for_bends"), [(True, True), (True, False), (False, True)])
def test_a_warm_start_keeps_the_weights_and_has_bends(sites, tmp_path, source, had_bends, asks_for_bends):
    first = train(make_plan(sites, bends=had_bends), folder=tmp_path / "first")
    still = hs.learners.Softmax(optimizer=hs.learners.SGD(1e-9))
    reference = json.dumps(f"file:{first.folder}/model.safetensors")
    text = make_plan(sites, still, rounds=1, bends=asks_for_bends).to_toml()
    (tmp_path / "plan.toml").write_text(f"{text}\n[inputs]\n{source} = {reference}\n")

    second = train(hs.Plan.load(tmp_path / "plan.toml"))
    assert second.params.layout.bends
    assert score(second.artifact()) == pytest.approx(score(first.artifact()), abs=1e-3)


def test_the_choice_of_a_penalty_and_the_baselines_use_the_bends(sites):
    assert score(train(make_plan(sites, hs.learners.Softmax(l2=(1e-4, 1e-2)), bends=True)).artifact()) > 0.8

    run = train(make_plan(sites, bends=True), baselines=True)
    assert run.baselines["central"]["loss"] == pytest.approx(run.metrics["test_loss"], abs=0.05)


def test_the_gradient_of_the_features_passes_through_the_bends():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(5, 3))
    learner = hs.learners.Linear(dtype="float64")
    params = learner.add_bends(learner.init(Key.root(0), Examples(x, x[:, 0])), (0, 2))
    params = params.replaced(rng.normal(size=params.size))

    _, gradient = learner.backward(params, x, np.ones((5, 1)), Key.root(0))
    differences = [learner.predict(params, x + 1e-7 * step) - learner.predict(params, x) for step in np.eye(3)]
    np.testing.assert_allclose(gradient, np.hstack(differences) / 1e-7, atol=1e-5)


def test_bends_without_effect_are_reported(sites):
    boosting = hs.FederatedGBDT(rounds=2, reveal_histograms=True)
    trees = replace(make_plan(sites, bends=True), protocol=boosting, learner=hs.learners.BoostedTrees())
    for plan in (trees, make_plan(sites, rounds=1, bends=True, standardize="none")):
        with warnings.catch_warnings(record=True, action="always") as caught:
            run = train(plan)
        assert not run.params.layout.bends
        assert any("bends has no effect" in str(warning.message) for warning in caught)


def test_bends_need_a_truth_value_and_a_table(sites):
    with pytest.raises(PlanError, match="true or false"):
        make_plan(sites, bends="sodium")

    arrays = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    with pytest.raises(DataError, match="bends needs a table"):
        train(replace(make_plan(sites, bends=True), data=None, target=""), data=arrays)
