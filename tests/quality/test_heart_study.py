"""The cohort and variables of a study on the four UCI heart-disease hospitals, from their raw files, against pandas."""

import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Attrition, Statistics
from hansa.plan import DataSpec

SITES = ("cleveland", "hungarian", "switzerland", "va")
HEADER = "age,sex,cp,trestbps,chol,fbs,restecg,thalach,exang,oldpeak,slope,ca,thal,num"
COHORT = {
    "aged 35 to 75": "age BETWEEN 35 AND 75",
    "resting pressure recorded and above 0": "trestbps > 0",
    "exercise test recorded": "thalach IS NOT NULL AND exang IS NOT NULL AND oldpeak IS NOT NULL",
}
VARIABLES = {
    "disease": "num > 0",
    "chol": "NULLIF(chol, 0)",
    "age10": "(age - 55) / 10",
    "hypertension": "trestbps >= 140",
    "reserve": "10 * thalach / (220 - age)",
}


@pytest.fixture(scope="module")
def paths(real_data):
    folder = real_data("heart-disease-4-hospitals")
    return {site: folder / f"processed.{site}.data" for site in SITES}


def ask(query, paths):
    sites = {site: {"path": str(path)} for site, path in paths.items()}
    data = DataSpec("csv:", options={"header": HEADER}, sites=sites)
    plan = hs.Plan(Analysis(query=query, min_rows=1), data=data, cohort=COHORT, variables=VARIABLES)
    return hs.simulate(plan, progress=False).raise_if_failed().results["server"]


def test_attrition_by_site(paths):
    answer = ask(Attrition(by_site=True), paths)
    assert {name: list(answer[name].values()) for name in answer.names} == {
        "cleveland": [303, 298, 298, 298],
        "hungarian": [294, 278, 277, 277],
        "switzerland": [123, 121, 119, 115],
        "va": [200, 198, 141, 138],
        "total": [920, 895, 835, 828],
    }


def test_derived_variables(paths):
    rows = pd.concat(pd.read_csv(path, names=HEADER.split(","), na_values="?") for path in paths.values())
    rows = rows[rows.age.between(35, 75) & (rows.trestbps > 0)].dropna(subset=["thalach", "exang", "oldpeak"])
    derived = {
        "disease": (rows.num > 0).astype(int),
        "chol": rows.chol.where(rows.chol > 0),
        "age10": (rows.age - 55) / 10,
        "hypertension": (rows.trestbps >= 140).astype(int),
        "reserve": 10 * rows.thalach / (220 - rows.age),
    }

    answer = ask(Statistics(columns=tuple(VARIABLES)), paths)
    for name, values in derived.items():
        assert answer["count"][name] == values.count()
        assert answer["mean"][name] == pytest.approx(values.mean(), rel=1e-9)
        assert answer["std"][name] == pytest.approx(values.std(), rel=1e-9)
