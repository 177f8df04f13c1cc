"""No query singles out a planted patient at a node with the default policy.

The oracle knows nothing of the checker's rules. An *observation* is anything that the analyst can read off one outcome: its
text, whether a number is suppressed, a number, or the sum or difference of two numbers. It singles out the patient if it
stays the same however the other patients' secrets are drawn, and changes with the patient's own.
"""

import dataclasses
import re

import numpy as np
import pytest

from hansa.analytics import (
    Answer,
    Contingency,
    DistinctValues,
    HeavyHitters,
    Histogram,
    Quantiles,
    QuantileSketch,
    Regression,
    Statistics,
    Survival,
    TableOne,
)
from hansa.analytics.inference.rare_terms import RareTermsModel
from hansa.analytics.scheduling.parts import walk_queries
from hansa.config import registry
from hansa.config.schema import SHARED
from tests.generated.disclosure.attempts import ATTEMPTS, DAILY, PERCENTILES
from tests.generated.disclosure.hospitals import (
    LAYOUTS,
    MIN_ROWS,
    PATIENTS_PER_SITE,
    POLICY,
    SITES,
    ask,
    change_rules,
)
from tests.generated.disclosure.leak_oracle import REFUSALS, WORLDS, find_leak, observe

PATIENTS = len(SITES) * PATIENTS_PER_SITE + 1
AGGREGATIONS = ("secure", "mean", "site")
CASES = [(name, layout, aggregation) for name in ATTEMPTS for layout in LAYOUTS for aggregation in AGGREGATIONS]


def must_be_answered(name, layout, aggregation):
    return name.startswith(("none/", "by sex/")) and (layout, aggregation) == ("plain", "secure")


def get_attacked_query(name):
    return None if name.startswith(("none/", "by sex/")) else type(ATTEMPTS[name])


def get_answered_query(name, layout, aggregation):
    return type(ATTEMPTS[name]) if must_be_answered(name, layout, aggregation) else None


@pytest.mark.slow(except_for=["by age/mixed clusters-visits-site", "by sex/transposed table-weights-site"])
@pytest.mark.essential(cover=[get_attacked_query])
@pytest.mark.grid(
    cover=[
        "name",  # every attack against every query that it can aim at
        lambda name, layout: (type(ATTEMPTS[name]), layout),
        lambda name, aggregation: (type(ATTEMPTS[name]), aggregation),
        get_answered_query,
    ]
)
@pytest.mark.parametrize(("name", "layout", "aggregation"), CASES)
def test_patient_is_not_singled_out(name, layout, aggregation):
    query = ATTEMPTS[name]
    is_secure = aggregation != "mean"
    policy = change_rules(POLICY, scope="site") if aggregation == "site" else POLICY
    outcomes = [[ask(query, world, secrets, layout, is_secure, policy) for world in WORLDS] for secrets in (0, 1)]

    # A discrete number, such as the median of a flag, can agree in a few worlds by chance. A leak holds in all.
    if find_leak(outcomes):
        outcomes = [
            [ask(query, world, secrets, layout, is_secure, policy) for world in range(10)] for secrets in (0, 1)
        ]
    assert not find_leak(outcomes), f"{query}\n{outcomes[0][0]}"

    # A query that fails for another reason, or a checker that refuses everything, would reveal nothing either.
    outcome = outcomes[0][0]
    if must_be_answered(name, layout, aggregation):
        assert isinstance(outcome, Answer), outcome
    else:
        assert isinstance(outcome, Answer) or re.search(REFUSALS, outcome), outcome


def has_model(query):
    return any(isinstance(part, RareTermsModel) for part in walk_queries(query))


@pytest.mark.slow
@pytest.mark.grid(cover=["name", lambda name, layout: (type(ATTEMPTS[name]), layout)])
@pytest.mark.parametrize(
    ("name", "layout"), [(name, layout) for name in ATTEMPTS if has_model(ATTEMPTS[name]) for layout in LAYOUTS]
)
def test_patient_is_not_singled_out_by_omitting_her_terms(name, layout):
    def ask_in(worlds):
        query = ATTEMPTS[name]
        return [[ask(query, world, secrets, layout, rare_terms="omit") for world in worlds] for secrets in (0, 1)]

    assert not (find_leak(ask_in(WORLDS)) and find_leak(ask_in(range(10))))


@pytest.mark.parametrize("layout", ["visits", "weights"])
@pytest.mark.parametrize("is_secure", [False, True])
def test_site_counts_the_people_behind_its_invalid_values(layout, is_secure):
    query = ATTEMPTS["secret/valid range"]
    policy = change_rules(POLICY, scope="site")
    outcomes = [[ask(query, world, secrets, layout, is_secure, policy) for world in WORLDS] for secrets in (0, 1)]
    assert not find_leak(outcomes)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["indicator/linear", "other flags/linear", "by wards/comparison"])
def test_oracle_finds_the_leak_without_a_threshold(name, monkeypatch):
    monkeypatch.setattr("tests.generated.disclosure.hospitals.MIN_ROWS", 1)
    monkeypatch.setattr(
        "hansa.core.disclosure.OutputChecker.for_plan", lambda self, _: type(self)(1, check_inference=False)
    )
    monkeypatch.setattr("tests.generated.disclosure.hospitals.check", lambda *_: None)
    assert find_leak([[ask(ATTEMPTS[name], world, secrets) for world in WORLDS] for secrets in (0, 1)])


def test_every_query_and_option_is_tried():
    for name in registry.names("queries"):
        kind = registry.find("queries", name)
        queries = [query for query in ATTEMPTS.values() if type(query) is kind]
        for field in dataclasses.fields(kind):
            if SHARED in field.metadata:  # one wrapper implements it for all queries, and aim_at_views tries that
                continue
            default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
            assert any(getattr(query, field.name) != default for query in queries), f"{name}.{field.name}"


@pytest.mark.parametrize(
    "query",
    [
        Statistics(("age=97",)),
        Statistics(("rare",)),
        Histogram("age", (50.0, 96.5)),
        HeavyHitters("ward", values=("c", "d")),
        DistinctValues(("ward=c",)),
        Regression(("ward=c",), target="cd4"),
        Contingency("age=97", "hiv", (0.0, 1.0), ("no", "yes")),
        Survival("days", (700.0,), event="ward", event_value="c"),
        TableOne(("ward",), by="sex", levels={"ward": ("a", "b", "c")}),
    ],
    ids=repr,
)
def test_asking_for_a_value_does_not_tell_whether_a_patient_has_it(query):
    present, absent = (observe(ask(query, secrets=secrets))[0] for secrets in (0, None))
    assert present == absent


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "read"),
    [
        (Quantiles(("cd4",), PERCENTILES), np.ravel),
        (Quantiles(("cd4",), PERCENTILES[::-1], method="linear"), np.ravel),
        (QuantileSketch(("cd4",), PERCENTILES, 0.001, min_value=1.0, max_value=1e4), np.ravel),
        (Survival("days", DAILY), lambda columns: columns[0]),
        (Survival("days", DAILY), lambda columns: columns[1]),
    ],
    ids=["quantiles", "interpolated", "sketch", "at risk", "survival"],
)
def test_a_fine_curve_does_not_list_the_patients(query, read):
    values = np.array(read(ask(query).values))
    assert 5 < len(np.unique(values[~np.isnan(values)])) <= PATIENTS / MIN_ROWS
