"""``hansa evaluate``, against scikit-learn's metrics of the output of ``hansa predict``."""

import io
import json
import shutil
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score, roc_auc_score

from hansa.cli.app import main
from hansa.cli.local.evaluate import _plan_at_sites
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.errors import ConfigError, DataError
from hansa.remote.evaluation_plan import make_plan, read_finished_model

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

PLAN = """
name = "wards"
target = "{target}"
features = ["age", "dose", "ward", "smokes", "seen", "month"]
optional_columns = ["ward"]
cohort = {{ adults = "age >= 18" }}
variables = {{ month = "MONTH(seen)" }}
protocol = {{ name = "{protocol}", rounds = 3 }}
learner = {{ name = "{learner}" }}
preparation = {{ split_by = "{split_by}" }}
data = {{ source = "csv:site-*.csv" }}
"""


def make_table(seed, rows=300):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"patient": 10_000 * (seed + 1) + np.arange(rows) // 2, "age": rng.integers(10, 90, rows)})
    table["dose"] = np.where(rng.random(rows) < 0.1, np.nan, rng.normal(5 + seed / 4, 2, rows).round(2))
    table["ward"] = rng.choice(["A", "B", "C"], rows)
    table["smokes"] = rng.choice(["no", "yes"], rows)
    table["seen"] = pd.Timestamp("2024-01-01") + pd.to_timedelta(rng.integers(0, 365, rows), "D")

    risk = table.age / 30 + table.dose.fillna(5) / 3 + (table.ward == "B") + (table.smokes == "yes")
    table["cost"] = (risk + rng.normal(size=rows)).round(3)
    table["ill"] = np.where(table.cost > 4.3, "yes", "no")
    table["grade"] = np.digitize(table.cost, [3.5, 5]) + 1
    return table


def hansa(*words, code=0):
    """Return a command's output, or its error if it is to fail."""
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err, pytest.raises(SystemExit) as end:
        main(words)

    assert end.value.code == code, err.getvalue()
    return (err if code else out).getvalue()


def train(learner="boosted_trees", target="ill", split_by="group:patient"):
    protocol = "boosting" if learner == "boosted_trees" else "fedavg"
    Path("plan.toml").write_text(PLAN.format(protocol=protocol, learner=learner, target=target, split_by=split_by))
    hansa("simulate", "plan.toml", "--out", "run")


def evaluate(*words):
    (assessment,) = json.loads(hansa("evaluate", *words, "--json"))["assessments"]
    return assessment


def score_predictions(file, labels, is_counted):
    """Return scikit-learn's R² or AUC of ``hansa predict`` on some rows of a file."""
    if labels.name == "cost":
        predicted = np.array(json.loads(hansa("predict", "run", file, "--json")))
        return pytest.approx(r2_score(labels[is_counted], predicted[is_counted]), abs=1e-6)

    scores = pd.DataFrame(json.loads(hansa("predict", "run", file, "--probabilities", "--json")))[is_counted]
    labels = labels[is_counted]
    aucs = [roc_auc_score(labels == label, scores[f"probability_{label}"]) for label in labels.unique()]
    return pytest.approx(np.mean(aucs), abs=1e-4)


@pytest.fixture(autouse=True)
def sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed in range(3):
        make_table(seed).drop(columns=["ward"] if seed == 2 else []).to_csv(f"site-{seed}.csv", index=False)


@pytest.mark.grid(cover=["learner", "target"])
@pytest.mark.parametrize("target", ["ill", "grade", "cost"])
@pytest.mark.parametrize("learner", ["boosted_trees", "linear", "mlp"])
def test_untidy_file_matches_scikit_learn(learner, target):
    train("softmax" if learner == "linear" and target != "cost" else learner, target)
    truth = make_table(9)
    table = truth.replace({"yes": "TRUE", "no": "FALSE", "C": "D"}).iloc[:, ::-1]
    table[target] = table[target].mask(table.index < 20)
    table.to_csv("new.csv", sep=";", decimal=",", index=False)
    table.drop(columns=["ward", "patient"]).to_parquet("new.parquet")

    is_adult = truth.age >= 18
    is_counted = is_adult & table[target].notna()
    for file in ("new.parquet", "new.csv"):
        result = evaluate("run", file)
        assert result["rows"] == is_counted.sum()
        assert result["metrics"][result["headline"]] == score_predictions(file, truth[target], is_counted)
        assert f"left out {is_adult[:20].sum()} rows without a label" in str(result["caveats"])

    assert f"found {(is_counted & (truth.ward == 'C')).sum()} rows with a category" in str(result["caveats"])


@pytest.mark.parametrize(("learner", "target"), [("boosted_trees", "grade"), ("mlp", "cost")])
def test_subgroups_match_scikit_learn(learner, target):
    train(learner, target)
    table = make_table(9)
    table["sex"] = np.where(table.patient % 3, "f", "m")
    table.loc[::50, "sex"] = "x"  # such a patient has two values, and so belongs to neither
    table.to_csv("new.csv", index=False)

    is_adult = table.age >= 18
    is_male = is_adult & ~table.patient.isin(table.patient[is_adult & (table.sex != "m")])
    subgroups = {group["name"]: group["assessment"] for group in evaluate("run", "new.csv", "--by", "sex")["subgroups"]}

    assert list(subgroups) == ["m", "f and others"]
    for result, mask in zip(subgroups.values(), (is_male, is_adult & ~is_male), strict=True):
        assert result["people"] == table.patient[mask].nunique()
        assert result["metrics"][result["headline"]] == score_predictions("new.csv", table[target], mask)

    assert "too many for subgroups" in hansa("evaluate", "run", "new.csv", "--by", "dose", code=2)


def test_classes_are_matched_by_name():
    train(target="grade")
    table = make_table(9).query("age >= 18").reset_index(drop=True)

    subset = table[table.grade > 1].reset_index(drop=True)
    subset.to_csv("subset.csv", index=False)
    assert evaluate("run", "subset.csv")["metrics"]["roc_auc"] == score_predictions(
        "subset.csv", subset.grade, subset.grade > 1
    )

    table.assign(grade=table.grade.mask(table.index < 7, 9)).to_csv("further.csv", index=False)
    result = evaluate("run", "further.csv")
    assert result["metrics"]["roc_auc"] == score_predictions("further.csv", table.grade, table.index >= 7)
    assert "left out 7 rows with a class" in str(result["caveats"])

    table.assign(grade=table.grade - 1).to_csv("shifted.csv", index=False)
    assert "recode the target" in hansa("evaluate", "run", "shifted.csv", code=2)


@pytest.mark.parametrize("split_by", ["random", "group:patient", "time:seen"])
def test_a_site_finds_the_held_out_rows_of_the_training(split_by):
    train("mlp", split_by=split_by)
    model = read_finished_model(Path("run"))

    rows = []
    for plan in (model.training, make_plan(model)):
        site = prepare_site(Binding("csv:site-1.csv"), DataRequest.of(plan))
        rows.append(site.get_shard(site.examples).test.rows.tolist())
    assert rows[0] == rows[1]
    assert evaluate("run", "site-1.csv", "--rows", "held_out")["rows"] == len(rows[0])


def test_held_out_rows_score_the_model_from_before_the_refit():
    train("mlp", split_by="time:seen")
    scored = ("site-1.csv", "--rows", "held_out")

    assert evaluate("run", *scored)["metrics"] == evaluate("run", *scored, "--best")["metrics"]
    assert "trained again on them" in hansa("evaluate", "run/model.safetensors", *scored, code=2)


def test_held_out_rows_are_refused_after_a_private_training(tmp_path):
    Path("plan.toml").write_text("""
        target = "ill"
        features = ["age"]
        protocol = { name = "fedavg", rounds = 2 }
        learner = { name = "softmax" }
        privacy = { epsilon = 3.0, unit = "example" }
        codebook = { age = { range = [0, 100] }, ill = { categories = ["no", "yes"] } }
        data = { source = "csv:site-*.csv" }
    """)
    hansa("simulate", "plan.toml", "--out", "run")
    model = read_finished_model(Path("run"))
    plan_at = partial(_plan_at_sites, [model], tmp_path, target="", by="")

    # The rows that an evaluation would hold out at a node are mostly those that trained there.
    rows = []
    for plan in (model.training, make_plan(model)):
        site = prepare_site(Binding("csv:site-1.csv"), DataRequest.of(plan), secret=b"the node's")
        rows.append(set(site.get_shard(site.examples).test.rows.tolist()))
    assert len(rows[1] - rows[0]) > len(rows[1]) / 2

    assert "a split of its own" in hansa("evaluate", "run", "site-1.csv", "--rows", "held_out", code=2)
    with pytest.raises(ConfigError, match="held-out rows of site-1 may have trained"):
        plan_at(["site-1", "elsewhere"], rows="auto")
    assert not plan_at(["elsewhere"], rows="auto").protocol.holds_out("elsewhere")
    assert not plan_at(["site-1"], rows="all").protocol.holds_out("site-1")


def test_a_copy_of_a_training_file_is_called_optimistic():
    train()
    shutil.copy("site-0.csv", "copy.csv")
    assert "Warning: the plan trains on this file" in hansa("evaluate", "run", "copy.csv")


def test_a_model_file_needs_only_the_name_of_the_target():
    train()
    shutil.copy("run/model.safetensors", "may.safetensors")
    assert "--target" in hansa("evaluate", "may.safetensors", "site-0.csv", code=2)

    labels = make_table(0).ill
    result = evaluate("may.safetensors", "site-0.csv", "--target", "ill")
    assert result["metrics"]["roc_auc"] == score_predictions("site-0.csv", labels, labels.notna())


def test_a_signature_reaches_no_column_beyond_the_plans_features():
    train()
    plan = replace(make_plan(read_finished_model(Path("run"))), features=["age", "month"])
    with pytest.raises(DataError, match="the model reads 'dose'"):
        prepare_site(Binding("csv:site-0.csv"), DataRequest.of(plan))
