"""The demo's hospitals gain from federating, however the rows are dealt. With ``-s``, this prints the documented table."""

import pandas as pd
import pytest
from scipy.stats import ttest_rel
from sklearn.ensemble import GradientBoostingClassifier

import hansa as hs
from hansa.cli.demo.hospital_data import simulate_baselines, write_tables
from hansa.data.readers import sklearn_datasets

pytestmark = pytest.mark.slow


def score_scikit_learn_alone(folder):
    """Return the mean accuracy of hospitals that train on all their rows, with trees whose leaves may be tiny."""
    test, *sites = [pd.read_csv(file, index_col="id") for file in (folder / "test.csv", *folder.glob("sites/*"))]
    models = [GradientBoostingClassifier(random_state=0).fit(site.iloc[:, :-1], site["diagnosis"]) for site in sites]
    return sum(model.score(test.iloc[:, :-1], test["diagnosis"]) for model in models) / len(models)


def test_federating_gains_over_ten_seeds(tmp_path):
    scores = pd.DataFrame(columns=["federated", "alone", "alone with scikit-learn"], dtype=float)
    for seed in range(10):
        folder = tmp_path / str(seed)
        folder.mkdir()
        write_tables(folder, seed)
        plan = hs.starter_plan(f"{folder}/sites/*.csv", "diagnosis")

        predictions = hs.simulate(plan).predict(folder / "new.csv")
        federated = (pd.read_csv(folder / "test.csv")["diagnosis"] == predictions).mean()
        alone = simulate_baselines(plan, folder).baselines["local only"]["accuracy"]
        scores.loc[seed] = [federated, alone, score_scikit_learn_alone(folder)]

    print(scores, scores.agg(["mean", "std"]).round(3), sep="\n")  # noqa: T201
    for baseline in scores.columns[1:]:
        assert ttest_rel(scores["federated"], scores[baseline]).confidence_interval().low > 0


def test_tables_need_no_scikit_learn(tmp_path, monkeypatch):
    monkeypatch.setattr(sklearn_datasets, "find_spec", lambda _: None)
    assert write_tables(tmp_path).target == "digit"

    plan = hs.starter_plan(f"{tmp_path}/sites/*.csv", "digit")
    assert simulate_baselines(plan, tmp_path).metrics["test_accuracy"] > 0.9
