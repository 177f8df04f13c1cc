"""``make demo-devices`` as its visitor sees it in Chromium."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.console.accessibility import require_accessible
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from playwright.sync_api import Page, Request

ROOT = Path(__file__).resolve().parents[2]
TEXT = "the quick brown fox jumps over th"
PROOF_BYTES = 15_272
REPORT_BYTES = 80 + 4 * (185_976 + 4) + PROOF_BYTES


def visit(page: Page, url: str) -> None:
    """Type, join the training, and check what the page shows against what it has sent."""
    from playwright.sync_api import expect

    expect.set_options(timeout=90_000)
    errors: list[str] = []
    requests: list[Request] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("request", lambda request: requests.append(request))  # noqa: PLW0108 (Playwright rejects built-in methods)

    page.goto(url)
    join = page.get_by_role("button", name="Join the training")
    expect(join).to_be_disabled()
    page.get_by_label("Your text").fill(TEXT)
    expect(
        page.get_by_role("group", name="Suggested words").get_by_role("button", name="the", exact=True)
    ).to_be_visible()
    expect(page.locator("#model-note")).to_contain_text("The model of round")

    join.click()
    expect(page.get_by_role("status")).to_contain_text("Your report was accepted")
    (report,) = [request.post_data_buffer for request in requests if request.method == "PUT"]
    assert len(report) == REPORT_BYTES
    expect(page.locator("#report")).to_contain_text(report[:128].hex(" "))
    expect(page.locator("#check-in")).to_contain_text("eligible_from")
    assert not any(b"quick" in request.url.encode() + (request.post_data_buffer or b"") for request in requests)
    require_accessible(page)

    page.reload()
    expect(page.get_by_role("status")).to_contain_text("This browser took part")
    page.get_by_label("Your text").fill(TEXT)
    expect(join).to_be_disabled()
    assert not errors


def test_visitor_joins_the_training_without_shakespeare(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    if CHROMIUM is None or not (ROOT / "sdk" / "dist" / "browser" / "index.js").exists():
        pytest.skip("needs Chromium and the built TypeScript SDK")
    from playwright.sync_api import sync_playwright

    with subprocess.Popen(
        [sys.executable, "-m", "demo", "--round-seconds", "15", "--data", str(tmp_path / "missing")],
        cwd=ROOT / "examples" / "keyboards",
        env={**os.environ, "TMPDIR": str(tmp_path)},
        stdout=subprocess.PIPE,
        text=True,
    ) as demo:
        try:
            assert "Python's reference manual" in demo.stdout.readline()
            invitation = next(line for line in demo.stdout if line.startswith("Open "))
            with sync_playwright() as playwright:
                browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
                visit(browser.new_page(), re.search(r"http://\S+", invitation)[0])
        finally:
            demo.send_signal(signal.SIGINT)

    assert demo.returncode == 128 + signal.SIGINT
    assert not list(tmp_path.glob("hansa-demo-*"))
