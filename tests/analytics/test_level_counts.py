"""A forest plot's people and events equal those of the pooled rows, and pass the rules of a table."""

import numpy as np
import pytest

from hansa.analytics import Cox, MetaAnalysis, MixedModel, Regression, Statistics, Study
from hansa.analytics.disclosure.footprints import FootprintLayout
from hansa.errors import HansaError
from tests.analytics import simulation
from tests.analytics.sparse_trial import CHECKED, PER_SITE, TRUSTED, ask, draw_trial, in_both_profiles, logistic

pytestmark = pytest.mark.slow


def read_counts(model):
    table = model.tables.get("level_counts")
    return {} if table is None else dict(zip(table.rows, zip(*table.values, strict=True), strict=True))


def count(frame, column="arm", level=1, reference=0):
    outcomes = frame.groupby(column).bleed
    return outcomes.size()[level], outcomes.sum()[level], outcomes.size()[reference], outcomes.sum()[reference]


@pytest.mark.parametrize(
    "query",
    [
        logistic("bleed ~ arm + age + ward", reference={"ward": "b"}),
        Cox(time="days", event="bleed", formula="arm + age + ward", reference={"ward": "b"}, strata="site"),
        MixedModel(formula="bleed ~ arm + age + ward", reference={"ward": "b"}, family="logistic"),
    ],
)
def test_counts_are_those_of_the_complete_rows(query):
    frame = draw_trial(20)
    frame.loc[100:140, "age"] = np.nan
    answer = ask(query, frame, missing="keep")

    used = frame.dropna()
    wards = {f"ward[T.{level}]": count(used, "ward", level, "b") for level in "acd"}
    assert read_counts(answer) == {"arm": count(used), **wards}
    assert f">{count(used)[1]}/{count(used)[0]}<" in answer.plot().svg


def test_continuous_outcome_gets_only_sizes_even_without_a_threshold():
    assert read_counts(simulation.ask(Regression(formula="age ~ frail"), draw_trial())) == {"frail": (60, 540)}


@in_both_profiles
@pytest.mark.parametrize("frail_events", [2, 58])
def test_small_cell_hides_all_counts_of_its_variable(policy, frail_events):
    frame = draw_trial(frail_events)
    assert read_counts(ask(logistic("bleed ~ arm + age + ward"), frame, policy)) == {"arm": count(frame)}


def test_flag_that_nearly_equals_two_levels_is_refused():
    frame = draw_trial(20)
    frame["upstairs"] = 1 * frame.ward.isin(["a", "b"])
    frame.loc[[0, 30, 31], "upstairs"] = 1

    with pytest.raises(HansaError, match="'upstairs' single out"):
        ask(logistic("bleed ~ ward + upstairs + age"), frame, TRUSTED)


def test_weights_interactions_and_visits_get_no_counts():
    frame = draw_trial(20).assign(weight=2.0, patient=np.arange(600) % 300)
    assert not read_counts(ask(logistic("bleed ~ arm", weights="weight"), frame))
    assert not read_counts(ask(logistic("bleed ~ arm * age"), frame))
    assert not read_counts(ask(logistic("bleed ~ arm"), frame, person="patient"))


def test_sparse_group_takes_the_counts_of_another_along():
    frame = draw_trial(4)
    answer = ask(logistic("bleed ~ arm + age", by="ward"), frame)

    shown = {group: read_counts(model)["arm"] for group, model in answer.tables.items() if read_counts(model)}
    assert shown == {f"ward={ward}": count(frame[frame.ward == ward]) for ward in "ab"}


def test_meta_analysis_counts_each_site_and_hides_two_if_one_is_sparse():
    frame = draw_trial(20)
    query = MetaAnalysis(logistic("bleed ~ arm + age"), terms="arm")
    events = ask(query, frame, PER_SITE)["level_event_rows"]
    by_site = frame[frame.arm == 1].groupby("hospital").bleed.sum()
    assert by_site.to_dict().items() < events.items() and events["REML"] == by_site.sum()

    frame.loc[(frame.index % 6 == 1) & (frame.index > 10), "bleed"] = 0
    events = ask(query, frame, PER_SITE).columns.get("level_event_rows", [])
    assert np.isfinite(events).sum() <= 1


@pytest.mark.parametrize(("missing", "is_shown"), [(0, True), (1, False), (40, True)])
def test_counts_yield_to_a_nearly_equal_sum_and_round_nothing(missing, is_shown, monkeypatch):
    frame = draw_trial(20)
    frame["bleed"] = frame.bleed.mask(frame.index >= 600 - missing)
    study = Study({"model": logistic("bleed ~ frail + age"), "means": Statistics(("frail",))})
    answer = ask(study, frame, CHECKED, missing="keep")

    assert bool(read_counts(answer.tables["model"])) == is_shown

    monkeypatch.setattr(FootprintLayout, "_list_counted_sums", lambda *_: [])
    assert str(answer) == str(ask(study, frame, CHECKED, missing="keep"))


def test_cox_counts_yield_to_a_nearly_equal_sum():
    frame = draw_trial(20)
    frame["days"] = frame.days.mask(frame.index == 0)
    model = Cox(time="days", event="bleed", formula="frail + age", strata="site")
    answer = ask(Study({"model": model, "means": Statistics(("frail",))}), frame, missing="keep")
    assert not read_counts(answer.tables["model"])


def test_two_models_do_not_count_levels_that_differ_in_one_person():
    frame = draw_trial(20).assign(weak=1 * (np.arange(600) < 61))
    answer = ask(Study({name: logistic(f"bleed ~ arm + {name} + age") for name in ("frail", "weak")}), frame)
    assert [list(read_counts(model)) for model in answer.tables.values()] == [["arm", "frail"], ["arm"]]
