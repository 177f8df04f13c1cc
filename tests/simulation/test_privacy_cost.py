"""A rehearsal of a private starter plan says what privacy costs, on the rows that neither model has trained on."""

import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score, roc_auc_score

import hansa as hs
from hansa.cli.local.starter_method import draft_linear_method, has_non_negative_target
from hansa.plan import parse
from hansa.plan.without_dp import read_alternatives, read_without_dp
from hansa.simulation.baselines import without_dp
from hansa.simulation.plan_data import load_data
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
    return hs.simulate(plan, without_dp=plain_plan, emulate_secure_sums=True)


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

    # The starter chooses the key from the rows, whereas a comparison keeps the private plan's held-out rows anyway.
    same_key = {**plain_plan.preparation, "split_key": starter.preparation["split_key"]}
    assert replace(plain_plan, preparation=same_key).digest == starter.digest


def draft_starter(target="y", **options):
    return draft_from_tables("site*.csv", target, Path(), **options).to_toml()


def read_choices(text, **preparation):
    plan, _ = parse(text, {}, folder=Path())
    document = tomllib.loads(text)
    document["preparation"] |= preparation
    return plan, read_alternatives(
        plan,
        document,
        Path(),
        lambda: draft_linear_method(plan, load_data(plan)),
        is_non_negative=lambda: has_non_negative_target(plan, load_data(plan)),
    )


@pytest.mark.parametrize("classifies", [True, False])
def test_the_private_starter_is_compared_with_the_default_starter(classifies):
    write_job(classifies=classifies)
    _, alternatives = read_choices(draft_starter(private=True), bends=True)
    default, _ = parse(draft_starter(), {}, folder=Path())

    plain = alternatives.plain
    assert (plain.protocol, plain.learner, plain.aggregation) == (
        default.protocol,
        default.learner,
        default.aggregation,
    )
    assert "bends" not in plain.preparation
    assert (alternatives.starter_model, alternatives.noise) == ("trees", "own")


def test_a_starter_with_several_targets_is_compared_with_the_default_linear_model():
    write_job()
    for path in Path().glob("site*.csv"):
        table = pd.read_csv(path)
        table.assign(y=(table.y == "yes").astype(int), z=(table.x > 1).astype(int)).to_csv(path, index=False)

    plan, alternatives = read_choices(draft_starter(["y", "z"], private=True))
    default, _ = parse(draft_starter(["y", "z"]), {}, folder=Path())
    cost = hs.simulate(plan, without_dp=alternatives, emulate_secure_sums=True).privacy_cost

    assert (alternatives.plain.protocol, alternatives.plain.learner) == (default.protocol, default.learner)
    assert cost.plain.metrics["roc_auc"] > 0.9
    assert "without --private" in cost.describe()[0]


@pytest.mark.parametrize(("old", "new"), [('"softmax"', '"mlp"'), ("starter = true", "")])
def test_a_plan_of_the_user_is_compared_with_itself(old, new):
    write_job()
    plan, alternatives = read_choices(draft_starter(private=True).replace(old, new))

    assert type(alternatives.plain.learner) is type(plan.learner)
    assert not alternatives.starter_model


def test_the_other_private_plan_is_scored_on_the_same_rows_within_the_limit_on_work(monkeypatch):
    write_job()
    plan, alternatives = read_choices(draft_starter(private=True))
    alternatives = replace(alternatives, other_noise=plan)  # the same seed then gives the same model

    cost = hs.simulate(plan, without_dp=alternatives, emulate_secure_sums=True).privacy_cost
    assert cost.other_noise == cost.private

    monkeypatch.setattr(without_dp, "_MAX_WORK", 1.5e8)  # 30 rounds at three sites fit in once
    cost = hs.simulate(plan, without_dp=alternatives, emulate_secure_sums=True).privacy_cost
    assert cost.plain is not None and cost.other_noise is None
    assert "simulation.baselines=true" in " ".join(cost.describe())


def test_the_third_score_is_that_of_the_plan_with_shared_noise():
    write_job()
    plan, alternatives = read_choices(draft_starter(private=True))
    cost = hs.simulate(plan, without_dp=alternatives, emulate_secure_sums=True).privacy_cost

    shared, from_shared = read_choices(
        draft_starter(private=True).replace("[privacy]\n", '[privacy]\nnoise = "shared"\n')
    )
    reverse = hs.simulate(shared, without_dp=from_shared, emulate_secure_sums=True).privacy_cost
    assert cost.other_noise == reverse.private != cost.private == reverse.other_noise
    assert "with shared noise (this plan)" in reverse.describe()[0]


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
