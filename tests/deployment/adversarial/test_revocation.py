"""Revocation closes a member's direct links, and runs continue without it or fail with the reason."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.process.address import Address
from hansa.deployment.wire import api
from tests.deployment.adversarial.helpers import capture_logs
from tests.deployment.federation import MEAN, PLAN, Federation, drive, federation, iris

REVOKED = "node-2"
FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 3")
LONG = FEDAVG.replace("rounds = 3", "rounds = 400")
PEERS = LONG.replace('"fedavg"', '"d_psgd"').replace("cohort = 3\n", 'topology = "complete"\n')


async def wait_until_started(fed: Federation, run: str) -> None:
    await fed.until(lambda: all(run in node.active for node in fed.nodes.values()), "it begins")


async def wait_for_exit(fed: Federation, name: str) -> None:
    """Wait for a revoked node to exit."""
    await fed.until(lambda: name in fed.ended, f"{name} ends")
    fed.ended.clear()


def test_revocation_closes_direct_links(tmp_path: Path) -> None:
    revoked = "node-0"

    async def scenario() -> None:
        async with federation(tmp_path, start=["node-1", "node-2"]) as fed:
            for name in (revoked, "node-3"):  # it dials node-3, and the others dial it
                await fed.start_node(name, replace(fed.settings(name), listen=Address("127.0.0.1", 0)))
            run = await fed.submit(PEERS)
            await wait_until_started(fed, run)
            others = [fed.nodes[name].direct_links for name in ("node-1", "node-2", "node-3")]
            await fed.until(
                lambda: all(revoked in direct_links._links for direct_links in others), "they are connected"
            )
            links = [direct_links._links[revoked] for direct_links in others]
            await fed.until(lambda: all(link.connected.is_set() for link in links), "they are connected")
            await fed.caller.ask(api.Revoke(revoked), api.Done)
            await fed.until(lambda: not any(link.connected.is_set() for link in links), f"{revoked} ends")
            # The revoked node reconnects and is rejected.
            with capture_logs() as lines:
                await fed.until(lambda: any(event == "peer refused" for _, event, _ in lines), f"{revoked} ends")
            assert not any(link.connected.is_set() for link in links)
            await wait_for_exit(fed, revoked)

    drive(scenario())


@pytest.mark.parametrize("server", ["hub", "node-0"])
@pytest.mark.slow
def test_rounds_do_not_wait_for_revoked_party(tmp_path: Path, server: str) -> None:
    """Without the notification, each round would wait for its 600 s deadline."""

    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            run = await fed.submit(LONG + MEAN, server=server)
            await wait_until_started(fed, run)
            await fed.caller.ask(api.Revoke(REVOKED), api.Done)
            texts = [event.text for event in await fed.events(run, "trouble")]
            assert f"{REVOKED} was revoked; the run continues without it" in texts
            await wait_for_exit(fed, REVOKED)
            before = len(await fed.events(run, "round"))
            events = fed.hub.runs.table.events
            await fed.until(lambda: len(events(run, kind="round")) > before + 2, "the run continues")
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


@pytest.mark.slow
def test_run_fails_if_revocation_leaves_too_few_parties(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3), start=["node-0", "node-1"]) as fed:
            full_quorum = await fed.submit(LONG.replace("cohort = 3", "cohort = 3\nquorum = 1.0"))
            served = await fed.submit(LONG, server=REVOKED)
            alone = await fed.submit(LONG.replace("cohort = 3", "cohort = 1"), parties=(REVOKED,))
            await fed.start_node(REVOKED)
            await fed.until(lambda: len(fed.nodes[REVOKED].active) == 3, "they begin")
            await fed.caller.ask(api.Revoke(REVOKED), api.Done)
            causes = [(await fed.end(run)).cause for run in (full_quorum, served, alone)]
            assert causes == [
                "node-2 was revoked, and only 2 left, but a round needs 3",
                "node-2 was revoked, and the run cannot continue without it",
                "node-2 was revoked, and no site is left",
            ]
            assert fed.hub.metrics.failures.value("revoked") == 3
            await wait_for_exit(fed, REVOKED)

    drive(scenario())


@pytest.mark.slow
def test_run_fails_if_all_parties_are_offline(tmp_path: Path) -> None:
    impatient = HubSettings(limits=HubLimits(pause_timeout=0.2))
    skipping = LONG.replace("cohort = 3", 'cohort = 3\ndeadline = 0.2\nmissed_quorum = "skip"')

    async def scenario() -> None:
        async with federation(tmp_path, iris(3), hub=impatient) as fed:
            run = await fed.submit(skipping)
            await wait_until_started(fed, run)
            for name in list(fed.nodes):
                await fed.stop_node(name)
            view = await fed.end(run)
            assert view.status == "failed" and "has been offline for 0.2 s" in view.cause
            assert view.remedy == f"reconnect node-0, node-1 and node-2, then: hansa resume {run}"

    drive(scenario())
