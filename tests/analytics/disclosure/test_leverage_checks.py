"""A column that singles out a patient costs a table its line and a model that patient, and refuses a joint fit."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa import analytics as an
from tests.analytics.disclosure.checked_queries import ask, run
from tests.generated.disclosure.hospitals import POLICY
from tests.generated.disclosure.patients import PATIENTS


def make_range(columns):
    return {"low": (0,) * len(columns), "high": (100,) * len(columns)}


QUERIES = {
    "regression": lambda columns: an.Regression(columns, target="cd4"),
    "weighted": lambda columns: an.Regression(columns, target="cd4", weights="days"),
    "cox": lambda columns: an.Cox(columns=columns, time="days", event="died", strata="site"),
    "mixed": lambda columns: an.MixedModel(columns=columns, target="cd4"),
    "correlation": an.Correlation,
    "components": an.PrincipalComponents,
    "k-means": lambda columns: an.KMeans(columns, 2, rounds=2, **make_range(columns)),
    "mixture": lambda columns: an.GaussianMixture(columns, 1, rounds=2, **make_range(columns)),
    "statistics": lambda columns: an.Statistics(columns, **make_range(columns)),
    "table": lambda columns: an.TableOne(columns, by="sex"),
    "balance": lambda columns: an.Balance(columns=columns, treatment="sex"),
}


@pytest.mark.parametrize(
    "name", ["regression", *(pytest.param(name, marks=pytest.mark.slow) for name in ("weighted", "cox", "mixed"))]
)
def test_patient_for_whom_two_columns_differ_is_left_out(name):
    answer = ask(QUERIES[name](("planned", "given", "age")), variables={"given": "2 * given"})
    expected = ask(QUERIES[name](("planned", "age")), age=lambda table: table.age.where(table.index > 0))
    for column in expected.names:
        assert answer[column] == pytest.approx(expected[column] | {"given": np.nan}, nan_ok=True)
    assert "Some people are left out" in answer._repr_html_()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["components", "k-means", "mixture"])
def test_joint_fit_is_refused(name):
    refused = run(QUERIES[name](("planned", "given", "age")), variables={"given": "2 * given"})
    assert "'given' gives one person so much leverage" in refused.cause


@pytest.mark.slow
@pytest.mark.parametrize("name", ["correlation", "statistics", "table", "balance"])
def test_column_that_differs_from_another_for_one_patient_is_left_out(name):
    answer = ask(QUERIES[name](("planned", "given", "age")), variables={"given": "2 * given"})
    expected = ask(QUERIES[name](("planned", "age")))
    empty = {} if name == "table" else {"given": np.nan}
    for column in expected.names:
        assert answer[column] == pytest.approx(expected[column] | empty, nan_ok=True)
    assert "given" in answer._repr_html_()
    assert "given is left out" in " ".join(answer.sentences)


@pytest.mark.parametrize("scale", [1e-25, 1e25])
def test_units_do_not_matter(scale):
    query = an.Regression(formula="cd4 ~ planned + given")
    assert ask(query, given=lambda table: scale * table.given).fit.left_out == ["given"]


def test_means_of_stored_columns_send_no_cross_products(monkeypatch):
    monkeypatch.delattr("hansa.analytics.disclosure.leverage_checks.Leverage.sum_products")
    assert ask(an.Statistics(("planned", "given"))).rows == ["planned", "given"]


def test_heavy_tailed_value_keeps_its_mean():
    hormone = np.append(1e6, np.linspace(1, 5, PATIENTS - 1))
    answer = ask(an.Statistics(("age", "hormone")), variables={"age": "age + 1"}, hormone=hormone)
    assert answer["mean"]["hormone"] == pytest.approx(hormone.mean())


def test_model_without_any_other_covariate_fails():
    assert "'transplant'" in run(an.Regression(formula="cd4 ~ transplant")).cause


@pytest.mark.slow
def test_refusal_does_not_name_the_site_of_an_interaction():
    flag = (np.arange(PATIENTS) % 3 != 1) & (np.arange(PATIENTS) < 120) | (np.arange(PATIENTS) == 1)
    refused = run(an.Regression(formula="cd4 ~ age + C(site) * flag"), flag=1 * flag)
    assert "C(site)[...]:flag" in refused.cause
    assert "south" not in refused.cause


def test_open_sums_are_withheld_and_trusted_ones_are_not():
    query = an.Regression(formula="cd4 ~ planned + given")
    assert "secure_sum" in run(query, is_secure=False).cause
    assert "given" in ask(query, policy=replace(POLICY, profile="trusted")).rows


@pytest.mark.slow
def test_tests_contrasts_and_predictions_follow_the_smaller_model():
    query = an.Regression(
        formula="cd4 ~ planned + given + age",
        contrasts=("planned - given", "planned - age"),
        likelihood_ratio_tests=("planned", "given", "age"),
    )
    answer = ask(query)
    assert answer.tables["contrasts"].rows == ["planned - age"]
    assert np.isnan(answer.tables["likelihood ratio tests"].values).any(axis=0).tolist() == [True, True, False]

    data = hs.data.arrays([[50.0, 30.0, 97.0]] * 2, [0, 1], features=query.list_covariates())
    table = an.Table(data.partition(hs.data.IID(), parties=1, test=0.0).shard(0))
    intercept, *slopes = answer.fit.coefficients
    np.testing.assert_allclose(query.predict(table, answer.fit), intercept + table.columns(["planned", "age"]) @ slopes)
