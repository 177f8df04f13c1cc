"""Hyperparameter search: finding the optimum, median pruning, resuming, and privacy accounting."""

from __future__ import annotations

import contextlib
import math
from datetime import date
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

pytest.importorskip("optuna")

from hansa.artifacts.records import RoundRecord
from hansa.cli.app import main
from hansa.errors import ConfigError, HansaError
from hansa.search import Search, Trial, tune
from hansa.search.pruner import MedianPruner
from hansa.search.space import read

PLAN = """
name = "iris"
seed = 3
[protocol]
name = "fedavg"
rounds = 3
cohort = 3
[learner]
name = "mlp"
hidden = [4]
{private}
[data]
source = "sklearn:iris"
partition = "iid"
parties = 3
[search]
trials = {trials}
{search}
[search.space]
"learner.optimizer" = [{{ name = "sgd", learning_rate = 1e-6 }}, {{ name = "sgd", learning_rate = 0.1 }}]
"learner.hidden" = [[4], [8, 4]]
"learner.batch_size" = {{ low = 4, high = 32, log = true }}
"""

NOISE = """
[[aggregation]]
name = "clip"
clip_norm = 1.0
[[aggregation]]
name = "mean"
weights = "uniform"
[[aggregation]]
name = "gaussian"
noise_multiplier = 1.0
"""


def write_plan(folder: Path, trials: int = 6, search: str = "", private: str = "") -> Path:
    file = folder / "plan.toml"
    file.write_text(PLAN.format(trials=trials, search=search, private=private))
    return file


@pytest.mark.slow
def test_search_finds_best_learning_rate_and_resumes(tmp_path: Path) -> None:
    file = write_plan(tmp_path)
    uninterrupted = tune(file, tmp_path / "whole")
    assert uninterrupted.best is not None and uninterrupted.best.settings["learner.optimizer"]["learning_rate"] == 0.1
    assert "learning_rate = 0.1" in uninterrupted.plan and "[search]" not in uninterrupted.plan
    assert "by batch size" in (tmp_path / "whole" / "search.svg").read_text()

    def interrupt(trial: Trial) -> None:
        if trial.number == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        tune(file, tmp_path / "cut", watch=interrupt)
    assert tune(file, tmp_path / "cut").trials == uninterrupted.trials


@pytest.mark.slow
def test_parallel_trials_are_deterministic_and_within_budget(tmp_path: Path) -> None:
    file = write_plan(tmp_path, 3, "parallel = 2")
    uninterrupted = tune(file, tmp_path / "whole")
    assert [trial.state for trial in uninterrupted.trials] == ["complete"] * 3
    assert tune(file, tmp_path / "again").trials == uninterrupted.trials
    budgeted = tune(write_plan(tmp_path, 9, "parallel = 3\nepsilon = 4.5", BUDGET), tmp_path / "few")
    assert len(budgeted.trials) == 2 and budgeted.epsilon <= 4.5


def test_median_pruner_stops_trial_below_median(tmp_path: Path) -> None:
    others = [{2: value, 3: value} for value in (0.5, 0.6, 0.7, 0.8, 0.9)]

    def pruned_at(metric: str, values: list[float], curves: list[dict[int, float]], **settings: Any) -> int | None:
        pruner = MedianPruner(Search({"a": [1]}, metric, **settings), curves)
        for round, value in enumerate(values):
            try:
                pruner.round(RoundRecord(round, {metric: value}, {}, "", 0.0, 0.0))
            except KeyboardInterrupt:
                return round
        return None

    assert pruned_at("test_accuracy", [0.1, 0.2, 0.69, 0.69], others) == 3
    assert pruned_at("test_accuracy", [0.1, 0.71, 0.2, 0.2], others) is None, "its best value so far counts"
    assert pruned_at("test_loss", [0.9, 0.9, 0.9, 0.71], others) == 3
    assert pruned_at("test_loss", [0.9, 0.9, 0.9, 0.69], others) is None
    assert (
        pruned_at("test_accuracy", [0.0] * 4, others[:3]) is None
        and pruned_at("test_accuracy", [0.0] * 4, others, prune=False) is None
    )


BUDGET = """
[[aggregation]]
name = "clip"
clip_norm = 1.0
[[aggregation]]
name = "mean"
weights = "uniform"
[privacy]
epsilon = 2.0
delta = 1e-5
"""


@pytest.mark.slow
def test_interrupted_trial_is_charged_full_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write_plan(tmp_path, 5, "epsilon = 6.5", BUDGET)
    with monkeypatch.context() as patched:
        patched.setattr("hansa.search.trial_runner.try_simulate", Mock(side_effect=KeyboardInterrupt))
        for _ in range(2):
            with pytest.raises(KeyboardInterrupt):
                tune(file, tmp_path / "out")
    result = tune(file, tmp_path / "out")
    assert [trial.state for trial in result.trials] == ["failed", "failed", "complete"]
    assert 4.0 < result.epsilon <= 6.0 and result.delta == pytest.approx(3e-5)


@pytest.mark.parametrize(
    "space",
    [
        '"privacy.epsilon" = [50.0]',
        '"aggregation" = [[{ name = "clip", clip_norm = 1.0 }, { name = "mean", weights = "uniform" }, { name = "gaussian", noise_multiplier = 1.0 }]]',
    ],
)
def test_search_space_cannot_bypass_privacy_budget(tmp_path: Path, space: str) -> None:
    search, private = ("epsilon = 6.5", BUDGET) if "privacy" in space else ("", "")
    file = write_plan(tmp_path, 2, search, private)
    file.write_text(file.read_text() + space)
    with pytest.raises(ConfigError, match=r"does not allow one trial|without a .privacy. table"):
        tune(file, tmp_path / "out")


@pytest.mark.parametrize(
    ("search", "private", "message"),
    [
        ("epsilon = 1.0", "[privacy]\nepsilon = 3.0", "does not allow one trial"),
        ("", "[privacy]\nepsilon = 3.0", "to limit their sum"),
        ("", NOISE, r"without a \[privacy\] table"),
        ('metric = "test_acuracy"', "", "test_acuracy"),
    ],
)
def test_invalid_search_is_rejected(tmp_path: Path, search: str, private: str, message: str) -> None:
    with pytest.raises(HansaError, match=message):
        tune(write_plan(tmp_path, 1, search, private), tmp_path / "out")


def test_folder_of_another_search_is_rejected(tmp_path: Path) -> None:
    change: dict[str, Any] = {"trials": 1}
    tune(write_plan(tmp_path), tmp_path / "out", change)
    with pytest.raises(ConfigError, match="another plan or space"):
        tune(write_plan(tmp_path, search="seed = 5"), tmp_path / "out", change)
    file = write_plan(tmp_path)
    file.write_text(file.read_text() + "[simulation]\nfaults = { drop = 0.5 }\n")
    with pytest.raises(ConfigError, match="another plan or space"):
        tune(file, tmp_path / "out", change)
    with pytest.raises(ConfigError, match="at least 1"):
        tune(write_plan(tmp_path), tmp_path / "other", {"trials": 0})


@pytest.mark.parametrize(
    "values", [{"low": "a", "high": 3}, {"low": 1, "high": math.inf}, {"low": True}, [date(2020, 1, 1)], [], "ab", 3]
)
def test_invalid_space_is_rejected(values: object) -> None:
    with pytest.raises(ConfigError, match=r"needs a list of values|must be finite numbers"):
        read({"learner.batch_size": values})


def test_tune_command_prints_sampled_floats_with_four_digits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = {"learner.optimizer.learning_rate": 0.018746838386834223, "learner.batch_size": 12345}
    trial = Mock(number=1, state="complete", value=0.5, settings=settings)
    monkeypatch.setattr("hansa.cli.local.tune.search", Mock(return_value=Mock(trials=[trial], best=trial, privacy="")))

    with contextlib.suppress(SystemExit):
        main(["tune", str(write_plan(tmp_path)), "--out", str(tmp_path / "out")])

    assert "learning_rate 0.01875, batch_size 12345\n" in capsys.readouterr().out


def test_tune_command_exit_code_without_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file, out = write_plan(tmp_path), tmp_path / "out"
    arguments = ["tune", str(file), "--out", str(out), "--trials", "1"]
    for outcome, code, message in (
        (KeyboardInterrupt(), 130, f"resume with: hansa {' '.join(arguments)}"),
        ([Mock(status="failed", metrics={}, cause="the quorum was missed")], 1, "the quorum was missed"),
    ):
        monkeypatch.setattr("hansa.search.trial_runner.try_simulate", Mock(side_effect=outcome))
        with pytest.raises(SystemExit) as exit_info:
            main(arguments)
        assert exit_info.value.code == code and message in capsys.readouterr().err
