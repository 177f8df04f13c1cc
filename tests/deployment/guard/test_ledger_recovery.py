"""No accident refunds a node's limits, and a change of members does not block a column."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec.structs import replace as replace_fields

import hansa as hs
from hansa.analytics import Analysis, Histogram, RecordLevelDP
from hansa.deployment.guard.ledger.owner_messages import ConfirmBudget
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.query_checks import find_differencing, is_exact
from hansa.deployment.node.budget_handlers import confirm_budget, list_budgets
from hansa.deployment.operations import backup, restore
from hansa.deployment.store.tables.ledger_gaps import MissedRun
from hansa.deployment.wire import api
from hansa.deployment.wire.charges import Charge, describe_query
from hansa.deployment.wire.packets import Start
from hansa.deployment.wire.plan_summary import Answered, summary_of
from tests.deployment.federation import ANYTHING, DATA, PLAN, TWO, drive, federation
from tests.deployment.guard.limited_queries import NODE, NOISY, QUERY, ask, remove

pytestmark = pytest.mark.essential

SECURE = QUERY + '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "secure_sum"\n'


@pytest.mark.slow
@pytest.mark.parametrize("accident", ["database", "log, then database", "both", "restore", "rollback"])
def test_accident_refunds_nothing(tmp_path: Path, accident: str) -> None:
    home = tmp_path / NODE

    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[NODE]) as fed:
            await fed.stop_node(NODE)
            backup.take(home, tmp_path / "backup.tar", time.time())
            shutil.copytree(home, tmp_path / "copy")

            node = await fed.start_node(NODE)
            assert not node.budgets.ledger.gaps.all(), "a normal restart leaves no gap"
            first = await ask(fed)
            assert first.status == "completed", first.cause
            await fed.until(lambda: node.runs.state(first.run) == "ended")
            await fed.caller.ask(api.ForgetRun(first.run), api.Done)
            await fed.stop_node(NODE)

            if accident == "log, then database":
                remove(home, "audit.*")
                await fed.start_node(NODE)
                await fed.stop_node(NODE)
            if accident in ("restore", "rollback"):
                shutil.rmtree(home)
            else:
                remove(home, "node.db*", *(["audit.*"] if accident == "both" else []))
            if accident == "restore":
                restore.restore(tmp_path / "backup.tar", home, time.time())
            elif accident == "rollback":
                shutil.copytree(tmp_path / "copy", home)

            # The limit is set only after the accident.
            limited = fed.settings(NODE, replace(ANYTHING, max_epsilon={DATA: 1.5}))
            node = await fed.start_node(NODE, limited, connect=accident != "rollback")
            if accident == "rollback":
                await fed.until(lambda: node.ledger_recovery._has_reached_hub)

            if accident == "both":  # the node finds this one without the hub
                assert node.budgets.ledger.gaps.list_open(DATA)[0].cause == "lost"

            (budget,) = list_budgets(node).datasets
            if accident.endswith("database"):
                assert not budget.frozen
            else:
                assert budget.frozen == ("max_epsilon",)
                assert [missed.run for missed in budget.missed] == [first.run]
                if accident != "rollback":
                    assert "hansa budget confirm" in (await ask(fed)).cause
                (budget,) = confirm_budget(node, ConfirmBudget(DATA)).datasets

            assert (budget.epsilon, budget.queries, budget.frozen) == (1.0, 1, ())
            assert "example-level" in budget.scope
            if accident != "rollback":  # such a home connects only after a backup and a restore
                assert "does not allow an epsilon of 2" in (await ask(fed)).cause

    drive(scenario())


@pytest.mark.slow
def test_restore_refunds_no_query(tmp_path: Path) -> None:
    home = tmp_path / NODE

    async def scenario() -> None:
        async with federation(tmp_path, TWO, policy=replace(ANYTHING, max_queries={DATA: 2}), start=()) as fed:

            async def ask_exactly() -> api.RunView:
                return await fed.end(await fed.submit(QUERY, parties=(NODE,)))

            await fed.start_node(NODE)
            await fed.stop_node(NODE)
            backup.take(home, tmp_path / "backup.tar", time.time())

            await fed.start_node(NODE)
            assert (await ask_exactly()).status == "completed"
            await fed.stop_node(NODE)
            shutil.rmtree(home)
            restore.restore(tmp_path / "backup.tar", home, time.time())

            node = await fed.start_node(NODE)
            assert "cannot enforce [policy] max_queries" in (await ask_exactly()).cause
            await fed.run(PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 1"), parties=(NODE,))

            (budget,) = confirm_budget(node, ConfirmBudget(DATA)).datasets
            assert (budget.queries, budget.frozen) == (1, ())
            assert (await ask_exactly()).status == "completed"
            assert "max_queries = 2" in (await ask_exactly()).cause

    drive(scenario())


@pytest.mark.slow
def test_hub_cannot_set_the_price_of_a_waiting_run(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, policy=replace(ANYTHING, approval="manual"), start=[NODE]) as fed:
            node = fed.nodes[NODE]
            run = await fed.submit(NOISY, parties=(NODE,))
            await fed.until(lambda: node.runs.review(run))

            # After an accident, the hub lists the waiting run as one that has cost next to nothing.
            cheap = replace_fields(node.runs.described(run).summary.expense, epsilon=0.001, divergences=())
            node.ledger_recovery.note_rollback("accident")
            node.budgets.ledger.gaps.add_missed(MissedRun(run, 1, Charge(DATA, expense=cheap)))
            confirm_budget(node, ConfirmBudget(DATA))

            node.offers.approve(run)
            assert (await fed.end(run)).status == "completed"
            assert node.budgets.spent(DATA) >= 1.0

    drive(scenario())


@pytest.mark.slow
def test_owner_decides_after_a_site_has_left(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, policy=replace(ANYTHING, min_parties=2)) as fed:
            three = fed.names[:3]
            assert (await fed.end(await fed.submit(SECURE))).status == "completed"
            await fed.stop_node("node-3")
            await fed.caller.ask(api.Revoke("node-3"), api.Done)

            run = await fed.submit(SECURE, parties=three)
            for name in three:
                node = fed.nodes[name]
                await fed.until(lambda node=node: node.runs.state(run) == "pending")
                (request,) = node.offers.pending()
                assert request.facts.budget.differencing.endswith("at node-3")
                node.offers.approve(run)
            assert (await fed.end(run)).status == "completed"

            assert (await fed.end(await fed.submit(SECURE, parties=three))).status == "completed"

    drive(scenario())


@pytest.mark.parametrize("spelling", ["cd4 count ", "CD4  Count", "cd4 count =5", "target"])
def test_every_spelling_is_the_same_column(spelling: str) -> None:
    earlier = [("old", Answered("1", tuple("abcd"), True, ("cd4 count",)))]
    query = Answered("2", tuple("abc"), True, (spelling,))

    def is_differencing(query: Answered) -> bool:
        return find_differencing(Policy(), query, "new", earlier, target="CD4 count") is not None

    assert is_differencing(query)
    assert is_differencing(Answered("2", query.parties, True, query.columns, noise_delta=0.5))
    assert not is_differencing(Answered("2", query.parties, True, query.columns, noise_delta=1e-6))


@pytest.mark.parametrize(
    ("noise", "exact"),
    [(None, True), (RecordLevelDP(1.0), False), (RecordLevelDP(11.0), True), (RecordLevelDP(1.0, delta=0.5), True)],
)
def test_only_sufficient_noise_exempts_a_query(noise: RecordLevelDP | None, exact: bool) -> None:
    plan = summary_of(hs.Plan(Analysis(query=Histogram("age", (50.0,)), record_level_dp=noise)))
    query = describe_query(plan, Start("0" * 16, 1, {"client": ("a", "b")}))
    assert is_exact(Policy(), query) == exact
