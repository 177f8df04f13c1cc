"""The default rules leave the documented queries, and an ordinary study of real hospitals, intact."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa import plan as plans
from hansa.analytics import Analysis, Contingency, GroupComparison, Histogram, Quantiles, Regression, Statistics
from hansa.deployment.guard.policy import Policy
from tests.deployment.federation import drive
from tests.generated.disclosure.hospitals import ANY, simulate_at_nodes
from tests.generated.disclosure.real_nodes import read_answer, start_hospitals

pytestmark = pytest.mark.slow

DEFAULT_POLICY = Policy(protocols=("analysis",), submitters=ANY, data=ANY)
"""The policy of a new node whose owner only allows queries."""
HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
COLUMNS = {0: "age", 1: "sex", 3: "pressure", 7: "heart_rate", 8: "angina", 9: "depression", 13: "diagnosis"}
PREDICTORS = ("age", "sex", "pressure", "heart_rate", "angina", "depression")


def read_hospital(path):
    table = pd.read_csv(path, header=None, na_values="?", usecols=list(COLUMNS)).rename(columns=COLUMNS)
    return table.assign(diagnosis=(table.diagnosis > 0).astype(int))


@pytest.fixture(scope="module")
def tables(real_data):
    folder = real_data("heart-disease-4-hospitals")
    return {name: read_hospital(folder / f"processed.{name}.data") for name in HOSPITALS}


@pytest.fixture(scope="module")
def hospitals(tables):
    return hs.data.load(tables, target="diagnosis", missing="keep")


def make_plan(query):
    return hs.Plan(Analysis(query=query), aggregation=hs.clip(1.0) | hs.secure_sum())


def ask_with_default_policy(plan, data):
    return simulate_at_nodes(plan, data, DEFAULT_POLICY).raise_if_failed().results["server"]


def assert_unchanged_by_the_policy(query, data):
    """Check that the default rules hide and change nothing of the answer without any disclosure control."""
    unchecked = hs.Plan(Analysis(query=query, min_rows=1))
    expected = hs.simulate(unchecked, data, progress=False).results["server"]

    answer = ask_with_default_policy(make_plan(query), data)
    assert (answer.rows, answer.sentences) == (expected.rows, expected.sentences)
    np.testing.assert_allclose(answer.values, expected.values, rtol=1e-6)


def test_query_with_record_level_dp_gives_the_mean_age(tables, hospitals):
    text = """
        aggregation = [{ name = "clip", clip_norm = 1.0 }, { name = "secure_sum" }]

        [protocol]
        name = "analysis"
        query = { name = "statistics", columns = ["age"], low = [20.0], high = [90.0] }
        record_level_dp = { epsilon = 2.0 }
    """
    plan, _ = plans.parse(text, {})

    # The tolerances are many times the noise, whose draws are secret.
    ages = pd.concat(tables.values()).age
    answer = ask_with_default_policy(plan, hospitals)
    assert answer["count"]["age"] == pytest.approx(len(ages), abs=120)
    assert answer["mean"]["age"] == pytest.approx(ages.mean(), abs=5)


@pytest.mark.parametrize(
    "query",
    [
        Statistics(("mean radius", "mean texture")),
        Quantiles(("mean radius",)),
        Regression(("mean radius", "mean texture"), family="logistic"),
    ],
    ids=lambda query: type(query).__name__,
)
def test_queries_of_the_analytics_guide_are_answered_in_full(query):
    data = hs.data.load("sklearn:breast_cancer").partition(hs.data.Dirichlet(alpha=1.0), parties=5, seed=0)
    assert_unchanged_by_the_policy(query, data)


@pytest.mark.parametrize(
    "query",
    [
        Statistics(PREDICTORS),
        Quantiles(("age", "heart_rate")),
        Histogram("age", (40.0, 50.0, 60.0, 70.0)),
        Contingency("sex", "diagnosis"),
        GroupComparison("heart_rate", by="diagnosis"),
    ],
    ids=lambda query: type(query).__name__,
)
def test_description_of_the_heart_disease_hospitals_is_answered_in_full(query, hospitals):
    assert_unchanged_by_the_policy(query, hospitals)


def test_regression_on_the_heart_disease_hospitals_equals_the_pooled_one(tables, hospitals):
    statsmodels = pytest.importorskip("statsmodels.api")
    query = Regression(PREDICTORS, target="diagnosis", family="logistic")
    answer = ask_with_default_policy(make_plan(query), hospitals)

    pooled = pd.concat(tables.values()).dropna()
    fit = statsmodels.Logit(pooled.diagnosis, statsmodels.add_constant(pooled[list(PREDICTORS)])).fit(disp=False)
    np.testing.assert_allclose(answer.columns["coefficient"], fit.params, rtol=1e-6)
    np.testing.assert_allclose(answer.columns["standard_error"], fit.bse, rtol=1e-5)


HEART_COLUMNS = [
    "age",
    "sex",
    "cp",
    "trestbps",
    "chol",
    "fbs",
    "restecg",
    "thalach",
    "exang",
    "oldpeak",
    "slope",
    "ca",
    "thal",
    "num",
]
HEART_STUDY = {
    "cohort": {
        "aged 35 to 75": "age BETWEEN 35 AND 75",
        "resting pressure recorded and above 0": "trestbps > 0",
        "exercise test recorded": "thalach IS NOT NULL AND exang IS NOT NULL AND oldpeak IS NOT NULL",
    },
    "variables": {
        "disease": "num > 0",
        "sex": {"from": "sex", "recode": {"0": "female", "1": "male"}},
        "pain": {"from": "cp", "recode": {"3": "non-anginal", "1": "typical", "2": "atypical", "4": "asymptomatic"}},
        "chol": "NULLIF(chol, 0)",
        "age10": "(age - 55) / 10",
        "age_group": {"from": "age", "cut": [35, 50, 60, 76], "labels": ["35-49", "50-59", "60-75"]},
        "hypertension": "trestbps >= 140",
        "reserve": "10 * thalach / (220 - age)",
    },
}


def test_study_with_a_cohort_and_variables_needs_one_approval_at_each_hospital(real_data, tmp_path):
    formula = pytest.importorskip("statsmodels.formula.api")
    folder = real_data("heart-disease-4-hospitals")
    files = {
        name: pd.read_csv(folder / f"processed.{name}.data", names=HEART_COLUMNS, na_values="?") for name in HOSPITALS
    }
    policy = dataclasses.replace(DEFAULT_POLICY, approval="automatic")
    description = Statistics(("disease", "chol", "age10", "hypertension", "reserve"))
    regression = Regression(
        ("age10", "sex", "pain", "exang", "oldpeak", "reserve"), "disease", "logistic", factors=("sex", "pain")
    )

    async def scenario():
        async with start_hospitals(tmp_path, files, policy, target="num") as fed:
            first = await fed.submit(dataclasses.replace(make_plan(description), **HEART_STUDY).to_toml())
            await fed.until(lambda: all(node.runs.review(first) for node in fed.nodes.values()))
            for node in fed.nodes.values():
                node.offers.approve_with_definitions(first)
            statistics = await read_answer(fed, first)

            second = await fed.submit(dataclasses.replace(make_plan(regression), **HEART_STUDY).to_toml())
            return statistics, await read_answer(fed, second), fed.nodes["hungarian"].runs.review(first).definitions

    statistics, fitted, findings = drive(scenario(), patience=120.0)
    assert (findings.rows_read, *findings.rows[:3]) == (294, 278, 277, 277)
    assert not findings.concerns

    rows = pd.concat(files.values()).query("35 <= age <= 75 and trestbps > 0")
    rows = rows.dropna(subset=["thalach", "exang", "oldpeak"]).assign(
        disease=lambda t: (t.num > 0).astype(int),
        chol=lambda t: t.chol.where(t.chol > 0),
        age10=lambda t: (t.age - 55) / 10,
        hypertension=lambda t: (t.trestbps >= 140).astype(int),
        reserve=lambda t: 10 * t.thalach / (220 - t.age),
    )
    assert statistics.columns["count"] == [828, 651, 828, 828, 828]
    np.testing.assert_allclose(statistics.columns["mean"], rows[list(description.columns)].mean(), rtol=1e-9)

    model = formula.logit("disease ~ age10 + sex + C(cp, Treatment(3)) + exang + oldpeak + reserve", rows)
    pooled = model.fit(disp=False)

    # Two covariates have a small cell, which costs only the covariance matrix.
    assert "covariance" not in fitted.tables
    np.testing.assert_allclose(sorted(fitted.columns["coefficient"]), sorted(pooled.params), rtol=1e-6)
