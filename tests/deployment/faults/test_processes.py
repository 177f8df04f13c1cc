"""Crash recovery of real processes after SIGKILL, without orphaned workers."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from pathlib import Path

import pytest

import hansa as hs
from hansa.decentralized import DecentralizedSGD
from hansa.deployment.process.address import Address
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, NodeRunTable
from hansa.deployment.wire import api
from tests.deployment.faults import homes as testbed
from tests.deployment.faults import memory_cluster
from tests.deployment.faults.homes import Homes
from tests.deployment.faults.process_cluster import (
    ProcessCluster,
    find_processes,
    free_port,
    process_cluster,
    wait_for_exit,
)

pytestmark = pytest.mark.slow

PLAN = testbed.plan(hs.FedAvg(rounds=2, cohort=3))


@pytest.fixture
def homes(tmp_path: Path) -> Homes:
    folder = tmp_path / "league"
    folder.mkdir()
    return testbed.make(folder, Address("127.0.0.1", free_port()))


def run_baseline(homes: Homes, tmp_path: Path, plan: str = PLAN) -> bytes:
    outcome = memory_cluster.run_plan(homes, tmp_path / "plain", plan)
    model = outcome.models[0]
    assert isinstance(model, bytes)
    return model


async def submit(cluster: ProcessCluster, plan: str = PLAN) -> str:
    answer = await cluster.ask(api.Submit(plan, data="table"), api.Submitted)
    assert isinstance(answer, api.Submitted)
    return answer.run


def test_killed_hub_and_node_recover_without_orphans(homes: Homes, tmp_path: Path) -> None:
    baseline = run_baseline(homes, tmp_path)

    async def scenario() -> str:
        async with process_cluster(homes, homes.address.port) as cluster:
            cluster.hub.faults = ["after", "9"]
            cluster.machines["ada"].faults = ["before", "6"]
            await cluster.up()
            run = await submit(cluster)
            view = await cluster.wait_for_end(run)
            assert (view.status, view.cause, view.round) == ("completed", "", 2)
            assert cluster.hub.exit_codes == [-signal.SIGKILL]
            assert cluster.machines["ada"].exit_codes == [-signal.SIGKILL]
            # Kill everything at once: workers must die with their parents.
            pids = [pid for machine in cluster.machines.values() for pid in machine.workers()]
            assert pids
            await cluster.stop(signal.SIGKILL)
            await wait_for_exit([*pids, *find_processes(cluster.env_marker)])
            assert find_processes(cluster.env_marker) == []
            assert cluster.model(run) == baseline
            return run

    asyncio.run(scenario())


def test_graceful_shutdown_leaves_no_orphans_and_run_resumes(homes: Homes, tmp_path: Path) -> None:
    plan = testbed.plan(hs.FedAvg(rounds=30, cohort=3))
    baseline = run_baseline(homes, tmp_path, plan)

    async def first() -> str:
        async with process_cluster(homes, homes.address.port) as cluster:
            await cluster.up()
            run = await submit(cluster, plan)
            async for event in cluster.events(run):
                if event.kind == "round":
                    break
            await cluster.stop(signal.SIGTERM)
            await wait_for_exit(find_processes(cluster.env_marker))
            assert find_processes(cluster.env_marker) == []
            for machine in cluster.machines.values():
                while not machine.exit_codes:
                    await machine.changed.wait()
                assert machine.exit_codes == [0]
            return run

    async def second(run: str) -> None:
        async with process_cluster(homes, homes.address.port) as cluster:
            view = await cluster.wait_for_end(run)
            assert (view.status, view.round) == ("completed", 30)
            await cluster.stop()
            assert cluster.model(run) == baseline

    asyncio.run(second(asyncio.run(first())))


def test_node_keeps_work_while_hub_is_down(homes: Homes, tmp_path: Path) -> None:
    baseline = run_baseline(homes, tmp_path)

    async def scenario() -> None:
        async with process_cluster(homes, homes.address.port) as cluster:
            await cluster.up()
            cluster.hub.held = True  # disable the automatic restart
            cluster.hub.faults = []
            run = await submit(cluster)
            async for event in cluster.events(run):
                if event.kind == "status" and event.text.startswith("runs with"):
                    break
            cluster.hub.kill()
            ada = cluster.machines["ada"]
            await ada.until(lambda: sum("no link" in line for line in ada.stderr_lines) >= 4)
            assert ada.exit_codes == []
            cluster.hub.restart()
            view = await cluster.wait_for_end(run)
            assert (view.status, view.cause) == ("completed", "")
            assert [machine.starts for machine in cluster.machines.values()] == [2, 1, 1, 1]
            await cluster.stop()
            assert cluster.model(run) == baseline

    asyncio.run(scenario())


@pytest.mark.grid(cover=["who"])
@pytest.mark.parametrize(
    ("who", "what", "number"), [("hub", "before", 4), ("hub", "writes", 7), ("bela", "after", 7), ("bela", "reads", 4)]
)
def test_sigkill_at_crash_points(homes: Homes, tmp_path: Path, who: str, what: str, number: int) -> None:
    """A sample of the crash points that ``test_crash_points.py`` covers in one process."""
    baseline = run_baseline(homes, tmp_path)

    async def scenario() -> None:
        async with process_cluster(homes, homes.address.port) as cluster:
            cluster.machines[who].faults = [what, str(number)]
            run = await submit(cluster)
            view = await cluster.wait_for_end(run)
            assert (view.status, view.cause, view.round) == ("completed", "", 2)
            assert list(cluster.machines[who].exit_codes) == [-signal.SIGKILL]
            await cluster.stop()
            assert cluster.model(run) == baseline

    asyncio.run(scenario())


async def submit_and_lose_node(cluster: ProcessCluster, name: str, submission: api.Submit) -> str:
    """Lose a node for good in the first rounds of a run, and restart the hub.

    The node dies at a fixed commit, because a kill from here could come after a fast run has ended.
    """
    machine = cluster.machines[name]
    machine.faults = ["after", "20"]
    await cluster.up()
    machine.held = True
    answer = await cluster.ask(submission, api.Submitted)
    await machine.until(lambda: bool(machine.exit_codes))
    cluster.hub.kill()
    return answer.run


def test_run_fails_if_server_is_lost_and_can_be_resumed(homes: Homes, tmp_path: Path) -> None:
    plan = testbed.plan(hs.FedAvg(rounds=30, cohort=3))
    baseline = run_baseline(homes, tmp_path, plan)

    async def scenario() -> None:
        async with process_cluster(homes, homes.address.port, {"hub": {"LOST_AFTER": "3"}}) as cluster:
            run = await submit_and_lose_node(cluster, "ada", api.Submit(plan, data="table", server="ada"))
            view = await cluster.wait_for_end(run)
            assert (view.status, view.party) == ("failed", "server")
            assert "ada" in view.cause
            assert "3 s" in view.cause
            assert "hansa resume" in view.remedy
            cluster.machines["ada"].restart()
            await cluster.up("ada")
            await cluster.ask(api.ResumeRun(run), api.Submitted)
            view = await cluster.wait_for_end(run)
            assert (view.status, view.cause, view.round) == ("completed", "", 30)
            await cluster.stop()
            with contextlib.closing(Database(homes.node("ada") / "node.db")) as database:
                body = NodeRunTable(database).results(run)["server"]
            assert memory_cluster.model_bytes(body, Spool(homes.node("ada") / "spool")) == baseline

    asyncio.run(scenario())


def test_decentralized_run_completes_without_lost_peer(homes: Homes) -> None:
    plan = testbed.plan(DecentralizedSGD(rounds=40, deadline=1.0))

    async def scenario() -> None:
        async with process_cluster(homes, homes.address.port, {"hub": {"LOST_AFTER": "3"}}) as cluster:
            run = await submit_and_lose_node(cluster, "cleo", api.Submit(plan, data="table"))
            view = await cluster.wait_for_end(run)
            assert (view.status, view.round) == ("completed", 40)
            events = [event async for event in cluster.events(run)]
            assert any(event.kind == "trouble" and event.party == "cleo" for event in events)
            texts = [event.text for event in events if event.kind == "round"]
            assert any(text.startswith("no model from") and "cleo" in text for text in texts), texts

    asyncio.run(scenario())
