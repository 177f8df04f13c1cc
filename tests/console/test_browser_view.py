"""One view of a run: in Chromium, the console shows the state of ``hansa runs`` and gives the files of ``hansa fetch``."""

import asyncio
import contextlib
import json
import re
import shutil
import time
import zipfile
from dataclasses import replace
from queue import Queue
from threading import Thread

import numpy as np
import pandas as pd
import pytest

pytest.importorskip("grpc")

from hansa.console import Folders, Server
from hansa.deployment import client
from hansa.deployment.identity.login_tokens import create_login_token
from hansa.deployment.node import owner_messages, owner_socket
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from tests.cli.invocation import ran
from tests.console.accessibility import require_accessible
from tests.console.live_console import finish, serving
from tests.deployment.federation import ANYTHING, MEAN, PATIENCE, certify
from tests.deployment.table_sites import start_sites
from tests.monitoring.folders import PLAN, record, write
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS
from tests.reporting.networked import log_in, reach_round

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]
expect = pytest.importorskip("playwright.sync_api").expect

SITES = ("east", "north", "south")
"""The sites of most runs. The fourth, "west", is there to be revoked."""
TREES = 'name = "trees"\n[protocol]\nname = "boosting"\nrounds = 3\npropose_trees = true\n[learner]\nname = "boosted_trees"\n'


def make_plan(name, rounds=2, cohort=3):
    protocol = f'name = "fedavg"\nrounds = {rounds}\ncohort = {cohort}\nquorum = 0.7'
    return f'name = "{name}"\n[protocol]\n{protocol}\n[learner]\nname = "softmax"\n{MEAN}'


class Hospitals:
    """A federation whose owners approve by hand. It runs on a thread of its own, because Playwright occupies this one."""

    def __init__(self, folder, stack):
        self.loop = asyncio.new_event_loop()
        thread = Thread(target=self.loop.run_forever)
        thread.start()
        stack.callback(self.loop.close)
        stack.callback(thread.join)
        stack.callback(self.loop.call_soon_threadsafe, self.loop.stop)

        machines = contextlib.AsyncExitStack()
        stack.callback(lambda: self.call(machines.aclose()))
        self.call(self._start(folder, machines))

    async def _start(self, folder, machines):
        bindings = {}
        for seed, site in enumerate((*SITES, "west")):
            rng = np.random.default_rng(seed)
            table = pd.DataFrame({"age": rng.uniform(30, 90, 200), "ldl": rng.uniform(2, 6, 200)})
            table["ill"] = np.where(table.age / 15 + table.ldl + rng.normal(size=200) > 8, "yes", "no")
            table.to_csv(folder / f"{site}.csv", index=False)
            bindings[site] = Binding(f"csv:{folder / site}.csv", options={"target": "ill"}, test=0.3)

        manual = replace(ANYTHING, approval="manual")
        self.fed = await machines.enter_async_context(start_sites(folder, bindings, policy=manual))
        self.members = {"hub": log_in(self.fed)}
        for site, node in self.fed.nodes.items():
            await machines.enter_async_context(owner_socket.listening(self.fed.folder / site, node, Log(site)))
            self.members[site] = node.credentials

        self.observer = certify(self.fed.folder / "hub", self.fed.hub.members, folder / "olaf", "olaf", "observer")
        self.fed.hub.database.commit()
        self.table = folder / "east.csv"
        self.operator = self.members["hub"]

    def call(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(PATIENCE)

    def submit(self, plan, sites=SITES, **fields):
        run = self.call(self.fed.submit(plan, parties=sites, **fields))
        self.wait_for_owners(run, sites)
        return run

    def wait_for_owners(self, run, sites=SITES):
        def asks_owner(site):
            requests = owner_socket.list_pending(self.members[site].home).runs
            return any(request.run == run and not request.is_loading for request in requests)

        deadline = time.monotonic() + PATIENCE
        while not all(map(asks_owner, sites)):
            view = client.find_run(self.operator, run)
            assert not view.ended and time.monotonic() < deadline, view
            time.sleep(0.05)

    def approve(self, run, sites=SITES):
        for site in sites:
            owner_socket.ask(self.members[site].home, owner_messages.Approve(run), owner_messages.Approved)

    def reject(self, run, site):
        owner_socket.ask(self.members[site].home, owner_messages.Refuse(run, ""), api.Done)

    def stop(self, run):
        client.ask(self.operator, api.StopRun(run), api.Done)


@pytest.fixture(scope="module")
def hospitals(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Hospitals(tmp_path_factory.mktemp("hospitals"), stack)


@pytest.fixture(scope="module")
def chromium():
    from playwright.sync_api import sync_playwright

    expect.set_options(timeout=1000 * PATIENCE)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        yield browser
        browser.close()


@pytest.fixture
def page(chromium):
    with chromium.new_context(viewport={"width": 1280, "height": 720}) as context:
        yield context.new_page()


@pytest.fixture
def open_console(hospitals, page):
    """Return a function that logs in to the console of the hub or of a site, and returns its address."""
    with contextlib.ExitStack() as stack:

        def open_at(place):
            member = hospitals.members[place]
            link = stack.enter_context(serving(member.home, member))
            page.goto(link)
            expect(page.get_by_role("heading", name="Runs")).to_be_visible()
            return link.partition("/login")[0]

        yield open_at
        page.goto("about:blank")


@pytest.fixture
def hansa(hospitals, capfd, monkeypatch):
    """Return a function that runs a command, at the hub or a site if it is given one, and returns its output."""
    by_home = {member.home: member for member in hospitals.members.values()}
    monkeypatch.setattr(client, "credentials_at", by_home.__getitem__)  # the homes do not have the hub's port

    def run(*arguments, at=""):
        home = ["--home", hospitals.members[at].home] if at else []
        capfd.readouterr()
        return ran(capfd, *map(str, (*arguments, *home)))

    return run


@pytest.fixture(scope="module")
def trees(hospitals):
    run = hospitals.submit(TREES)
    hospitals.approve(run)
    view = finish(hospitals.operator, run)
    assert view.status == "completed", view.cause
    return run


def save(page, link, folder):
    with page.expect_download() as download:
        page.get_by_role("link", name=link).click()
    path = folder / download.value.suggested_filename
    download.value.save_as(path)
    return path


def get_row(page, run):
    return page.locator(f'tr[data-run="{run}"]')


def read_line(hansa, run, at="hub"):
    return next(line for line in hansa("runs", "--verbose", at=at).splitlines() if run in line)


# Files.


@pytest.mark.essential(keep=["hub"])
@pytest.mark.parametrize("place", ["hub", "east"])
def test_downloaded_model_predicts(hospitals, trees, open_console, page, hansa, tmp_path, place):
    page.goto(f"{open_console(place)}/runs/{trees}")
    model = save(page, "model.safetensors", tmp_path)
    hansa("fetch", trees, "--out", tmp_path / "fetched", at=place)

    predictions = json.loads(hansa("predict", model, hospitals.table, "--json"))
    assert predictions == json.loads(hansa("predict", tmp_path / "fetched", hospitals.table, "--json"))
    assert set(predictions) == {"no", "yes"}


@pytest.mark.essential(keep=["hub"])
@pytest.mark.parametrize("place", ["hub", "east"])
def test_page_has_importance_and_effects(trees, open_console, page, place):
    page.goto(f"{open_console(place)}/runs/{trees}")

    expect(page.locator("svg", has_text="Feature importance")).to_contain_text("ldl")
    expect(page.get_by_role("heading", name="The effect of each column")).to_be_visible()


@pytest.mark.parametrize("place", ["hub", "east"])
def test_report_is_the_fetched_one(trees, open_console, page, hansa, tmp_path, place):
    hansa("fetch", trees, "--out", tmp_path / "fetched", at=place)
    page.goto(f"{open_console(place)}/runs/{trees}")
    report = save(page, "Download report", tmp_path).read_text()

    assert "Feature importance" in report and "The effect of each column" in report
    assert report == (tmp_path / "fetched" / "report.html").read_text()


def test_report_links_to_no_missing_file(trees, open_console, page, tmp_path):
    page.goto(f"{open_console('hub')}/runs/{trees}")
    page.goto(save(page, "Download report", tmp_path).as_uri())

    expect(page.get_by_text("model.safetensors")).to_be_visible()
    targets = page.locator("a").evaluate_all("links => links.map(link => link.getAttribute('href'))")
    assert [target for target in targets if not target.startswith(("#", "data:"))] == []


@pytest.mark.parametrize("place", ["hub", "east"])
def test_archive_has_the_fetched_files(trees, open_console, page, hansa, tmp_path, place):
    fetched = json.loads(hansa("fetch", trees, "--out", tmp_path / "fetched", "--json", at=place))
    page.goto(f"{open_console(place)}/runs/{trees}")

    with zipfile.ZipFile(save(page, "Download all files", tmp_path)) as archive:
        assert sorted(archive.namelist()) == fetched["files"]
        for name in ("features.json", "report.html", "status.json"):
            assert archive.read(name) == (tmp_path / "fetched" / name).read_bytes()


def test_observer_gets_nothing_of_the_model(hospitals, trees, open_console, page, tmp_path, monkeypatch):
    # A driver's model stays in the home of the operator who has submitted it, and who also runs this console.
    searches_of_home = []
    monkeypatch.setattr("hansa.deployment.outputs.download.find_home", lambda *_: searches_of_home.append(1))
    origin = open_console("hub")
    page.goto(f"{origin}/login#{create_login_token(hospitals.observer, origin, time.time())}")
    expect(page.get_by_role("banner")).to_contain_text("olaf")
    page.goto(f"{origin}/runs/{trees}")

    expect(page.get_by_text("you may not fetch it")).to_be_visible()
    expect(page.get_by_text("Feature importance")).to_have_count(0)
    with zipfile.ZipFile(save(page, "Download all files", tmp_path)) as archive:
        assert "report.html" in archive.namelist() and "model.safetensors" not in archive.namelist()
    assert not searches_of_home


# States.


@pytest.fixture
def stopped(hospitals):
    """Yield a run that has trained with all sites, and was then stopped."""
    run = hospitals.submit(make_plan("long", rounds=900))
    hospitals.approve(run)
    hospitals.call(reach_round(hospitals.fed, run, 1))
    hospitals.stop(run)
    yield run
    if not client.find_run(hospitals.operator, run).ended:
        hospitals.stop(run)


@pytest.mark.essential
def test_resumed_run_says_whom_it_waits_for(hospitals, stopped, open_console, page, hansa):
    page.goto(f"{open_console('hub')}/runs/{stopped}")
    page.get_by_role("button", name="Resume").click()
    hospitals.wait_for_owners(stopped)
    hospitals.approve(stopped, ["east"])

    waiting = "waiting for approval by the owners of north and south"
    expect(page.locator("#head .status")).to_contain_text(waiting)
    expect(page.get_by_role("row", name="east")).to_contain_text("accepted")
    expect(page.get_by_role("row", name="north")).to_contain_text("pending")
    assert waiting in read_line(hansa, stopped)


def test_resume_keeps_the_time_of_creation(hospitals, stopped, open_console, page, hansa, monkeypatch):
    def read_time():
        return next(run["created"] for run in json.loads(hansa("runs", "--json", at="hub")) if run["run"] == stopped)

    open_console("hub")
    shown = get_row(page, stopped).locator("td.began").inner_text()
    created = read_time()

    monkeypatch.setattr(hospitals.fed.hub.runs.run_events, "clock", lambda: time.time() + 120)
    get_row(page, stopped).get_by_role("link").click()
    page.get_by_role("button", name="Resume").click()
    page.get_by_role("link", name="Runs").click()

    expect(get_row(page, stopped)).to_contain_text("waiting")
    assert get_row(page, stopped).locator("td.began").inner_text() == shown
    assert read_time() == created


def test_stop_dialog_mentions_new_approvals(hospitals, open_console, page):
    run = hospitals.submit(make_plan("withdrawn"))
    page.goto(f"{open_console('hub')}/runs/{run}")
    page.get_by_role("link", name="Stop", exact=True).click()
    dialog = page.get_by_role("main").inner_text()
    page.get_by_role("button", name="Stop the run").click()

    assert re.search("resumed.*approve it again", dialog)


def test_node_opens_a_waiting_run(hospitals, open_console, page):
    run = hospitals.submit(make_plan("undecided"))
    open_console("east")
    page.get_by_role("link", name="undecided").click()

    expect(page.get_by_role("main")).to_contain_text("waiting for approval by the owner of east")
    expect(page.get_by_role("link", name="Review the request")).to_have_attribute("href", "/requests")
    require_accessible(page)

    hospitals.approve(run, ["east"])
    expect(page.get_by_role("main")).to_contain_text("waiting for approval by the owners of north and south")
    expect(page.get_by_role("link", name="Events")).to_have_count(0)  # they would be forbidden
    hospitals.stop(run)


@pytest.fixture(scope="module")
def rejected(hospitals):
    """Return a run that has failed because east rejected it, before the other sites decided."""
    run = hospitals.submit(make_plan("unwanted"), least=3)
    hospitals.reject(run, "east")
    assert finish(hospitals.operator, run).status == "failed"
    return run


@pytest.mark.parametrize(("place", "answer"), [("east", "refused"), ("north", "had not decided")])
def test_node_opens_a_rejected_run(rejected, open_console, page, place, answer):
    open_console(place)
    page.get_by_role("link", name="unwanted").click()

    expect(page.get_by_role("heading", level=1)).to_have_text("unwanted")
    expect(page.get_by_role("main")).to_contain_text(re.compile(f"failed.*{answer}", re.DOTALL))


def test_failed_run_asks_nobody_to_approve(rejected, open_console, page, hansa):
    page.goto(f"{open_console('hub')}/runs/{rejected}")

    expect(page.get_by_role("row", name="north")).to_contain_text("had not decided")
    assert "hansa approve" not in page.get_by_role("main").inner_text()
    assert f"hansa approve {rejected}" not in hansa("runs", "--json", at="hub")


def test_revoked_site_has_left(hospitals, open_console, page, hansa):
    fed = hospitals.fed
    sites = (*SITES, "west")
    run = hospitals.submit(make_plan("shrunk", rounds=20, cohort=4), sites)

    async def revoke_during_a_pause():
        await reach_round(fed, run, 1)
        await fed.cut("north")  # the run cannot complete without it
        await fed.caller.ask(api.Revoke("west"), api.Done)
        await fed.until(lambda: "west" in fed.ended, "west ends")
        del fed.ended["west"]

    revoking = asyncio.run_coroutine_threadsafe(revoke_during_a_pause(), hospitals.loop)
    hospitals.approve(run, sites)
    revoking.result(PATIENCE)
    origin = open_console("hub")
    states = [get_row(page, run).inner_text(), read_line(hansa, run)]
    hospitals.call(fed.dial("north"))
    assert finish(hospitals.operator, run).status == "completed"
    states.append(read_line(hansa, run))

    for state in states:
        assert "west was revoked" in state and not re.search("west[^;]* offline", state)
    for address in (origin, open_console("east")):
        page.goto(f"{address}/runs/{run}")
        expect(page.locator("#head .status")).to_contain_text(re.compile("completed.*west was revoked", re.DOTALL))
        expect(page.get_by_role("row", name="west")).to_contain_text("left the run")


# The list and the comparison of local runs.


@pytest.fixture
def local(tmp_path, page):
    """Open the console on three fetched runs of one plan, and return their folder."""
    for number in (1, 2, 3):
        metrics = {"party_accuracy": 0.7, "party_roc_auc": 0.62 + number / 20, "party_loss": 0.5, "party_pr_auc": 0.9}
        checkpoint = f"sha256:{str(number) * 64}"
        plan = PLAN + f'[learner]\nname = "softmax"\n[inputs]\nmodel = "{checkpoint}"\n'
        status = {"name": "pneumonia", "settings": {"run": f"{number:016x}"}, "began": 1.8e9 + number * 86400}
        write(tmp_path / f"pneumonia-{number}", [record(round, metrics) for round in (1, 2, 3)], plan, status)

    links = Queue()
    server = Server(Folders(tmp_path), Address("127.0.0.1", 0), links.put)
    thread = Thread(target=server.run)
    thread.start()
    page.goto(links.get(timeout=PATIENCE))
    expect(page.get_by_role("heading", name="Runs")).to_be_visible()
    yield tmp_path
    page.goto("about:blank")
    server.stop()
    thread.join(PATIENCE)


def select(page, *numbers):
    for number in numbers:
        get_row(page, f"pneumonia-{number}").get_by_role("checkbox").check()


def test_settings_of_three_runs_are_in_view(local, page):
    select(page, 1, 2, 3)
    page.get_by_role("button", name="Compare 3 selected").click()
    cells = page.locator("section", has_text="Settings that differ").get_by_role("cell", name="sha256")
    page.get_by_role("heading", name="Settings that differ").evaluate("heading => heading.scrollIntoView()")

    expect(cells).to_have_count(3)
    for cell in cells.all():
        expect(cell).to_be_in_viewport(ratio=0.99, timeout=1000)


def test_local_runs_keep_their_whole_names(local, page):
    names = ["pneumonia-3", "pneumonia-2", "pneumonia-1"]
    assert page.get_by_role("rowheader").all_inner_texts() == names

    select(page, 3, 2, 1)
    page.get_by_role("button", name="Compare 3 selected").click()
    expect(page.locator(".compared a")).to_have_text(names)


def test_deleted_run_leaves_the_selection(local, page):
    select(page, 1, 2, 3)
    page.get_by_role("button", name="Compare 3 selected").click()
    expect(page.get_by_role("heading", name="Comparison")).to_be_visible()
    shutil.rmtree(local / "pneumonia-2")
    comparison = page.url

    page.get_by_role("link", name="Runs").click()
    expect(page.get_by_role("button", name="Compare 2 selected")).to_be_visible()

    page.goto(comparison)
    expect(page.locator(".compared a")).to_have_text(["pneumonia-1", "pneumonia-3"])
    expect(page.get_by_text("pneumonia-2 is left out")).to_be_visible()


def search(page, text):
    page.get_by_role("searchbox").fill(text)
    with page.expect_navigation():
        page.keyboard.press("Enter")
    return page.locator("tr[data-run]").evaluate_all("rows => rows.map(row => row.dataset.run)")


@pytest.mark.parametrize(
    "text", ["auc > 0.7", "party roc auc > 0.7", "pneu AUC > 0.7", "best party roc auc > 0.7", "created > 2027-01-16"]
)
def test_search_takes_the_names_that_a_user_sees(local, page, text):
    assert search(page, text) == ["pneumonia-3", "pneumonia-2"]


def test_unknown_name_gets_a_short_hint(local, page):
    search(page, "quality > 0.7")
    hint = page.locator(".notice.open").inner_text()

    assert len(hint) < 150
    assert search(page, hint.rpartition("such as ")[2])


def test_printed_page_has_its_curves_and_no_menu(trees, open_console, page):
    page.set_viewport_size({"width": 1280, "height": 300})
    page.goto(f"{open_console('hub')}/runs/{trees}")
    figures = page.locator("#curves figure")
    expect(figures.first).to_be_attached()
    page.emulate_media(media="print")
    page.pdf()

    assert figures.locator("canvas").count() == figures.count()
    for control in ("Log out", "Audit log", "Download report", "Events"):
        expect(page.get_by_text(control, exact=True)).to_be_hidden(timeout=1000)
