"""No query's ``where`` singles out the planted patient: alone, beside another analysis, or after an earlier run."""

from dataclasses import replace
from unittest import mock

import numpy as np
import pytest

from hansa.analytics import Answer, GroupComparison, ModelVariable, Regression, Statistics, Study
from tests.generated.disclosure.approved_requests import ask_approved, for_all_worlds, has_concern
from tests.generated.disclosure.definition_attempts import PAIRS, SINGLES, Request
from tests.generated.disclosure.hospitals import PLANTED_SECRETS, ask
from tests.generated.disclosure.leak_oracle import WORLDS, find_leak

pytestmark = pytest.mark.filterwarnings("ignore:at site .* never equals")

CD4 = Statistics(("cd4",))
FILTERS = [name for name, request in SINGLES.items() if request.study.get("cohort")]
COHORT_PAIRS = [name for name, pair in PAIRS.items() if any(request.study.get("cohort") for request in pair)]
SIBLINGS = {
    "whole table": (CD4, replace(CD4, where="age <> 97")),
    "tracker": (replace(CD4, where="sex = 'm' OR ward = 'c'"), replace(CD4, where="sex = 'm'")),
    "near duplicates": (replace(CD4, where="female = 1"), replace(CD4, where="recorded_female = 1")),
    "group": (replace(CD4, by="sex"), replace(CD4, where="sex = 'f' AND age < 90")),
    "groups of both": (replace(CD4, by="sex"), replace(CD4, by="sex", where="age < 90")),
    "comparison": (GroupComparison("cd4", by="sex"), GroupComparison("cd4", by="sex", where="rare = 0")),
}
"""Two analyses whose first means are of the same people, with and without the patient."""


def move_to_where(request):
    """Return the request with the criteria of its cohort as the query's own condition."""
    study = dict(request.study)
    condition = " AND ".join(f"({criterion})" for criterion in study.pop("cohort", {}).values())
    return Request(replace(request.query, where=condition or None), study)


def read_first_sum(answer):
    table = answer.tables["sex=f"] if answer.kind == "groups" else answer
    return table.columns["count"][0] * table.columns["mean"][0]


def recovers_secret(name):
    """Return whether the difference of two analyses of one study is the patient's value in every world."""
    wider, narrower = SIBLINGS[name]
    differences = []
    for world in WORLDS:
        # The analyst knows who meets each condition, so approximate counts would not stop the subtraction.
        with mock.patch("hansa.analytics.analysis.hide_near_totals", lambda answer, _: answer):
            tables = ask(Study({"wider": wider, "narrower": narrower}), world).tables
        differences.append(read_first_sum(tables["wider"]) - read_first_sum(tables["narrower"]))
    return np.allclose(differences, PLANTED_SECRETS[0]["cd4"], atol=5)


@pytest.mark.slow
@pytest.mark.essential(cover=["layout"])
@pytest.mark.parametrize("layout", ["plain", "visits"])
@pytest.mark.parametrize("name", FILTERS)
def test_condition_does_not_select_the_patient_alone(name, layout):
    request = move_to_where(SINGLES[name])
    outcomes = for_all_worlds(lambda world, secrets: ask_approved(request, world, secrets, layout))
    assert not find_leak(outcomes)
    assert "too few rows" in outcomes[0][0]


@pytest.mark.slow(except_for=["whole table"])
@pytest.mark.parametrize("name", SIBLINGS)
def test_analyses_of_one_study_do_not_differ_in_the_patient(name):
    assert not recovers_secret(name)


@pytest.mark.slow
@pytest.mark.parametrize("name", SIBLINGS)
def test_analyses_differ_in_the_patient_without_rounding(name, monkeypatch):
    monkeypatch.setattr("hansa.analytics.disclosure.near_sums.Comparison.find_near", lambda *_: None)
    assert recovers_secret(name)


@pytest.mark.slow(except_for=["tracker by age-plain"])
@pytest.mark.parametrize("layout", ["plain", "visits"])
@pytest.mark.parametrize("name", COHORT_PAIRS)
def test_later_run_that_differs_in_the_patient_is_held(name, layout):
    first, second = PAIRS[name]
    for earlier, later in [
        (first, move_to_where(second)),
        (move_to_where(first), second),
        (move_to_where(first), move_to_where(second)),
    ]:
        assert has_concern(later, [earlier], world=0, secrets=0, layout=layout)


@pytest.mark.slow
@pytest.mark.parametrize("has_rule", [True, False])
@pytest.mark.parametrize("selection", [{"where": "age <> 97"}, {"weights": "common"}], ids=["where", "weights"])
@pytest.mark.parametrize("narrowed", ["model", "summary"])
def test_residuals_in_other_rows_than_the_fit_do_not_give_the_patient(narrowed, selection, has_rule, monkeypatch):
    if not has_rule:
        monkeypatch.setattr("hansa.analytics.scheduling.fitted_rows._find_near_model", lambda *_: None)

    analyses = {"model": Regression(("female",), "cd4"), "summary": Statistics(("residual",))}
    analyses[narrowed] = replace(analyses[narrowed], **selection)
    tables = ask(Study(analyses, variables={"residual": ModelVariable("model", "residual")})).tables

    guess = sum(tables["model"].columns["coefficient"]) - abs(read_first_sum(tables["summary"]))
    assert np.isclose(guess, PLANTED_SECRETS[0]["cd4"], atol=5) != has_rule


@pytest.mark.slow
@pytest.mark.parametrize(("where", "is_rounded"), [("age <> 97", True), ("age < 60", False), (None, False)])
def test_predictions_are_rounded_only_in_nearly_the_fitted_rows(where, is_rounded):
    analyses = {"model": Regression(("cd4",), "days"), "summary": Statistics(("fitted",), where=where)}
    tables = ask(Study(analyses, variables={"fitted": ModelVariable("model")})).tables
    assert any(tables["summary"].get_texts("mean")) == is_rounded
    assert not any(tables["model"].get_texts("coefficient"))


def test_condition_does_not_isolate_a_site_in_a_secure_sum():
    assert "min_parties" in ask(replace(CD4, where="site = 'north'"))


def test_ordinary_condition_is_answered_without_a_concern():
    request = Request(replace(CD4, where="age >= 50"), {})
    assert not has_concern(request, [Request(CD4, {})], world=0, secrets=0, layout="plain")
    assert isinstance(ask_approved(request), Answer)
