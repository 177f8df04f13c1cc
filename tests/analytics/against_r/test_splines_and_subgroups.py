"""Spline curves equal R's predictions, and the test of interaction equals its Wald test."""

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Cox, MixedModel, Regression, Study
from tests.analytics.r_oracle import run_r
from tests.presentation.models import SPLINE, ask, draw_sites, read_points

pytestmark = pytest.mark.slow

CURVES = """
library(survival)
s <- function(x) splines::ns(x, knots = c(55, 65), Boundary.knots = c(45, 75))

curve <- function(fit, terms, quantile = qnorm(0.975), ...) {
  reference <- transform(grid, age = 60)
  value <- predict(fit, grid, ...) - predict(fit, reference, ...)
  x <- (model.matrix(terms, grid) - model.matrix(terms, reference))[, -1]
  error <- sqrt(rowSums((x %*% as.matrix(vcov(fit))[colnames(x), colnames(x)]) * x))
  unname(rbind(value, value - quantile * error, value + quantile * error))
}

grid$ward <- factor(grid$ward, c("a", "b", "c"))
linear <- lm(y ~ s(age) * ward, rows)
list(
  linear = curve(linear, ~ s(age) * ward, qt(0.975, linear$df.residual)),
  logistic = exp(curve(glm(died ~ s(age) * arm, binomial, rows, epsilon = 1e-14), ~ s(age) * arm)),
  cox = exp(curve(coxph(Surv(time, died) ~ s(age) + arm + age:arm + strata(centre), rows), ~ s(age) + arm + age:arm)),
  mixed = curve(lme4::lmer(y ~ s(age) + (1 | centre), rows), ~ s(age), re.form = NA)
)
"""

INTERACTION = """
fit <- function(formula, data) glm(formula, binomial, data, epsilon = 1e-14)
groups <- sapply(split(rows, rows$ward), function(own) coef(summary(fit(died ~ arm + age, own)))["arm", 1:2])
wald <- lmtest::waldtest(fit(died ~ ward * age + arm, rows), fit(died ~ ward * (age + arm), rows), test = "Chisq")
c(metafor::rma(groups[1, ], sei = groups[2, ], method = "FE")$QEp, wald[2, 4])
"""


def test_curves_equal_predict():
    sites = draw_sites()
    models = {
        "linear": Regression(formula=f"y ~ {SPLINE} * ward"),
        "logistic": Regression(formula=f"died ~ {SPLINE} * arm", family="logistic"),
        "cox": Cox(time="time", event="died", formula=f"{SPLINE} + arm + age:arm", strata="site"),
        "mixed": MixedModel(formula=f"y ~ {SPLINE}"),
    }
    conditions = {"linear": " at ward=b", "logistic": " at arm=2", "cox": " at arm=2", "mixed": ""}
    answer = ask(Study(models), sites)
    curves = {name: answer.tables[name].tables[f"curve of age{at}"] for name, at in conditions.items()}

    points, _ = read_points(curves["mixed"])
    grid = {"age": points, "arm": 2, "ward": "b", "centre": "north"}
    for name, expected in run_r(CURVES, rows=pd.concat(sites.values()), grid=grid).items():
        np.testing.assert_allclose(
            curves[name].values[:3], expected, atol=1e-4 if name == "mixed" else 1e-6, rtol=1e-6, err_msg=name
        )


def test_interaction_equals_cochrans_q_and_the_wald_test():
    sites = draw_sites()
    answer = ask(Regression(formula="died ~ arm + age", family="logistic", by="ward"), sites)
    expected = run_r(INTERACTION, rows=pd.concat(sites.values()))
    np.testing.assert_allclose(expected, answer.notes["arm interaction_p_value"], rtol=1e-6)
