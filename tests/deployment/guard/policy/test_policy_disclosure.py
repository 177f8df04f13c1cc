"""The disclosure rules that follow from the plan and the policy alone are applied when a run is offered."""

from dataclasses import dataclass, replace

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.analytics import (
    Analysis,
    Answer,
    Contingency,
    HeavyHitters,
    Histogram,
    Quantiles,
    Query,
    RecordLevelDP,
    Regression,
    Statistics,
    Survival,
)
from hansa.core.disclosure import Cells, DisclosureRules, OutputChecker
from hansa.data.forms import check_shard
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.deployment.wire.plan_summary import PlanSummary, summary_of
from hansa.errors import PolicyRefused
from hansa.privacy.claims import list_claims
from tests.generated.disclosure.attempts import ATTEMPTS

pytestmark = pytest.mark.essential

POLICY = Policy(protocols=("*",), submitters=("*",), data=("*",))
FOUR = ("a", "b", "c", "d")


@dataclass(frozen=True)
class Total(Query):
    """A query of another package. Its setting ``unit`` is no column, and its supports cover the sums in ``declared``."""

    column: str
    unit: str = "years"
    declared: tuple[str, ...] = ()

    def first(self):
        return {}

    def shapes(self, state):
        return {"rows": (1,), "total": (1,)}

    def supports(self, state):
        if not self.declared:
            return []
        return [Cells("rows", (1,), lambda table: np.zeros(len(table), int), covers=self.declared)]

    def sums(self, table, state):
        return {"rows": np.array([len(table)]), "total": table.columns([self.column]).sum(axis=0)}

    def next(self, state, total):
        return Answer.of([self.column], {self.unit: total["total"]})


def make_plan(query, **settings):
    return hs.Plan(Analysis(query=query, **settings), aggregation=hs.clip(1.0) | hs.secure_sum())


def find_refusal(plan, policy=POLICY, **rules):
    """Return the reason for which a node refuses a plan's summary, as its worker sends it; empty if it does not."""
    summary = msgspec.json.decode(msgspec.json.encode(summary_of(plan)), type=PlanSummary)
    request = RunRequest("r", plan.digest, "ada", "hearts", FOUR)
    try:
        check(replace(policy, disclosure=DisclosureRules(**rules)), summary, request, claims=list_claims(plan))
    except PolicyRefused as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    "query",
    [
        Regression(("ward",), "cd4", levels={"ward": FOUR}),
        Contingency("ward", "hiv", row_values=FOUR),
        HeavyHitters("ward", values=FOUR),
    ],
    ids=lambda query: type(query).__name__,
)
def test_too_many_listed_levels(query):
    refusal = find_refusal(make_plan(query), max_levels=3)
    assert "disclosure.max_levels = 3 does not allow a column with 4 levels; list fewer levels" in refusal
    assert find_refusal(make_plan(query), max_levels=4) == ""


def test_search_under_the_site_scope():
    assert "query a histogram" in find_refusal(make_plan(Quantiles(("age",))), scope="site")
    assert find_refusal(make_plan(Quantiles(("age",)))) == ""
    assert find_refusal(make_plan(Histogram("age", (50.0,))), scope="site") == ""


@pytest.mark.parametrize(
    ("query", "unlisted"),
    [
        (Statistics(("AGE", "ward=a", "a=b=c")), ""),
        (Survival("age", (50.0,), event_value="yes"), ""),  # only the node's table tells which column is the target
        (Statistics(("age", "hiv=yes")), "hiv=yes"),
        (Survival("age", (50.0,), by="hiv"), "hiv"),
        (Regression(("age",), "ward", "poisson", exposure="days"), "days"),
    ],
)
def test_columns(query, unlisted):
    refusal = find_refusal(make_plan(query), columns=("age", "Ward", "a=b"))
    if unlisted:
        assert f"disclosure.columns does not allow a query to read '{unlisted}'; remove it" in refusal
    else:
        assert refusal == ""


@pytest.mark.slow
def test_every_built_in_query_names_all_its_columns():
    for query in ATTEMPTS.values():
        summary = summary_of(make_plan(query))
        derived = {"@prediction", "@outcome", *getattr(query, "variables", ())}
        models = {variable.model for variable in getattr(query, "variables", {}).values()}
        assert set(summary.safeguards.outline.columns) == set(summary.columns) - derived - models, query


def test_only_columns_are_limited_under_noise_or_if_single_rows_are_allowed():
    query = HeavyHitters("ward", values=FOUR)
    single_rows = replace(POLICY, min_rows=1)
    for plan, policy in [
        (make_plan(query, record_level_dp=RecordLevelDP(1.0)), POLICY),
        (make_plan(query), single_rows),
    ]:
        assert find_refusal(plan, policy, max_levels=3) == ""
        assert "disclosure.columns" in find_refusal(plan, policy, columns=("age",))


def test_query_of_another_package():
    assert "implement Query.supports" in find_refusal(make_plan(Total("age")))
    assert find_refusal(make_plan(Total("age")), require_declarations=False) == ""

    assert "the sum 'total'" in find_refusal(make_plan(Total("age", declared=("rows",))))
    assert find_refusal(make_plan(Total("age", declared=("rows", "total"))), columns=("age",)) == ""


def test_target_of_a_source_that_is_no_table_is_checked_against_the_data():
    data = hs.data.arrays(np.ones((8, 1)), np.arange(8) % 2, features=["age"]).partition(hs.data.IID(), parties=1)
    checker = OutputChecker(5, DisclosureRules(columns=("age",)))
    shard = msgspec.structs.replace(data.shard(0), table=None, output_checker=checker)

    check_shard(make_plan(Statistics(("age",))), shard)
    with pytest.raises(PolicyRefused, match="columns does not allow a query to read 'target'"):
        check_shard(make_plan(Statistics(("target",))), shard)
