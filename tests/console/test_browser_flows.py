"""The privacy officer's and the operator's flows in Chromium, against a hub and two nodes."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

pytest.importorskip("grpc")

from hansa.deployment import client
from hansa.deployment.guard.release.owner_messages import ListReleases, ReleaseList
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.invitation import read_invitation
from hansa.deployment.identity.login_tokens import create_login_token
from hansa.deployment.node import owner_socket
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from tests.console.accessibility import require_accessible
from tests.console.live_console import finish, serving
from tests.deployment.federation import ANYTHING, DATA, MEAN, PATIENCE, PLAN, TWO, certify, drive, federation
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2") + MEAN


def submit(home: Path, credentials: Credentials, plan: str) -> str:
    """Submit a plan, and wait until the node in ``home`` asks its owner."""
    run = client.ask(credentials, api.Submit(plan, data=DATA), api.Submitted).run
    while not owner_socket.list_pending(home).runs:
        time.sleep(0.1)
    return run


def check_release(page: Page, home: Path, olga: Credentials, run: str) -> None:
    """Review and release the result of an approved run, and return to the requests."""
    from playwright.sync_api import expect

    while not owner_socket.ask(home, ListReleases(), ReleaseList).releases:
        time.sleep(0.1)

    page.get_by_role("link", name="Results").click()
    page.get_by_role("link", name="trial").click()
    expect(page.get_by_role("row", name="test_accuracy").first).to_be_visible()
    require_accessible(page)
    page.get_by_role("button", name="Release").click()
    expect(page.get_by_text("You released the result")).to_be_visible()
    assert [hold.state for hold in finish(olga, run).holds] == ["released"]
    page.get_by_role("link", name="Requests").click()


def check_officer(page: Page, link: str, home: Path, olga: Credentials) -> None:
    from playwright.sync_api import expect

    first = submit(home, olga, FEDAVG)
    page.goto(link)
    page.get_by_role("link", name="Requests").click()
    expect(page.locator("article h3")).to_have_text(
        ["Who asks", "Why", "Which data", "What leaves this site", "Remaining risk", "Your decision"]
    )
    expect(page.locator(".overview .open", has_text="Open sums")).to_contain_text("you accept that")
    expect(page.locator(".decision")).to_contain_text(client.find_run(olga, first).digest)
    assert page.locator(".good").count() == 0
    page.get_by_role("button", name="Approve").click()
    expect(page.get_by_text("No runs await your approval")).to_be_visible()
    check_release(page, home, olga, first)

    second = submit(home, olga, FEDAVG.replace("rounds = 3", "rounds = 9"))
    page.reload()
    expect(page.locator(".diff ins")).to_have_text("+rounds = 9")
    require_accessible(page)
    page.get_by_label("Reason").fill("The ethics board meets in März")
    page.get_by_role("button", name="Reject").click()
    assert "The ethics board meets in März" in finish(olga, second).cause

    page.get_by_role("link", name="Sent").click()
    page.get_by_label("Receiver").select_option("hub")
    page.get_by_role("button", name="Filter").click()
    expect(page.get_by_text("submitted by operator/olga")).to_have_count(1)
    require_accessible(page)
    page.get_by_role("link", name="contribution").click()
    expect(page.locator("#live")).to_contain_text("has verified the inclusion proofs")
    expect(page.locator("[data-record]")).to_contain_text(["to hub (server): one party's model update"] * 3)


def check_operator(page: Page, link: str, home: Path, olga: Credentials) -> None:
    from playwright.sync_api import expect

    origin = link.partition("/login")[0]
    run = submit(home, olga, FEDAVG)
    page.goto(f"{origin}/login#{create_login_token(olga, origin, time.time())}")
    expect(page.get_by_role("banner")).to_contain_text("olga")
    page.goto(f"{origin}/runs/{run}")
    page.get_by_role("link", name="Stop", exact=True).click()
    assert client.find_run(olga, run).status == "joining"
    page.get_by_role("button", name="Stop the run").click()
    page.get_by_role("button", name="Resume").click()
    expect(page.get_by_role("link", name="Stop", exact=True)).to_be_visible()

    page.get_by_role("link", name="Members").click()
    page.get_by_label("Name").fill("west")
    page.get_by_role("button", name="Invite").click()
    assert read_invitation(page.get_by_label("Invitation token").input_value()).certificate.identity.name == "west"
    page.get_by_role("link", name="Back to the members").click()
    require_accessible(page)
    page.get_by_role("link", name="Revoke node-1").click()
    page.get_by_role("button", name="Revoke node-1").click()
    expect(page.get_by_role("row", name="node-1")).to_contain_text("revoked")
    page.get_by_role("link", name="Audit log").click()
    for sentence in ("operator olga stopped the run", "olga invited the node west", "olga revoked node-1"):
        expect(page.get_by_text(f"{sentence}, through the console of operator operator")).to_be_visible()


def browse(folder: Path, node: Credentials, operator: Credentials, olga: Credentials) -> None:
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=1000 * PATIENCE)
    errors: list[str] = []
    with (
        serving(folder / "node-0", node) as node_link,
        serving(folder / "hub", operator) as hub_link,
        sync_playwright() as playwright,
    ):
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        page = browser.new_page()
        page.set_default_timeout(1000 * PATIENCE)
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        check_officer(page, node_link, folder / "node-0", olga)
        check_operator(page, hub_link, folder / "node-0", olga)
        browser.close()
    assert errors == []


def test_officer_and_operator_flows(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=("node-1",)) as fed:
            manual = fed.settings("node-0", replace(ANYTHING, approval="manual", release="manual"))
            node, hub = await fed.start_node("node-0", manual), fed.folder / "hub"
            olga = certify(hub, fed.hub.members, tmp_path / "olga", "olga", "operator")
            fed.hub.database.commit()
            people = (node.credentials, Credentials.load(hub / "operator", fed.clock()), olga)
            async with owner_socket.listening(fed.folder / "node-0", node, Log("node")):
                await asyncio.to_thread(
                    browse, fed.folder, *(replace(p, addresses=(str(fed.address),)) for p in people)
                )
            await fed.until(lambda: "node-1" in fed.ended, "node-1 ends")
            assert "revoked" in str(fed.ended.pop("node-1"))

    drive(scenario(), 900.0)
