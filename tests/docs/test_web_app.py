"""The web app's tutorial, followed in an empty folder up to the prediction in Chromium."""

import re

import pytest

pytest.importorskip("aiohttp", reason="needs the extra 'site'")

from bench.fleet.browser import find_obstacle, launch_chromium
from docs.tools.replay.process import TIMEOUT
from docs.tools.replay.reader import open_page
from docs.tools.replay.steps import Command, Options, Session
from tests.docs.pages import DOCS, ROOT
from tests.docs.tutorials import follow_to_the_end

pytestmark = [pytest.mark.slow, pytest.mark.essential]


def press(page, button, output, expected):
    from playwright.sync_api import expect

    page.get_by_role("button", name=button).click()
    expect(page.locator(output)).to_have_text(expected, timeout=TIMEOUT * 1000)


@pytest.mark.skipif(bool(find_obstacle()), reason=find_obstacle())
def test_tutorial_leads_to_a_prediction_in_the_page(tmp_path):
    with open_page(DOCS / "devices/web-app.md", tmp_path) as reader, launch_chromium() as browser:
        (reader.folder / "hansa").symlink_to(ROOT)
        reader.follow(through="site/index.html")

        page = browser.new_page()
        page.goto(reader.machines.localize("http://localhost:8000"))
        page.route("**/v1/**", lambda request: request.abort())
        press(page, "Ask the model", "#answer", re.compile(r"the model could not be fetched: .+"))
        page.unroute("**/v1/**")

        press(page, "Ask the model", "#answer", "there is no model yet")
        for colour, name in {"#d02030": "red", "#2040c0": "blue"}.items():
            page.fill("#colour", colour)
            page.get_by_role("button", name=name).click()

        reader.follow(through="hansa submit")
        press(page, "Join the training", "#status", "reported: round 1")
        follow_to_the_end(reader)
        assert (reader.folder / "app" / "runs" / "colours-2" / "model.safetensors").exists()

        for colour, name in {"#2040e0": "blue", "#e02020": "red", "#20b030": "green", "#f0e020": "yellow"}.items():
            page.fill("#colour", colour)
            press(page, "Ask the model", "#answer", f"{name}, says the model of round 5")

        # The browser's budget has room for a second run, during which the app keeps its released model.
        resubmission = Command("", "hansa submit --home ada plan.toml", [])
        reader.machines.run_session(Session((0, 0), [resubmission], Options()))
        page.reload()
        page.get_by_role("button", name="red").click()
        press(page, "Join the training", "#status", "reported: round 1")
        page.fill("#colour", "#e02020")
        press(page, "Ask the model", "#answer", "red, says the model of round 5")
