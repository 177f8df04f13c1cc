"""A dataset's privacy budget holds across runs, node crashes and servers that request extra rounds."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from hansa import FedAvg
from hansa.artifacts.saved_run import read_run
from hansa.config.plan_files import content_of
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.events import LocalDPEvent, PoissonSampled, PureDPEvent
from hansa.core.privacy.relation import Relation
from hansa.deployment.audit_log.reader import records
from hansa.deployment.guard.policy import Policy, check_privacy
from hansa.deployment.guard.policy.profiles import describe_promise
from hansa.deployment.guard.privacy_ledger import DataBudgets, compute_balance
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.operations.doctor.budgets import check_budgets
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import ExpenseTable, NodeRunTable
from hansa.deployment.store.snapshot import reset_after_restore
from hansa.deployment.wire import api
from hansa.deployment.wire.plan_summary import PlanSummary, Safeguards
from hansa.errors import PolicyRefused, StoreError
from hansa.privacy import GaussianEvent, SelfComposed, account
from hansa.privacy.renyi_filter import Expense, expense, lifetime
from tests.deployment.federation import ANYTHING, DATA, Federation, drive, federation
from tests.deployment.guard.private_plan import PLAN
from tests.deployment.store.databases import open_sqlite

pytestmark = pytest.mark.essential

COST = expense(Allowance(2.0, 1e-5, GaussianEvent(4.0), rounds=3, population=2))
"""The privacy cost of one run of the plan: epsilon 1.70, or 2.71 for two runs."""
ALLOWED = 4
"""The maximum number of rounds within the plan's budget."""
NAMES = ["node-0", "node-1"]


def answers(fed: Federation) -> list[int]:
    return [int(count) for (count,) in fed.nodes["node-0"].database.read("SELECT answers FROM expenses ORDER BY rowid")]


@pytest.fixture
def table(tmp_path: Path) -> Iterator[ExpenseTable]:
    """Yield the ledger of a node that has accepted run "a"."""
    database = open_sqlite(tmp_path / "node.db")
    database.write("INSERT INTO node_runs (run, state, offer, since) VALUES ('a', 'accepted', x'', 0)")
    ledger = ExpenseTable(database)
    ledger.reserve("a", DATA, COST)
    yield ledger
    database.close()


def test_spending_per_row_is_never_called_per_person(table: ExpenseTable) -> None:
    def promise() -> str:
        policy = Policy(profile="private", max_epsilon={DATA: 8.0})
        return describe_promise(policy, DATA, has_person=True, row_charges=table.count_row_charges(DATA))

    table.set_unit("b", is_per_person=True)
    table.reserve("b", DATA, COST)
    assert "epsilon = 8 per row" in promise()

    table.set_unit("a", is_per_person=True)  # its next attempt, after the binding has named a person
    assert "epsilon = 8 per row" in promise()


def test_spending_per_person_is_called_so(tmp_path: Path) -> None:
    database = open_sqlite(tmp_path / "node.db")
    ledger = ExpenseTable(database)
    ledger.set_unit("a", is_per_person=True)
    ledger.reserve("a", DATA, COST)
    assert ledger.count_row_charges(DATA) == 0
    database.close()


def test_unused_reservation_is_refunded(table: ExpenseTable) -> None:
    assert table.answer("a", 1, 1)
    assert table.of(DATA) == [(COST, 3)]
    table._db.write("UPDATE node_runs SET state = 'ended'")
    assert table.of(DATA) == [(COST, 1)] and table.of("other") == [] == table.of(DATA, but="a")


def test_round_counts_once_per_attempt(table: ExpenseTable) -> None:
    assert [table.answer("a", *attempt_and_round) for attempt_and_round in [(1, 1), (1, 1), (2, 1), (2, 2), (2, 2), (2, 3), (3, 1)]] == [
        True, True, True, True, True, False, False,
    ]  # fmt: skip
    table.reserve("a", DATA, COST)  # another attempt does not raise the limit
    assert table.answers("a") == 3 and not table.answer("a", 4, 1)


@pytest.mark.parametrize("trained_rounds", [0, 3])
def test_final_release_is_allowed_once_and_never_in_place_of_a_round(table: ExpenseTable, trained_rounds) -> None:
    table.reserve("b", DATA, Expense(1.0, 1e-5, 4, (), whole=True, final_round=4))
    assert all(table.answer("b", 1, round + 1) for round in range(trained_rounds))
    if trained_rounds == 3:
        assert not table.answer("b", 2, 3)

    assert table.answer("b", 1, 4)
    assert table.answer("b", 1, 4)  # the next message of the same secure sum
    assert not table.answer("b", 2, 4)
    assert not table.answer("b", 2, 1)

    table.close_last_answer("b")
    assert not table.answer("b", 1, 4)


@pytest.mark.slow
def test_crash_during_noised_evaluation_counts_it_once(tmp_path: Path) -> None:
    plan = PLAN.partition("[[aggregation]]")[0] + '[privacy]\nepsilon = 2.0\nunit = "example"\nevaluation_share = 0.2\n'

    async def scenario() -> None:
        async with federation(tmp_path, start=NAMES) as fed:
            mailbox = fed.nodes["node-0"].mailbox
            put = mailbox.put

            def failing_put(peer: str, run: str, *rest: Any, **more: Any) -> None:
                if run and answers(fed) == [4]:
                    raise StoreError("power failure")
                put(peer, run, *rest, **more)

            mailbox.put = failing_put  # type: ignore[method-assign]
            run = await fed.submit(plan.replace("20.0", "120.0"), parties=NAMES)
            await fed.until(lambda: "node-0" in fed.ended, "node-0 ends")
            assert isinstance(fed.ended.pop("node-0"), StoreError)
            await fed.stop_node("node-0", crash=True)
            await fed.start_node("node-0")

            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert answers(fed) == [4]
            assert fed.nodes["node-0"].budgets.spent(DATA) == 2.0

    drive(scenario())


def test_restored_node_charges_full_reservation(table: ExpenseTable, tmp_path: Path) -> None:
    table.answer("a", 1, 1)
    reset_after_restore(table._db, Spool(tmp_path / "spool"), 0.0, 1.0)
    assert table.answers("a") == 3


def test_lifetime_epsilon_composes_all_runs() -> None:
    assert lifetime([]) == lifetime([(COST, 0)]) == 0.0
    assert lifetime([(COST, 3)]) == COST.epsilon
    examples = expense(Allowance(1.5, 1e-5, None, rounds=3, population=1))  # DP-SGD: each party calibrates its noise
    assert lifetime([(examples, 3), (examples, 1)]) == 3.0
    answer = Allowance(1.0, 1e-5, LocalDPEvent(PureDPEvent(0.1)), rounds=10, population=1)
    assert account(answer.after(100)).epsilon <= lifetime([(expense(answer), 10)] * 10) < 10 * 0.99
    for runs in (2, 5, 20):
        exact = account(SelfComposed(GaussianEvent(4.0), 3 * runs)).epsilon
        assert exact <= lifetime([(COST, 3)] * runs) < 1.1 * exact < runs * COST.epsilon


EXAMPLES = expense(Allowance(1.5, 1e-5, None, rounds=3, population=1))
LOCAL = expense(Allowance(1.0, 1e-5, LocalDPEvent(PureDPEvent(0.1)), rounds=3, population=1))


def admit(cost, spent=(), limit=20.0, **settings):
    summary = PlanSummary(
        "", "fedavg", "softmax", (), True, FedAvg(rounds=3, cohort=2).terms(), Safeguards(1.0), expense=cost
    )
    check_privacy(Policy(max_epsilon={DATA: limit}, **settings), summary, DATA, [(run, 3) for run in spent])


@pytest.mark.parametrize("multiplier", [1.0, 4.0, 20.0])
def test_conversion_to_replace_one_bounds_doubled_sensitivity(multiplier) -> None:
    cost = expense(Allowance(50.0, 1e-5, GaussianEvent(multiplier), rounds=3, population=2))
    exact = account(SelfComposed(GaussianEvent(multiplier / 2), 3)).epsilon
    for relation in (Relation("client", "replace-one"), Relation("example", "add/remove")):
        assert exact <= lifetime([(cost, 3)], relation=relation) < 1.25 * exact


def test_exact_evaluation_is_refused_under_a_budget() -> None:
    summary = PlanSummary("", "evaluate", "softmax", (), True, FedAvg(rounds=1, cohort=2).terms(), Safeguards(1.0))
    with pytest.raises(PolicyRefused, match="hansa evaluate reports exact figures"):
        check_privacy(Policy(max_epsilon={DATA: 10.0}), summary, DATA)


def test_budget_keeps_relation_of_first_run() -> None:
    with pytest.raises(PolicyRefused, match=r'relation .client-level, add/remove.*epsilon_unit = "example"'):
        admit(EXAMPLES, [COST])
    with pytest.raises(PolicyRefused, match='epsilon_adjacency = "replace-one"'):
        admit(LOCAL, [COST])
    admit(LOCAL, [COST], epsilon_adjacency="replace-one")
    admit(EXAMPLES, [COST], epsilon_unit="example")
    admit(COST, [EXAMPLES])
    with pytest.raises(PolicyRefused, match=r"an epsilon of 5\.\d+.*example-level"):  # not 1.5 + 1.7
        admit(COST, [EXAMPLES], limit=4.0)


def test_policy_fixes_relation_of_budget() -> None:
    with pytest.raises(PolicyRefused, match="does not imply one"):
        admit(EXAMPLES, epsilon_unit="client")
    with pytest.raises(PolicyRefused, match="earlier runs on this dataset have no such guarantee"):
        admit(COST, [EXAMPLES], epsilon_unit="client")
    with pytest.raises(PolicyRefused, match=r"max_delta.*under replace-one adjacency"):
        admit(EXAMPLES, epsilon_adjacency="replace-one")


def test_expense_of_0_2_still_counts() -> None:
    stored = {**msgspec.structs.asdict(COST)}
    del stored["adjacency"], stored["noise"]
    decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(stored), type=Expense)
    assert decoded == msgspec.structs.replace(COST, noise="unknown")


def test_expense_is_marked_replace_one(table: ExpenseTable) -> None:
    table.mark_replace_one("a")
    assert [cost.relation for cost, _ in table.of(DATA)] == [("client", "replace-one")]


@pytest.mark.slow
def test_run_without_budget_shows_in_ledger_and_lineage(tmp_path: Path) -> None:
    plain = PLAN.partition("[[aggregation]]")[0]

    async def scenario() -> None:
        async with federation(tmp_path, start=NAMES) as fed:
            pilot = await fed.submit(plain, parties=NAMES)
            assert (await fed.end(pilot)).status == "completed"
            second = await fed.submit(f'{PLAN}[inputs]\nmodel = "run:{pilot}"', parties=NAMES)
            assert (await fed.end(second)).status == "completed"
            folder = tmp_path / "fetched"
            folder.mkdir()
            await fed.caller.fetch(second, folder, True)
            (guarantee,) = read_run(folder).statement.model_guarantees
            assert guarantee.epsilon is None and pilot in guarantee.voided_by[0]

            assert fed.nodes["node-0"].budgets.balance(DATA).unbudgeted == 1
            fed.nodes["node-0"].database.write("DELETE FROM unbudgeted_runs")  # as in a ledger of 0.2.0
            fed.nodes["node-0"].database.commit()
            await fed.stop_node("node-0")
            policy = replace(fed.policy, approval="manual", max_epsilon={DATA: 3.0}, trust_hub=True)
            await fed.start_node("node-0", fed.settings("node-0", policy))
            await fed.submit(f'{PLAN}[inputs]\nmodel = "run:{second}"', parties=NAMES)
            node = fed.nodes["node-0"]
            await fed.until(node.offers.pending, "the run is pending")
            (request,) = node.offers.pending()
            assert "2.71 composed over the budgeted runs" in request.privacy
            assert "not counted: 1 run without a privacy budget" in request.privacy
            (guarantee,) = request.statement.model_guarantees
            assert pilot in guarantee.voided_by[0] and second in guarantee.composed[0]
            (finding,) = check_budgets(tmp_path / "node-0", node.settings)
            assert str(finding).startswith("warning") and "1 run without" in str(finding)

    drive(scenario())


@pytest.mark.slow
def test_uploaded_model_file_carries_its_lineage_to_hub_and_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=NAMES, policy=replace(ANYTHING, allowed_imports=("sha256:*",))) as fed:
            pilot = await fed.submit(PLAN.partition("[[aggregation]]")[0], parties=NAMES)
            assert (await fed.end(pilot)).status == "completed"
            (tmp_path / "fetched").mkdir()
            await fed.caller.fetch(pilot, tmp_path / "fetched", True)
            file = tmp_path / "fetched" / "model.safetensors"
            request = api.Submit(f'{PLAN}[inputs]\nmodel = "{content_of(file)}"', data=DATA, parties=NAMES)
            second = (await fed.caller.submit(request, {"model": file})).run
            texts = [event.text async for event in fed.caller.events(second)]
            assert texts[-1] == "completed" and texts[-2].startswith("model guarantee: void")
            assert texts[-3].endswith("at delta 1e-05, client-level, add/remove adjacency, for this run alone")
            described = NodeRunTable(fed.nodes["node-0"].database).described(second)
            assert described.statement.model_guarantees[0].voided_by

    drive(scenario())


@pytest.mark.slow
def test_runs_that_did_not_sample_party_are_composed() -> None:
    """Amplification by sampling holds only if the runs that did not sample the party are composed as well."""
    once = PoissonSampled(GaussianEvent(1.0), 0.01)
    cost = expense(Allowance(1.0, 1e-5, once, rounds=1, population=1000))
    assert lifetime([(cost, 0)] * 990 + [(cost, 1)] * 10) >= account(SelfComposed(once, 1000)).epsilon


@pytest.mark.slow
def test_second_run_over_budget_is_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(
            tmp_path, start=NAMES, policy=replace(ANYTHING, max_epsilon={DATA: 2.0}, trust_hub=True)
        ) as fed:
            runs = [await fed.submit(PLAN, parties=NAMES) for _ in range(2)]
            ends = [await fed.end(run) for run in runs]
            assert sorted(view.status for view in ends) == ["completed", "failed"]
            rounds = [entry.fields for entry in records(tmp_path / "hub" / "audit.log") if entry.kind == "round"]
            assert [entry.get("epsilon") for entry in rounds] == [
                None,
                *(account(SelfComposed(GaussianEvent(4.0), n)).epsilon for n in (1, 2, 3)),
            ]
            (cause,) = (view.cause for view in ends if view.status == "failed")
            assert (
                "[policy] max_epsilon = 2 does not allow an epsilon of 2.71, of which other runs on this dataset account for 1.7"
                in cause
            )
            await fed.stop_node("node-0")
            await fed.start_node("node-0")
            view = await fed.end(await fed.submit(PLAN, parties=NAMES))
            assert "required: node-0" in view.cause and "account for 1.7" in view.cause
            for name in NAMES:
                await fed.stop_node(name)
                manual_policy = replace(fed.policy, approval="manual", max_epsilon={DATA: 3.0}, trust_hub=True)
                await fed.start_node(name, fed.settings(name, manual_policy))
            await fed.submit(PLAN, parties=NAMES)
            node = fed.nodes["node-0"]
            await fed.until(node.offers.pending, "the run is pending")
            cost = "epsilon 1.7; 2.71 composed over all runs on iris (limit 3), at delta 1e-05, client-level, add/remove adjacency"
            assert [entry.privacy for entry in node.offers.pending()] == [
                f"{cost}; assumes that the server adds its noise"
            ]
            (finding,) = check_budgets(tmp_path / "node-0", fed.nodes["node-0"].settings)
            assert str(finding).startswith("ok       privacy.iris: cumulative epsilon 1.7, budget 3, at delta 1e-05")

    drive(scenario())


@pytest.mark.slow
def test_crash_before_release_counts_answer_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=NAMES) as fed:
            mailbox = fed.nodes["node-0"].mailbox
            put, counts = mailbox.put, []

            def failing_put(peer: str, run: str, *rest: Any, **more: Any) -> None:
                if run:
                    counts.append(answers(fed))
                    raise StoreError("power failure")
                put(peer, run, *rest, **more)

            mailbox.put = failing_put  # type: ignore[method-assign]
            run = await fed.submit(PLAN, parties=NAMES)
            await fed.until(lambda: "node-0" in fed.ended, "node-0 ends")
            assert isinstance(fed.ended.pop("node-0"), StoreError) and counts == [[1]]
            await fed.stop_node("node-0", crash=True)
            await fed.start_node("node-0")
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert answers(fed) == [3]

    drive(scenario())


@pytest.mark.slow
def test_resumed_run_skips_possibly_released_round(tmp_path: Path) -> None:
    plan = PLAN.replace("rounds = 3", "rounds = 9").replace("deadline = 20.0", "deadline = 2.0")
    impatient = HubSettings(limits=HubLimits(pause_timeout=2.0))

    async def scenario() -> None:
        async with federation(tmp_path, start=NAMES, hub=impatient) as fed:
            run = await fed.submit(plan, parties=NAMES)
            await fed.until(lambda: answers(fed) == [2], "the second answer is counted")
            await fed.stop_node("node-1", crash=True)
            assert (await fed.end(run)).status == "failed"
            await fed.start_node("node-1")
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            view = await fed.end(run)
            rounds = {event.round for event in await fed.events(run) if event.kind == "round"}
            assert (view.status, view.round, answers(fed)) == ("completed", ALLOWED, [ALLOWED]), view.cause
            assert len({0, 1, 2, 3, 4} - rounds) == 1

    drive(scenario())


def test_exhausted_budget_withholds_answer(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=NAMES) as fed:
            run = await fed.submit(PLAN, parties=NAMES)
            await fed.until(lambda: answers(fed) == [1], "the first answer is counted")
            fed.nodes["node-0"].database.write(
                "UPDATE expenses SET answers = most"
            )  # as if the server had used up the budget
            view = await fed.end(run)
            assert view.status == "failed"
            assert "node-0" in view.cause and "privacy budget exhausted: the plan allows 3 answers" in view.cause

    drive(scenario())


ROW_NOISE_PLANS = {
    "analysis": 'query = { name = "statistics", columns = ["sepal length (cm)"], low = [4.0], high = [8.0] }\n{noise}',
    "boosting": 'rounds = 2\n{noise}\nranges = [[0.0, 8.0]]\n[learner]\nname = "boosted_trees"\nmax_depth = 2\nmax_bins = 8',
}


@pytest.mark.parametrize("protocol", ROW_NOISE_PLANS)
def test_row_noise_is_charged_to_the_budget(tmp_path: Path, protocol: str) -> None:
    settings = ROW_NOISE_PLANS[protocol].replace("{noise}", "record_level_dp = { epsilon = 1.5 }")
    plan = f'[protocol]\nname = "{protocol}"\n{settings}\n'

    async def scenario() -> None:
        async with federation(tmp_path, start=NAMES, policy=replace(ANYTHING, max_epsilon={DATA: 4.0})) as fed:
            for spent in (1.5, 3.0):
                view = await fed.end(await fed.submit(plan, parties=NAMES))
                assert view.status == "completed", view.cause
                balance = fed.nodes["node-0"].budgets.balance(DATA)
                assert (balance.epsilon, balance.unbudgeted) == (spent, 0)
            assert balance.delta == pytest.approx(2e-6)
            assert "does not allow an epsilon of 4.5" in (await fed.end(await fed.submit(plan, parties=NAMES))).cause

    drive(scenario())


def test_balance_states_what_it_assumes_and_leaves_out() -> None:
    spent = [(msgspec.structs.replace(COST, noise="distributed"), 3)]
    qualified = compute_balance(Policy(), spent, unbudgeted=1).qualify()

    assert "the hub invents no peers" in qualified
    assert "1 run without a privacy budget" in qualified
    assert not compute_balance(Policy(peers={"south": "5" * 32}), spent, unbudgeted=0).assumptions


def test_each_counted_answer_is_audited_once(table: ExpenseTable) -> None:
    audit = Mock()
    budgets = DataBudgets(table._db, Policy, audit, float)

    for round in (1, 1, 2):
        assert not budgets.count(RunSpec("a", 1, "", {}, frozenset(), {}), round, rows=1)

    assert [call.kwargs["answers"] for call in audit.append.call_args_list] == [1, 2]
