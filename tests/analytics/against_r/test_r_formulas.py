"""A formula and a family, copied from R as they stand, give the model that R fits."""

import json

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Cox, Regression
from hansa.errors import DataError
from tests.analytics.pooled import make_cohort, open_table
from tests.analytics.r_oracle import run_r
from tests.analytics.simulation import ask

pytestmark = pytest.mark.slow

GLMS = {
    "died ~ factor(ward) * age + as.factor(copies)": "binomial",
    "died ~ relevel(factor(arm), ref = 'placebo') + relevel(as.factor(copies), '2')": "binomial()",
    'died ~ factor(arm, levels = c("surgery", "drug")) + factor(copies, 3:1)': 'binomial(link = "logit")',
    "died ~ factor(smokes, levels = c(TRUE, FALSE)) + log(bmi, 2) + abs(age - 60)": "binomial(logit)",
    "died ~ relevel(factor(smokes), ref = 'TRUE') + log(years, base = 10)": "binomial",
    "visits ~ as.numeric(ward) + as.numeric(smokes) + I(age^2) + offset(log(years))": "poisson(link = 'log')",
    "pressure ~ (age + sex + arm)^2 - sex:arm + smokes": "gaussian",
    "pressure ~ arm/sex + sex/age": "gaussian()",
    "pressure ~ arm + (sex + age) %in% arm": "gaussian",
    "pressure ~ bmi * age %in% (years + ward)": "gaussian",
    "pressure ~ -1 + factor (ward) + age": "gaussian",
    "pressure - age ~ arm": "gaussian",
    "(`blood pressure` - log(age)) / 10 ~ arm": "gaussian",
    "pressure ~ arm * age - 1": "gaussian",
    "pressure ~ (poly(age - 60, 2, raw = TRUE) + sex)^2 + poly(years, degree = 3, raw = T)": "gaussian",
    "pressure ~ splines::ns(age, knots = c(55, 65), Boundary.knots = c(45, 75), intercept = FALSE)": "gaussian",
    "pressure ~ splines::bs(age, knots = 60, degree = 2, Boundary.knots = c(0, 120))": "gaussian",
    "log(`blood pressure`) ~ dose.1 + sqrt(dose.1) + factor(class) + I(in.ward/.5)": "gaussian",
}
COX_MODELS = [
    "Surv(years, copies == 2) ~ age + factor(ward) + strata(site) + cluster(doctor)",
    "survival::Surv(time = years, event = died) ~ strata(site, sex) + age",
    "Surv(entry, years, copies %in% c(1, 2)) ~ arm + strata(site) + age + strata(ward)",
    "Surv(years, smokes) ~ age + strata(site)",
]


@pytest.fixture(scope="module")
def cohort():
    rows = make_cohort(rows=400).drop(columns="label")
    columns = {
        "smokes": rows.index % 3 == 0,
        "blood pressure": rows.pressure,
        "dose.1": rows.years,
        "class": rows.copies,
        "in.ward": rows.visits,
        "doctor": rows.hospital + (rows.index % 20).astype(str),
        "entry": rows.index % 4 / 10 * rows.years.round() + 0.001,
    }
    return rows.assign(**columns)


@pytest.fixture(scope="module")
def fits(cohort):
    calls = {formula: f"glm({formula}, {family}, rows, epsilon = 1e-14)" for formula, family in GLMS.items()}
    calls |= {formula: f"coxph({formula}, rows)" for formula in COX_MODELS}
    models = ", ".join(f"{json.dumps(formula)} = {call}" for formula, call in calls.items())
    code = f"""
        library(survival)
        rows <- within(rows, {{ site <- hospital; smokes <- as.logical(smokes) }})
        lapply(list({models}), function(fit) list(table = cbind(coef(fit), sqrt(diag(vcov(fit)))), means = fit$fitted.values))
    """
    return run_r(code, rows=cohort)


def assert_same_coefficients(answer, fit):
    """R names and orders the coefficients in its own way, so they are compared in sorted order."""
    table = sorted(zip(answer.columns["coefficient"], answer.columns["standard_error"], strict=True))
    np.testing.assert_allclose(table, sorted(fit["table"]), rtol=1e-6)


@pytest.mark.parametrize("formula", GLMS)
def test_regression_equals_glm(cohort, fits, formula):
    query = Regression(formula=formula, family=GLMS[formula])
    answer = ask(query, cohort)
    assert_same_coefficients(answer, fits[formula])

    if "smokes" not in formula:  # open_table has no booleans
        means = query.predict_mean(open_table(cohort.drop(columns="smokes")), answer.fit)
        np.testing.assert_allclose(means[~np.isnan(means)], fits[formula]["means"], rtol=1e-6)


@pytest.mark.parametrize("formula", COX_MODELS)
def test_cox_equals_coxph(cohort, fits, formula):
    assert_same_coefficients(ask(Cox(formula=formula), cohort), fits[formula])


def test_a_file_of_r_gets_advice_that_works(tmp_path):
    code = f"""
        rows <- data.frame(age = c(50, NA, 70, 40), ill = c(0, 1, 1, 0))
        previous <- setwd({json.dumps(str(tmp_path))})
        save(rows, file = "a.rda"); save(rows, file = "b.RData", compress = "xz"); save(rows, file = "c.rda", ascii = TRUE)
        saveRDS(rows, "d.rds"); saveRDS(rows, "e.rds", compress = FALSE, version = 2); saveRDS(rows, "f.rds", ascii = TRUE)
        write.csv(rows, "rows.csv", row.names = FALSE, na = "")
        setwd(previous)
    """
    run_r(code)

    for name in ("a.rda", "b.RData", "c.rda", "d.rds", "e.rds", "f.rds"):
        function = "readRDS" if name.endswith("rds") else "load"
        for scheme in ("", "csv:"):
            with pytest.raises(DataError, match=rf"R data file.*{function}\(\).*write\.csv"):
                hs.data.load(f"{scheme}{tmp_path / name}?target=ill")

    hs.data.load(f"{tmp_path / 'rows.csv'}?target=ill&missing=keep")
