"""A run that never starts costs its nodes nothing, and one charge pays for one survey."""

import asyncio
import contextlib
import shutil
from collections import defaultdict
from dataclasses import replace

import pytest
from msgspec.msgpack import encode

from hansa.deployment.guard.egress import NodeEgress
from hansa.deployment.guard.ledger.owner_messages import ConfirmBudget
from hansa.deployment.node.budget_handlers import confirm_budget
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Answer, RequestSurvey, Standby
from hansa.deployment.worker.data.binding import Binding
from tests.deployment.federation import ANYTHING, DATA, _simulate_crash, drive
from tests.deployment.guard.limited_queries import remove
from tests.deployment.hub.lifecycle.waiting_runs import stands_by
from tests.deployment.table_sites import start_sites
from tests.privacy.setup.tables import SITES, make_plan, write_sites

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]  # a node logs them for its owner

BUDGETED = replace(ANYTHING, max_epsilon={DATA: 3.0})
LIMITED_QUERIES = replace(ANYTHING, max_queries={DATA: 1})
QUERY = """
protocol = { name = "analysis", query = { name = "histogram", column = "born", edges = [1960] } }
aggregation = [{ name = "secure_sum" }]
"""
SURVEY_EPSILON = pytest.approx(1.0, abs=0.05)


@pytest.fixture
def plan(tmp_path):
    return make_plan(write_sites(tmp_path / "sites"), rounds=3).to_toml()


@pytest.fixture
def surveys(monkeypatch):
    """The surveys that each site has queued for the hub, encoded."""
    sent = defaultdict(list)
    send = NodeEgress.send_to_hub

    def record(self, message):
        if isinstance(message, Answer) and message.schema and message.schema.survey:
            sent[self._name].append(encode(message.schema.survey))
        send(self, message)

    monkeypatch.setattr(NodeEgress, "send_to_hub", record)
    return sent


def start(tmp_path, policy=BUDGETED):
    bindings = {site: Binding(f"csv:{tmp_path}/sites/{site}.csv") for site in SITES}
    return start_sites(tmp_path, bindings, policy=policy)


def list_spend(fed):
    return [fed.nodes[site].budgets.spent(DATA) for site in SITES]


def set_policy(node, **changes):
    node.settings = replace(node.settings, policy=replace(node.settings.policy, **changes))


async def restart(fed, site, *, after_crash=lambda: None):
    settings = fed.nodes[site].settings
    await fed.stop_node(site, crash=True)
    fed.ended.pop(site, None)
    after_crash()
    return await fed.start_node(site, settings)


async def wait_for_end(fed, run):
    view = await fed.end(run)
    await fed.until(lambda: all(node.runs.state(run) == "ended" for node in fed.nodes.values()), "all see the end")
    return view


async def require_completed(fed, run):
    view = await wait_for_end(fed, run)
    assert view.status == "completed", view.cause


async def submit_without_approval_of_west(fed, plan, **fields):
    set_policy(fed.nodes["west"], approval="manual")
    run = await fed.submit(plan, **fields)
    await fed.until(lambda: stands_by(fed.nodes["north"], run) and stands_by(fed.nodes["south"], run))
    set_policy(fed.nodes["west"], approval="automatic")
    return run


@contextlib.asynccontextmanager
async def pause_after_two_surveys(fed, plan, surveys, **fields):
    """Yield a run for which north and south have sent their surveys, and the request that west has not acted on."""
    requests = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fed.nodes["west"].offers, "send_survey", requests.append)
        run = await fed.submit(plan, **fields)

        def count_received():
            reports = fed.hub.runs.run_events.data_versions.list_reports(run).values()
            return sum(bool(report.schema.survey) for report in reports)

        await fed.until(lambda: requests and count_received() == 2, "two surveys have arrived")

    assert sorted(surveys) == ["north", "south"]
    yield run, requests[0]


def require_one_survey_each(surveys):
    assert {site: len(set(sent)) for site, sent in surveys.items()} == dict.fromkeys(SITES, 1)


@pytest.mark.parametrize("end", ["rejection", "stop", "expiry"])
@pytest.mark.parametrize("job", ["private training", "exact query"])
def test_a_run_that_never_starts_leaves_the_whole_limit(tmp_path, plan, surveys, job, end):
    plan, policy = (plan, BUDGETED) if job == "private training" else (QUERY, LIMITED_QUERIES)

    async def scenario():
        async with start(tmp_path, policy) as fed:
            run = await submit_without_approval_of_west(fed, plan)
            if end == "rejection":
                fed.nodes["west"].offers.refuse(run, "")
            elif end == "stop":
                fed.hub.runs.stop(run, "the test")
            else:
                fed.hub.runs.table.set(run, started=fed.clock() - fed.hub_settings.limits.approval_timeout)
                fed.hub.runs.joining.reconsider()

            assert (await wait_for_end(fed, run)).status != "completed"
            await restart(fed, "north")
            assert not surveys
            assert list_spend(fed) == [0, 0, 0]
            for node in fed.nodes.values():
                assert node.budgets.ledger.is_empty()
                assert not node.budgets.query_history.rows.has(run)

            await require_completed(fed, await fed.submit(plan))
            assert (await fed.end(await fed.submit(plan))).status == "failed", "the limit allows only one run"

    drive(scenario())


def test_no_survey_leaves_while_a_site_that_accepted_is_offline(tmp_path, plan, surveys):
    async def scenario():
        async with start(tmp_path) as fed:
            await fed.cut("west")
            run = await fed.submit(plan)
            await fed.until(lambda: [seat.answer for seat in fed.hub.runs.table.seats(run)].count("accepted") == 3)

            await fed.cut("north")
            await fed.dial("west")
            await fed.until(lambda: stands_by(fed.nodes["west"], run))
            assert not surveys

            await fed.dial("north")
            await require_completed(fed, run)
            assert list_spend(fed) == [3, 3, 3]

    drive(scenario())


def test_an_approval_at_the_deadline_leaves_time_for_the_surveys(tmp_path, plan, monkeypatch):
    async def scenario():
        async with start(tmp_path) as fed:
            joining = fed.hub.runs.joining
            start_if_possible = joining._start_if_possible
            expired = []

            def expire_once(record, seats):
                if not expired:
                    expired.append(record.run)
                    fed.hub.runs.table.set(record.run, started=fed.clock() - fed.hub_settings.limits.approval_timeout)
                start_if_possible(record, seats)

            monkeypatch.setattr(joining, "_start_if_possible", expire_once)
            await require_completed(fed, await fed.submit(plan))

    drive(scenario())


@pytest.mark.parametrize("outcome", ["stopped", "left out"])
def test_a_request_that_was_not_delivered_is_withdrawn(tmp_path, plan, surveys, monkeypatch, outcome):
    plan = plan.replace('name = "secure_sum"', 'name = "secure_sum"\ntwo_parties = true')

    async def scenario():
        async with start(tmp_path) as fed:
            west = fed.nodes["west"]
            is_asked = asyncio.Event()

            def crash(_):
                _simulate_crash(west.database)
                is_asked.set()

            monkeypatch.setattr(west.offers, "send_survey", crash)
            run = await fed.submit(plan, least=2 if outcome == "left out" else 0)
            await is_asked.wait()
            await fed.stop_node("west", crash=True)
            fed.ended.pop("west", None)

            if outcome == "stopped":
                fed.hub.runs.stop(run, "the test")
            else:
                await fed.until(lambda: fed.hub.runs.run_events.attempts.last(run), "the run starts")

            west = await fed.start_node("west", west.settings)
            await fed.until(lambda: west.runs.state(run) == "ended")
            assert "west" not in surveys
            assert west.budgets.ledger.is_empty()

    drive(scenario())


@pytest.mark.parametrize("step", ["stored", "charged", "queued"])
def test_a_crash_of_the_node_neither_loses_nor_doubles_its_survey(tmp_path, plan, surveys, monkeypatch, step):
    async def scenario():
        async with start(tmp_path) as fed, pause_after_two_surveys(fed, plan, surveys) as (run, request):
            west = fed.nodes["west"]
            has_crashed = asyncio.Event()
            owner, name = (west.offers, "_answer") if step == "queued" else (west.budgets.ledger, "charge")
            original = getattr(owner, name)

            def crash(*arguments, **keywords):
                if step != "stored":
                    original(*arguments, **keywords)
                _simulate_crash(west.database)
                has_crashed.set()
                west.database.write("DELETE FROM boots")  # it raises, so that no later step is taken

            monkeypatch.setattr(owner, name, crash)
            fed.hub.runs.run_events.send("west", request)
            await has_crashed.wait()
            await restart(fed, "west")

            await require_completed(fed, run)
            assert list_spend(fed) == [3, 3, 3]

    drive(scenario())
    require_one_survey_each(surveys)


def test_a_crash_of_the_hub_between_the_surveys_costs_nothing_more(tmp_path, plan, surveys):
    async def scenario():
        async with start(tmp_path) as fed, pause_after_two_surveys(fed, plan, surveys) as (run, request):
            await fed.stop_hub(crash=True)
            fed.nodes["west"].offers.send_survey(request)
            await fed.start_hub()

            await require_completed(fed, run)
            assert list_spend(fed) == [3, 3, 3]

    drive(scenario())
    require_one_survey_each(surveys)


def test_a_run_that_is_stopped_after_its_surveys_resumes_with_them(tmp_path, plan, surveys):
    async def scenario():
        async with start(tmp_path) as fed, pause_after_two_surveys(fed, plan, surveys) as (run, _):
            fed.hub.runs.stop(run, "the test")
            await wait_for_end(fed, run)
            await restart(fed, "north")
            assert list_spend(fed) == [SURVEY_EPSILON, SURVEY_EPSILON, 0]

            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await require_completed(fed, run)
            assert list_spend(fed) == [3, 3, 3]

    drive(scenario())
    assert len(surveys["north"]) == 2
    require_one_survey_each(surveys)


def test_a_hub_that_repeats_its_request_gets_no_other_survey(tmp_path, plan, surveys):
    async def scenario():
        async with start(tmp_path) as fed, pause_after_two_surveys(fed, plan, surveys) as (run, _):
            north = fed.nodes["north"]
            offer = north.runs.offer(run)
            request = RequestSurvey(run, offer.attempt, offer.roles, offer.others)
            first_review = north.runs.review(run)
            await fed.stop_hub()

            north.offers.stand_by(Standby(run, offer.attempt, waiting=True))
            north.offers.send_survey(request)
            assert len(surveys["north"]) == 1, "a node on standby has reserved no budget"

            north.offers.stand_by(Standby(run, offer.attempt, waiting=False))
            await fed.until(lambda: north.runs.state(run) == "accepted")
            assert north.runs.review(run).shared.survey != first_review.shared.survey

            north.offers.send_survey(request)
            assert surveys["north"] == [encode(first_review.shared.survey)] * 2

            shutil.rmtree(fed.folder / "north" / "surveys")
            north.offers.send_survey(request)
            assert len(surveys["north"]) == 2
            assert north.runs.state(run) == "refused"
            assert north.budgets.spent(DATA) == SURVEY_EPSILON

    drive(scenario())


@pytest.mark.parametrize("change", [{"max_epsilon": {DATA: 2.0}}, {"submitters": ("ada",)}], ids=["budget", "policy"])
def test_a_node_that_would_not_start_sends_no_survey(tmp_path, plan, surveys, change):
    async def scenario():
        async with start(tmp_path) as fed, pause_after_two_surveys(fed, plan, surveys) as (run, request):
            set_policy(fed.nodes["west"], **change)
            fed.nodes["west"].offers.send_survey(request)

            assert "west refused" in (await wait_for_end(fed, run)).cause
            assert "west" not in surveys
            assert fed.nodes["west"].budgets.ledger.is_empty()

    drive(scenario())


def test_losing_the_ledger_refunds_no_survey(tmp_path, plan, surveys):
    async def scenario():
        async with start(tmp_path) as fed, pause_after_two_surveys(fed, plan, surveys) as (run, _):
            fed.hub.runs.stop(run, "the test")
            await wait_for_end(fed, run)

            north = await restart(fed, "north", after_crash=lambda: remove(fed.folder / "north", "node.db*", "audit.*"))
            (budget,) = confirm_budget(north, ConfirmBudget(DATA)).datasets
            assert budget.epsilon == 3, "the node cannot know how far the run got"

    drive(scenario())
