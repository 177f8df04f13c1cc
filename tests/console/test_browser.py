"""The console in Chromium: live updates, keyboard use, accessibility, and no CSP violations."""

from __future__ import annotations

import hashlib
import json
import re
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from queue import Queue
from threading import Thread
from typing import TYPE_CHECKING, Any

import pytest

from hansa.console import Folders, Server
from hansa.crypto.transparency.merkle_tree import MerkleTree
from hansa.crypto.transparency.signed_note import read_checkpoint, sign_checkpoint
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.process.address import Address
from tests.console.accessibility import require_accessible
from tests.console.hub_homes import hub_home
from tests.monitoring.folders import record, write
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

if TYPE_CHECKING:
    from playwright.sync_api import Page

NAME = "<img src=x onerror=alert(1)>\u202e"

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]


@pytest.fixture
def link(tmp_path: Path) -> Iterator[str]:
    """Start a console on a folder of runs, and yield its login link."""
    links: Queue[str] = Queue()
    (tmp_path / "runs").mkdir()
    member = hub_home(tmp_path / "hub", 600)
    server = Server(Folders(tmp_path / "runs"), Address("127.0.0.1", 0), links.put, member)
    serving = Thread(target=server.run)
    serving.start()
    yield links.get(timeout=30)
    server.stop()
    serving.join(30)
    assert not serving.is_alive()


def check_audit_log(page: Page, hub: Path) -> None:
    """Check that the page detects an altered record, and a log rewritten by the holder of its key."""
    from playwright.sync_api import expect

    log, status_line = hub / "audit.log", page.locator("#live")
    page.get_by_role("link", name="Audit log").click()
    expect(status_line).to_contain_text("has verified the inclusion proofs of all records below")
    assert page.get_by_role("cell", name="verified", exact=True).count() == 50
    require_accessible(page)

    original = log.read_bytes()
    log.write_bytes(original.replace(b'"n":570,"time":"2', b'"n":570,"time":"1'))
    page.reload()
    expect(status_line).to_contain_text("altered: 1; unverified: 49")
    expect(page.locator('[data-record="570"]')).to_contain_text("altered")

    log.write_bytes(original)
    key = Credentials.load(hub, time.time()).sealing.sign
    with AuditLog(log, time.time, key=key) as audit:
        audit.append("admitted")
    page.reload()
    expect(status_line).to_contain_text("is consistent with")

    lines = log.read_bytes().splitlines()
    lines[0] = lines[0].replace(b'"time":"2', b'"time":"1')  # re-signed below, so every proof verifies
    for index in range(1, len(lines)):
        before = hashlib.sha256(lines[index - 1]).hexdigest()
        lines[index] = re.sub(rb'"previous":"[0-9a-f]{64}"', f'"previous":"{before}"'.encode(), lines[index], count=1)
    log.write_bytes(b"".join(line + b"\n" for line in lines))
    head = read_checkpoint((hub / "audit.head").read_text())
    (hub / "audit.head").write_text(sign_checkpoint(replace(head, root=MerkleTree(lines).root()), key))
    page.reload()
    expect(status_line).to_contain_text("is inconsistent with the one that this browser saw")


def test_run_page_updates_live(tmp_path: Path, link: str) -> None:
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=30_000)  # rendering is slow on a busy machine

    def at(number: int) -> dict[str, Any]:
        return record(number, {"test_accuracy": number / 10}, invited={"north": "", "south": "no answer in time"})

    run = write(tmp_path / "runs" / "run-1", [at(0), at(1)], status={"status": "running", "name": NAME, "rounds": 5})
    errors: list[str] = []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        page = browser.new_page()
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("dialog", lambda dialog: errors.append(dialog.message))
        page.goto(link)
        require_accessible(page)
        status = json.loads((run / "status.json").read_text())
        (run / "status.json").write_text(json.dumps({**status, "rounds": 9}))
        page.get_by_role("checkbox").check()
        page.evaluate("refresh()")  # normally on a timer
        expect(page.get_by_role("row", name="run-1")).to_contain_text("1 of 9")
        expect(page.get_by_role("checkbox")).to_be_checked()
        page.get_by_role("link", name="run-1").click()
        expect(page.get_by_role("heading", level=1)).to_have_text("<img src=x onerror=alert(1)>\ufffd")
        figure = page.locator("figure").first
        figure.scroll_into_view_if_needed()  # charts render lazily
        expect(figure.locator("canvas")).to_be_visible()
        page.get_by_text("Participation by round", exact=True).click()
        with (run / "metrics.jsonl").open("a") as file:
            file.write(json.dumps(at(2)) + "\n" + json.dumps(at(3)) + "\n")
        expect(page.get_by_text("no answer in time, 4 times")).to_be_visible()  # the section stayed open
        assert page.evaluate("() => { const before = stream; follow(); return before.readyState }") == 2  # closed
        figure.focus()
        for _ in range(150):  # a redraw that is still under way resets the cursor
            page.keyboard.press("ArrowRight")
            if "0.3" in figure.locator(".u-legend").inner_text():
                break
            page.wait_for_timeout(200)
        else:
            pytest.fail("the legend does not show the last round")
        (run / "status.json").write_text(json.dumps({**status, "status": "failed", "cause": "the quorum was missed"}))
        expect(page.locator(".status")).to_contain_text("the quorum was missed")
        require_accessible(page)
        check_audit_log(page, tmp_path / "hub")
        page.get_by_role("button", name="Log out").click()
        expect(page).to_have_title("Login")
        browser.close()
    assert errors == []
