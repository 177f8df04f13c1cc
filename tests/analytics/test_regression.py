"""What a regression reports beside its coefficients equals statsmodels, or for Firth's method the textbook algorithm."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import special, stats

from hansa.analytics import Regression
from hansa.analytics.inference.contrasts import parse_contrast
from hansa.errors import ConfigError, RunError
from tests.analytics.node_settings import TRUSTED
from tests.analytics.pooled import ask, assert_equals_fit, fit_glm, load, make_cohort

pytest.importorskip("formulaic")
patsy = pytest.importorskip("patsy")

COHORT = make_cohort()
RESPONSES = {"linear": "pressure", "logistic": "died", "poisson": "visits"}
MODELS = [
    (family, terms, has_offset)
    for family in RESPONSES
    for terms in ("age * sex + arm", "0 + arm + age", "age - 1", "1")
    for has_offset in (False, True)
]


@pytest.mark.slow
@pytest.mark.parametrize(("family", "terms", "has_offset"), MODELS)
def test_ratios_covariance_and_measures_of_fit(tmp_path, family, terms, has_offset):
    formula = f"{RESPONSES[family]} ~ {terms}"
    query = Regression(formula=formula + (" + offset(log(years))" if has_offset else ""), family=family)
    answer = ask(query, load(COHORT, tmp_path))

    offset = np.log(COHORT.years) if has_offset else None
    expected = fit_glm(formula, family, COHORT, offset=offset)
    null_model = fit_glm(f"{RESPONSES[family]} ~ 1", family, COHORT, offset=offset)
    assert_equals_fit(answer, expected)
    np.testing.assert_allclose(answer.tables["covariance"].values, expected.cov_params(), rtol=1e-6, atol=1e-12)

    notes = [answer.notes[name] for name in ("deviance", "log_likelihood", "null_log_likelihood", "aic")]
    np.testing.assert_allclose(notes, [expected.deviance, expected.llf, null_model.llf, expected.aic], rtol=1e-9)

    if family != "linear":
        ratio = {"logistic": "odds_ratio", "poisson": "rate_ratio"}[family]
        ratios = [answer.columns[ratio + suffix] for suffix in ("", "_low", "_high")]
        np.testing.assert_allclose(ratios, np.exp([expected.params, *expected.conf_int().T.to_numpy()]), rtol=1e-6)
        assert answer.notes["events"] == COHORT[RESPONSES[family]].sum()


@pytest.mark.slow
@pytest.mark.parametrize("family", list(RESPONSES))
def test_contrasts_and_likelihood_ratio_tests_on_the_same_rows(tmp_path, family):
    smaller_models = {
        "age:sex": "age + sex + arm + np.log(bmi)",
        "sex": "age + arm + np.log(bmi)",
        "bmi + arm": "age * sex",  # without bmi, more rows would be complete
    }
    contrasts = ("age + age:sex[T.male]", "arm[T.placebo] = 2 * arm[T.surgery] - 0.1")
    formula = f"{RESPONSES[family]} ~ age * sex + arm + np.log(bmi)"
    query = Regression(formula=formula, family=family, contrasts=contrasts, likelihood_ratio_tests=(*smaller_models,))
    answer = ask(query, load(COHORT, tmp_path), secure=True)

    full = fit_glm(formula, family, COHORT)
    assert_equals_fit(answer, full)
    for contrast in contrasts:
        expected = full.t_test(contrast)
        assert answer.tables["contrasts"]["standard_error"][contrast] == pytest.approx(expected.sd.item())
        assert answer.tables["contrasts"]["p_value"][contrast] == pytest.approx(expected.pvalue.item())

    tests = answer.tables["likelihood ratio tests"]
    for test, terms in smaller_models.items():
        smaller = fit_glm(f"{RESPONSES[family]} ~ {terms}", family, COHORT.dropna())
        statistic = 2 * (full.llf - smaller.llf)
        assert tests["chi_squared"][test] == pytest.approx(statistic, abs=1e-7)
        assert tests["p_value"][test] == pytest.approx(stats.chi2.sf(statistic, full.df_model - smaller.df_model))


@pytest.mark.parametrize(
    "text", ["age * age", "age100", "age +", "3", "age - age", "1 / age", "age / 0", "age = 1 = 2"]
)
def test_a_contrast_must_be_linear_in_known_coefficients(text):
    with pytest.raises(RunError, match="age, age10"):
        parse_contrast(text, ["age", "age10"])


@pytest.mark.parametrize(
    "settings",
    [
        {"contrasts": ("weight",)},
        {"likelihood_ratio_tests": ("weight",)},
        {"likelihood_ratio_tests": ("age:sex",)},
        {"likelihood_ratio_tests": ("age",), "robust": True},
        {"likelihood_ratio_tests": ("age",), "ridge": 1.0},
        {"firth": True},
        {"firth": True, "family": "logistic", "ridge": 1.0},
        {"columns": ("age",)},
        {"target": "visits"},
    ],
)
def test_settings_that_cannot_apply_are_rejected(settings):
    with pytest.raises(ConfigError, match=next(iter(settings)).removesuffix("s")):
        Regression(formula="died ~ age + sex", **settings)


def fit_firth(x, y):
    """Solve the modified score equations of Heinze and Schemper, by damped Fisher scoring with the rows' leverages."""
    beta = np.zeros(x.shape[1])
    for _ in range(2000):
        p = special.expit(x @ beta)
        covariance = np.linalg.inv((x.T * p * (1 - p)) @ x)
        leverages = p * (1 - p) * ((x @ covariance) * x).sum(axis=1)
        step = covariance @ x.T @ (y - p + leverages * (0.5 - p))
        if np.abs(step).max() < 1e-11:
            return beta, np.sqrt(np.diag(covariance))
        beta += 0.5 * step
    raise AssertionError("the oracle did not converge")


OUTCOMES = {
    "ordinary": COHORT.died,
    "quasi-complete separation": COHORT.died.where(COHORT.arm != "surgery", 0),
    "complete separation": (COHORT.age > 62).astype(int),
    "no events": 0,
}


@pytest.mark.slow
@pytest.mark.parametrize(("outcome", "terms"), [(o, t) for o in OUTCOMES for t in ("age + arm", "0 + arm + age")])
def test_firth_is_finite_under_separation_and_counts_weights_as_rows(tmp_path, outcome, terms):
    cohort = COHORT.assign(died=OUTCOMES[outcome], copies=3 * COHORT.copies).head(200)
    query = Regression(formula=f"died ~ {terms}", family="logistic", firth=True)

    # A new node hides the lines of a level without events, because they would tell the outcome of all its people.
    node = TRUSTED if outcome == "quasi-complete separation" else None
    answer = ask(query, load(cohort, tmp_path, "&weight=copies"), secure=outcome != "no events", node=node)

    y, x = patsy.dmatrices(f"died ~ {terms}", cohort.loc[cohort.index.repeat(cohort.copies)])
    beta, errors = fit_firth(np.asarray(x), np.ravel(y))
    np.testing.assert_allclose(answer.columns["coefficient"], beta, rtol=1e-6)
    np.testing.assert_allclose(answer.columns["standard_error"], errors, rtol=1e-6)
    assert answer.notes["log_likelihood"] == pytest.approx(
        stats.bernoulli.logpmf(y.ravel(), special.expit(x @ beta)).sum()
    )
    assert answer.notes["rounds"] < 30
    assert any("Firth" in remark for remark in answer.sentences)


@pytest.mark.slow
def test_a_ridge_fit_says_so_and_reports_the_likelihood_without_the_penalty(tmp_path):
    answer = ask(Regression(("age", "years"), "died", "logistic", ridge=500.0), load(COHORT, tmp_path))

    model = fit_glm("died ~ age + years", "logistic", COHORT).model
    assert answer.notes["log_likelihood"] == pytest.approx(model.loglike(np.array(answer.columns["coefficient"])))
    assert "aic" not in answer.notes
    assert any("penalized" in remark for remark in answer.sentences)


@pytest.mark.slow
def test_a_site_without_events_and_a_computed_response(tmp_path):
    cohort = COHORT.assign(visits=COHORT.visits.where(COHORT.hospital != "b", 0))
    for formula, family in (("visits ~ age * arm", "poisson"), ("np.log(pressure / bmi) ~ age * arm", "linear")):
        answer = ask(Regression(formula=formula, family=family), load(cohort, tmp_path), secure=True)
        assert_equals_fit(answer, fit_glm(formula, family, cohort))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("terms", "message"),
    [("age + I(age / 12)", "collinear"), ("arm:C(hospital_code)", "collinear"), ("age + I(died - 1)", "separation")],
)
def test_a_model_without_a_unique_maximum_says_why(tmp_path, terms, message):
    cohort = COHORT.assign(hospital_code=COHORT.hospital)  # only one hospital has surgery, so some cells are empty
    with pytest.raises(RunError, match=message):
        ask(Regression(formula=f"died ~ {terms}", family="logistic"), load(cohort, tmp_path))


def test_robust_errors_of_collinear_columns_do_not_depend_on_the_order_of_rows(tmp_path):
    is_old = COHORT.age > COHORT.age.median()
    rows = COHORT.assign(old=is_old.astype(int), young=(~is_old).astype(int))
    query = Regression(("old", "young"), target="pressure", ridge=1e-6, robust=True)

    first, second = (ask(query, load(rows.sample(frac=1, random_state=seed), tmp_path)) for seed in (0, 1))
    assert first["standard_error"] == pytest.approx(second["standard_error"], rel=1e-6)
