"""Kaplan-Meier curves, their summaries and the log-rank tests equal lifelines and statsmodels."""

import warnings

import numpy as np
import pytest

from hansa.analytics import Survival
from hansa.errors import ConfigError
from tests.analytics.cohorts import (
    COHORT,
    DAILY,
    ask,
    ask_nodes,
    assert_same,
    compute_jackknife,
    make_cohort,
    repeat_rows,
)

pytestmark = pytest.mark.filterwarnings("ignore:::(lifelines|statsmodels|autograd|formulaic|patsy)")
TIMES = (0, 10, 20.5, 40, 60)


def make_query(grid=(), by="arm", **settings):
    return Survival("days", grid, "died", by, **settings)


def run_survdiff(frame, **options):
    survdiff = pytest.importorskip("statsmodels.api").duration.survdiff
    return survdiff(frame.days.to_numpy(), frame.died.to_numpy(), frame.arm.to_numpy(str), **options)


def fit_curve(rows, **options):
    return pytest.importorskip("lifelines").KaplanMeierFitter().fit(rows.days, rows.died, **options)


@pytest.mark.slow(except_for=["None-settings2", "enrolled-settings0"])
@pytest.mark.parametrize("settings", [{"grid": TIMES}, {"report_at": TIMES}, {"grid": DAILY, "report_at": TIMES}])
@pytest.mark.parametrize("entry", [None, "enrolled"])
def test_counts_belong_to_the_time_of_their_row(settings, entry):
    answer = ask(make_query(by="female", groups=(0, 1), entry=entry, **settings))
    assert answer.kind == "survival" and answer.rows == ["0", "10", "20.5", "40", "60"]

    for female, rows in COHORT.groupby("female"):
        start = rows.enrolled if entry else -1
        expected = {
            "at_risk": [((start < time) & (rows.days >= time)).sum() for time in TIMES],
            "events": [rows.died[rows.days <= time].sum() for time in TIMES],
            "censored": [(1 - rows.died)[rows.days <= time].sum() for time in TIMES],
        }
        assert {name: answer.columns[f"female {female} {name}"] for name in expected} == expected


@pytest.mark.slow
@pytest.mark.parametrize("grid", [(), DAILY], ids=["exact", "daily"])
@pytest.mark.parametrize("entry", [None, "enrolled"])
def test_curves_medians_and_restricted_means_equal_lifelines(grid, entry):
    from lifelines.utils import median_survival_times

    frame = make_cohort(seed=9)
    query = make_query(grid, "stage", report_at=TIMES, horizon=45.5, interval="log-log", entry=entry)
    answer = ask(query, frame, secure=True)
    summary = answer.tables["summary"]

    for stage, rows in frame.groupby("stage"):
        curve = fit_curve(rows, entry=rows.enrolled if entry else None)
        expected = np.column_stack([curve.predict(list(TIMES)), curve.confidence_interval_.asof(list(TIMES))])
        shown = [answer.columns[f"stage {stage} {name}"] for name in ("survival", "ci_lower", "ci_upper")]
        np.testing.assert_allclose(np.transpose(shown), expected, atol=1e-9)

        medians = np.append(curve.median_survival_time_, median_survival_times(curve.confidence_interval_))
        shown = [summary[name][f"stage {stage}"] for name in ("median", "median_low", "median_high")]
        np.testing.assert_array_equal(shown, np.where(np.isinf(medians), np.nan, medians))

        area = curve.predict(np.arange(0, 45.5, 0.5)).sum() / 2
        assert summary["restricted_mean"][f"stage {stage}"] == pytest.approx(area)


def test_restricted_mean_without_censoring_is_the_mean_of_the_capped_times():
    summary = ask(make_query(by=None, horizon=30), COHORT.assign(died=1)).tables["summary"]
    capped = COHORT.days.clip(upper=30)
    assert summary["restricted_mean"]["all"] == pytest.approx(capped.mean())
    assert summary["restricted_mean_standard_error"]["all"] == pytest.approx(capped.sem(ddof=0))


def test_restricted_mean_is_missing_beyond_the_follow_up_or_for_a_few_events():
    frame = COHORT.assign(days=COHORT.days + 10)
    frame.loc[frame.died.idxmax(), "days"] = 3
    for horizon in (5, 200):
        summary = ask(make_query((50,), None, horizon=horizon), frame, secure=True, min_rows=5).tables["summary"]
        assert np.isnan(summary["restricted_mean"]["all"])


@pytest.mark.slow
@pytest.mark.parametrize("strata", [("site",), ("site", "stage"), ("stage",), ("stage", "female")], ids="+".join)
def test_log_rank_tests_equal_statsmodels(strata):
    frame = make_cohort(seed=9)
    notes = ask(make_query(strata=strata), frame, secure=True).notes

    stratified = run_survdiff(frame, strata=frame.groupby(list(strata)).ngroup().to_numpy())
    assert [notes["chi_squared"], notes["p_value"]] == pytest.approx(run_survdiff(frame))
    assert [notes["stratified chi_squared"], notes["stratified p_value"]] == pytest.approx(stratified)


@pytest.mark.slow
def test_log_rank_tests_follow_the_entry_times():
    frame = COHORT.assign(centre=COHORT.site)
    by_site, pooled = (ask(make_query(strata=strata, entry="enrolled"), frame) for strata in ("site", "centre"))
    assert by_site.notes == pytest.approx(pooled.notes, nan_ok=True)

    # statsmodels counts a row as at risk at its entry time, and cannot combine entry times with strata.
    expected, _ = run_survdiff(frame, entry=frame.enrolled.to_numpy() + 0.5)
    assert by_site.notes["chi_squared"] == pytest.approx(expected)


@pytest.mark.slow
def test_default_policy_gives_the_exact_curve_and_the_exact_test_by_site():
    settings = {"by": "female", "report_at": (10, 20, 40), "horizon": 40, "strata": "site"}
    exact = ask(make_query(**settings))
    answer = ask_nodes(make_query(DAILY, **settings))
    assert answer.notes == pytest.approx(exact.notes)
    assert_same(answer.tables["summary"], exact.tables["summary"])
    for name in ("female 0 at_risk", "female 1 survival"):
        assert answer.columns[name] == pytest.approx(exact.columns[name])

    coarse = ask_nodes(make_query((40,), "female", strata="site"))
    assert coarse.notes["stratified p_value"] == pytest.approx(exact.notes["stratified p_value"])


@pytest.mark.slow
def test_cumulative_counts_rise_in_steps_of_min_rows():
    answer = ask(make_query(DAILY, None), secure=True, min_rows=5)
    for name in ("events", "censored"):
        counts = np.array(answer.columns[name])
        steps = np.diff(counts[~np.isnan(counts)], prepend=0)
        assert steps.any() and ((steps == 0) | (steps >= 5)).all()


def test_groups_that_no_site_compares_have_no_stratified_test():
    answer = ask(make_query((30,), "centre", groups=("a", "b"), strata="site"), COHORT.assign(centre=COHORT.site))
    assert np.isnan(answer.notes["stratified p_value"]) and "undefined" in str(answer)
    assert answer.notes["p_value"] < 1


@pytest.mark.parametrize("strata", ["site", "stage"])
def test_weight_two_equals_a_repeated_row(strata):
    query = make_query((10, 30), "female", groups=(0, 1), strata=strata, entry="enrolled", horizon=30)
    assert_same(ask(query, weight="copies"), ask(query, repeat_rows(COHORT)))


def test_fractional_weights_are_not_tested_as_frequencies():
    answer = ask(make_query((30,), "female", groups=(0, 1), strata="site"), weight="survey")
    assert np.isnan([answer.notes["p_value"], answer.notes["stratified p_value"]]).all()
    assert "set robust" in str(answer)


def compute_robust_score_test(frame, strata):
    """Return the robust score statistic of the arms at a hazard ratio of 1, row by row."""
    indicators = (frame.arm.to_numpy(str)[:, None] == ["placebo", "surgery"]).astype(float)
    weights = frame.survey.to_numpy()

    residuals = np.zeros(indicators.shape)
    for row in np.flatnonzero(frame.died):
        is_at_risk = np.asarray((frame.days >= frame.days[row]) & (strata == strata[row]))
        deviations = indicators - np.average(indicators[is_at_risk], axis=0, weights=weights[is_at_risk])
        residuals[row] += deviations[row]
        residuals[is_at_risk] -= deviations[is_at_risk] * weights[row] / weights[is_at_risk].sum()

    scores = residuals * weights[:, None]
    return scores.sum(axis=0) @ np.linalg.solve(scores.T @ scores, scores.sum(axis=0))


@pytest.mark.slow
@pytest.mark.parametrize(("strata", "scale"), [("site", 1e-9), ("stage", 1e6)])
def test_robust_log_rank_is_the_score_test_at_any_scale_of_the_weights(strata, scale):
    frame = COHORT.assign(survey=COHORT.survey * scale)
    notes = ask(make_query(strata=strata, robust=True, weights="survey"), frame, secure=True).notes
    assert notes["chi_squared"] == pytest.approx(compute_robust_score_test(COHORT, np.zeros(len(COHORT))))
    assert notes["stratified chi_squared"] == pytest.approx(compute_robust_score_test(COHORT, COHORT[strata]))


def test_robust_intervals_are_the_infinitesimal_jackknife():
    frame = COHORT[:60]
    days = np.arange(35)[:, None]
    has_event = (frame.days.to_numpy() == days) & (frame.died.to_numpy() == 1)
    is_at_risk = frame.days.to_numpy() >= days

    def estimate(weights):
        curve = np.cumprod(1 - has_event @ weights / (is_at_risk @ weights))
        return np.array([curve[20], curve.sum()])

    estimates, errors = compute_jackknife(estimate, frame.survey.to_numpy())
    answer = ask(make_query(by=None, report_at=(20,), horizon=35, robust=True), frame, weight="survey")
    lower_limits = [answer["ci_lower"]["20"], answer.tables["summary"]["restricted_mean_low"]["all"]]
    np.testing.assert_allclose(lower_limits, estimates - 1.959964 * errors, rtol=1e-5)


def test_time_of_the_plan_matches_a_column_of_float32():
    frame = COHORT.assign(days=(COHORT.days / 10).astype(np.float32))
    answer = ask(make_query(by=None, report_at=(0.1, 0.7)), frame)
    assert answer.columns["events"] == [COHORT.died[COHORT.days <= day].sum() for day in (1, 7)]
    assert answer.columns["at_risk"] == [(COHORT.days >= day).sum() for day in (1, 7)]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"by": None, "strata": "site"}, "strata"),
        ({"strata": "arm"}, "strata"),
        ({"report_at": (2, 1)}, "report_at"),
        ({"horizon": 0}, "horizon"),
    ],
)
def test_settings_are_validated(settings, message):
    with pytest.raises(ConfigError, match=message):
        make_query(**settings)


@pytest.mark.parametrize(("grid", "min_rows"), [(DAILY, 5), ((), 1)])
def test_simulation_is_silent_with_a_grid_or_without_suppression(grid, min_rows):
    with warnings.catch_warnings():
        warnings.filterwarnings("error", message="nodes refuse")
        assert ask(make_query(grid), secure=True, min_rows=min_rows).kind == "survival"
