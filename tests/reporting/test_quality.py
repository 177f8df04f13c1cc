"""The default metrics, the first lines of a summary, and the report's feature importance."""

import re

import numpy as np
import pytest

import hansa as hs
from hansa.cli import main
from hansa.reporting.importance import measure_effects, measure_gains
from hansa.reporting.report import report
from hansa.simulation.plan_data import load_data

pd = pytest.importorskip("pandas")
metrics = pytest.importorskip("sklearn.metrics")
pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
ROWS = pd.DataFrame(
    {"income": RNG.normal(3e4, 5e3, 900), "noise": RNG.normal(0, 0.1, 900), "city": RNG.choice(list("abc"), 900)}
)
TERMS = pd.DataFrame({"income": (ROWS.income - 3e4) * 8, "city": ROWS.city.map({"a": -3e4, "b": 0, "c": 3e4})})
PRICE = TERMS.sum(axis=1) + RNG.normal(0, 1e4, 900)
IS_DEAR = np.where(PRICE > 0, "yes", "no")


def write_plan(folder, target, learner, rounds=8):
    for index in range(3):
        ROWS.assign(y=target)[index::3].to_csv(folder / f"site{index}.csv", index=False)

    protocol = '"boosting"' if learner == "boosted_trees" else '"fedavg"'
    (folder / "plan.toml").write_text(
        f'target = "y"\nprotocol = {{ name = {protocol}, rounds = {rounds} }}\n'
        f'[learner]\nname = "{learner}"\n[data]\nsource = "csv:site*.csv"\n'
    )
    return hs.Plan.load(folder / "plan.toml")


def simulate(folder, target, learner, rounds=8, **settings):
    return hs.simulate(write_plan(folder, target, learner, rounds), folder=folder / "run", **settings)


def predict_held_out(run):
    data = load_data(run.plan)
    tests = [data.shard(index).test for index in range(3)]
    return [(test.y, run.plan.learner.predict(run.params, test.x)) for test in tests]


@pytest.mark.parametrize("learner", ["boosted_trees", "softmax", "mlp"])
def test_classifier_leads_with_the_sites_auc(tmp_path, learner):
    run = simulate(tmp_path, IS_DEAR, learner, baselines=True)
    pairs = [(y, output if output.ndim == 1 else np.diff(output)) for y, output in predict_held_out(run)]
    auc = metrics.roc_auc_score(*map(np.concatenate, zip(*pairs, strict=True)))

    _, first, *others, last = map(str.strip, run.summary().splitlines())
    assert "Classes: no, yes" in others and "hansa predict" in last
    assert float(first.split()[1]) == pytest.approx(auc, abs=0.005)
    assert first in re.sub("<.*?>", "", report(run.folder))
    within_sites = re.search(r"Within sites: AUC (\S+)", run.summary())[1]
    assert re.search(r"federated model +AUC (\S+)", run.summary())[1] == within_sites
    assert run.summary().count("accuracy") == 1 and "Warning" not in run.summary()


@pytest.mark.parametrize("learner", ["boosted_trees", "linear"])
def test_regression_leads_with_the_pooled_r2(tmp_path, learner):
    run = simulate(tmp_path, PRICE, learner)
    r2 = metrics.r2_score(*map(np.concatenate, zip(*predict_held_out(run), strict=True)))
    assert f"R² {r2:.4f}" in run.summary().splitlines()[1] and "constant" not in run.summary()


@pytest.mark.parametrize("target", [RNG.normal(size=900), RNG.choice(["no", "yes"], 900, p=[0.85, 0.15])])
def test_model_of_noise_is_no_better_than_a_constant(tmp_path, target):
    run = simulate(tmp_path, target, "boosted_trees")
    assert "no better than a constant" in run.summary() and "no better than a constant" in report(run.folder)


@pytest.mark.parametrize(
    ("learner", "measure", "expected"),
    [("linear", measure_effects, TERMS.std()), ("boosted_trees", measure_gains, TERMS.var())],
)
def test_importance_follows_the_true_terms_in_any_unit(tmp_path, learner, measure, expected):
    run = simulate(tmp_path, PRICE, learner, rounds=50 if learner == "linear" else 8)
    found = pd.Series(measure(run.params, run.signature.recipe))
    assert dict(found / found.sum()) == pytest.approx({**expected / expected.sum(), "noise": 0}, abs=0.05)
    assert "Feature importance" in (run.folder / "report.html").read_text("utf-8")


def test_piped_output_is_short_and_does_not_resume_divergence(tmp_path, capsys):
    write_plan(tmp_path, PRICE, "linear", rounds=100)
    command = ["simulate", str(tmp_path / "plan.toml"), "--out", str(tmp_path / "run"), "--replace"]
    with pytest.raises(SystemExit):
        main([*command, "-v"])
    progress = capsys.readouterr().err
    assert "round 100/100" in progress and progress.count("round ") < 30

    with pytest.raises(SystemExit) as exit_info:
        main([*command, "--set", 'learner.optimizer={name="sgd",learning_rate=1.5}'])
    assert exit_info.value.code == 1 and (tmp_path / "run" / "checkpoint.bin").exists()
    assert "--resume" not in capsys.readouterr().out
