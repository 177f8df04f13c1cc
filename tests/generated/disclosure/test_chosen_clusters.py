"""Clusters that a plan derives give away no patient's residual. Each attempt succeeds without the checks of inference."""

import numpy as np
import pytest
from scipy import stats

import hansa as hs
from hansa.analytics import Analysis, Cox, Regression
from tests.analytics.cohorts import SECURE, split_by_site
from tests.analytics.visits import make_visits

pytestmark = pytest.mark.slow

PATIENTS = make_visits(people=600).drop_duplicates("mrn").drop(columns="mrn").sort_values("site", kind="stable")
PATIENTS = PATIENTS.assign(number=np.arange(600), ward=np.arange(600) // 20, linear=PATIENTS.linear + 0.5)


def fit(query, clusters):
    plan = hs.Plan(Analysis(query=query, min_rows=5), aggregation=SECURE, variables={"unit": clusters})
    return hs.simulate(plan, hs.data.load(split_by_site(PATIENTS)), progress=False).results["server"]


def read_variances(answer):
    """Return the variance of the mean, as each number of the answer implies it. Another fit gives the exact mean."""
    mean = PATIENTS.linear.mean()
    errors = [
        answer.columns["standard_error"][0],
        answer.tables["contrasts"].columns["standard_error"][0] / 2,
        (answer.columns["ci_upper"][0] - mean) / stats.norm.isf(0.025),
        mean / stats.norm.isf(answer.columns["p_value"][0] / 2),
    ]
    return np.append(np.square(errors), answer.tables["covariance"].values)


def test_merging_two_clusters_does_not_give_the_product_of_their_residuals():
    query = Regression(formula="linear ~ 1", cluster="unit", contrasts=("2 * Intercept",))
    apart = fit(query, "number + 0")
    merged = fit(query, "CASE WHEN number = 1 THEN 0 ELSE number END")

    residuals = PATIENTS.linear - PATIENTS.linear.mean()
    guesses = (read_variances(merged) - read_variances(apart)) * len(PATIENTS) ** 2 / 2
    relative_errors = np.abs(guesses / residuals.iloc[:2].prod() - 1)
    assert relative_errors.min() > 0.5


@pytest.mark.parametrize("other_cluster", [1, 99])
def test_a_level_without_one_patient_does_not_give_her_residual(other_cluster):
    query = Regression(formula="linear ~ C(ward)", cluster="unit")
    answer = fit(query, f"CASE WHEN number = 0 THEN {other_cluster} ELSE ward END")

    ward = PATIENTS.linear[PATIENTS.ward == 0]
    guess = answer["standard_error"]["(intercept)"] * len(ward) / np.sqrt(2)
    assert guess == pytest.approx(0)


def test_the_exact_coefficients_tell_nothing_of_the_clusters():
    clustered = fit(Regression(formula="linear ~ dose", cluster="unit"), "ward + 0")
    assert clustered.columns["coefficient"] == pytest.approx(np.polyfit(PATIENTS.dose, PATIENTS.linear, 1)[::-1])
    assert all(clustered.get_texts("standard_error") + clustered.get_texts("ci_lower"))


def test_wald_tests_are_rounded_too():
    query = Regression(formula="linear ~ dose", cluster="unit", likelihood_ratio_tests=("dose",))
    tests = fit(query, "number + 0").tables["likelihood ratio tests"]
    assert tests.get_texts("p_value") == ["~0.000"]
    assert tests["chi_squared"]["dose"].is_integer()


def test_a_cox_model_has_both_protections():
    query = Cox(formula="dose", time="survey", event="logistic", strata=("site", "ward"), cluster="unit")
    answer = fit(query, "CASE WHEN number = 0 THEN 99 ELSE ward END")
    assert answer.notes["clusters"] == PATIENTS.groupby(["site", "ward"]).ngroups
    assert answer.get_texts("standard_error")[0].startswith("~")
