"""Cumulative incidences and clustered curves equal their definitions, which are differentiated numerically."""

import numpy as np
import pandas as pd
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
    repeat_rows,
    split_by_site,
)
from tests.deployment.federation import drive
from tests.generated.disclosure.real_nodes import ask_nodes as ask_real_nodes
from tests.generated.disclosure.real_nodes import make_policy, start_hospitals

ROWS = COHORT.assign(
    cause=np.array(["censored", "relapse", "death"])[COHORT.died * (1 + COHORT.female)],
    ward=COHORT.site + COHORT.age.astype(str),
    patient=COHORT.index,
)


def make_query(grid=(10, 20, 40), **settings):
    return Survival("days", grid, "cause", **{"event_value": "relapse", "competing": "death"} | settings)


@pytest.mark.slow(except_for=["5-{}"])
@pytest.mark.parametrize("settings", [{}, {"entry": "enrolled"}, {"entry": "enrolled", "cluster": "ward"}], ids=str)
@pytest.mark.parametrize("step", [1, 5])
def test_incidence_and_time_lost_have_the_errors_of_the_jackknife(settings, step):
    rows = ROWS[:120]
    clusters, names = pd.factorize(rows[settings.get("cluster", "patient")])

    # A time between two of the grid stands at their midpoint, where a row that enters or is censored is half at risk.
    def coarsen(days):
        return np.where(days % step, (days // step + 0.5) * step, days)

    times = np.arange(0, 40.1, step / 2)[:, None]
    entry, leaving = coarsen(rows.enrolled) if settings else -1, coarsen(rows.days)
    relapsed, died, censored = (
        (leaving == times) & np.asarray(rows.cause == c) for c in ("relapse", "death", "censored")
    )
    at_risk = ((entry < times) & (times <= leaving)) + (times % step > 0) * (1 * (entry == times) - censored) / 2

    def estimate(factors):
        weights = rows.survey.to_numpy() * factors[clusters]
        hazard, other = (events @ weights / np.maximum(at_risk @ weights, 1e-9) for events in (relapsed, died))
        incidence = np.cumsum(hazard * np.append(1, np.cumprod(1 - hazard - other)[:-1]))[::2]
        return np.append(incidence, step * incidence[:-1].sum())

    answer = ask(make_query(tuple(range(0, 41, step)), horizon=40, robust=True, **settings), rows, weight="survey")
    curve, summary = answer.columns, answer.tables["summary"].columns
    estimates, errors = compute_jackknife(estimate, np.ones(len(names)))
    np.testing.assert_allclose(curve["incidence"] + summary["mean_time_lost"], estimates)
    np.testing.assert_allclose(curve["standard_error"] + summary["mean_time_lost_standard_error"], errors, rtol=1e-5)
    assert "median" not in summary


@pytest.mark.slow
@pytest.mark.parametrize("entry", [None, "enrolled"])
def test_weight_two_equals_a_repeated_row(entry):
    query = make_query(by="stage", entry=entry, horizon=40)
    assert_same(ask(query, ROWS, weight="copies"), ask(query, repeat_rows(ROWS)))


def test_incidence_without_competing_events_is_one_minus_survival():
    rows = ROWS.assign(cause=np.where(ROWS.days > 3, "relapse", "censored"))
    incidence, survival = (ask(make_query((), competing=label), rows).columns for label in ("death", None))
    np.testing.assert_allclose(np.add(incidence["incidence"], survival["survival"]), 1)
    np.testing.assert_allclose(np.add(incidence["ci_lower"], survival["ci_upper"]), 1)


@pytest.mark.slow
def test_split_follow_up_keeps_greenwood_and_the_log_rank_test():
    spans = (ROWS.enrolled < 15) & (ROWS.days > 15)
    split = pd.concat([ROWS[~spans], ROWS[spans].assign(enrolled=15), ROWS[spans].assign(days=15, cause="censored")])
    query = make_query(DAILY, by="stage", entry="enrolled", competing=None, strata="site")

    answer, whole = ask(query, split, person="patient"), ask(query, ROWS)
    assert answer.notes == pytest.approx(whole.notes, nan_ok=True) and "only split" in str(answer)
    np.testing.assert_allclose(answer.columns["stage late ci_lower"], whole.columns["stage late ci_lower"])


@pytest.mark.slow
@pytest.mark.parametrize("run", [ask, ask_nodes])
def test_copies_of_a_person_neither_narrow_nor_lengthen_a_curve(run):
    query = make_query(DAILY, by="stage", competing=None, strata="site")
    answer = run(query, pd.concat([ROWS] * 5), person="patient")
    single = run(make_query(DAILY, by="stage", competing=None, strata="site", robust=True), ROWS)

    assert answer.notes == pytest.approx(
        single.notes | {"clusters": len(ROWS)}, nan_ok=True
    ) and "clustered by person" in str(answer)
    np.testing.assert_allclose(answer.columns["stage late ci_lower"], single.columns["stage late ci_lower"])


def test_group_in_one_cluster_has_no_interval():
    answer = ask(make_query(by="arm", cluster="centre"), ROWS.assign(centre=ROWS.site))
    assert np.isnan([*answer.columns["arm surgery ci_lower"], answer.notes["p_value"]]).all()
    assert np.isfinite(answer.columns["arm drug ci_lower"]).all()


@pytest.mark.slow
def test_nodes_round_for_chosen_clusters_and_need_more_than_a_few():
    answer = ask_nodes(make_query(cluster="ward"), ROWS)
    assert all(text.startswith("~") for text in answer.get_texts("standard_error"))

    few = ask_nodes(make_query(cluster="chosen"), ROWS.assign(chosen=ROWS.patient == 0))
    assert np.isnan([few.columns["ci_lower"], few.columns["standard_error"]]).all()


def test_rows_without_a_cluster_are_excluded():
    rows = ROWS.assign(ward=ROWS.ward.where(ROWS.bmi.notna()))
    assert_same(*(ask(make_query(cluster="ward"), frame) for frame in (rows, rows.dropna())))


@pytest.mark.parametrize("settings", [{"event_value": None}, {"competing": ()}, {"competing": ("death", "Relapse")}])
def test_competing_values_must_differ_from_the_event(settings):
    with pytest.raises(ConfigError, match="competing"):
        make_query(**settings)


@pytest.mark.slow
def test_figure_shows_the_incidence_in_steps(tmp_path):
    ask(make_query((), by="stage"), ROWS).plot(tmp_path / "curves.svg")
    figure = (tmp_path / "curves.svg").read_text()
    assert "Cumulative incidence" in figure and "Cause-specific" in figure and "Straight lines" not in figure


@pytest.mark.slow
def test_real_nodes_cluster_an_incidence_by_person(tmp_path):

    offered = ("days", "died", "cause", "stage")
    rows = ROWS[["site", *offered]].assign(patient=ROWS.site + (ROWS.index // 4).astype(str))
    query = make_query(DAILY, by="stage", report_at=(40,))

    async def scenario():
        policy = make_policy(columns=offered)
        async with start_hospitals(tmp_path, split_by_site(rows), policy, person="patient") as federation:
            return [await ask_real_nodes(federation, query) for _ in range(2)]

    for answer in drive(scenario(), patience=300.0):
        assert not isinstance(answer, str), answer
        assert answer.notes["clusters"] == rows.patient.nunique()
        assert_same(answer, ask(query, rows, person="patient"))
