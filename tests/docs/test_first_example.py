"""The first tutorial's claim holds for ten seeds: on further patients, the federated model beats every site's own."""

import contextlib
from pathlib import Path

import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import hansa as hs
from tests.generated.months.commands import hansa

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

PAGE = Path(__file__).parents[2] / "docs" / "start" / "first-model.md"


def generate(folder, seed):
    """Run the page's program with another seed, and return the sites' tables."""
    program = PAGE.read_text(encoding="utf-8").split("```python\n")[1].split("```")[0]
    assert program.count("default_rng(0)") == 1

    folder.mkdir()
    with contextlib.chdir(folder):
        exec(program.replace("default_rng(0)", f"default_rng({seed})"), {})
    return [pd.read_csv(file) for file in sorted(folder.glob("sites/*.csv"))]


@pytest.mark.essential(keep=["0"])
@pytest.mark.grid(keep=["1", "2"])
@pytest.mark.parametrize("seed", range(10))
def test_federated_model_beats_each_sites_own(tmp_path, monkeypatch, seed):
    further = pd.concat([table for index in (100, 101) for table in generate(tmp_path / str(index), index)])
    tables = generate(tmp_path / "study", seed)
    monkeypatch.chdir(tmp_path / "study")

    hansa("init", "--data", "sites/*.csv", "--target", "Status")
    starter = Path("plan.toml").read_text()

    def score_starter(pattern):
        plan = starter.replace("sites/*.csv", pattern)
        if "*" not in pattern:  # one site needs no secure sum
            plan = plan.replace('"secure_sum"', '"mean"').replace("[protocol]", "[protocol]\nreveal_histograms = true")
            plan += 'partition = "iid"\nparties = 1\n'
        Path("plan.toml").write_text(plan)

        model = hs.simulate(hs.Plan.load("plan.toml"), progress=False).artifact()
        return roc_auc_score(further.Status, model.predict_proba(further)["readmitted"])

    def score_regression(table):
        features = table.columns.drop("Status")
        model = make_pipeline(StandardScaler(), LogisticRegression()).fit(table[features], table.Status)
        return roc_auc_score(further.Status, model.decision_function(further[features]))

    federated = score_starter("sites/*.csv")
    alone = [score_starter(f"sites/{site}.csv") for site in ("north", "south", "west")]
    regressions = [score_regression(table) for table in tables]

    assert federated > max(*alone, *regressions)
