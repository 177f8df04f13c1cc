"""A search follows its metric's direction, warns once, and writes a best plan that runs from its own folder."""

from __future__ import annotations

import warnings
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("optuna")

import hansa as hs
from hansa.console.run_rows import make_row
from hansa.errors import ConfigError
from hansa.learners.metrics import Metric, direction
from hansa.reporting.experiments.run_totals import summarize_run
from hansa.search import tune
from hansa.search.plan_paths import make_paths_absolute

PLAN = """
[protocol]
name = "{protocol}"
rounds = 2
cohort = 2
[learner]
name = "softmax"
metrics = ["{module}:{metric}"]
optimizer = {{ name = "sgd", learning_rate = 0.1 }}
[data]
source = "csv:table.csv?target=y"
partition = "iid"
parties = 2
[search]
metric = "test_{metric}"
trials = 4
[search.space]
"learner.optimizer.learning_rate" = {{ low = 0.01, high = 1.0 }}
"learner.epochs" = [2, 3, 4]
"""

METRICS = """
import numpy as np
from hansa.learners.metrics import Metric

def doubt(target, score):
    return float(np.mean(np.abs(target - score)))

accuracy_gap = Metric(doubt, better="smaller", reads="scores")
"""


def write_plan(folder: Path, metric: str, protocol: str = "fedavg") -> Path:
    x = np.random.default_rng(0).normal(size=60)
    (folder / "table.csv").write_text("x,y\n" + "".join(f"{value},{int(value > 0)}\n" for value in x))

    module = f"metrics_of_{folder.name}"  # a module is imported once per process
    (folder / f"{module}.py").write_text(METRICS)
    file = folder / "plan.toml"
    file.write_text(PLAN.format(protocol=protocol, module=module, metric=metric))
    return file


@pytest.mark.slow
def test_a_declared_direction_precedes_the_name_in_the_search_and_its_runs(tmp_path, monkeypatch):
    result = tune(write_plan(tmp_path, "accuracy_gap"), tmp_path / "out")

    values = [trial.value for trial in result.trials]
    assert result.best.value == min(values) < max(values)

    saved = hs.read_run(tmp_path / "out" / f"trial-{result.best.number}")
    curve = [record.metrics["test_accuracy_gap"] for record in saved.records if "test_accuracy_gap" in record.metrics]
    assert summarize_run(saved, None).best["test_accuracy_gap"] == min(curve) < max(curve)
    assert direction("accuracy_gap", make_row(saved, 0.0).declared) == "smaller"
    assert "lower is better" in (saved.folder / "report.html").read_text()

    monkeypatch.chdir(tmp_path / "out")
    best_plan, _ = hs.plan.load(Path("best.toml"), {})
    assert hs.simulate(best_plan).metrics["test_accuracy_gap"] == result.best.value


@pytest.mark.slow
def test_an_unknown_direction_is_asked_for(tmp_path):
    file = write_plan(tmp_path, "doubt")
    with pytest.raises(ConfigError, match="set mode to 'max' or 'min'"):
        tune(file, tmp_path / "out")
    assert not (tmp_path / "out").exists()

    for mode, pick in (("min", min), ("max", max)):
        result = tune(file, tmp_path / mode, {"mode": mode, "trials": 2})
        assert result.best.value == pick(trial.value for trial in result.trials)


@pytest.mark.slow
def test_an_overridden_setting_is_reported_once_and_before_the_first_trial(tmp_path):
    counts = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        tune(
            write_plan(tmp_path, "accuracy_gap", "fedsgd"), tmp_path / "out", watch=lambda _: counts.append(len(caught))
        )

    assert counts == [1, 1, 1, 1]
    assert "overrides the learner's epochs" in str(caught[0].message)


@pytest.mark.parametrize(
    ("declared", "name"),
    [
        ("gain_mean", "test_gain_mean"),
        ("gain_mean", "party_gain_mean_median"),
        ("gain", "party_tuned_gain"),
        ("gain", "own_gain"),
    ],
)
def test_a_declaration_is_found_under_every_reported_name(declared, name):
    known = {declared: Metric(np.mean, better="smaller")}
    assert direction(name) == "larger"
    assert direction(name, known) == "smaller"


def test_every_kind_of_path_becomes_absolute(tmp_path):
    for name in ("a.csv", "b.csv"):
        (tmp_path / name).touch()
    folder = tmp_path.resolve()
    tables = {
        "data": {"source": "csv:", "options": {"test": "b.csv"}, "sites": {"north": {"path": "a.csv"}}},
        "inputs": {"model": "file:model.safetensors", "history": "run:earlier"},
        "simulation": {"public": "csv:b.csv", "programs": {"train": ["python", "train.py"]}},
    }

    assert make_paths_absolute(tables, tmp_path) == {
        "data": {
            "source": "csv:",
            "options": {"test": f"{folder}/b.csv"},
            "sites": {"north": {"path": f"{folder}/a.csv"}},
        },
        "inputs": {"model": f"file:{folder / 'model.safetensors'}", "history": "run:earlier"},
        "simulation": {
            "public": f"csv:{folder}/b.csv",
            "programs": {"train": {"command": ["python", "train.py"], "folder": str(folder)}},
        },
    }
    by_role = {"data": {"roles": {"guest": "csv:a.csv", "host": {"shop": "csv:b.csv"}}}}
    assert make_paths_absolute(by_role, tmp_path)["data"]["roles"] == {
        "guest": f"csv:{folder}/a.csv",
        "host": {"shop": f"csv:{folder}/b.csv"},
    }
