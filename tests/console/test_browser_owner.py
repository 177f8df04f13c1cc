"""An owner's work in Chromium, on new nodes: admit a refused submitter, read her study, and see the node's settings."""

import asyncio
import re
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

pytest.importorskip("grpc")

from hansa.console.member import Member
from hansa.deployment import client
from hansa.deployment.audit_log.reader import records
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.machine.granting import draft_node_file
from hansa.deployment.machine.reloading import SettingsReloader
from hansa.deployment.machine.settings import load_node
from hansa.deployment.node import owner_socket
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.console.accessibility import require_accessible
from tests.console.asgi_client import log_in
from tests.console.live_console import finish, serving
from tests.deployment.federation import PATIENCE, certify, drive, federation, iris
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]

PURPOSE = "Find out how cholesterol changes with age."
STUDY = f"""\
name = "lipids"
purpose = "{PURPOSE}"
cohort.adults = "age >= 30"
variables.decades = "age / 10"
aggregation = [{{ name = "secure_sum" }}]

[protocol]
name = "analysis"
query.name = "study"
query.analyses.means = {{ name = "statistics", columns = ["age", "ldl"] }}
query.analyses.trend = {{ name = "regression", family = "linear", formula = "ldl ~ decades" }}
"""


def wait_for_review(home):
    while all(request.is_loading for request in owner_socket.list_pending(home).runs):
        time.sleep(0.1)


def submit(ada, plan=STUDY):
    return client.ask(ada, api.Submit(plan, data="rows"), api.Submitted).run


def post_change(home, node, role, *, has_token=True):
    """Post the change for the latest refused run as a single sign-on user, and return the page to which it leads."""
    member = Member(home, lambda: node, officer=OidcUser("https://id.example.org", "7", "Ines", role))
    browser = log_in(member, home)
    refused = member.list_refused()[0]

    with ThreadPoolExecutor() as pool:  # Playwright's event loop occupies this thread
        _, _, page = pool.submit(browser.ask, "/requests").result()
        token = re.search(r'name="csrf" value="(.*?)"', page)[1] if has_token else ""
        form = f"csrf={token}&change={refused.change.digest}".encode()
        status, headers, page = pool.submit(browser.ask, f"/requests/{refused.run}/change", "POST", form).result()
        if status == 303:
            status, _, page = pool.submit(browser.ask, headers["location"]).result()
    return status, page


def check_guards(home, node):
    """Nobody but an administrator changes the file, and only if it is writable and one person may decide."""
    file = home / "node.toml"
    text = file.read_text()
    assert post_change(home, node, "approver")[0] == 403
    assert post_change(home, node, "auditor")[0] == 403
    assert post_change(home, node, "administrator", has_token=False)[0] == 403

    file.chmod(0o400)
    status, page = post_change(home, node, "administrator")
    assert status == 200 and "did not take effect: the file node.toml is read-only" in page
    assert file.read_text() == text
    file.chmod(0o640)

    keys = [
        Ed25519PrivateKey.generate().public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH) for _ in "ab"
    ]
    approvers = f'approvers = {{ ines = "{keys[0].decode()}", jan = "{keys[1].decode()}" }}'
    file.write_text(text.replace("[policy]\n", f"[policy]\n{approvers}\n"))
    status, page = post_change(home, node, "administrator")
    assert status == 200 and "did not take effect: the policy names approvers" in page
    file.write_text(text)


def check_refusal(page, home, node, ada):
    from playwright.sync_api import expect

    page.get_by_role("link", name="Requests").click()
    expect(page.locator(".refused")).to_contain_text(PURPOSE)
    expect(page.locator(".refused ins")).to_have_text(
        ["+[[policy.rules]]", '+submitters = ["ada"]', '+data = ["rows"]']
    )
    require_accessible(page)
    check_guards(home, node)

    file = home / "node.toml"
    file.write_text(file.read_text() + "# edited meanwhile\n")
    page.get_by_role("button", name="Accept this change").click()
    expect(page.get_by_text("node.toml has changed since")).to_be_visible()

    page.get_by_role("link", name="Requests").click()
    page.get_by_role("button", name="Accept this change").click()
    expect(page.get_by_text("You changed the policy")).to_be_visible()
    expect(page.locator(".refused")).to_have_count(0)
    assert "# edited meanwhile" in file.read_text() and file.stat().st_mode & 0o777 == 0o640

    finish(ada, submit(ada, STUDY + "deadline = 7200.0\n"))
    assert "You changed the policy" in post_change(home, node, "administrator")[1]
    page.get_by_role("link", name="Audit log").click()
    expect(page.get_by_text("The node's owner changed the policy for ada on rows")).to_be_visible()
    expect(
        page.get_by_text(re.compile(r'administrator "Ines".*changed the policy.*max_deadline = 7200'))
    ).to_be_visible()

    page.get_by_role("link", name="Data").click()
    expect(page.locator("main h3")).to_have_text(["rows", "other"])
    expect(page.get_by_text("Open to ada")).to_have_count(1)
    expect(page.get_by_role("row", name=re.compile("^min_rows"))).to_contain_text("5")
    require_accessible(page)


def check_request(page, home, ada):
    from playwright.sync_api import expect

    run = submit(ada)
    wait_for_review(home)
    page.get_by_role("link", name="Requests").click()
    page.set_viewport_size({"width": 1280, "height": 720})
    overview = page.locator(".overview")
    expect(overview).to_be_in_viewport(ratio=1)
    for words in (
        "ada asks",
        "statistics, regression",
        PURPOSE,
        "age, ldl",
        "in a secure sum",
        "fewer than 5 people",
    ):
        expect(overview).to_contain_text(words)
    expect(page.locator("article :is(.open, .bad), details[open]")).to_have_text(
        [re.compile("No differential privacy")]
    )
    assert "20%" not in page.locator("article").text_content()
    require_accessible(page)

    page.get_by_text("Study cohort and variables").click()
    expect(page.get_by_text("age / 10", exact=True)).to_be_visible()
    page.get_by_role("button", name="Approve", exact=True).click()
    assert finish(ada, run).status == "completed"
    assert {each.fields["purpose"] for each in records(home / "audit.log") if each.kind == "judged"} == {PURPOSE}

    table = home.with_suffix(".csv")
    for is_changed in (False, True):
        if is_changed:
            table.write_text(table.read_text() + "50,3\n")
        submit(ada)
        wait_for_review(home)
        page.get_by_role("link", name="Requests").click()
        assert ("the data has changed" in page.get_by_text("The plan is identical").inner_text()) == is_changed
        assert bool(re.search("Changed data|Together with earlier", overview.inner_text())) == is_changed
        page.get_by_role("button", name="Reject").click()
        expect(page.locator(".refused")).to_have_count(0)


def browse(home, node, ada):
    from playwright.sync_api import expect, sync_playwright

    cause = finish(ada, submit(ada)).cause
    expect.set_options(timeout=1000 * PATIENCE)
    with serving(home, node) as link, serving(ada.home, ada) as link_of_ada, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        page = browser.new_page()
        page.set_default_timeout(1000 * PATIENCE)

        page.goto(link_of_ada)
        note = page.locator("td.status small")
        expect(note).to_have_text(cause)
        assert note.evaluate("note => note.scrollHeight <= note.clientHeight")

        page.goto(link)
        check_refusal(page, home, node, ada)
        check_request(page, home, ada)
        browser.close()


async def start_new_node(fed, name, submitter, approval):
    table = fed.folder / f"{name}.csv"
    rows = np.random.default_rng(fed.names.index(name)).uniform((18, 2), (90, 6), (100, 2))
    np.savetxt(table, rows, delimiter=",", header="age,ldl", comments="")

    file = fed.folder / name / "node.toml"
    text = draft_node_file(file, [f"rows={table}", f"other={table}"], [submitter])
    file.write_text(text)
    settings = load_node(file)
    if approval == "automatic":
        policy = replace(settings.policy, approval=approval, expressions="any", max_deadline=7200.0)
        settings = replace(settings, policy=policy)

    fed.workers[name] = InlineWorkers(load_serialized)
    return await fed.start_node(name, settings)


def test_owner_admits_and_approves_a_study(tmp_path):
    async def scenario():
        async with federation(tmp_path, iris(3), start=()) as fed:
            node = await start_new_node(fed, "node-0", "bob", "manual")
            for name in fed.names[1:]:
                await start_new_node(fed, name, "ada", "automatic")
            ada = certify(fed.folder / "hub", fed.hub.members, tmp_path / "ada", "ada", "submitter")
            fed.hub.database.commit()

            home = fed.folder / "node-0"
            reloader = SettingsReloader(home / "node.toml", node.settings, Log("node"))
            node.offers.settle_settings = reloader.settle
            watching = asyncio.ensure_future(reloader.watch(node.reload))

            people = [replace(each, addresses=(str(fed.address),)) for each in (node.credentials, ada)]
            async with owner_socket.listening(home, node, Log("node")):
                await asyncio.to_thread(browse, home, *people)
            watching.cancel()

    drive(scenario(), 900.0)
