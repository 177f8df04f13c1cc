"""The data that was approved is the data that is used."""

import asyncio
import contextlib
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.cli import main
from hansa.console.member import Member
from hansa.deployment.machine.settings import HubSettings, NodeSettings
from hansa.deployment.wire import api
from hansa.deployment.wire.reasons import SUBMIT_AGAIN
from hansa.deployment.worker.data import loading
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import ConfigError
from hansa.export.model_card import model_card
from hansa.privacy.data_versions import list_data_versions
from hansa.vertical import VerticalRegression
from tests.console.asgi_client import log_in
from tests.deployment.federation import ANYTHING, DATA, MEAN, PLAN, TWO, drive, federation

pytestmark = [pytest.mark.slow, pytest.mark.essential]
TRAINING = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")


def export(path, columns=("age", "chol", "sick"), rows=40):
    """Write a table in which age decides the diagnosis, and return its binding."""
    ages, levels = np.random.default_rng(0).normal(size=(2, rows)).round(3)
    table = {"age": ages, "chol": levels, "sick": np.where(ages > 0, "yes", "no")}
    lines = [columns, *zip(*(table[name] for name in columns), strict=True)]
    path.write_text("".join(",".join(map(str, line)) + "\n" for line in lines))
    return Binding(f"csv:{path}?target=sick")


def test_approval_outlasts_another_column_order_but_not_other_rows(tmp_path):
    async def approve_after(fed, **changes):
        node = fed.nodes["node-1"]
        run = await fed.submit(TRAINING)
        await fed.until(lambda: node.runs.review(run))
        export(tmp_path / "node-1.csv", **changes)
        node.offers.approve(run)
        await node.offers.require_approval_stands(run)

        view = await fed.end(run)
        assert view.status == "completed", view.cause
        return fed.model(run)["weight"].tolist(), list_data_versions(
            fed.hub.runs.table.get(run).described.statement.fingerprints
        )

    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            await fed.stop_hub()
            fed.workers["hub"] = InlineWorkers(loading.load_serialized)
            await fed.start_hub(HubSettings(data={DATA: export(tmp_path / "test.csv", ("chol", "age", "sick"))}))
            for name, approval in (("node-0", "automatic"), ("node-1", "manual")):
                fed.workers[name] = InlineWorkers(loading.load_serialized)
                data = {DATA: export(tmp_path / f"{name}.csv")}
                await fed.start_node(name, NodeSettings(data=data, policy=replace(ANYTHING, approval=approval)))

            model, versions = await approve_after(fed)
            assert versions.keys() == {"hub", "node-0", "node-1"}
            assert versions["node-0"] != versions["node-1"]  # the same rows under two keys
            assert await approve_after(fed, columns=("chol", "sick", "age")) == (model, versions)

            export(tmp_path / "node-1.csv")
            with pytest.raises(ConfigError, match="the approval is void"):
                await approve_after(fed, rows=80)

    drive(scenario())


@pytest.mark.parametrize(
    ("on_change", "rows", "num_versions", "withdraws"),
    [("withdraw", 40, 1, False), ("withdraw", 80, 1, True), ("continue", 80, 2, False)],
)
def test_worker_verifies_the_table_that_was_accepted(tmp_path, on_change, rows, num_versions, withdraws):
    """The table is exported again, in another column order, between the node's acceptance and the start."""
    path = tmp_path / "node-0.csv"

    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            await fed.stop_hub()
            await fed.start_hub(HubSettings())

            async def start(name):
                fed.workers[name] = InlineWorkers(loading.load_serialized)
                binding = replace(export(tmp_path / f"{name}.csv"), on_change=on_change)
                return await fed.start_node(name, NodeSettings(data={DATA: binding}, policy=ANYTHING))

            def export_and_load(entries, owns_data):
                export(path, ("sick", "chol", "age"), rows)
                return loading.load_serialized(entries, owns_data)

            await start("node-0")
            await start("node-1")
            fed.workers["node-0"]._load = export_and_load

            run = await fed.submit(
                TRAINING.replace("cohort = 2", "cohort = 2\nquorum = 0.5") + MEAN
            )  # one site is enough
            view = await fed.end(run)
            assert view.status == "completed", view.cause

            versions = list_data_versions(fed.hub.runs.table.get(run).described.statement.fingerprints)
            assert len(versions["node-0"]) == num_versions
            assert any("so it withdraws" in event.text for event in await fed.events(run)) == withdraws

    drive(scenario())


def test_void_approval_shows_the_owner_both_versions(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            settings = NodeSettings(
                data={DATA: export(tmp_path / "a.csv")}, policy=replace(ANYTHING, approval="manual")
            )
            node = await fed.start_node("node-0", settings)
            run = await fed.submit(TRAINING.replace("cohort = 2", "cohort = 1"), parties=["node-0"])
            await fed.until(lambda: node.runs.review(run))
            reviewed = node.runs.review(run).version
            assert f"data version: {reviewed}\n" in node.offers._approvals.text(node.runs.offer(run))

            export(tmp_path / "a.csv", rows=80)
            node.offers.approve(run)
            await fed.until(lambda: node.runs.state(run) == "pending" and node.runs.review(run))

            (pending,) = node.offers.pending()
            assert (pending.facts.data.rows, pending.facts.data.previous_version) == (80, str(reviewed))
            assert not list_data_versions(fed.hub.runs.table.get(run).described.statement.fingerprints)

    drive(scenario())


async def start_nodes(fed, bindings, policy=ANYTHING):
    """Restart the hub without a test set, and start nodes whose workers read their bindings."""
    await fed.stop_hub()
    await fed.start_hub(HubSettings())
    for name, binding in bindings.items():
        fed.workers[name] = InlineWorkers(loading.load_serialized)
        await fed.start_node(name, NodeSettings(data={DATA: binding}, policy=policy))


def change_after_review(fed, name, change):
    """Have ``change`` called after a node has reviewed its data, and before a worker loads it for the run."""

    def change_and_load(entries, owns_data):
        change()
        return loading.load_serialized(entries, owns_data)

    fed.workers[name]._load = change_and_load


def get_versions(fed, run):
    return list_data_versions(fed.hub.runs.table.get(run).described.statement.fingerprints)


async def has_withdrawn(fed, run):
    return any("so it withdraws" in event.text for event in await fed.events(run))


@pytest.mark.parametrize("visits", [2, 30])
def test_further_visits_of_a_person_do_not_end_a_private_run(tmp_path, visits):
    """The noise covers all rows of a patient, so a withdrawal would only reveal that one has many."""
    path = tmp_path / "visits.csv"
    query = """
    [protocol]
    name = "analysis"
    query = { name = "histogram", column = "age", edges = [50.0] }
    record_level_dp = { epsilon = 1.0 }
    """

    def export_visits(visits_of_first_patient):
        patients = [0] * visits_of_first_patient + list(range(1, 60))
        path.write_text("mrn,age\n" + "".join(f"p{patient},{20 + patient}\n" for patient in patients))

    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            export_visits(1)
            binding = Binding(f"csv:{path}", person="mrn", on_change="continue")
            await start_nodes(fed, {"node-0": binding}, replace(ANYTHING, min_rows=5))
            change_after_review(fed, "node-0", lambda: export_visits(visits))

            run = await fed.submit(query, parties=["node-0"])
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert not await has_withdrawn(fed, run)

    drive(scenario())


def test_floors_hold_if_a_server_on_the_node_finds_the_change_first(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            binding = replace(export(tmp_path / "a.csv"), on_change="continue")
            await start_nodes(fed, {"node-0": binding}, replace(ANYTHING, min_batch_size=8))
            change_after_review(fed, "node-0", lambda: export(tmp_path / "a.csv", rows=8))

            run = await fed.submit(TRAINING.replace("cohort = 2", "cohort = 1"), parties=["node-0"], server="node-0")
            assert (await fed.end(run)).status == "failed"
            assert await has_withdrawn(fed, run)

    drive(scenario())


def test_resumed_run_shows_both_versions_everywhere(tmp_path, capfd):
    home = tmp_path / "node-0"

    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            await start_nodes(fed, {name: export(tmp_path / f"{name}.csv") for name in fed.names})
            run = await fed.submit(TRAINING.replace("rounds = 3", "rounds = 30"))
            await fed.until(lambda: fed.hub.runs.run_events.get(run).round, "a round ends")
            fed.hub.runs.stop(run, "the test")

            export(tmp_path / "node-0.csv", rows=80)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            view = await fed.end(run)
            assert view.status == "completed", view.cause

            versions = get_versions(fed, run)
            assert len(versions["node-1"]) == 1
            before, after = versions["node-0"]

            (tmp_path / "fetched").mkdir()
            await fed.caller.fetch(run, tmp_path / "fetched")
            assert f"node-0 {before}, then {after}" in model_card(hs.read_run(tmp_path / "fetched"))
            assert "The data of node-0 changed during the run" in (tmp_path / "fetched/report.html").read_text()

            credentials = fed.nodes["node-0"].credentials
            await fed.stop_node("node-0")
            _, _, sent = await asyncio.to_thread(log_in(Member(home, lambda: credentials), tmp_path).ask, "/sent")
            assert before in sent and after in sent
            return before, after

    before, after = drive(scenario())

    with contextlib.suppress(SystemExit):
        main(["audit", "--home", str(home)])
    summary = capfd.readouterr().out
    assert before in summary and after in summary


def test_vertical_training_never_continues_on_other_rows(tmp_path):
    plan = hs.Plan(VerticalRegression(epochs=1, scheme="okamoto-uchiyama", security_level="toy")).to_toml()
    roles = {"guest": api.RolePlacement(("node-0",)), "host": api.RolePlacement(("node-1",))}

    def export_accounts(name, column, values):
        path = tmp_path / f"{name}.csv"
        rows = "".join(f"p{row},{row % 7},{value}\n" for row, value in enumerate(values))
        path.write_text(f"id,{name}_age,{column}\n{rows}")
        return f"csv:{path}?ids=id"

    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            guest = Binding(export_accounts("bank", "late", ["yes", "no"] * 20) + "&target=late")
            host = Binding(export_accounts("shop", "spend", range(40)), on_change="continue")
            await start_nodes(fed, {"node-0": guest, "node-1": host})

            run = await fed.submit(plan, roles=roles)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert get_versions(fed, run).keys() == {"node-0", "node-1"}

            change_after_review(fed, "node-1", lambda: export_accounts("shop", "spend", range(1, 41)))
            run = await fed.submit(plan, roles=roles)
            assert (await fed.end(run)).status == "failed"
            assert await has_withdrawn(fed, run)

    drive(scenario())


TREES = """
protocol = { name = "boosting", rounds = 12, reveal_histograms = true }
learner = { name = "boosted_trees", max_depth = 2, max_bins = 8 }
"""
REGRESSION = """
[protocol]
name = "analysis"
query = { name = "regression", family = "logistic", columns = ["chol"] }
"""


async def stop_after_first_round(fed, plan):
    """Start a run, stop it as soon as it reports a round, and wait until the nodes have ended it."""
    await start_nodes(fed, {name: export(fed.folder / f"{name}.csv") for name in fed.names})
    run = await fed.submit(plan)
    await fed.until(lambda: fed.hub.runs.run_events.get(run).round, "a round ends")
    fed.hub.runs.stop(run, "the test")
    await fed.until(lambda: all(node.runs.state(run) == "ended" for node in fed.nodes.values()))
    return run


async def resume(fed, run):
    await fed.caller.ask(api.ResumeRun(run), api.Submitted)
    return await fed.end(run)


@pytest.mark.parametrize("plan", [TREES, REGRESSION], ids=["trees", "regression"])
def test_state_of_other_rows_is_refused_until_they_are_restored(tmp_path, plan):
    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            run = await stop_after_first_round(fed, plan)
            runs = fed.nodes["node-0"].runs

            export(tmp_path / "node-0.csv", rows=80)
            for _ in range(2):  # the first refusal must not make the new version the run's own
                view = await resume(fed, run)
                assert (view.status, view.party, view.remedy) == ("failed", "node-0", SUBMIT_AGAIN)
                assert runs.review(run).is_state_outdated

            export(tmp_path / "node-0.csv")
            view = await resume(fed, run)
            assert view.status == "completed", view.cause

    drive(scenario())


def test_hub_refuses_other_rows_for_a_node_without_a_record_of_them(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=()) as fed:
            run = await stop_after_first_round(fed, REGRESSION)
            fed.nodes["node-0"].runs.data_versions.forget(run)
            export(tmp_path / "node-0.csv", rows=80)

            view = await resume(fed, run)
            assert (view.status, view.party, view.remedy) == ("failed", "node-0", SUBMIT_AGAIN)

    drive(scenario())
