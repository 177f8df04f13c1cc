"""Every setting of a hyperparameter search, and of a range in its space, changes the trials or is named in a warning."""

import dataclasses

import pytest

pytest.importorskip("optuna")

from hansa.errors import ConfigError
from hansa.plan import to_toml
from hansa.search import Range, Search, tune

PLAN = """
[protocol]
name = "fedavg"
rounds = 4
cohort = 2

[learner]
name = "softmax"
optimizer = { name = "sgd", learning_rate = 0.1 }

[data]
source = "sklearn:iris"
partition = "iid"
parties = 2

"""
RATE = "learner.optimizer.learning_rate"
RATES = {"low": 0.0001, "high": 0.1}
SEARCH = {"trials": 3, "prune": False, "metric": "test_loss", "space": {RATE: RATES}}
CHANGES = {
    "space": {"space": {"learner.batch_size": [4, 8]}},
    "metric": {"metric": "test_accuracy"},
    "trials": {"trials": 2},
    "seed": {"seed": 1},
    "prune": {"prune": True},
    "parallel": {"parallel": 2},
    "epsilon": {"epsilon": 1.0},
    "mode": {"mode": "max"},
    "low": {"space": {RATE: RATES | {"low": 0.01}}},
    "high": {"space": {RATE: RATES | {"high": 0.01}}},
    "log": {"space": {RATE: RATES | {"log": True}}},
}
GIVEN = {"prune": {"trials": 12}, "parallel": {"trials": 14}}
"""The pruner and the sampler use earlier trials only once there are enough of them."""
SETTINGS = [field.name for kind in (Search, Range) for field in dataclasses.fields(kind)]


def run_search(folder, settings):
    folder.mkdir()
    file = folder / "plan.toml"
    file.write_text(PLAN + to_toml({"search": SEARCH | settings}))
    result = tune(file, folder / "trials")
    assert result.best is not None
    return list(result.trials), result.best


def test_every_setting_has_a_change():
    assert set(SETTINGS) == CHANGES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("setting", [name for name in SETTINGS if name != "epsilon"])
def test_setting_changes_the_trials(setting, tmp_path):
    given = GIVEN.get(setting, {})
    assert run_search(tmp_path / "after", given | CHANGES[setting]) != run_search(tmp_path / "before", given)


@pytest.mark.slow
def test_epsilon_without_a_privacy_budget_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="would not be differentially private"):
        run_search(tmp_path / "search", CHANGES["epsilon"] | {"trials": 1})
