"""The data that was approved is the data that is used."""

from dataclasses import replace

import numpy as np
import pytest

from hansa.deployment.machine.settings import HubSettings, NodeSettings
from hansa.deployment.worker import loading
from hansa.deployment.worker.binding import Binding
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import ConfigError
from hansa.privacy.data_versions import list_data_versions
from tests.deployment.federation import ANYTHING, DATA, PLAN, TWO, drive, federation

pytestmark = pytest.mark.slow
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

            run = await fed.submit(TRAINING)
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
