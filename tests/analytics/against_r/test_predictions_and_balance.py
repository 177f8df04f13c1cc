"""Performance, cross-validation and the balance under propensity weights equal R's on the pooled rows."""

import numpy as np
import pytest
from numpy.testing import assert_allclose

from hansa.analytics import Balance, ModelVariable, Performance, Regression, Study, Validation
from tests.analytics.r_oracle import load_r_data, run_r
from tests.analytics.simulation import ask

pytestmark = pytest.mark.slow

MEASURES = ["auc", "auc_standard_error", "brier", "observed/expected", "calibration_intercept", "calibration_slope"]


@pytest.fixture(scope="module")
def patients():
    """Patients with breast cancer, at sites that differ in age."""
    rows = load_r_data("survival::gbsg")
    return rows.assign(hospital=np.digitize(rows.age + rows.pid % 10, [50, 62]).astype(str))


def test_performance_of_a_tied_score_and_of_cross_validation(patients):
    code = """
    y <- rows$status
    measure <- function(p) {
      roc <- pROC::roc(y, p, direction = "<", quiet = TRUE)
      c(roc$auc, sqrt(pROC::var(roc)), mean((y - p)^2), sum(y) / sum(p),
        coef(glm(y ~ offset(qlogis(p)), binomial)), coef(glm(y ~ qlogis(p), binomial))[2])
    }
    fold <- (ave(y, rows$hospital, FUN = seq_along) - 1) %% 3
    formula <- status ~ age + nodes + size
    p <- numeric(nrow(rows))
    for (k in unique(fold)) p[fold == k] <- predict(glm(formula, binomial, rows[fold != k, ]), rows[fold == k, ], type = "response")
    list(measure(rows$score), measure(p))
    """
    rows = patients.assign(score=patients.nodes / (patients.nodes + 4))
    model = Regression(formula="status ~ age + nodes + size", family="logistic")
    queries = [Performance("score", "status"), Validation(model, folds=3)]

    for query, expected in zip(queries, run_r(code, rows=rows), strict=True):
        assert_allclose(ask(query, rows).to_pandas()[MEASURES].iloc[-1], expected, rtol=1e-6, atol=1e-8)


def test_balance_under_each_kind_of_propensity_weight(patients):
    code = """
    z <- rows$hormon
    e <- fitted(glm(z ~ age + nodes, binomial, rows, epsilon = 1e-12))
    weights <- list(none = e^0, ate = z / e + (1 - z) / (1 - e), att = z + (1 - z) * e / (1 - e), overlap = abs(z - e))
    lapply(weights, function(w) sapply(rows[c("size", "meno")], function(x) {
      difference <- weighted.mean(x, w * z) - weighted.mean(x, w * (1 - z))
      difference / sqrt(mean(tapply(x, z, var)))
    }))
    """
    expected = run_r(code, rows=patients)
    before = expected.pop("none")

    analyses = {"model": Regression(formula="hormon ~ age + nodes", family="logistic")}
    analyses |= {kind: Balance("hormon", ("size", "meno"), weights=f"w_{kind}") for kind in expected}
    variables = {f"w_{kind}": ModelVariable("model", value=kind) for kind in expected}
    answer = ask(Study(analyses, variables=variables), patients)

    for kind, after in expected.items():
        assert_allclose(answer.tables[kind].to_pandas()[["before", "after"]].T, [before, after], rtol=1e-6)
