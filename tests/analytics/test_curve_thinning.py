"""A thinned survival curve keeps its ends and its risk table, and shows no step of a few events."""

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Survival
from tests.analytics.simulation import ask

pytestmark = pytest.mark.slow
MIN_ROWS = 10


def estimate(days, died, **settings):
    rows = pd.DataFrame({"hospital": np.resize(["north", "south", "west"], len(days)), "days": days, "died": 1 * died})
    return ask(Survival(time="days", event="died", **settings), rows, at_nodes=True)


def test_end_point_displaces_an_earlier_one():
    days = np.concatenate([np.arange(1, 90), [101, 133, 170], np.full(208, 180)])
    answer = estimate(days, days < 180, grid=tuple(range(181)), report_at=(0, 30, 90, 180))

    np.testing.assert_allclose(answer.columns["survival"], [1, 270 / 300, np.nan, 208 / 300])
    assert answer.columns["at_risk"] == [300, 271, 210, 208]  # 211 would count the last three deaths
    assert answer.get_texts("at_risk") == ["", "", "~210", ""]


@pytest.mark.parametrize("seed", range(4))
def test_daily_grid_has_a_whole_risk_table_and_only_large_steps(seed):
    rng = np.random.default_rng(seed)
    days = rng.exponential(400, 240).astype(int).clip(0, 900)
    died = (rng.random(240) < 0.8) & (days < 900)
    curve = estimate(days, died, grid=tuple(range(1001))).to_pandas().reset_index(drop=True)

    for time in range(0, 1001, 200):
        assert abs(curve.at_risk[time] - (days >= time).sum()) <= MIN_ROWS / 2
    assert curve.at_risk[0] == 240 and not np.isnan(curve.survival[800])

    for column, is_counted in (("survival", died), ("events", died), ("censored", ~died)):
        shown = curve[column].dropna().index
        steps = np.diff([(is_counted & (days <= time)).sum() for time in shown], prepend=0)
        assert len(steps) > 1 and ((steps == 0) | (steps >= MIN_ROWS)).all()


@pytest.mark.parametrize("seed", range(3))
def test_incidences_and_the_curve_of_all_causes_together_show_only_large_steps(seed):
    rng = np.random.default_rng(seed)
    days = rng.exponential(100, 600).astype(int).clip(1, 180)
    cause = rng.choice(3, 600, p=[0.2, 0.55, 0.25]) * (days < 180)

    def list_exact_times(column, **settings):
        answer = estimate(days, cause, grid=tuple(range(181)), **settings)
        return np.flatnonzero(np.isfinite(answer.columns[column]) & (np.array(answer.get_texts(column)) == "")).tolist()

    times = list_exact_times("incidence", event_value=1, competing=2)
    assert times == list_exact_times("incidence", event_value=2, competing=1)
    assert {0, 180} < set(times) <= set(list_exact_times("survival", event_value=(1, 2)))
    for value in (1, 2):
        assert np.diff([((cause == value) & (days <= time)).sum() for time in times]).min() >= MIN_ROWS


def test_end_point_survives_a_rare_competing_event_and_does_not_count_it():
    days = np.concatenate([np.arange(1, 75), np.full(226, 180)])
    answers = []
    for competing in (1, 3):
        cause = 1 * (days < 180) + (days <= competing)
        answers.append(estimate(days, cause, grid=(0, 180), event_value=1, competing=2))

    np.testing.assert_array_equal(answers[0].values, answers[1].values)
    assert answers[0].get_texts("incidence") == ["", "~0.24"]


def test_recurrent_events_of_one_person_make_no_step():
    days = np.concatenate([np.full(30, 5), np.arange(11, 41), np.full(30, 50), np.full(60, 60)])
    patient = np.where((days > 10) & (days < 50), 999, np.arange(150))
    rows = pd.DataFrame(
        {"hospital": [f"h{p % 3}" for p in patient], "patient": patient, "days": days, "died": days < 60}
    )

    answer = ask(Survival("days", tuple(range(61)), "died"), rows, at_nodes=True, person="patient")
    assert np.isfinite(answer.columns["survival"][5:50]).sum() == 1


def list_exact_points(answer, column):
    """Return the estimates of the table and of the figure, by time."""
    points = {}
    for table in (answer, answer.tables["full_curve"]):
        cells = zip(table.rows, table.columns[column], table.get_texts(column), strict=True)
        points |= {int(time): value for time, value, text in cells if np.isfinite(value) and not text}
    return dict(sorted(points.items()))


@pytest.mark.parametrize("seed", range(4))
def test_figure_and_table_together_have_exact_estimates_and_only_large_steps(seed):
    from lifelines import KaplanMeierFitter

    rng = np.random.default_rng(seed)
    days = rng.exponential(80, 300).astype(int).clip(1, 180)
    died = (rng.random(300) < 0.8) & (days < 180)
    answer = estimate(days, died, grid=tuple(range(181)), report_at=(0, 30, 31, 90, 120))
    points = list_exact_points(answer, "survival")

    pooled = KaplanMeierFitter().fit(days, died)
    np.testing.assert_allclose(list(points.values()), pooled.predict(list(points)))
    assert answer.notes["median"] == pooled.median_survival_time_

    steps = np.diff([(died & (days <= time)).sum() for time in points])
    assert len(answer.rows) == 5 and len(steps) > 12 and steps[steps > 0].min() >= MIN_ROWS

    corners = answer.plot().to_matplotlib().axes[0].lines[0].get_xydata()
    assert set(corners[:, 0]) == set(points) and (np.diff(corners, axis=0) == 0).any(axis=1).all()


def test_figures_of_both_causes_and_of_all_causes_together_show_only_large_steps():
    rng = np.random.default_rng(0)
    days = rng.exponential(100, 600).astype(int).clip(1, 180)
    cause = rng.choice(3, 600, p=[0.2, 0.55, 0.25]) * (days < 180)

    def list_times(column, **settings):
        answer = estimate(days, cause, grid=tuple(range(181)), report_at=(30, 37, 180), **settings)
        return list(list_exact_points(answer, column))

    times = list_times("incidence", event_value=1, competing=2)
    assert len(times) > 5 and times == list_times("incidence", event_value=2, competing=1)
    assert set(times) <= set(list_times("survival", event_value=(1, 2)))
    for value in (1, 2):
        assert np.diff([((cause == value) & (days <= time)).sum() for time in times], prepend=0).min() >= MIN_ROWS
