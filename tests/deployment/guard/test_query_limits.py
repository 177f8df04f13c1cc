"""Analytics queries on a node: the query limit, and protection against differencing attacks."""

from __future__ import annotations

from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import hansa as hs
from hansa.analytics import Analysis, Histogram, RecordLevelDP, Statistics
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.deployment.guard.policy.query_checks import find_differencing, require_query_left
from hansa.deployment.guard.privacy_ledger import DataBudgets
from hansa.deployment.store import Database, QuestionTable
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.plan_summary import Answered, PlanSummary, summary_of
from hansa.errors import PolicyRefused
from tests.deployment.federation import ANYTHING, DATA, drive, federation

pytestmark = pytest.mark.essential

FOUR = ("a", "b", "c", "d")
OTHER = Answered("0" * 64, FOUR, whole=True)


def query_summary(quorum: float = 1.0, column: str = "age") -> PlanSummary:
    return summary_of(hs.Plan(Analysis(query=Statistics((column,)), quorum=quorum), seed=3))


def asks_owner(policy: Policy, plan: PlanSummary, run: str, parties: Any, answered: list[tuple[str, Answered]]) -> bool:
    query = Answered(plan.question, tuple(parties), True, plan.columns)
    return find_differencing(policy, query, run, answered, tolerates_dropouts=plan.terms.quorum < 1) is not None


def past_answer(*parties: str, whole: bool = True) -> Answered:
    return Answered(query_summary().question, parties, whole)


@pytest.mark.parametrize(
    ("parties", "earlier", "is_asked"),
    [
        (FOUR, [], False),
        (FOUR, [past_answer(*FOUR), OTHER], False),  # the same answer again
        (FOUR[:3], [past_answer(*FOUR)], True),
        ((*FOUR, "e"), [OTHER, past_answer(*FOUR)], True),
        ((*FOUR, "e", "f"), [past_answer(*FOUR)], False),  # differs by two parties, which meets min_parties
        (
            ("a", "b", "c", "e"),
            [past_answer(*FOUR)],
            True,
        ),  # the sums over all four-party subsets of five would reveal each party's
        ((*FOUR, "e", "f"), [past_answer(*FOUR), past_answer(*FOUR, "e", "f", "g", "h")], False),
        ((*FOUR, "e", "f"), [past_answer(*FOUR), past_answer("a", "b", "c", "e", "f", "g")], True),
        (FOUR[:3], [OTHER], False),
        (FOUR, [past_answer(*FOUR, whole=False)], True),  # any party may have dropped out
    ],
)
def test_differencing_goes_to_the_owner(parties: tuple[str, ...], earlier: list[Answered], is_asked: bool) -> None:
    def check(plan: PlanSummary, min_parties: int = 2) -> bool:
        return asks_owner(Policy(min_parties=min_parties), plan, "new", parties, [("old", each) for each in earlier])

    assert check(query_summary()) == is_asked
    assert not check(query_summary(column="dose"))
    assert not check(query_summary(), min_parties=1)
    if any(record.question == query_summary().question for record in earlier):
        assert check(query_summary(quorum=0.5))


@pytest.mark.parametrize(
    ("settings", "refused"),
    [
        ({}, False),
        ({"min_rows": 4}, True),
        ({"record_level_dp": RecordLevelDP(10.0)}, False),
        ({"record_level_dp": RecordLevelDP(1e9)}, True),  # the noise is too small to hide a count
    ],
)
def test_plan_cannot_lower_minimum_row_count(settings: Any, refused: bool) -> None:
    plan = hs.Plan(Analysis(query=Histogram("age", (50.0,)), **settings))
    policy = Policy(protocols=("*",), learners=("*",), submitters=("*",), data=("*",))
    with pytest.raises(PolicyRefused, match=r"min_rows = 5 .*does not allow") if refused else nullcontext():
        check(policy, plan, RunRequest("r1", plan.digest, "ada", DATA, FOUR))


def test_queries_on_overlapping_columns_count_as_same() -> None:
    """Bounds do not change an exact mean, nor a seed a count, so differencing would still isolate one party."""
    first, other = (
        summary_of(hs.Plan(Analysis(query=query)))
        for query in (Statistics(("age", "dose")), Statistics(("dose",), (0.0,), (9.0,)))
    )
    assert first.question != other.question
    before = [("old", Answered(first.question, FOUR, True, first.columns))]
    assert not asks_owner(Policy(), other, "new", FOUR, before)
    assert not asks_owner(Policy(), other, "new", (*FOUR, "e", "f"), before)
    assert not asks_owner(Policy(), query_summary(column="time"), "new", FOUR[:3], before)
    assert asks_owner(Policy(), other, "new", FOUR[:3], before)


def test_query_digest_depends_only_on_query() -> None:
    assert query_summary().question == query_summary(quorum=0.5).question != query_summary(column="dose").question
    assert summary_of(hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax())).question == ""


def test_retry_is_not_new_query_unless_party_is_missing(tmp_path: Path) -> None:
    database = Database(tmp_path / "node.db")
    table, policy = QuestionTable(database), Policy(min_parties=2)
    for record in (past_answer(*FOUR, whole=False), past_answer(*FOUR, whole=False)):
        table.add("first", DATA, record)
    table.add("second", "other data", OTHER)
    assert table.about(DATA) == [("first", past_answer(*FOUR, whole=False))]
    assert not asks_owner(policy, query_summary(quorum=0.5), "first", FOUR, table.about(DATA))
    assert asks_owner(policy, query_summary(quorum=0.5), "first", FOUR[:3], table.about(DATA))
    database.close()


def test_repeat_with_unnamed_parties_goes_to_the_owner(tmp_path: Path) -> None:
    """With ``mean()``, a node learns the number of other parties, but not whether one was replaced."""
    database = Database(tmp_path / "node.db")
    with AuditLog(tmp_path / "audit", float) as audit:
        budgets = DataBudgets(database, lambda: Policy(min_parties=2), audit, float)
        for run, is_asked in (("1", False), ("1", False), ("2", True)):
            offer = Offer(run, 1, "", "", "", "ada", DATA, {"client": ("a",)}, {}, {}, 1.0, others={"client": 3})
            start = Start(run, 1, offer.roles, others=offer.others)
            assert budgets.query_history.update_request(offer, query_summary()) == is_asked
            budgets.begin(offer, start, query_summary())
            budgets.query_history.release(run)
    database.close()


def test_other_parties_are_noticed_under_another_name_of_the_data(tmp_path: Path) -> None:
    def make_offer(data, parties):
        return Offer(data, 1, "", "", "", "ada", data, {"client": parties}, {}, {}, 1.0)

    with closing(Database(tmp_path / "node.db")) as database, AuditLog(tmp_path / "audit", float) as audit:
        budgets = DataBudgets(database, Policy, audit, float)
        budgets.ledger.add_keys({(DATA, "file"), ("alias", "file")})
        budgets.begin(make_offer(DATA, FOUR), Start(DATA, 1, {"client": FOUR}), query_summary())
        budgets.query_history.release(DATA)

        assert budgets.query_history.update_request(make_offer("alias", FOUR[:3]), query_summary())
        assert not budgets.query_history.update_request(make_offer("other", FOUR[:3]), query_summary())


PLAN = """
[protocol]
name = "analysis"
query = { name = "histogram", column = "target", edges = [0.5, 1.5] }
deadline = 20.0
[[aggregation]]
name = "clip"
clip_norm = 1.0
[[aggregation]]
name = "secure_sum"
"""


@pytest.mark.slow
def test_node_enforces_query_policy(tmp_path: Path) -> None:
    names = [f"node-{index}" for index in range(4)]

    async def scenario() -> None:
        policy = replace(ANYTHING, min_parties=2, max_queries={DATA: 3})
        async with federation(tmp_path, start=names, policy=policy) as fed:
            ends = []
            for parties in (names, names, names, names):
                view = await fed.end(await fed.submit(PLAN, parties=parties))
                ends.append("" if view.status == "completed" else f"{view.cause}")
            assert [bool(cause) for cause in ends] == [False, False, False, True]
            assert "max_queries = 3" in ends[3]

    drive(scenario())


def test_max_queries_leaves_room_for_all_queries_of_a_run() -> None:
    policy = Policy(max_queries={DATA: 4})

    require_query_left(policy, DATA, 2, needed=2)
    with pytest.raises(PolicyRefused, match="max_queries = 4"):
        require_query_left(policy, DATA, 2, needed=3)


@pytest.mark.parametrize(
    ("parties", "approved", "is_refused"), [(FOUR[:3], True, False), (FOUR[:3], False, True), (FOUR, True, True)]
)
def test_approved_differencing_covers_only_the_approved_parties(parties, approved, is_refused) -> None:
    answered = [
        ("first", Answered("mean", FOUR, True, ("age",))),
        ("second", Answered("mean", parties, True, ("age",), approved=approved)),
    ]
    query = Answered("mean", FOUR[:3], True, ("age",))

    assert bool(find_differencing(Policy(min_parties=2), query, "third", answered)) == is_refused
