"""Forms in Chromium, as people use them: with double clicks, reloads, old tabs and mistakes. All tests share a federation."""

import re
import time
from urllib.parse import urljoin

import pytest

pytest.importorskip("grpc")
pytest.importorskip("playwright")

from playwright.sync_api import expect, sync_playwright

from hansa.cli import main
from hansa.console.member import Member
from hansa.deployment import client
from hansa.deployment.audit_log.reader import records
from hansa.deployment.node import owner_messages, owner_socket
from hansa.deployment.outputs import fetching
from hansa.deployment.wire import api
from hansa.errors import HansaError, IdentityError
from tests.console.accessibility import require_accessible
from tests.console.live_console import serving
from tests.console.shared_federation import FEDAVG, share_federation
from tests.deployment.adversarial.helpers import capture_logs
from tests.deployment.bundles.projects import write_project
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]

PATIENCE_MS = 60_000


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with share_federation(tmp_path_factory.mktemp("actions")) as shared:
        yield shared


@pytest.fixture(scope="module")
def browser(shared):
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        context = browser.new_context()
        context.set_default_timeout(PATIENCE_MS)
        yield context
        browser.close()


@pytest.fixture
def members(shared):
    members, _ = shared
    yield members
    members.stop_waiting_runs()


@pytest.fixture(scope="module")
def logged_in():
    return set()


@pytest.fixture
def open_tab(shared, browser, logged_in):
    """Return a function that opens a page of a member's console in a new tab."""
    _, links = shared
    errors = []

    def open_tab(name, path):
        page = browser.new_page()
        page.on("pageerror", lambda error: errors.append(str(error)))
        if name not in logged_in:
            page.goto(links[name])
            page.get_by_role("button", name="Log out").wait_for()
            logged_in.add(name)

        page.goto(urljoin(links[name], path))
        return page

    yield open_tab
    for page in browser.pages:
        page.close()
    assert errors == []


def make_reason(run):
    return f"The Lindqvist study forbids {run}"


def press(page, name):
    with page.expect_navigation():
        page.get_by_role("button", name=name, exact=True).click()


def count_records(members, machine, kind, **fields):
    log = records(members.fed.folder / machine / "audit.log")
    return sum(record.kind == kind and fields.items() <= record.fields.items() for record in log)


def approve(members, run):
    owner_socket.ask(members.home, owner_messages.Approve(run), owner_messages.Approved)
    members.until(lambda: members.view(run).status == "completed")


def read_everything(members, open_tab, name, run):
    """Return all that a member can read about a run: its pages, the hub's answers, and the files in its home."""
    credentials = members.credentials[name]
    texts = [open_tab(name, path).content() for path in ("/", f"/runs/{run}", f"/runs/{run}/log", "/audit")]
    texts.append(repr(members.view(run, name)))

    for with_model in (False, True):
        folder = members.fed.folder / name / f"fetched-{run}-{with_model}"
        try:
            members.call(fetching.fetch, credentials, run, folder, model=with_model)
            members.call(client.watch, credentials, run, lambda event: texts.append(repr(event)), follow=False)
        except HansaError as error:
            texts.append(f"{error} {error.code!r}")

    # The hub's database has to keep the reason for the submitter.
    files = [file for file in (members.fed.folder / name).rglob("*") if file.is_file() and "hub.db" not in file.name]
    return " ".join([*texts, *(file.read_text(errors="replace") for file in files)])


def require_submitter_alone(members, open_tab, run):
    for name in ("node-1", "otto", "hub"):
        text = read_everything(members, open_tab, name, run)
        assert run in text
        assert not re.findall(f".{{0,80}}{make_reason(run)}", text), name

    for path in (f"/runs/{run}", f"/runs/{run}/log"):
        assert make_reason(run) in open_tab("ada", path).locator("main").text_content()


# An owner's reason.


def test_reason_for_a_rejection_reaches_the_submitter_alone(members, open_tab):
    run = members.submit()
    page = open_tab("node-0", "/requests")
    page.get_by_label("Reason").fill(make_reason(run))
    with capture_logs() as lines:
        press(page, "Reject")
        assert make_reason(run) in members.finish(run).cause
        members.until(lambda: count_records(members, "node-1", "ended", run=run))

    assert run in repr(lines) and make_reason(run) not in repr(lines)
    require_submitter_alone(members, open_tab, run)
    assert make_reason(run) in open_tab("node-0", "/audit").inner_text("main")


def test_run_that_goes_on_without_a_site_does_not_quote_its_owner(members, open_tab):
    run = members.submit(least=1)
    page = open_tab("node-0", "/requests")
    page.get_by_label("Reason").fill(make_reason(run))
    press(page, "Reject")

    assert members.finish(run).status == "completed"
    require_submitter_alone(members, open_tab, run)


def test_reason_for_withholding_reaches_the_submitter_alone(members, open_tab):
    run = members.submit()
    approve(members, run)
    page = open_tab("node-0", f"/results/{run}")
    page.get_by_label("Reason").fill(make_reason(run))
    with capture_logs() as lines:
        press(page, "Withhold")

    assert run in repr(lines) and make_reason(run) not in repr(lines)
    require_submitter_alone(members, open_tab, run)


# Earlier decisions.


def test_withheld_result_can_be_released_later(members, open_tab):
    run = members.submit()
    approve(members, run)
    page, old_tab = (open_tab("node-0", f"/results/{run}") for _ in range(2))
    press(page, "Withhold")
    expect(page.get_by_role("row", name=run)).to_be_visible()
    require_accessible(page)

    press(old_tab, "Release")
    expect(old_tab.get_by_text("is already withheld")).to_be_visible()
    assert [hold.state for hold in members.view(run).holds] == ["withheld"]

    page.get_by_role("row", name=run).get_by_role("link").click()
    press(page, "Release")
    assert [hold.state for hold in members.view(run).holds] == ["released"]
    expect(page.get_by_role("row", name=run)).to_have_count(0)


def test_result_shows_no_nan(members, open_tab):
    run = members.submit()
    approve(members, run)
    text = open_tab("node-0", f"/results/{run}").inner_text("main")
    assert not re.findall(r".*\bnan\b", text)
    assert "These metrics have no value" in text and "train_loss" in text


def test_resumed_request_recalls_its_rejection(members, open_tab):
    run = members.submit()
    page = open_tab("node-0", "/requests")
    assert "Rejected before" not in page.inner_text("main")
    page.get_by_label("Reason").fill("No ethics vote yet")
    press(page, "Reject")
    members.finish(run)

    members.ask("ada", api.ResumeRun(run), api.Submitted)
    members.await_request(run)
    expect(page.locator(".overview")).to_contain_text(re.compile("Rejected before.*owner.*No ethics vote yet"))
    assert "You rejected" not in page.inner_text("body")

    page.reload()
    assert "Rejected before" in page.inner_text("body") and "You rejected" not in page.inner_text("body")


# Forms that are sent twice, or from an old tab.


@pytest.mark.essential
def test_double_click_approves_once(members, open_tab, monkeypatch):
    answer = Member.answer

    def answer_slowly(*arguments):
        answer(*arguments)
        time.sleep(1.0)  # so that the second click still meets the button

    monkeypatch.setattr(Member, "answer", answer_slowly)
    run = members.submit()
    page = open_tab("node-0", "/requests")
    methods = []
    page.on("request", lambda request: methods.append(request.method))

    button = page.get_by_role("button", name="Approve").bounding_box()
    page.mouse.move(button["x"] + 5, button["y"] + 5)
    for _ in range(2):
        page.mouse.down()
        page.mouse.up()
        time.sleep(0.1)

    expect(page.get_by_text("You approved the run")).to_contain_text(run)
    assert methods.count("POST") == 2
    assert count_records(members, "node-0", "approved", run=run) == 1


def test_second_half_of_a_double_click_approves_no_other_run(members, open_tab):
    run = members.submit()
    page = open_tab("node-0", "/requests")
    page.get_by_role("button", name="Approve").hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)

    press(page, "Reject")
    expect(page.get_by_text("You rejected the run")).to_be_visible()
    assert count_records(members, "node-0", "approved", run=run) == 0


def test_reject_in_an_old_tab_says_that_the_run_is_approved(members, open_tab):
    run = members.submit()
    old_tab = open_tab("node-0", "/requests")
    approve(members, run)

    press(old_tab, "Reject")
    expect(old_tab.get_by_text(f"run {run} is already approved")).to_be_visible()
    expect(old_tab.get_by_role("heading", level=1)).to_have_text("Requests")


def test_address_cannot_claim_a_decision(members, open_tab):
    members.submit()
    assert "You approved" not in open_tab("node-0", "/requests?done=approve").inner_text("body")
    assert "You released" not in open_tab("node-0", "/results?done=release").inner_text("body")


def test_stop_and_resume_in_old_tabs_show_the_run(members, open_tab):
    run = members.submit()
    page, old_tab = (open_tab("ada", f"/runs/{run}/stop") for _ in range(2))
    press(page, "Stop the run")
    press(old_tab, "Stop the run")
    expect(old_tab.get_by_text(re.compile("did not take effect.*already.*stopped"))).to_be_visible()

    press(page, "Resume")
    members.await_request(run)
    press(old_tab, "Resume")
    expect(old_tab.get_by_text("did not take effect")).to_be_visible()
    expect(old_tab.get_by_role("link", name="Stop", exact=True)).to_be_visible()
    assert [count_records(members, "hub", kind, run=run) for kind in ("stopped", "resumed")] == [1, 1]


# Invitations.


def invite(page, name):
    page.get_by_label("Name").fill(name)
    press(page, "Invite")


def test_reload_makes_no_second_invitation(members, open_tab):
    page, old_tab = (open_tab("hub", "/members") for _ in range(2))
    invite(page, "west")
    token = page.get_by_label("Invitation token").input_value()
    page.reload()
    assert page.get_by_label("Invitation token").input_value() == token

    invite(old_tab, "west")
    expect(old_tab.get_by_role("alert")).to_contain_text("already has an open invitation")
    assert count_records(members, "hub", "invited", name="west") == 1

    members.call(client.join, members.fed.folder / "west", token)
    page.reload()
    expect(page.get_by_role("heading", level=1)).to_have_text("Members")


def test_cancelling_a_spare_invitation_keeps_the_member(members, open_tab):
    used, _ = (members.ask("hub", api.Invite("east", "observer"), api.Invited).token for _ in range(2))
    east = members.call(client.join, members.fed.folder / "east", used)

    page = open_tab("hub", "/members")
    invitations = page.get_by_role("heading", name="Open invitations").locator("..")
    with page.expect_navigation():
        invitations.get_by_role("row", name="east").locator("a, button").click()
    if page.get_by_role("heading", name="Revoke east?").count():
        press(page, "Revoke east")

    expect(page.get_by_role("row", name="east")).to_have_count(1)
    assert "active" in page.get_by_role("row", name="east").inner_text()
    members.call(client.ask, east, api.ListRuns(), api.RunList)


def test_invitations_are_cancelled_one_by_one_or_from_the_command_line(members, open_tab, monkeypatch, capsys):
    def run_command(*arguments):
        with pytest.raises(SystemExit) as exit_info:
            members.call(main, [*arguments, "--home", str(members.fed.folder / "hub")])
        return exit_info.value.code or 0, "".join(capsys.readouterr())

    tokens = [members.ask("hub", api.Invite("south"), api.Invited).token for _ in range(2)]
    page = open_tab("hub", "/members")
    buttons = page.get_by_role("button", name="Cancel the invitation of south")
    buttons.first.click()
    expect(buttons).to_have_count(1)
    require_accessible(page)

    monkeypatch.setattr(client, "credentials_at", lambda _: members.credentials["hub"])
    assert "open invitations: south" in run_command("members")[1]
    assert run_command("invite", "south", "--cancel")[0] == 0
    assert run_command("invite", "node-1", "--cancel")[0] == 2
    for token in tokens:
        with pytest.raises(IdentityError, match="revoked"):
            members.call(client.join, members.fed.folder / "south", token)

    buttons.click()
    expect(page.get_by_text("it was used or cancelled")).to_be_visible()
    expect(page.get_by_role("row", name="node-1")).to_contain_text("connected")


# Mistakes.


def test_bad_member_name_is_shown_in_the_form(members, open_tab):
    page = open_tab("hub", "/members")
    page.get_by_label("Kind").select_option("observer")
    invite(page, "St. Olav")

    form = page.locator("form", has=page.get_by_role("button", name="Invite"))
    expect(form.get_by_role("alert")).to_contain_text("St. Olav")
    expect(form.get_by_label("Name")).to_have_value("St. Olav")
    require_accessible(page)

    invite(page, "st-olav")
    expect(page.get_by_role("heading", level=1)).to_have_text("Invitation for observer st-olav")


def test_zero_days_are_shown_in_the_form(members, open_tab, tmp_path):
    run = members.submit_code(write_project(tmp_path))
    page = open_tab("node-0", "/requests")
    page.get_by_text("Approve later runs too").click()
    page.get_by_label("Runs, including this one").fill("3")
    page.get_by_label("Days").fill("0")
    page.get_by_role("checkbox").first.check()
    press(page, "Approve these runs")

    form = page.locator("form", has=page.get_by_role("button", name="Approve these runs"))
    expect(form.get_by_role("alert")).to_contain_text("days must be above 0")
    expect(form.get_by_label("Runs, including this one")).to_have_value("3")
    expect(form.get_by_role("checkbox").first).to_be_checked()
    assert members.list_pending() == [run]

    page.get_by_label("Days").fill("2")
    press(page, "Approve these runs")
    old_tab = open_tab("node-0", "/requests")
    press(page, "Revoke")
    press(old_tab, "Revoke")
    expect(old_tab.get_by_text("no standing approval has the ID")).to_be_visible()


# Pages that stay open.


def test_open_page_shows_new_requests_and_keeps_what_is_typed(members, open_tab):
    other_page = open_tab("node-0", "/data")
    page = open_tab("node-0", "/requests")
    first = members.submit()
    expect(page.get_by_role("button", name="Approve")).to_be_visible()
    expect(page.get_by_text("No runs await")).to_have_count(0)

    page.get_by_label("Reason").click()
    page.keyboard.type("Ask the ")
    place = page.get_by_role("button", name="Approve").bounding_box()
    second = members.submit()
    expect(page.get_by_role("heading", name=second)).to_be_visible()
    page.keyboard.type("board")
    expect(page.get_by_label("Reason").first).to_have_value("Ask the board")
    assert page.get_by_role("button", name="Approve").first.bounding_box() == place

    for tab in (page, other_page):
        expect(tab.get_by_role("link", name="Requests")).to_have_text(re.compile(r"Requests\s*2"))
        expect(tab).to_have_title(re.compile(r"^\(2\) "))

    members.ask("ada", api.StopRun(first))
    expect(page.get_by_role("heading", name=first)).to_contain_text("no longer waits")
    expect(page.get_by_role("link", name="Requests")).to_have_text(re.compile(r"Requests\s*1"))

    members.ask("ada", api.Submit(FEDAVG, data="unbound"), api.Submitted)
    expect(page.get_by_role("heading", name="by ada on unbound")).to_be_visible()
    require_accessible(page)


def test_login_link_works_on_the_login_page(members, browser):
    with serving(members.home, members.credentials["node-0"]) as link, browser.new_page() as page:
        page.goto(urljoin(link, "/login"))
        page.goto(link)
        expect(page.get_by_role("button", name="Log out")).to_be_visible()
