"""What the starter's model predicts for an amount that is never negative, and for a survival time."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import mean_absolute_error

import hansa as hs
from hansa.artifacts.model_artifact import read_model
from tests.generated.months.commands import hansa

FEATURES = ["age", "visits"]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def draw(seed, size=400):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame(rng.normal(size=(size, 2)).round(3), columns=FEATURES)
    return table.assign(cost=(100 * np.exp(table.age + table.visits + rng.normal(0, 0.2, size))).round(2))


def start(change=pd.DataFrame.copy, *words, options=""):
    for seed in range(3):
        change(draw(seed)).to_csv(f"site-{seed}.csv", index=False)
    return hansa("init", "--data", f"site-*.csv{options}", "--target", "cost", *words)


def simulate(name, *words):
    return hansa("simulate", "plan.toml", "--out", name, "--set", "protocol.rounds=4", *words)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["trees", "linear"])
def test_every_use_of_the_model_has_the_bound(model):
    runtime = pytest.importorskip("onnxruntime")
    runtime.disable_telemetry_events()
    start(pd.DataFrame.copy, "--model", model)
    simulate("run")
    simulate("raw", "--set", "preparation.non_negative=false")
    new = draw(9)
    new.to_csv("new.csv", index=False)

    raw, bounded = (np.array(json.loads(hansa("predict", run, "new.csv", "--json"))) for run in ("raw", "run"))
    assert (raw < 0).mean() > 0.05
    assert bounded == pytest.approx(np.maximum(raw, 0))

    artifact = read_model(Path("run/model.safetensors"))
    assert artifact.to_sklearn().predict(new[FEATURES]) == pytest.approx(bounded)

    (assessment,) = json.loads(hansa("evaluate", "run", "new.csv", "--json"))["assessments"]
    assert assessment["metrics"]["mae"] == pytest.approx(mean_absolute_error(new.cost, bounded), rel=1e-4)

    errors = [
        json.loads(Path(run, "status.json").read_text())["assessments"][0]["metrics"]["mae"] for run in ("run", "raw")
    ]
    assert errors[0] < errors[1]

    hansa("export", "run", "model.onnx")
    session = runtime.InferenceSession("model.onnx")
    (graph_input,) = session.get_inputs()
    x = new[FEATURES].to_numpy(np.float64 if "double" in graph_input.type else np.float32)
    assert session.run(None, {graph_input.name: x})[0].ravel() == pytest.approx(bounded, abs=1e-2)


@pytest.mark.parametrize("export", [hs.export.to_xgboost, hs.export.to_lightgbm])
def test_formats_without_a_bound_warn(export):
    start()
    simulate("run")
    artifact = read_model(Path("run/model.safetensors"))

    with pytest.warns(UserWarning, match=r"apply max\(prediction, 0\)"):
        export(artifact.learner, artifact.params)


def test_starter_writes_no_bound_for_a_signed_target_or_a_private_plan():
    signed = {"a": draw(0), "b": draw(1).eval("cost = cost - 50")}
    assert "non_negative" not in hs.starter_plan(signed, "cost").preparation
    assert "non_negative" not in hs.starter_plan(draw(0), "cost", private=True).preparation


def test_negative_target_at_an_unread_site_causes_a_warning():
    plan = hs.starter_plan(draw(0), "cost")
    sites = {name: draw(seed).eval("cost = cost - 50") for seed, name in enumerate("abc")}

    with pytest.warns(UserWarning, match="some targets are negative"):
        hs.simulate(plan, hs.data.load(sites, target="cost"))


def test_survival_model_names_its_output():
    summary = start(lambda table: table.assign(died=table.index % 2), options="?event=died")
    simulate("run")

    assert "risk of died" in summary
    for model in ("run", "run/model.safetensors"):
        assert hansa("predict", model, "site-0.csv").splitlines()[0].endswith(",relative_hazard,risk")
