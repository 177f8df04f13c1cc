"""A run after a split by time, the comparison of two runs on a table, and the event that a model is about."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score, roc_auc_score

from hansa.errors import ConfigError
from hansa.remote.comparison_plan import make_comparison_plan
from hansa.remote.evaluation_plan import read_finished_model
from tests.generated.months.commands import hansa, predict_risks

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

METHODS = {"trees": ("boosting", "boosted_trees"), "linear": ("fedavg", "linear"), "softmax": ("fedavg", "softmax")}
SITES = ["site-0", "site-1", "site-2"]


def draw(seed, size=600):
    """Return rows in the order of time. In the last fifth, a new tariff raises the cost."""
    rng = np.random.default_rng(seed)
    table = pd.DataFrame(rng.normal(size=(size, 3)).round(3), columns=["age", "dose", "weight"])
    table["visit_id"] = 100_000 * seed + table.index
    table["day"] = table.index
    table["tariff"] = (table.index >= 0.8 * size).astype(int)
    table["cost"] = (table.age + 4 * table.tariff + rng.normal(0, 0.5, size)).round(3)
    table["outcome"] = np.where(table.age + table.dose + rng.logistic(size=size) > 2, "died", "survived")
    return table


def train(name, method, target, features, *options, preparation="", code=0):
    protocol, learner = METHODS[method]
    Path("plan.toml").write_text(f"""
        target = "{target}"
        features = {features}
        protocol = {{ name = "{protocol}", rounds = 20 }}
        learner = {{ name = "{learner}" }}
        preparation = {{ {preparation} }}
        data = {{ source = "csv:site-*.csv" }}
    """)
    return hansa("simulate", "plan.toml", "--out", name, *options, code=code)


@pytest.fixture(autouse=True)
def _sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed, site in enumerate(SITES):
        draw(seed).to_csv(f"{site}.csv", index=False)


@pytest.mark.parametrize("method", ["trees", "linear"])
def test_delivered_model_has_learned_the_latest_rows(method):
    options = ("--set", "simulation.baselines=true")
    summary = train("run", method, "cost", ["age", "tariff"], *options, preparation='split_by = "time:day"')
    held_out = pd.concat([draw(seed).query("tariff == 1") for seed in range(3)])
    held_out.to_csv("latest.csv", index=False)

    def score(*options):
        return r2_score(held_out.cost, json.loads(hansa("predict", "run", "latest.csv", "--json", *options)))

    assert "did not train on the held-out rows" in summary
    assert score() > 0.6 > 0 > score("--best")

    status = json.loads(Path("run/status.json").read_text())
    for assessment in status["assessments"]:
        assert assessment["metrics"]["r2"] == pytest.approx(score("--best"), abs=1e-3)
    assert f"federated model  R² {score('--best'):.2f}" in summary or f"{score('--best'):.4f}" in summary


def test_refit_run_is_not_extended_but_starts_another():
    arguments = ("linear", "cost", ["age", "tariff"])
    train("run", *arguments, preparation='split_by = "time:day"')

    assert "refit" in hansa("simulate", "plan.toml", "--resume", "run", "--set", "protocol.rounds=30", code=2)
    hansa("simulate", "plan.toml", "--out", "next", "--set", 'inputs.model="run:run"')
    assert Path("next/model.safetensors").is_file()


def test_difference_on_a_table_equals_scikit_learns():
    train("new", "trees", "outcome", ["age", "dose"], preparation='positive_class = "died"')
    train("old", "softmax", "outcome", ["weight", "age"])
    table = draw(9, 3000)
    table.to_csv("june.csv", index=False)

    (assessment,) = json.loads(hansa("evaluate", "new", "old", "june.csv", "--json"))["assessments"]
    new, old = (
        roc_auc_score(table.outcome == "died", predict_risks(run, "june.csv", "died")) for run in ("new", "old")
    )
    assert assessment["difference"]["gain"] == pytest.approx(new - old, abs=1e-6)
    assert "This model is better than old" in hansa("evaluate", "new", "old", "june.csv")
    assert "This model is worse than new" in hansa("evaluate", "old", "new", "june.csv")
    assert "cannot tell" in hansa("evaluate", "new", "new", "june.csv")


@pytest.mark.parametrize(
    ("features", "preparation", "other_preparation", "cause"),
    [
        (["age"], "", "", ""),
        (["age", "dose"], 'split_key = "visit_id"', 'split_key = "visit_id"', ""),
        (["age", "dose"], "", "", "split_key"),
        (["age"], "", 'split_key = "none"', "split the rows differently"),
        (["age"], 'split_by = "time:day"', 'split_by = "time:day"', "cannot be repeated"),
    ],
)
def test_held_out_rows_must_have_trained_neither_model(features, preparation, other_preparation, cause):
    train("new", "softmax", "outcome", features, preparation=preparation)
    train("old", "softmax", "outcome", ["age"], preparation=other_preparation)
    models = [read_finished_model(Path(run)) for run in ("new", "old")]

    assert not make_comparison_plan(*models, sites=["elsewhere"]).protocol.holds_out("elsewhere")
    if cause:
        with pytest.raises(ConfigError, match=cause):
            make_comparison_plan(*models, sites=SITES)
    else:
        assert make_comparison_plan(*models, sites=SITES).protocol.keeps_parts


def test_models_of_different_targets_are_not_compared():
    train("new", "linear", "cost", ["age"])
    train("old", "softmax", "outcome", ["age"])

    assert "different targets" in hansa("evaluate", "new", "old", "site-0.csv", code=2)


def test_threshold_and_report_follow_the_rarer_class():
    assert "Event: died" in hansa("init", "--data", "site-*.csv", "--target", "outcome")
    hansa("simulate", "plan.toml", "--out", "run")

    flags = json.loads(hansa("predict", "run", "site-0.csv", "--threshold", "0.2", "--json"))
    assert np.array_equal(np.array(flags) == "died", predict_risks("run", "site-0.csv", "died") >= 0.2)

    assessment = json.loads(Path("run/status.json").read_text())["assessments"][0]
    assert assessment["class_shares"][1] < 0.4
