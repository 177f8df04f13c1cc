"""Nodes that read CSV files give the outcomes of the simulation in which the planted-patient suite runs."""

from dataclasses import replace

import numpy as np
import pytest

from hansa.analytics import Answer, Histogram, Quantiles, Regression, Statistics
from hansa.deployment.node.review.sections import review_run
from hansa.errors import HansaError
from tests.deployment.federation import drive
from tests.generated.disclosure.attempts import ATTEMPTS
from tests.generated.disclosure.hospitals import (
    POLICY,
    SITES,
    load_sites,
    make_plan,
    make_tables,
    simulate_at_nodes,
)
from tests.generated.disclosure.real_nodes import ask_nodes, make_policy, start_hospitals

pytestmark = pytest.mark.slow

OPTIONS = {"plain": {}, "visits": {"person": "mrn"}, "weights": {"weight": "weight"}}


def ask_simulation(query, layout, policy):
    try:
        run = simulate_at_nodes(make_plan(query), load_sites(0, 0, layout), policy)
    except HansaError as error:
        return str(error)
    return run.results["server"] if run.status == "completed" else run.cause


PARTS = 8
"""Starting nodes is costly, so each case asks them a whole part of the attempts."""


# Robust errors once differed in the first kept part, and the others reach checks of weights that no other test does.
@pytest.mark.grid(cover=["layout"], keep=["visits-site-5", "weights-pooled-1", "weights-pooled-3"])
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize(
    ("layout", "scope"), [("plain", "pooled"), ("visits", "pooled"), ("weights", "pooled"), ("visits", "site")]
)
def test_nodes_agree_with_the_simulation(tmp_path, layout, scope, part):
    policy = make_policy(scope=scope)
    # A policy refuses output per site when the run is offered, so those attempts reach no node's data.
    under_secure_sum = [name for name in ATTEMPTS if not name.endswith((" by site", "per site"))]
    names = ["secret/narrow bins", *under_secure_sum[part::PARTS]]

    # With equal columns and almost no penalty, the order of a sum decides a coefficient's sixth digit.
    queries = {name: ATTEMPTS[name] for name in names}
    queries |= {name: replace(query, ridge=1.0) for name, query in queries.items() if getattr(query, "ridge", 0)}

    async def scenario():
        async with start_hospitals(tmp_path, make_tables(0, 0, layout), policy, **OPTIONS[layout]) as fed:
            return {name: await ask_nodes(fed, queries[name]) for name in names}

    outcomes = drive(scenario(), patience=30.0 * len(names))
    if layout != "weights":  # in which the planted patient's weight prevents the answer
        assert np.isnan(outcomes["secret/narrow bins"].values).any(), "the answers must include suppressed cells"

    for name, outcome in outcomes.items():
        expected = ask_simulation(queries[name], layout, policy)
        assert isinstance(outcome, Answer) == isinstance(expected, Answer), (name, outcome, expected)
        if isinstance(expected, Answer):
            assert (outcome.rows, outcome.names, outcome.sentences) == (
                expected.rows,
                expected.names,
                expected.sentences,
            )
            np.testing.assert_allclose(outcome.values, expected.values, rtol=1e-6, atol=1e-9, err_msg=name)
        else:
            # A node adds its name to a refusal, and a simulation adds the remedy to a cause.
            reason = expected.partition("; ")[0].removeprefix("policy: ")
            assert reason in outcome, name


def test_site_scope_omits_the_rare_rows_of_a_site_and_says_so(tmp_path):
    tables = make_tables(0, 0, "plain")

    async def scenario():
        async with start_hospitals(tmp_path, tables, make_policy(scope="site")) as fed:
            queries = [Histogram("age", (50.0,)), Histogram("age", (40.0, 60.0, 90.0))]
            return [await ask_nodes(fed, query) for query in queries]

    coarse, with_patient = drive(scenario())
    patients = sum(map(len, tables.values()))
    assert sum(coarse["count"].values()) == patients and not coarse.sentences

    assert np.nansum(with_patient.values) <= patients - POLICY.min_rows
    assert "1 of the sites withheld sums" in with_patient.sentences[-1]


def test_submitter_learns_why_the_policy_refuses_before_anyone_approves(tmp_path):
    policy = make_policy("manual", scope="site", max_levels=2, columns=("age", "ward"))
    queries = [
        Quantiles(("age",)),
        Statistics(("cd4",)),
        Regression(("ward",), "age", levels={"ward": ("a", "b", "c")}),
    ]

    async def scenario():
        async with start_hospitals(tmp_path, make_tables(0, 0, "plain"), policy) as fed:
            return [await ask_nodes(fed, query) for query in queries]

    search, column, levels = drive(scenario())
    assert 'disclosure.scope = "site" does not allow' in search
    assert "disclosure.columns does not allow a query to read 'cd4'" in column
    assert "disclosure.max_levels = 2 does not allow a column with 3 levels" in levels


@pytest.mark.parametrize(
    ("query", "finding"),
    [
        (Statistics(("MRN",)), "no query may read the column 'mrn'; the option person names it"),
        (Statistics(("mrn=north-120",)), "no query may read the column 'mrn'; the option person names it"),
        (Statistics(("room",)), "no query may read the column 'room'; the option drop removes it"),
        (Regression(("age",), "hiv", "logistic", event_value="yes"), "holds 'Yes', which counts as the event"),
    ],
    ids=["person", "indicator of a person", "dropped", "spelling"],
)
def test_only_the_owner_sees_a_finding(tmp_path, query, finding):
    tables = dict(make_tables(0, 0, "visits"))
    tables["north"] = tables["north"].copy()
    tables["north"].loc[0, "hiv"] = "Yes"

    async def scenario():
        async with start_hospitals(tmp_path, tables, make_policy("manual"), person="mrn", drop="room") as fed:
            run = await fed.submit(make_plan(query).to_toml())
            await fed.until(lambda: all(fed.nodes[site].runs.review(run) for site in SITES))
            (offer,) = fed.nodes["north"].offers.pending()
            return review_run(offer), repr([await fed.view(run), await fed.events(run)])

    sections, seen_by_submitter = drive(scenario())
    (findings,) = (section for section in sections if section.key == "findings")
    assert any(finding in text for item in findings.items for text in (item.text, *item.points)), findings
    assert "no query may read" not in seen_by_submitter and "Yes" not in seen_by_submitter
