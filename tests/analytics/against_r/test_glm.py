"""Regressions, meta-analyses and propensity weights equal the R calls that the manual names."""

import re

import numpy as np
import pytest

from hansa.analytics import MetaAnalysis, ModelVariable, Regression, Study
from tests.analytics.cohorts import ask, ask_nodes
from tests.analytics.r_oracle import load_r_data, run_r
from tests.analytics.visits import make_visits

pytestmark = pytest.mark.slow

VISITS = make_visits(people=300)
ROWS = VISITS.drop(columns="mrn")
PRELUDE = """
tight <- list(epsilon = 1e-14, maxit = 100)
describe <- function(fit, v = vcov(fit)) list(coefficient = as.list(coef(fit)), standard_error = as.list(sqrt(diag(v))))
clustered <- function(fit, id) sandwich::vcovCL(fit, cluster = id, type = "HC0", cadjust = FALSE)
contrast <- function(fit, ...) {
  test <- summary(multcomp::glht(fit, "treated + 2 * dose = 0", ...), test = multcomp::adjusted("none"))$test
  c(test$coefficients, test$sigma, test$pvalues)
}
"""
TESTS = {"contrasts": ("treated + 2 * dose",), "likelihood_ratio_tests": ("stage",)}
FAMILIES = {"linear": "gaussian", "logistic": "binomial", "poisson": "poisson"}


def assert_columns(answer, expected):
    for column, values in expected.items():
        names = [re.sub(r"\[T\.|\]", "", name).replace("intercept", "Intercept") for name in answer.rows]
        assert dict(zip(names, answer.columns[column], strict=True)) == pytest.approx(values, rel=1e-5), column


def assert_tests(answer, contrast, test):
    assert np.ravel(answer.tables["contrasts"].values)[:3] == pytest.approx(contrast, rel=1e-5)
    assert np.ravel(answer.tables["likelihood ratio tests"].values) == pytest.approx(test, rel=1e-5)


@pytest.mark.parametrize("family", FAMILIES)
def test_generalized_linear_model(family):
    formula = f"{family} ~ treated * dose + stage + offset(log(survey))"
    code = f"""
        general <- glm({formula}, {FAMILIES[family]}, rows, control = tight)
        is_linear <- general$family$family == "gaussian"
        fit <- if (is_linear) lm({formula}, rows) else general
        limits <- if (is_linear) confint(fit) else confint.default(fit)
        weighted <- update(fit, weights = survey)
        smaller <- update(fit, . ~ . - stage)
        by_person <- clustered(fit, rows$mrn)
        last <- function(test) unlist(test[2, c("Chisq", "Df", "Pr(>Chisq)")])
        list(
          plain = c(describe(fit), list(ci_lower = as.list(limits[, 1]), ci_upper = as.list(limits[, 2]))),
          notes = list(deviance = deviance(fit), log_likelihood = c(logLik(fit)), aic = AIC(fit) - 2 * is_linear),
          tests = list(contrast(fit), last(lmtest::lrtest(smaller, fit))),
          robust = describe(weighted, sandwich::vcovHC(weighted, type = "HC0")),
          by_person = describe(fit, by_person),
          by_practice = describe(weighted, clustered(weighted, paste(rows$site, rows$practice))),
          clustered_tests = list(
            contrast(general, vcov. = by_person),
            last(lmtest::waldtest(smaller, fit, vcov = by_person, test = "Chisq"))
          )
        )
    """
    expected = run_r(PRELUDE + code, rows=VISITS)
    model = {"formula": formula, "family": family}

    plain = ask(Regression(**model, **TESTS), ROWS)
    assert_columns(plain, expected["plain"])
    assert_tests(plain, *expected["tests"])
    assert {name: plain.notes[name] for name in expected["notes"]} == pytest.approx(expected["notes"])

    by_person = ask(Regression(**model, **TESTS), VISITS, person="mrn")
    assert_columns(by_person, expected["by_person"])
    assert_tests(by_person, *expected["clustered_tests"])

    assert_columns(ask(Regression(**model, weights="survey", robust=True), ROWS), expected["robust"])
    assert_columns(ask(Regression(**model, weights="survey", cluster="practice"), ROWS), expected["by_practice"])


def test_firth_under_separation():
    rows = ROWS.assign(logistic=ROWS.logistic * ROWS.treated)
    code = """
        describe(glm(logistic ~ treated + age, binomial, rows, method = brglm2::brglmFit, type = "AS_mean", epsilon = 1e-10))
    """
    answer = ask(Regression(formula="logistic ~ treated + age", family="logistic", firth=True), rows)
    assert_columns(answer, run_r(PRELUDE + code, rows=rows))


@pytest.mark.parametrize(
    ("name", "person", "case_mix", "formula", "family"),
    [
        ("survival::pbcseq", "id", "futime", "log(bili) ~ trt + age + sex + day", "linear"),
        ("survival::pbcseq", "id", "age", "hepato ~ trt + age + albumin", "logistic"),
        ("lme4::sleepstudy", "Subject", "Reaction", "Reaction ~ Days", "linear"),
    ],
)
def test_repeated_measurements_at_nodes(name, person, case_mix, formula, family):
    rows = load_r_data(name)
    ranks = rows.groupby(person)[case_mix].mean().rank(pct=True)
    rows["site"] = np.array([*"abc"])[np.searchsorted([0.3, 0.62], rows[person].map(ranks))]

    code = f"fit <- glm({formula}, {FAMILIES[family]}, rows, control = tight); describe(fit, clustered(fit, ~{person}))"
    answer = ask_nodes(Regression(formula=formula, family=family), rows, person=person)
    assert_columns(answer, run_r(PRELUDE + code, rows=rows))


def test_meta_analysis():
    rows = VISITS.assign(site=VISITS.site + (VISITS.practice % 2).astype(str))
    rows["linear"] += 0.3 * rows.dose * (rows.practice % 2)
    code = """
        library(metafor)
        sites <- sapply(split(rows, rows$site), function(own) {
          fit <- lm(linear ~ dose + age, own)
          c(coef(fit)[2], sqrt(clustered(fit, own$mrn)[2, 2]))
        })
        pool <- function(...) rma(sites[1, ], sei = sites[2, ], control = list(threshold = 1e-12), ...)
        line <- function(method) {
          fit <- pool(method = method)
          numbers <- list(coefficient = c(fit$b), standard_error = fit$se, p_value = fit$pval, tau2 = fit$tau2)
          if (method == "FE") return(numbers)
          c(numbers, hartung_knapp_margin = pool(method = method, test = "knha")$ci.ub - c(fit$b),
            prediction_margin = predict(fit, pi.type = "riley")$pi.ub - c(fit$b))
        }
        moments <- pool(method = "DL")
        list(lines = list(fixed = line("FE"), `DerSimonian-Laird` = line("DL"), REML = line("REML")),
             weights = weights(pool(method = "REML")), notes = list(Q = moments$QE, p_value = moments$QEp, I2 = moments$I2 / 100))
    """
    expected = run_r(PRELUDE + code, rows=rows)
    answer = ask(MetaAnalysis(Regression(formula="linear ~ dose + age"), terms="dose"), rows, person="mrn")

    assert answer["tau2"]["REML"] > 0
    assert answer.notes == pytest.approx(expected["notes"], rel=1e-5)
    assert answer.columns["weight"][:-3] == pytest.approx(expected["weights"], rel=1e-5)
    for label, line in expected["lines"].items():
        assert {name: answer[name][label] for name in line} == pytest.approx(line, rel=1e-5)


@pytest.mark.parametrize("has_people", [False, True])
def test_propensity_weights(has_people):
    covariance = "clustered(fit, rows$mrn)" if has_people else 'sandwich::vcovHC(fit, type = "HC0")'
    code = f"""
        z <- rows$treated
        e <- fitted(glm(treated ~ age + stage, binomial, rows, control = tight))
        weights <- list(ate = ifelse(z, 1 / e, 1 / (1 - e)), att = ifelse(z, 1, e / (1 - e)), overlap = ifelse(z, 1 - e, e))
        lapply(weights, function(w) {{
          fit <- lm(linear ~ treated, rows, weights = w)
          describe(fit, {covariance})
        }})
    """
    expected = run_r(PRELUDE + code, rows=VISITS)

    analyses = {name: Regression(formula="linear ~ treated", weights=name) for name in expected}
    analyses["score"] = Regression(formula="treated ~ age + stage", family="logistic")
    study = Study(analyses, variables={name: ModelVariable("score", name) for name in expected})
    answer = ask(study, VISITS, person="mrn") if has_people else ask(study, ROWS)
    for name, columns in expected.items():
        assert_columns(answer.tables[name], columns)
