"""What a run that ends early leaves: its last model if the release rules allow it, and a hint that can work."""

import asyncio
from dataclasses import replace

import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.artifacts.unfinished_model import STATUS_KEY, read_mark
from hansa.deployment.machine.reloading import Reload
from hansa.deployment.node.owner_handlers import _list_local_results
from hansa.deployment.outputs.download import download
from hansa.deployment.wire import api
from hansa.deployment.worker.party import DeployedParty
from tests.deployment.federation import ANYTHING, PLAN, drive, federation

pytestmark = pytest.mark.slow

FEDAVG = PLAN.format(name="fedavg").replace("rounds = 3", "rounds = 900")
TREES = """
protocol = { name = "boosting", rounds = 900, propose_trees = false }
learner = { name = "boosted_trees", max_depth = 2 }
aggregation = [{ name = "secure_sum" }]
"""


async def start(fed, plan, **fields):
    run = await fed.submit(plan, **fields)
    await fed.until(lambda: (fed.hub.runs.table.get(run).round or 0) >= 2)
    return run


async def stop(fed, run):
    with fed.hub.database.transaction():
        if fed.hub.runs.table.get(run).status == "running":
            fed.hub.runs.stop(run, "ada")
    await fed.end(run)


async def fetch(caller, run, folder):
    folder.mkdir()
    await caller.fetch(run, folder)
    return hs.read_run(folder)


@pytest.mark.parametrize("plan", [FEDAVG, TREES], ids=["fedavg", "secure trees"])
def test_stopped_run_leaves_the_model_of_a_shorter_run(plan, tmp_path):
    async def scenario():
        async with federation(tmp_path) as fed:
            run = await start(fed, plan)
            assert not (await fetch(fed.caller, run, tmp_path / "running")).models

            await stop(fed, run)
            saved = await fetch(fed.caller, run, tmp_path / "stopped")
            (round,) = read_mark(saved.folder / model_file.FILE).values()
            assert saved.params.equals(await fed.run(plan.replace("900", round)))
            assert "unfinished" in saved.artifact().notice

            async with fed.person("olga", "observer") as observer:
                assert not (await fetch(observer, run, tmp_path / "observed")).models

    drive(scenario())


@pytest.mark.parametrize("rule", ["review", "review from now on", "grant withdrawn", "resume refused", "revoked"])
def test_release_rules_withhold_the_model(rule, tmp_path):
    async def scenario():
        async with federation(tmp_path) as fed:

            def set_policy(**changes):
                settings = fed.settings("node-1", replace(ANYTHING, **changes))
                fed.nodes["node-1"].reload(Reload(settings, ("policy",), "0" * 64))

            if rule == "review":
                set_policy(release="manual")
            run = await start(fed, TREES)

            if rule == "review":
                await stop(fed, run)
            elif rule == "review from now on":
                set_policy(release="manual")
            elif rule == "grant withdrawn":
                set_policy(submitters=("nobody",))
            elif rule == "resume refused":
                await stop(fed, run)
                set_policy(submitters=("nobody",))
                await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            else:
                await fed.stop_node("node-1")
                await fed.caller.ask(api.Revoke("node-1"), api.Done)

            view = await fed.end(run)
            saved = await fetch(fed.caller, run, tmp_path / "fetched")
            assert not saved.models
            assert "node-1" in saved.table(STATUS_KEY)["withheld"]

            # Secure trees cannot change their sites.
            assert "quorum" not in view.remedy and "--parties" not in view.remedy
            if rule == "revoked":
                assert "hansa resume" not in view.remedy and "new run" in view.remedy

    drive(scenario())


def test_silent_site_gets_the_round_and_a_resume_that_works(tmp_path, monkeypatch):
    send = DeployedParty.send

    async def fall_silent(party, to, message):
        if party.name != "node-1" or message.round < 15:
            await send(party, to, message)

    async def scenario():
        async with federation(tmp_path) as fed:
            with monkeypatch.context() as patched:
                patched.setattr(DeployedParty, "send", fall_silent)
                run = await fed.submit(TREES.replace("900", "12, deadline = 10"))
                view = await fed.end(run)

            assert [event.round for event in await fed.events(run, "trouble") if event.party == "server"] == [
                view.round + 1
            ]
            assert "hansa resume" in view.remedy and "node-1" in view.remedy and "quorum" not in view.remedy
            assert (await fetch(fed.caller, run, tmp_path / "fetched")).models

            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            assert (await fed.end(run)).status == "completed"

    drive(scenario())


@pytest.mark.parametrize("has_peers", [False, True], ids=["server on a node", "peers"])
def test_model_of_a_node_is_fetched_only_there(has_peers, tmp_path, monkeypatch):
    plan = FEDAVG.replace("fedavg", "d_psgd").replace("cohort = 4", "") if has_peers else TREES

    async def scenario():
        async with federation(tmp_path) as fed:
            run = await start(fed, plan, server="hub" if has_peers else "node-0")
            await stop(fed, run)
            assert not (await fetch(fed.caller, run, tmp_path / "at the hub")).models

            # These nodes have no socket for their owners.
            node = fed.nodes["node-0"]
            await fed.until(lambda: not node.active)
            stored = _list_local_results(node, run)
            monkeypatch.setattr("hansa.deployment.node.local_models._query_node", lambda *_: stored)

            await asyncio.to_thread(download, tmp_path / "node-0", node.credentials, run, tmp_path / "out", print)
            assert "unfinished" in hs.read_run(tmp_path / "out").artifact().notice

    drive(scenario())
