"""Every analytics query matches the same computation on the pooled data."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy import stats

import hansa as hs
from hansa.analytics import (
    Analysis,
    Contingency,
    Correlation,
    Cox,
    GaussianMixture,
    GroupComparison,
    Histogram,
    KMeans,
    PrincipalComponents,
    Quantiles,
    Query,
    Regression,
    Statistics,
    Survival,
)
from hansa.errors import ConfigError, RunError
from tests.analytics.query_data import AGE, DATA, DOSE, GRID, NAMES, ROWS, SECURE, TIME, WARD, X, Y, answer

DIED = Y == 1


def test_moments() -> None:
    result = answer(Statistics(("age", "dose")))
    assert result["count"] == {"age": ROWS, "dose": ROWS}
    np.testing.assert_allclose([*result["mean"].values()], [AGE.mean(), DOSE.mean()], rtol=1e-12)
    # The dose's mean is 3,000 standard deviations, so a naive sum of squares would lose precision.
    np.testing.assert_allclose([*result["std"].values()], [AGE.std(ddof=1), DOSE.std(ddof=1)], rtol=1e-10)
    table = np.corrcoef([AGE, DOSE, WARD])
    np.testing.assert_allclose([*answer(Correlation(NAMES[:3])).columns.values()], table, atol=1e-10)
    values, vectors = np.linalg.eigh(table)
    parts = answer(PrincipalComponents(NAMES[:3]))
    first = np.array(parts.columns["component 1"])
    assert first[-1] == pytest.approx(values[-1] / 3)
    np.testing.assert_allclose(abs(first[:3]), abs(vectors[:, -1]), atol=1e-9)
    constant = hs.data.arrays(np.column_stack([AGE, np.full(ROWS, 0.1)]), Y, features=("age", "still"))
    with pytest.raises(RunError, match="the columns still are constant"):
        answer(PrincipalComponents(("age", "still")), constant.partition(hs.data.IID(), parties=2))
    with pytest.raises(RunError, match="still are collinear"):
        answer(Regression(("age", "still")), constant.partition(hs.data.IID(), parties=2))


def test_known_range_saves_a_round_and_gives_histograms() -> None:
    names, low, high = ("age", "dose", "ward"), (0.0, 9900.0, 0.0), (100.0, 10100.0, 3.0)
    plan = hs.Plan(Analysis(query=Statistics(names, low, high, bins=4)), aggregation=SECURE)
    run = hs.simulate(plan, DATA)
    assert [record.round for record in run.history] == [1]
    result: Any = run.results["server"]
    columns = [AGE, DOSE, WARD]
    np.testing.assert_allclose([*result["mean"].values()], np.mean(columns, axis=1), rtol=1e-12)
    np.testing.assert_allclose([*result["std"].values()], np.std(columns, axis=1, ddof=1), rtol=1e-10)
    for name, values, minimum, maximum in zip(names, columns, low, high, strict=True):
        expected = np.histogram(values, 4, (minimum, maximum))[0].astype(float)
        few = (expected > 0) & (expected < 5)
        np.testing.assert_array_equal(
            [result[f"{part}/4"][name] for part in range(1, 5)], np.where(few, np.nan, expected)
        )


def test_narrow_range_does_not_clip_values() -> None:
    """With clipping to a narrow range, the mean would reveal the fraction of rows above it."""
    oldest = float(AGE.max())
    result = answer(Statistics(("age",), (oldest - 0.02,), (oldest - 0.01,)), min_rows=5)
    assert result["mean"]["age"] == pytest.approx(AGE.mean()) and result["std"]["age"] == pytest.approx(AGE.std(ddof=1))
    with pytest.raises(ConfigError, match="duplicate name in columns"):
        Statistics(("age", "age"), (40.0, 41.0), (50.0, 51.0), bins=2)


def test_complementary_suppression_in_histograms() -> None:
    x = np.column_stack([[0.5] * 2 + [1.5] * 6 + [2.5] * 9 + [3.5] * 8, [0.5] * 9 + [1.5] * 9 + [2.5] * 7])
    data = hs.data.arrays(x, np.zeros(25, int), features=("a", "b")).partition(hs.data.IID(), parties=3)
    result = answer(Statistics(("a", "b"), (0.0, 0.0), (4.0, 4.0), bins=4), data, SECURE, min_rows=5)
    parts = np.array([[result[f"{part}/4"][name] for part in range(1, 5)] for name in ("a", "b")])
    np.testing.assert_array_equal(parts, [[np.nan, np.nan, 9, 8], [9, 9, 7, 0]])


def test_missing_values_are_skipped() -> None:
    with_missing = X.copy()
    with_missing[::7, 0] = np.nan
    data = hs.data.arrays(np.nan_to_num(X), Y, features=NAMES).partition(hs.data.IID(), parties=1)
    table = hs.analytics.Table(data.shard(0))
    table.columns = lambda names: with_missing[:, [NAMES.index(name) for name in names]].astype(float)  # type: ignore[method-assign]
    sums = Statistics(("age", "dose")).sums(table, {})
    assert sums["count"].tolist() == [ROWS - len(with_missing[::7]), ROWS]
    np.testing.assert_allclose(sums["sum"], np.nansum(with_missing[:, :2].astype(float), axis=0))


def test_numeric_target_keeps_values_when_loaded_as_classes(tmp_path: Path) -> None:
    visits = np.random.default_rng(2).choice([1, 2, 5], ROWS)
    table = tmp_path / "visits.csv"
    table.write_text("age,visits\n" + "".join(f"{age},{count}\n" for age, count in zip(AGE, visits, strict=True)))
    data = hs.data.load(f"csv:{table}?target=visits")
    assert data.classes == ("1", "2", "5")
    result = answer(Statistics(("target",)), data.partition(hs.data.IID(), parties=2))
    assert result["mean"]["target"] == pytest.approx(visits.mean())


def test_counts() -> None:
    result = answer(Histogram("age", (50.0, 60.0, 70.0)))
    assert result["count"] == dict(
        zip(result.rows, np.histogram(AGE, [-np.inf, 50, 60, 70, np.inf])[0].tolist(), strict=True)
    )
    fraction = hs.data.arrays([[0.7], [0.1]] * 20, [0, 1] * 20, features=["share"]).partition(hs.data.IID(), parties=2)
    assert answer(Histogram("share", (0.1, 0.7)), fraction).columns["count"] == [
        0,
        20,
        20,
    ]  # a value on an edge belongs to the upper bin
    table = np.array([[((ward == WARD) & (died == Y)).sum() for died in (0, 1)] for ward in range(3)])
    both = answer(Contingency("ward", "target", (0.0, 1.0, 2.0), (0.0, 1.0)))
    assert np.array([*both.columns.values()]).T.tolist() == table.tolist()
    expected = stats.chi2_contingency(table, correction=False)
    assert both.notes["chi_squared"] == pytest.approx(expected.statistic)
    assert both.notes["p_value"] == pytest.approx(expected.pvalue)


def test_quantiles_are_values_of_the_column() -> None:
    levels = (0.1, 0.5, 0.9, 1.0)
    result = answer(Quantiles(("age", "ward"), levels))
    for name, column in (("age", AGE), ("ward", WARD)):
        expected = np.quantile(column, levels, method="inverted_cdf")
        assert [result[f"{fraction:g}"][name] for fraction in levels] == expected.tolist()


def test_group_comparison_matches_scipy() -> None:
    groups = [AGE[ward == WARD] for ward in range(3)]
    two, three = (answer(GroupComparison("age", "ward", tuple(map(float, range(count))))) for count in (2, 3))
    welch, anova = stats.ttest_ind(*groups[:2], equal_var=False), stats.f_oneway(*groups)
    assert [two.notes["t"], two.notes["p_value"]] == pytest.approx([welch.statistic, welch.pvalue])
    assert [three.notes["f"], three.notes["p_value"]] == pytest.approx([anova.statistic, anova.pvalue])


@pytest.mark.parametrize(("family", "ridge"), [("linear", 0.0), ("logistic", 40.0), ("poisson", 0.0)])
def test_regression_matches_pooled_mle(family: Any, ridge: float) -> None:
    target = {"linear": AGE, "logistic": Y.astype(float), "poisson": TIME}[family]
    names = {"linear": "age", "logistic": "target", "poisson": "time"}
    columns = ("dose", "ward") if family == "linear" else ("age", "ward")
    result = answer(Regression(columns, names[family], family, ridge))
    x = np.column_stack([np.ones(ROWS), *(dict(zip(NAMES, X.T, strict=True))[name] for name in columns)]).astype(float)
    beta = np.array(result.columns["coefficient"])
    mean = {"linear": x @ beta, "logistic": 1 / (1 + np.exp(-x @ beta)), "poisson": np.exp(x @ beta)}[family]
    variance = {"linear": np.ones(ROWS), "logistic": mean * (1 - mean), "poisson": mean}[family]
    penalty = ridge * np.array([0.0, 1.0, 1.0])
    scale = 1.0 if family != "linear" else ((target - mean) ** 2).sum() / (ROWS - 3)
    covariance = scale * np.linalg.inv((x * variance[:, None]).T @ x + np.diag(penalty))
    errors = np.sqrt(np.diag(covariance))
    # At the maximum the gradient is 0: a Newton step moves each coefficient by under 1e-8 standard errors.
    assert np.abs(covariance @ (x.T @ (target - mean) - penalty * beta) / scale / errors).max() < 1e-8
    np.testing.assert_allclose(result.columns["standard_error"], errors, rtol=1e-6)
    if family == "logistic":
        likelihood = np.log(np.where(target == 1, mean, 1 - mean)).sum()
        assert result.notes["log_likelihood"] == pytest.approx(likelihood, rel=1e-9)
    wide = (stats.t(ROWS - 3) if family == "linear" else stats.norm).ppf(0.975) * errors
    np.testing.assert_allclose(
        [result.columns["ci_lower"], result.columns["ci_upper"]], [beta - wide, beta + wide], rtol=1e-6
    )
    if family == "linear":
        assert result["p_value"]["ward"] == pytest.approx(2 * stats.t.sf(abs(beta[2] / errors[2]), ROWS - 3), rel=1e-6)


def test_invalid_target_error_counts_parties_not_rows() -> None:
    change = np.where(np.arange(ROWS) < 3, -1, TIME)
    data = hs.data.arrays(np.column_stack([AGE, change]), Y, features=("age", "change")).partition(
        hs.data.IID(), parties=1
    )
    with pytest.raises(RunError, match="at 1 of the sites, rows have a target that is invalid for poisson regression"):
        answer(Regression(("age",), "change", "poisson"), data)


def test_poisson_regression_converges_for_large_counts() -> None:
    counts = np.random.default_rng(5).poisson(np.exp(7 + 0.02 * (AGE - 60))).astype(np.float32)
    data = hs.data.arrays(np.column_stack([AGE, counts]), Y, features=("age", "visits")).partition(
        hs.data.IID(), parties=4
    )
    result = answer(Regression(("age",), "visits", "poisson"), data, hs.clip(1.0) | hs.secure_sum())
    assert result["coefficient"]["age"] == pytest.approx(0.02, abs=5 * result["standard_error"]["age"])


def test_kaplan_meier_and_log_rank_match_pooled_data() -> None:
    result = answer(Survival("time", GRID))
    alive, spread = 1.0, 0.0
    for time in GRID:
        died, risk = int((DIED & (time == TIME)).sum()), int((time <= TIME).sum())
        alive, spread = alive * (1 - died / risk), spread + died / (risk * max(1, risk - died))
        interval = [alive - 1.959964 * alive * spread**0.5, alive + 1.959964 * alive * spread**0.5]
        row = [result[name][f"{time:g}"] for name in ("survival", "ci_lower", "ci_upper")]
        assert row == pytest.approx([alive, *np.clip(interval, 0, 1)])
    groups = answer(Survival("time", GRID, by="ward", groups=(0.0, 1.0)))
    samples = [stats.CensoredData.right_censored(TIME[ward == WARD], ~DIED[ward == WARD]) for ward in (0, 1)]
    assert groups.notes["p_value"] == pytest.approx(stats.logrank(*samples).pvalue)


def test_cox_regression_matches_pooled_mle() -> None:
    result = answer(Cox(("age", "ward"), "time", GRID, ties="breslow"))
    x, beta = np.column_stack([AGE, WARD]), np.array(result.columns["coefficient"])
    rate = np.exp((x - x.mean(axis=0)) @ beta)
    gradient, information, likelihood = np.zeros(2), np.zeros((2, 2)), 0.0
    for row in np.flatnonzero(DIED):
        at_risk = TIME[row] <= TIME
        gradient += x[row] - rate[at_risk] @ x[at_risk] / rate[at_risk].sum()
        information += np.cov(x[at_risk].T, aweights=rate[at_risk], ddof=0)
        likelihood += np.log(rate[row] / rate[at_risk].sum())
    errors = np.sqrt(np.diag(np.linalg.inv(information)))
    np.testing.assert_allclose(result.columns["standard_error"], errors, rtol=1e-6)
    assert np.abs(gradient * errors).max() < 1e-7
    assert result.notes["log_likelihood"] == pytest.approx(likelihood, rel=1e-9)
    assert result["hazard_ratio"]["age"] > 1 > result["p_value"]["age"]


def test_kmeans_reaches_a_fixed_point() -> None:
    result = answer(KMeans(("age", "time"), 3, (40.0, 1.0), (80.0, 20.0)))
    centres, rows = np.array([result.columns["age"], result.columns["time"]]).T, np.column_stack([AGE, TIME])
    nearest = ((rows[:, None] - centres) ** 2).sum(axis=2).argmin(axis=1)
    assert np.bincount(nearest, minlength=3).tolist() == result.columns["count"]
    np.testing.assert_allclose(centres, [rows[nearest == index].mean(axis=0) for index in range(3)])


def test_gaussian_mixture_recovers_components() -> None:
    rng = np.random.default_rng(5)
    wide = rng.multivariate_normal((2.0, 30.0), ((1.0, 1.5), (1.5, 9.0)), 3000)
    narrow = rng.multivariate_normal((7.0, 10.0), ((0.25, 0.0), (0.0, 4.0)), 1000)
    rows = np.concatenate([wide, narrow])
    data = hs.data.arrays(rows, np.zeros(len(rows)), features=("x", "y")).partition(hs.data.IID(), parties=3, seed=1)
    result = answer(GaussianMixture(("x", "y"), 2, (0.0, 0.0), (10.0, 40.0)), data, SECURE)
    first, second = np.argsort(result.columns["share"])[::-1]
    for index, component in ((first, wide), (second, narrow)):
        assert result.columns["share"][index] == pytest.approx(len(component) / len(rows), abs=0.002)
        assert result.columns["x"][index] == pytest.approx(component[:, 0].mean(), abs=0.02)
        assert result.columns["variance of y"][index] == pytest.approx(component[:, 1].var(), rel=0.02)
        both = result.columns["covariance of x and y"][index]
        assert both == pytest.approx(np.cov(component.T)[0, 1], abs=0.05)


@pytest.mark.parametrize(
    ("query", "error_text"),
    [
        (Regression(("target",), "target", "logistic"), "perfect separation.*'target'"),
        (Regression(("age",), "time", "logistic"), "invalid for logistic regression"),
        (Survival("time", GRID, by="ward", groups=(0.0, 7.0)), "a group has too few rows"),
        (GroupComparison("age", "ward", (0.0, 7.0)), "a group has too few rows"),
    ],
)
def test_degenerate_data_fails_with_reason(query: Query, error_text: str) -> None:
    with pytest.raises(RunError, match=error_text):
        answer(query)
