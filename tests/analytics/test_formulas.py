"""Formulas give patsy's design matrix and statsmodels' fit, and nothing in them runs as Python."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Cox, MixedModel, Regression, Study
from hansa.analytics.factors.query import Design
from hansa.analytics.formulas.parser import parse_formula
from hansa.config import schema
from hansa.core.query_facts.lookup import get_query_facts
from hansa.deployment.wire.plan_summary import _columns, summary_of
from hansa.errors import ConfigError, RunError
from tests.analytics.pooled import SECURE, ask, assert_equals_fit, fit_glm, load, make_cohort, open_table

pytest.importorskip("formulaic")
patsy = pytest.importorskip("patsy")

COHORT = make_cohort()
LEVELS = {"arm": ["drug", "placebo", "surgery"], "sex": ["female", "male"], "ward": ["2", "10"]}


def build_matrix(formula, frame=COHORT):
    """Return the names and the values of a formula's columns, without the intercept."""
    query = Regression(formula=f"pressure ~ {formula}")
    factors = [name for name in query._list_covariates() if name in LEVELS]
    design = Design("query", {name: LEVELS[name] for name in factors})
    return query._name_coefficients(design), query._build_matrix(open_table(frame), design)[0]


@pytest.mark.slow(
    except_for=[
        "(years + sex + arm) ** 3",
        'C(arm,Treatment(reference="surgery")):age + C(ward, Treatment(10))',
        "arm:sex",
    ]
)
@pytest.mark.parametrize(
    "formula",
    [
        "age * sex + C(arm, Treatment('placebo')) + years",
        'C(arm,Treatment(reference="surgery")):age + C(ward, Treatment(10))',
        "arm:sex",
        "arm:sex:C(ward) + age:years:sex",
        "arm / sex / age",
        "(arm + sex) / C(ward)",
        "(age + arm + sex + bmi) ** 2 - arm:age",
        "(years + sex + arm) ** 3",
        "ward + C(ward):age",
        "np.log(bmi) + I((age-55)/10) * I(-years**2 + 1e0) + Q('age')",
        "bs(age, knots=[50, 65], lower_bound=0, upper_bound=120) * sex",
        "bs(np.log(years), knots=[0.5], degree=1, lower_bound=-1, upper_bound=2)",
    ],
)
def test_the_design_matrix_is_that_of_patsy(formula):
    expected = patsy.dmatrix(formula, COHORT, return_type="dataframe").drop(columns="Intercept", errors="ignore")
    names, values = build_matrix(formula)
    assert names == list(expected.columns)
    np.testing.assert_allclose(values, expected, atol=1e-12)


@pytest.mark.parametrize(
    "formula",
    [
        "died ~ __import__('os').getcwd()",
        "died ~ age.mean()",
        "died ~ I(age[0])",
        "died ~ I(age > 50)",
        "died ~ I([x for x in age])",
        "died ~ C(arm, Sum)",
        "died ~ C(arm, Treatment(open('x')))",
        "died ~ {(lambda: 1)()}",
        "died ~ I(1)",
        "died ~ age ** 2",
        "died ~ 2:age",
        "died ~ .",
        "died ~ age + (1 | ward)",
        "died ~ age +",
        "died ~ log(age",
        "died ~ age ~ sex",
        "died + visits ~ age",
        "died ~ sex:offset(age)",
        "died ~ 0",
        "died ~ ",
        "died ~ age + 0 * sex",
        "died ~ bs(age)",
        "died ~ bs(age, df=2)",
        "died ~ cr(age, knots=[60, 50])",
        "died ~ C(arm, Treatment('none'), levels=['drug', 'placebo'])",
        "died ~ " + " * ".join(f"x{index}" for index in range(40)),
        "died ~ (a + b + c) ** 1000000",
        pytest.param("died ~ I(" + "-" * 3000 + "age)", id="deep"),
    ],
)
def test_an_invalid_formula_is_rejected_before_the_run(formula):
    with pytest.raises(ConfigError, match="Regression"):
        Regression(formula=formula)


def test_a_formula_may_be_pasted_from_a_document():
    pasted = "y ~ C(a,\u00a0Treatment(\u2018x\u2019)) +\r\n log(\u00b5g) + `b \u2013 c` \u2212 1"
    formula = parse_formula(pasted)
    assert formula == parse_formula("y ~ 0 + C(a, Treatment('x')) + log(\u00b5g) + `b \u2013 c`")
    assert formula.columns == ["y", "a", "\u00b5g", "b \u2013 c"]


def test_a_formula_names_its_columns_for_the_policy():
    query = Regression(formula="died ~ `blood type` * log(ph.ecog + `a:b`) + C(ward) + offset(sqrt(years))")
    expected = ["a:b", "blood type", "died", "ph.ecog", "ward", "years"]
    assert sorted(get_query_facts(query).analysed_columns) == expected
    assert list(_columns(query)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_a_formula_is_fitted_and_predicts_as_in_statsmodels(tmp_path, secure):
    terms = "age * sex + C(arm, Treatment('placebo')) + np.log(bmi)"
    query = Regression(formula=f"died ~ {terms} + offset(years / 4)", family="logistic")
    answer = ask(query, load(COHORT, tmp_path), secure)

    expected = fit_glm(f"died ~ {terms}", "logistic", COHORT, offset=COHORT.years / 4)
    assert_equals_fit(answer, expected)

    patients = make_cohort(seed=1, rows=60).drop(columns="died")
    known = patients.dropna().iloc[1:]
    means = expected.predict(known, offset=known.years / 4).reindex(patients.index)
    patients.loc[patients.dropna().index[0], "arm"] = "unheard of"
    np.testing.assert_allclose(query.predict_mean(open_table(patients), answer.fit), means, rtol=1e-6)

    with pytest.raises(RunError, match="do not belong"):
        Regression(formula="died ~ age").predict(open_table(patients), answer.fit)


def test_natural_splines_are_those_of_patsy_and_linear_beyond_the_boundaries():
    arguments = "age, knots=[52, 60, 67], lower_bound=45, upper_bound=75"
    expected = np.asarray(patsy.dmatrix(f"0 + cr({arguments})", COHORT))
    np.testing.assert_allclose(build_matrix(f"0 + cr({arguments})")[1], expected, atol=1e-12)
    np.testing.assert_allclose(build_matrix(f"cr({arguments})")[1], expected[:, 1:], atol=1e-12)

    # With the constant, ns spans the same functions.
    basis = np.column_stack([np.ones(len(COHORT)), build_matrix(f"ns({arguments})")[1]])
    assert basis.shape == expected.shape
    np.testing.assert_allclose(basis @ np.linalg.lstsq(basis, expected)[0], expected, atol=1e-10)


@pytest.mark.slow
def test_default_knots_are_pooled_quantiles_and_reach_the_predictions(tmp_path):
    formula = "died ~ bs(age, df=5) + bs(np.log(years), df=2, degree=1) + sex"
    query = Regression(formula=formula, family="logistic", likelihood_ratio_tests=("age",))
    answer = ask(query, load(COHORT, tmp_path), secure=True)

    expected = fit_glm(formula, "logistic", COHORT)
    np.testing.assert_allclose(answer.fit.knots["bs(age, df=5)"], COHORT.age.quantile([0.05, 1 / 3, 2 / 3, 0.95]))
    np.testing.assert_allclose(query.predict_mean(open_table(COHORT), answer.fit), expected.mu, rtol=1e-6)
    assert answer.tables["likelihood ratio tests"]["degrees_of_freedom"] == {"age": 5}


@pytest.mark.slow
def test_knots_around_a_few_rows_are_refused(tmp_path):
    query = Regression(formula="pressure ~ cr(age, knots=[60, 60.05, 70], lower_bound=40, upper_bound=80)")
    cohort = COHORT.assign(age=np.append(COHORT.age[1:], 60.02))
    with pytest.raises(RunError, match=r"between the knots 60 and 60\.05"):
        ask(query, load(cohort, tmp_path), secure=True)


def test_arithmetic_and_splines_need_the_approval_that_variables_need():
    def summarize(terms):
        query = Regression(formula=f"died ~ {terms}", by="ward")
        return summary_of(hs.Plan(Analysis(query=query), aggregation=SECURE)).definitions

    assert summarize("age * C(arm) + offset(years)") is None

    definitions = summarize("log(bmi) + ns(age, df=3) + offset(log(years))")
    assert [item.text for item in definitions.items] == ["log(bmi)", "log(years)", "ns(age, df=3)"]
    assert definitions.digest != summarize("log(bmi - 20) + ns(age, df=3) + offset(log(years))").digest


def test_an_interaction_is_not_taken_for_an_import_path():
    query = Regression(formula="died ~ age:sex", contrasts=("age:sex[male]",), likelihood_ratio_tests=("age:sex",))
    study = Study(analyses={"formula": query})
    labelled = Regression(("stage",), reference={"stage": "Stage:II"})
    for asked in (query, study, labelled):
        assert summary_of(hs.Plan(Analysis(query=asked), aggregation=SECURE)).code == ()


@pytest.mark.parametrize(
    ("model", "formula", "remedy"),
    [
        (Regression, "y ~ .", "list the covariates"),
        (Regression, "cbind(ill, well) ~ x", "weights"),
        (Regression, "y == 2 ~ x", "event_value"),
        (Regression, "y ~ poly(x, 2)", "raw = TRUE"),
        (Regression, "y ~ relevel(factor(x), ref = 2)", "in quotes"),
        (Regression, "y ~ factor(x, 1:2, c('a', 'b'))", "remove labels"),
        (Regression, "y ~ factor(x, levels = 1:999999)", "list"),
        (Regression, "y ~ as.numeric(factor(x))", "variables"),
        (Regression, "y ~ ns(x, 3, intercept = TRUE)", "remove it"),
        (Regression, "y ~ x + (1 | site)", "mixed model"),
        (Regression, "y ~ x + strata(site)", "Cox"),
        (Regression, "Surv(t, d) ~ x", "Cox"),
        (Cox, "Surv(t, d > 0) ~ x", "%in%"),
        (Cox, "Surv(t / 365, d) ~ x", "variables"),
        (Cox, "Surv(t, u, d, type = 'interval') ~ x", "it takes"),
        (Cox, "Surv(t, d) ~ x * strata(g)", "term of its own"),
        (Cox, "Surv(t, d) ~ x * (a + strata(g) + b)", "term of its own"),
        (MixedModel, "y ~ x + (x | g)", "random slope"),
        (MixedModel, "y ~ x + (1 | site/g)", "one column"),
        (MixedModel, "y ~ x + (1 | site) + (1 | g)", "two groupings"),
        (MixedModel, "y ~ x + 1 | g", "parentheses"),
    ],
)
def test_what_r_would_compute_otherwise_is_rejected_with_a_remedy(model, formula, remedy):
    with pytest.raises(ConfigError, match=remedy):
        model(formula=formula)


def test_special_terms_are_settings():
    written_for_r = Cox(formula="Surv(t, state == 'dead') ~ strata(site) + log(x) + cluster(`a (b`) + z")
    settings = {"time": "t", "event": "state", "event_value": "dead", "strata": "site", "cluster": "a (b"}
    assert written_for_r == Cox(formula="log(x) + z", **settings)
    assert MixedModel(formula="y ~ (1|g)") == MixedModel(formula="y ~ 1", cluster="g")

    with pytest.raises(ConfigError, match="remove time"):
        Cox(formula="Surv(t, d) ~ x", time="u")


def test_the_answer_says_where_r_reads_another_model(tmp_path):
    answer = ask(Regression(formula="pressure ~ (years - 1)"), load(COHORT[:90], tmp_path))
    assert_equals_fit(answer, fit_glm("pressure ~ years", "linear", COHORT[:90]))
    assert "has an intercept" in str(answer)


def test_as_numeric_counts_categories_from_one(tmp_path):
    rows = COHORT[:90].assign(label=COHORT.sex)
    answer = ask(Regression(formula="pressure ~ as.numeric(label)"), load(rows, tmp_path))
    slope, intercept = np.polyfit(rows.sex.map({"female": 1, "male": 2}), rows.pressure, 1)
    assert answer.columns["coefficient"] == pytest.approx([intercept, slope])


@pytest.mark.parametrize(
    ("group", "table"),
    [
        ("queries", {"name": "regression"}),
        ("queries", {"name": "mixed_model"}),
        ("queries", {"name": "performance", "prediction": "p"}),
        ("protocols", {"name": "vertical_regression"}),
        ("protocols", {"name": "mpc_regression"}),
    ],
)
def test_a_plan_file_may_write_a_family_as_r_does(group, table):
    def read(family):
        errors = []
        component = schema.read_entry(group, {**table, "family": family}, "", lambda _, error: errors.append(error))
        return errors[0] if errors else component.family

    assert read("binomial") == read('binomial(link = "logit")') == "logistic"
    assert read("gaussian()") == "linear"
    assert "logit link" in read("binomial(link = 'probit')")
    assert "'poisson' and robust" in read("binomial(log)")
    assert "'poisson' and robust" in read("quasipoisson")
    assert "'logistic'" in read("logistik")
