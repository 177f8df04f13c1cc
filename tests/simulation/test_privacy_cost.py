"""A rehearsal of a private starter plan says what privacy costs, on the rows that neither model has trained on."""

import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score, roc_auc_score

import hansa as hs
from hansa.core.editions import LATEST_EDITION
from hansa.plan import parse
from hansa.plan.without_dp import read_without_dp
from hansa.simulation.baselines import without_dp
from hansa.starter.draft import draft_from_tables

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def work_in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_job(learner="boosted_trees", classifies=True, rows=600, sites=3, levels=("a", "b", "c"), private=True):
    """Write the sites' tables, and return the starter plan's text with the pooled table."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"x": rng.uniform(-2, 2, rows * sites), "kind": rng.choice(["a", "b", "c"], rows * sites)})
    signal = table.x + (table.kind == "b") + 0.5 * rng.normal(size=len(table))
    table["y"] = np.where(signal > 0, "yes", "no") if classifies else 100 + 10 * signal
    for site in range(sites):
        table[site * rows : (site + 1) * rows].to_csv(f"site{site}.csv", index=False)

    target = {"categories": ["no", "yes"]} if classifies else {"range": [50, 150]}
    codebook = {"x": {"range": [-2, 2]}, "kind": {"categories": list(levels)}, "y": target}
    text = draft_from_tables("site*.csv", "y", Path(), private=private, codebook=codebook, model="trees").to_toml()
    if learner != "boosted_trees":
        text = text.replace('name = "boosting"', 'name = "fedavg"').replace("boosted_trees", learner)
    return text, table


def read_both(text):
    plan, _ = parse(text, {}, folder=Path())
    return plan, read_without_dp(plan, tomllib.loads(text), Path())


def rehearse(text):
    plan, plain_plan = read_both(text)
    return hs.simulate(plan, without_dp=plain_plan, emulate_secure_sums=True).raise_if_failed()


@pytest.mark.parametrize("classifies", [True, False])
@pytest.mark.parametrize("learner", ["boosted_trees", "linear", "mlp"])
def test_both_figures_equal_those_of_scikit_learn_on_the_held_out_rows(learner, classifies, monkeypatch):
    text, table = write_job(learner, classifies)
    arguments = []
    compare = without_dp._compare
    monkeypatch.setattr(without_dp, "_compare", lambda *given: arguments.extend(given) or compare(*given))

    cost = rehearse(text).privacy_cost
    run, data, plain_run, _ = arguments
    held_out = table.iloc[np.concatenate([data.shard(site).test.rows for site in range(3)])]

    for model, assessment in ((run.artifact(), cost.private), (plain_run.artifact(), cost.plain)):
        if classifies:
            expected = roc_auc_score(held_out.y == "yes", model.predict_proba(held_out)["yes"])
        else:
            expected = r2_score(held_out.y, model.predict(held_out))
        assert assessment.metrics[assessment.headline] == pytest.approx(expected, abs=1e-3)

    assert plain_run.assessments[0].rows == len(held_out)  # the second run has kept the split
    assert not cost.shares_encoding
    assert "too small" not in " ".join(cost.describe())


def test_the_other_job_is_the_starter_without_privacy():
    _, plain_plan = read_both(write_job()[0])
    starter, _ = read_both(write_job(private=False)[0])

    assert plain_plan.digest == starter.digest


def test_an_earlier_edition_trains_nothing_more():
    assert read_both(write_job()[0].replace(f'"{LATEST_EDITION}"', '"0.5"'))[1] is None


def test_a_large_job_is_not_repeated(monkeypatch):
    monkeypatch.setattr(without_dp, "_MAX_WORK", 1e6)

    assert "simulation.baselines=true" in rehearse(write_job("softmax")[0]).summary()


@pytest.mark.parametrize("learner", ["boosted_trees", "softmax"])
@pytest.mark.parametrize("job", [{"sites": 1}, {"levels": ("a", "b")}], ids=["one table", "unlisted level"])
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_other_starters_are_compared_too(learner, job):
    cost = rehearse(write_job(learner, **job)[0]).privacy_cost

    assert not cost.obstacle
    assert cost.plain.metrics["roc_auc"] > 0.9


def test_the_command_and_the_report_say_that_the_sites_are_too_small():
    text, _ = write_job(classifies=False, rows=80)
    Path("plan.toml").write_text(text)

    command = [sys.executable, "-m", "hansa", "simulate", "plan.toml", "--out", "run", "--set", "privacy.epsilon=0.3"]
    result = subprocess.run(command, capture_output=True, text=True, check=True)

    for output in (" ".join(result.stdout.split()), Path("run/report.html").read_text()):
        for phrase in ("Cost of privacy: R²", "sites are too small", "fewer columns", "epsilon does not cover them"):
            assert phrase in output
