"""What an owner reads on the cards of pending and refused requests, in Chromium, on a new node."""

import asyncio
import re
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from queue import Queue
from threading import Event
from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("grpc")

from hansa.cli.federation.run_review import print_run_review
from hansa.console.member import Member
from hansa.deployment import client
from hansa.deployment.machine.granting import draft_node_file
from hansa.deployment.machine.reloading import SettingsReloader
from hansa.deployment.machine.settings import load_node
from hansa.deployment.node import owner_socket
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.cli.submission import load_submission
from tests.config.project_files import write
from tests.console.accessibility import require_accessible
from tests.console.live_console import serving
from tests.deployment.federation import MEAN, PATIENCE, certify, drive, federation, iris
from tests.deployment.node.reviews import ANALYSIS
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]

LINEAR = 'target = "ldl"\nprotocol = { name = "fedavg", rounds = 2, cohort = 3 }\nlearner = "linear"\n'
STUDY = 'cohort.adults = "age >= 30"\n' + ANALYSIS
SCRIPT = """\
code = "."
protocol = { name = "fedavg", cohort = 3 }
learner = { name = "script", program = "train.py", initial = "model:build" }
"""
MODEL = "import numpy as np\ndef build():\n    return {'w': np.zeros(1, np.float32)}\n"
MOMENTS = "count, sum and sum of squares"
SHOWN_WITHIN = 5000
"""Milliseconds. The pages are complete when they have loaded, so a missing text fails soon."""


async def start_node(fed, name):
    """Start a node that offers two tables and a script's folder to ada, and admits open sums."""
    table = fed.folder / f"{name}.csv"
    rows = np.random.default_rng(fed.names.index(name)).uniform((18, 2), (90, 6), (100, 2))
    np.savetxt(table, rows, delimiter=",", header="age,ldl", comments="")

    file = fed.folder / name / "node.toml"
    text = draft_node_file(file, [f"rows={table}", f"other={table}", f"files=site:{table}"], ["ada"])
    file.write_text(text.replace("[policy]\n", "[policy]\nallow_open_sums = true\n"))

    fed.workers[name] = InlineWorkers(load_serialized)
    return await fed.start_node(name, load_node(file))


async def serve_federation(folder, started, finished):
    async with federation(folder, iris(3), start=()) as fed:
        node, *_ = [await start_node(fed, name) for name in fed.names]
        submitters = [
            certify(folder / "hub", fed.hub.members, folder / name, name, "submitter") for name in ("ada", "bob")
        ]
        fed.hub.database.commit()

        home = folder / fed.names[0]
        reloader = SettingsReloader(home / "node.toml", node.settings, Log("node"))
        node.offers.settle_settings = reloader.settle
        watching = asyncio.ensure_future(reloader.watch(node.reload))

        owner, ada, bob = (replace(each, addresses=(str(fed.address),)) for each in (node.credentials, *submitters))
        async with owner_socket.listening(home, node, Log("node")):
            started.put(
                SimpleNamespace(home=home, owner=owner, ada=ada, bob=bob, fed=fed, loop=asyncio.get_running_loop())
            )
            await asyncio.to_thread(finished.wait)
        watching.cancel()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A running federation, and a page in which the first node's owner is logged in."""
    from playwright.sync_api import sync_playwright

    started = Queue()
    finished = Event()
    with ThreadPoolExecutor() as pool:
        running = pool.submit(drive, serve_federation(tmp_path_factory.mktemp("cards"), started, finished), 900.0)
        try:
            site = started.get(timeout=PATIENCE)
            site.call = lambda function, *arguments: pool.submit(function, *arguments).result()  # off Playwright's loop
            with serving(site.home, site.owner) as link, sync_playwright() as playwright:
                browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
                site.page = browser.new_page()
                site.page.set_default_timeout(1000 * PATIENCE)
                site.page.goto(link)
                yield site
                browser.close()
        finally:
            finished.set()
        running.result()


def submit(site, submitter, plan):
    return site.call(client.ask, submitter, api.Submit(plan, data="rows"), api.Submitted).run


def open_requests(site):
    site.page.get_by_role("link", name="Requests").first.click()
    site.page.wait_for_load_state()


def open_card(site, plan):
    """Submit a plan, and return its run and its card once the node has read the data."""
    run = submit(site, site.ada, plan)

    def wait():
        while not any(
            request.run == run and not request.is_loading for request in owner_socket.list_pending(site.home).runs
        ):
            assert client.find_run(site.ada, run).ended is None, client.find_run(site.ada, run).cause
            time.sleep(0.05)

    site.call(wait)
    open_requests(site)
    return run, site.page.locator("article", has_text=run)


def read_outflow(card):
    """Return what the first screen lists, by receiver."""
    section = card.locator(".overview section", has_text="What leaves this site")
    return dict(zip(section.locator("dt").all_inner_texts(), section.locator("dd").all_inner_texts(), strict=True))


@pytest.mark.essential
def test_linear_model_without_a_secure_sum_lists_the_moments_of_its_columns(site, capfd):
    run, card = open_card(site, LINEAR + MEAN)
    outflow = read_outflow(card)

    assert MOMENTS in " ".join(outflow.values())
    assert MOMENTS in outflow["To the hub, not in a secure sum"]
    assert "To the hub, in a secure sum" not in outflow

    (request,) = [each for each in site.call(owner_socket.list_pending, site.home).runs if each.run == run]
    print_run_review(site.home, request, details=False, save_code=None)
    in_terminal = " ".join(capfd.readouterr().err.split())
    assert all(line.strip() in in_terminal for label, text in outflow.items() for line in (label, *text.splitlines()))


def test_secure_sum_is_said_to_carry_the_moments(site):
    _, card = open_card(site, LINEAR)
    outflow = read_outflow(card)

    assert MOMENTS in outflow.get("To the hub, in a secure sum", "")
    assert MOMENTS not in outflow["To the hub, not in a secure sum"]


@pytest.mark.essential
def test_missing_differential_privacy_is_red(site):
    _, card = open_card(site, LINEAR)
    line = card.locator("dt", has_text="No differential privacy").locator("..")

    colour = line.evaluate("line => getComputedStyle(line).backgroundColor")
    red, green, blue = map(float, re.findall(r"[\d.]+", colour)[:3])
    assert red > max(green, blue)


def test_keeping_the_definitions_is_explained_at_its_button(site):
    from playwright.sync_api import expect

    _, card = open_card(site, STUDY)
    button = card.get_by_role("button", name="Approve, and keep the definitions")

    expect(button).to_have_accessible_description(re.compile("later runs of any submitter"), timeout=SHOWN_WITHIN)
    expect(card.get_by_text("later runs of any submitter")).to_be_visible()
    require_accessible(site.page)


@pytest.mark.essential
def test_refused_script_says_that_bundles_concern_the_whole_node(site, tmp_path):
    project = write(tmp_path / "project", {"train.py": "import hansa\n", "model.py": MODEL, "plan.toml": SCRIPT})
    (tmp_path / "scratch").mkdir()
    text, _, _, files = load_submission(project / "plan.toml", (), scratch=tmp_path / "scratch")
    submitting = site.fed.caller.submit(api.Submit(text, data="files"), files)
    run = asyncio.run_coroutine_threadsafe(submitting, site.loop).result().run
    site.call(wait_for_refusal, site.home, run)

    open_requests(site)
    card = site.page.locator(".refused", has_text=run)
    words = card.inner_text()

    assert "enabled = true" in words
    assert "for no others" not in words
    assert "holds for the whole node" in words and "--admit" in words
    assert card.get_by_role("button").count() == 0


def wait_for_refusal(home, run):
    member = Member(home, lambda: None)
    deadline = time.monotonic() + PATIENCE
    while run not in [refused.run for refused in member.list_refused()]:
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_allow_works_after_an_accepted_change_has_added_a_rule(site):
    run = submit(site, site.bob, LINEAR)
    site.call(wait_for_refusal, site.home, run)

    open_requests(site)
    site.page.locator(".refused", has_text=run).get_by_role("button", name="Accept this change").click()
    site.page.get_by_text("You changed the policy").wait_for()

    file = site.home / "node.toml"
    assert "[[policy.rules]]" in file.read_text()
    file.write_text(draft_node_file(file, [], ["eve"]))  # as `hansa node --allow eve` does

    policy = load_node(file).policy
    assert policy.grants("rows", "eve") and policy.grants("rows", "bob") and not policy.grants("other", "bob")
