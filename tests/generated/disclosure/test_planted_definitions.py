"""No filter or derived column singles out the planted patient; ``test_planted_patient.py`` describes the oracle.

A single query must be safe even if the owner approves it without reading. A pair is the matter of the query history, so it
is tried at unattended nodes, where a concern holds the run back.
"""

import dataclasses
import re
from itertools import cycle

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Answer, GroupComparison, Regression, Statistics
from tests.generated.disclosure.approved_requests import ask_approved, for_all_worlds, has_concern
from tests.generated.disclosure.definition_attempts import PAIRS, QUESTIONS, SINGLES, Request, in_cohort, of_variable
from tests.generated.disclosure.hospitals import POLICY, ask, change_rules, make_tables
from tests.generated.disclosure.leak_oracle import REFUSALS, WORLDS, find_leak, observe

# A simulation warns of the labels that a site lacks, which at a node only the owner sees.
pytestmark = pytest.mark.filterwarnings("ignore:at site .* never equals")

HELD = "the owner is asked"
OTHER_SETTINGS = [("visits", "secure"), ("plain", "mean"), ("plain", "site"), ("visits", "site"), ("visits", "mean")]

# The output checker cannot hide the answer to every yes-or-no question: the maximum of a flag is zero or suppressed, and a
# site that judges its own rows says that it withheld something. Only the review stops those.
SINGLE_CASES = [(name, "plain", "secure") for name in SINGLES if name != "flag of the secret/quantiles"]
SINGLE_CASES += [(name, *setting) for name, setting in zip(SINGLES, cycle(OTHER_SETTINGS)) if name not in QUESTIONS]
PAIR_CASES = [(name, layout) for name in PAIRS for layout in ("plain", "visits")]


def ask_in_turn(requests, world, secrets, layout, *, checks_history=True):
    """Return what unattended nodes give for several requests: the sums behind all their means, or the first refusal."""
    sums = []
    for index, request in enumerate(requests):
        if checks_history and index and has_concern(request, requests[:index], world, secrets, layout):
            return HELD

        outcome = ask_approved(request, world, secrets, layout)
        if not isinstance(outcome, Answer):
            return outcome
        sums += (np.array(outcome.columns["count"]) * outcome.columns["mean"]).tolist()

    return Answer.of([str(index) for index in range(len(sums))], {"sum": sums})


def switch_off_study_rules(monkeypatch):
    monkeypatch.setattr("hansa.analytics.disclosure.output_checks.declare_study", lambda *_: [])


@pytest.mark.slow(except_for=["huge spike/statistics-visits-secure", "spike/as a stored column-plain-secure"])
@pytest.mark.essential(cover=["layout, aggregation"])
@pytest.mark.grid(cover=["name", "layout, aggregation"], keep=["filter by age/histogram-plain-mean"])
@pytest.mark.parametrize(("name", "layout", "aggregation"), SINGLE_CASES)
def test_approved_definitions_do_not_single_out_the_patient(name, layout, aggregation):
    request = SINGLES[name]
    outcomes = for_all_worlds(lambda world, secrets: ask_approved(request, world, secrets, layout, aggregation))
    assert not find_leak(outcomes), f"{request}\n{outcomes[0][0]}"

    outcome = outcomes[0][0]
    assert isinstance(outcome, Answer) or re.search(REFUSALS + "|min_parties|0 complete rows", outcome), outcome


@pytest.mark.slow
@pytest.mark.essential(cover=["layout"])
@pytest.mark.parametrize(("name", "layout"), PAIR_CASES)
def test_pair_does_not_single_out_the_patient(name, layout):
    outcomes = for_all_worlds(lambda world, secrets: ask_in_turn(PAIRS[name], world, secrets, layout))
    assert outcomes == [[HELD] * len(WORLDS)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("name", PAIRS)
def test_pair_singles_out_the_patient_without_the_rules(name, monkeypatch):
    switch_off_study_rules(monkeypatch)
    assert find_leak(
        for_all_worlds(lambda world, secrets: ask_in_turn(PAIRS[name], world, secrets, "plain", checks_history=False))
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["spike/statistics", "pole/groups", "spike on a known column/response"])
def test_variable_singles_out_the_patient_without_the_rules(name, monkeypatch):
    switch_off_study_rules(monkeypatch)
    assert find_leak(for_all_worlds(lambda world, secrets: ask_approved(SINGLES[name], world, secrets)))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["filter by age/statistics", "product/statistics", "case/statistics"])
def test_oracle_finds_the_leak_without_a_threshold(name, monkeypatch):
    monkeypatch.setattr("tests.generated.disclosure.hospitals.MIN_ROWS", 1)
    monkeypatch.setattr(
        "hansa.core.disclosure.OutputChecker.for_plan", lambda self, _: type(self)(1, check_inference=False)
    )
    monkeypatch.setattr("tests.generated.disclosure.hospitals.check", lambda *_: None)
    assert find_leak(for_all_worlds(lambda world, secrets: ask_approved(SINGLES[name], world, secrets)))


@pytest.mark.parametrize("aggregation", ["secure", "site", "mean"])
def test_approved_cohort_may_leave_out_one_person(aggregation):
    patients = pd.concat(make_tables(0, 0, "plain").values())
    answer = ask_approved(in_cohort("age <> 97"), aggregation=aggregation)
    assert answer["mean"]["cd4"] == pytest.approx(patients.cd4[patients.age != 97].mean())


def test_filter_does_not_tell_whether_a_patient_has_a_value():
    present, absent = (observe(ask_approved(in_cohort("age = 97"), secrets=secrets))[0] for secrets in (0, None))
    assert present == absent


@pytest.mark.slow
@pytest.mark.parametrize("aggregation", ["secure", "site"])
@pytest.mark.parametrize(
    "isolating",
    [
        in_cohort("site = 'north'"),
        of_variable("CASE WHEN site = 'north' THEN cd4 END"),
        of_variable("1 + cd4 * (site = 'north')"),
        Request(
            Regression(("a",), target="b"),
            {
                "variables": {
                    "a": "CASE WHEN site <> 'west' THEN age END",
                    "b": "CASE WHEN site <> 'south' THEN cd4 END",
                }
            },
        ),
    ],
    ids=["filter", "missing elsewhere", "constant elsewhere", "complete rows"],
)
def test_definitions_do_not_isolate_a_site_in_a_secure_sum(isolating, aggregation):
    policy = change_rules(POLICY, scope="site") if aggregation == "site" else POLICY
    assert "min_parties" in ask(isolating.query, policy=policy, **isolating.study)

    permissive = dataclasses.replace(policy, min_parties=1)
    assert isinstance(ask(isolating.query, policy=permissive, **isolating.study), Answer)


@pytest.mark.parametrize(
    "ordinary",
    [
        in_cohort("site <> 'west'", "sex = 'f'"),
        of_variable("LN(cd4) / 2", cohort={"older": "age >= 50"}),
        Request(GroupComparison("cd4", by="older"), {"variables": {"older": "age >= 50"}}),
        Request(Statistics(("v",)), {"variables": {"v": "CASE WHEN sex = 'f' THEN cd4 * 1.1 ELSE cd4 END"}}),
    ],
    ids=["two sites", "logarithm", "groups", "case"],
)
def test_ordinary_definitions_are_answered_without_a_concern(ordinary):
    assert not has_concern(ordinary, [in_cohort("age < 40")], world=0, secrets=0, layout="plain")

    answer = ask_approved(ordinary)
    assert isinstance(answer, Answer) and not np.isnan(answer.columns["mean"]).any(), answer
