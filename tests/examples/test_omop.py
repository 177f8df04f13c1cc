"""The example with linked tables gives what pandas and statsmodels give on the pooled rows."""

import runpy
import shutil

import pandas as pd
import pytest

import hansa as hs
from tests.examples.conftest import run_python
from tests.examples.readme import EXAMPLES

pytestmark = pytest.mark.slow


@pytest.fixture
def cohort(tmp_path, monkeypatch):
    shutil.copytree(EXAMPLES / "study" / "omop", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    runpy.run_path("make_data.py")
    return pd.concat(map(derive_cohort, (tmp_path / "data").iterdir()), ignore_index=True)


def derive_cohort(folder):
    def read(table, concept):
        rows = pd.read_csv(folder / f"{table}.csv", index_col=0, parse_dates=[2])
        return rows[rows.iloc[:, 0] == concept].rename(columns={rows.columns[1]: "date"})

    def select(table, concept, low, high):
        rows = read(table, concept).join(people.start)
        return rows[(rows.date - rows.start).dt.days.between(low, high)]

    people = pd.read_csv(folder / "person.csv", index_col=0)
    people["start"] = read("condition_occurrence", 201826).date.groupby(level=0).min()
    hba1c = select("measurement", 3004410, -365, 0).sort_values(["date", "value_as_number"], ascending=[False, True])
    return people.assign(
        age=people.start.dt.year - people.year_of_birth,
        hba1c=hba1c.value_as_number.groupby(level=0).first(),
        metformin=people.index.isin(select("drug_exposure", 1503297, 0, 90).index).astype(int),
        kidney_disease=people.index.isin(select("condition_occurrence", 46271022, 91, 1825).index).astype(int),
    ).dropna()


def test_study_equals_the_pooled_regression(cohort):
    from statsmodels.formula.api import logit

    answer = hs.simulate(hs.Plan.load("study.toml")).results["server"]

    expected = logit("kidney_disease ~ age + hba1c + metformin", cohort).fit(disp=False)
    assert list(answer.tables["model"]["coefficient"].values()) == pytest.approx(list(expected.params), rel=1e-5)


def test_model_predicts_from_a_table_with_the_linked_variables(cohort, tmp_path):
    cohort.rename(columns={"start": "index_date"}).drop(columns=["age", "kidney_disease"]).to_csv(
        "new.csv", index=False
    )

    run_python(tmp_path, "-m", "hansa", "simulate", "training.toml")
    run_python(tmp_path, "-m", "hansa", "predict", "runs/kidney-risk-1", "new.csv", "--out", "predicted.csv")

    assert (pd.read_csv("predicted.csv").prediction == cohort.kidney_disease).mean() > 0.7
