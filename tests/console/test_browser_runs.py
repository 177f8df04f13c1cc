"""The researcher's flows in Chromium: sort, filter, select and compare runs, and download an analysis's answer."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from queue import Queue
from threading import Thread

import pytest

from hansa.console import Folders, Server
from hansa.deployment.process.address import Address
from tests.console.accessibility import require_accessible
from tests.monitoring.folders import write_sweep
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS
from tests.reporting.queries import analyze

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]


@pytest.fixture
def link(tmp_path: Path) -> Iterator[str]:
    """Start a console on two pages of runs, and yield its login link."""
    write_sweep(tmp_path, 52)
    analyze("histogram", tmp_path / "ages")
    links: Queue[str] = Queue()
    server = Server(Folders(tmp_path), Address("127.0.0.1", 0), links.put)
    serving = Thread(target=server.run)
    serving.start()
    yield links.get(timeout=60)
    server.stop()
    serving.join(60)


def test_select_across_pages_compare_and_download(tmp_path: Path, link: str) -> None:
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=60_000)
    errors: list[str] = []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        page = browser.new_page(viewport={"width": 1440, "height": 900})
        page.set_default_timeout(60_000)
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.goto(link)
        names = page.locator("tbody th")
        page.get_by_role("link", name="Sort by test accuracy").click()
        expect(names.first).to_have_text("run-51")
        page.get_by_label("compare run-51").check()
        page.get_by_role("link", name="Next").click()
        expect(names).to_have_text(["run-1", "run-0", "ages"])
        page.get_by_label("compare run-1").check()
        page.get_by_role("button", name="Compare 2 selected").click()
        expect(page.locator("svg", has_text="test accuracy").locator("polyline")).to_have_count(2)
        expect(page.get_by_role("row", name="seed")).to_contain_text("01")
        require_accessible(page)

        page.get_by_role("link", name="Runs").click()
        page.get_by_label("Status", exact=True).select_option("failed")
        expect(names).to_have_count(6)
        page.get_by_role("searchbox").fill("seed = 1")
        page.keyboard.press("Enter")
        expect(names).to_have_text(["run-40", "run-10"])
        page.get_by_text("Columns", exact=True).click()
        page.get_by_role("checkbox", name="test loss").uncheck()
        page.get_by_role("button", name="Apply").click()
        expect(page.get_by_role("link", name="Sort by test loss")).to_have_count(0)
        page.get_by_role("button", name="Clear selection").click()
        expect(page.get_by_role("button", name="Compare selected runs")).to_be_disabled()

        page.get_by_role("link", name="Reset").click()
        page.get_by_role("link", name="ages").click()
        expect(page.get_by_text("How is age distributed?")).to_be_visible()
        with page.expect_download() as download:
            page.get_by_role("link", name="Download as CSV").click()
        assert download.value.path().read_bytes() == (tmp_path / "ages" / "result-server.csv").read_bytes()
        require_accessible(page)
        browser.close()
    assert errors == []
