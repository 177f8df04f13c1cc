"""Descriptive statistics, tests and Table 1 equal R's on the pooled rows."""

import numpy as np
import pytest
from numpy.testing import assert_allclose

from hansa.analytics import Contingency, Correlation, GroupComparison, Quantiles, Statistics, TableOne
from hansa.analytics.descriptive.fisher import run_fisher_test
from tests.analytics.r_oracle import load_r_data, run_r
from tests.analytics.simulation import ask

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def visits():
    """The visits of a trial in liver disease. The sites differ in age, and a patient's stage changes between visits."""
    rows = load_r_data("survival::pbcseq")
    return rows.assign(hospital=np.digitize(rows.age + rows.id % 10, [45, 60]).astype(str), w=1 + rows.id % 3)


@pytest.fixture(scope="module")
def baseline(visits):
    return visits[visits.day == 0].drop(columns="id")


def test_summaries_of_columns_with_missing_values(baseline):
    code = """
    x <- rows[c("bili", "chol", "platelet")]
    list(
      mean = sapply(x, mean, na.rm = TRUE), std = sapply(x, function(v) sd(v, na.rm = TRUE)),
      cor = cor(x, use = "pairwise.complete.obs"),
      inverse = sapply(x, function(v) quantile(v, 1:3 / 4, type = 1, na.rm = TRUE)),
      linear = sapply(x, function(v) quantile(v, 1:3 / 4, type = 7, na.rm = TRUE)))
    """
    expected = run_r(code, rows=baseline)
    columns = ("bili", "chol", "platelet")
    quartiles = (0.25, 0.5, 0.75)

    moments = ask(Statistics(columns), baseline).to_pandas()
    assert_allclose(moments[["mean", "std"]].T, [expected["mean"], expected["std"]])
    assert_allclose(ask(Correlation(columns), baseline).values, expected["cor"])
    assert_allclose(ask(Quantiles(columns, quartiles), baseline).values, expected["inverse"])
    assert_allclose(ask(Quantiles(columns, quartiles, method="linear"), baseline).values, expected["linear"])


@pytest.mark.parametrize("by", ["sex", "edema"])
def test_table_one_and_its_single_tests(baseline, by):
    code = """
    x <- rows$chol; group <- rows$group; counts <- table(rows$stage, group)
    m <- tapply(x, group, mean, na.rm = TRUE); s <- tapply(x, group, sd, na.rm = TRUE)
    p <- prop.table(counts, 2)
    multinomial <- function(k) diag(p[, k]) - tcrossprod(p[, k])
    over_pairs <- function(f) { d <- combn(length(m), 2, function(k) f(k[1], k[2])); if (length(d) > 1) mean(abs(d)) else d }
    means <- if (length(m) == 2) t.test(x ~ group) else oneway.test(x ~ group, var.equal = TRUE)
    pearson <- chisq.test(counts, correct = FALSE)
    list(
      moments = rbind(m, s, sapply(split(x, group), quantile, 1:3 / 4, na.rm = TRUE)),
      means = c(means$statistic, means$parameter[1], means$p.value), kruskal = kruskal.test(x ~ group)$p.value,
      counts = c(pearson$statistic, pearson$parameter, pearson$p.value, fisher.test(counts, workspace = 2e6)$p.value),
      smd = c(over_pairs(function(a, b) (m[b] - m[a]) / sqrt((s[a]^2 + s[b]^2) / 2)),
              over_pairs(function(a, b) sqrt(mahalanobis(p[, a], p[, b], MASS::ginv((multinomial(a) + multinomial(b)) / 2), inverted = TRUE)))))
    """
    expected = run_r(code, rows=baseline.assign(group=baseline[by]))
    assert_allclose(list(ask(GroupComparison("chol", by), baseline).notes.values()), expected["means"])
    assert_allclose(list(ask(Contingency("stage", by), baseline).notes.values()), expected["counts"], rtol=1e-6)

    answer = ask(TableOne(("chol",), by, categorical=("stage",)), baseline)
    tests = answer.tables["tests"].to_pandas()
    assert_allclose(answer.to_pandas().loc["chol mean":"chol q75"].drop(columns="all"), expected["moments"])
    assert_allclose(tests.loc["chol", ["p_value", "p_kruskal"]], [expected["means"][2], expected["kruskal"]])
    assert_allclose(tests.loc["stage", ["p_value", "fisher_p_value"]], expected["counts"][2:], rtol=1e-6)
    assert_allclose(tests.smd, expected["smd"])


def test_fishers_test_on_generated_tables():
    rng = np.random.default_rng(0)
    shapes = [(2, 2), (2, 3), (7, 2), (3, 3), (3, 5), (4, 4)] * 10
    tables = [rng.poisson(rng.exponential(2, shape)) for shape in shapes]
    tables = [table for table in tables if table.any(axis=0).all() and table.any(axis=1).all()]
    tables += [np.array([[1, 50, 100, 150], [6, 40, 120, 130]]), 8 * np.eye(3, dtype=int), rng.poisson(4, (6, 6))]

    matrices = ",\n".join(f"matrix(c{tuple(table.ravel().tolist())}, ncol = {len(table)})" for table in tables)
    code = f"""
    set.seed(1)
    sapply(list({matrices}), function(x) fisher.test(x, workspace = 2e6, simulate.p.value = length(x) > 16, B = 1e5)$p.value)
    """
    *exact, simulated = run_r(code)

    assert_allclose([run_fisher_test(table).p_value for table in tables[:-1]], exact, rtol=1e-6)
    assert run_fisher_test(tables[-1]) == pytest.approx((simulated, 100_000), abs=0.008)


@pytest.mark.parametrize(("by", "weights"), [("trt", None), ("stage", "w")])
def test_comparison_of_visits_is_clustered_by_patient(visits, by, weights):
    code = f"""
    fit <- lm(chol ~ factor({by}), rows, weights = {weights or "NULL"})
    v <- sandwich::vcovCL(fit, cluster = ~id, type = "HC0", cadjust = FALSE)
    unlist(lmtest::waldtest(fit, vcov = v, test = "Chisq")[2, 3:4])
    """
    statistic, p_value = run_r(code, rows=visits)

    notes = ask(GroupComparison("chol", by, weights=weights), visits, person="id", at_nodes=True).notes
    wald = notes["t"] ** 2 if "t" in notes else notes["f"] * notes["degrees_of_freedom"]
    assert_allclose([wald, notes["p_value"]], [statistic, p_value])
