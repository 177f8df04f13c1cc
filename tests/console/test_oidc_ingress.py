"""The roles of single sign-on in Chromium, with the hub's and a node's console behind nginx with TLS.

The provider is at ``localhost`` and nginx at ``127.0.0.1``, so each login is a cross-site navigation.
"""

import contextlib
import re
from functools import partial
from types import SimpleNamespace

import pytest

pytest.importorskip("authlib")
pytest.importorskip("playwright")

from playwright.sync_api import expect, sync_playwright

from bench.deployment.ingress import NGINX, issue_certificate, run_nginx
from hansa.console.actions import Action
from hansa.console.app import ROUTES
from hansa.deployment.audit_log.reader import records
from tests.cli.federation.processes import PLAN, Federation, Process
from tests.console import single_sign_on
from tests.deployment.faults.process_cluster import free_port
from tests.generated.protocols.cluster import PATIENCE
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

pytestmark = [*single_sign_on.MARKS, pytest.mark.skipif(NGINX is None, reason="needs nginx")]

SERVER = """
server {{
    listen 127.0.0.1:{port} ssl;
    ssl_certificate {pem};
    ssl_certificate_key {pem};
    location / {{ proxy_pass {upstream}; proxy_set_header Host $http_host; }}
}}"""
"""All that the manual asks of nginx."""
NODE_TABS = ["Runs", "Data", "Requests", "Results", "Sent", "Audit log"]
SEND_FORM = """async ([path, fields]) => {
    const answer = await fetch(path, { method: "POST", body: new URLSearchParams(fields) })
    return [answer.status, await answer.text()]
}"""


def start_hub(federation, issuer, url, port):
    single_sign_on.write_settings(
        federation.home("hub") / "hub.toml",
        issuer,
        {"listen": "127.0.0.1:0", "metrics_listen": f"127.0.0.1:{port}", "console": url},
        roles={"operator": ["fl-admins"], "observer": ["staff"], "submitter": ["research"]},
        submitter_claim="email",
        submitters={"ada@example.org": "ada"},
    )
    federation.start("hub", "--federation", "hearts", "--operator", "root")
    for name, kind in (("lund", "node"), ("ada", "submitter")):
        federation.ask("join", "-", home=name, stdin=federation.ask("invite", name, "--kind", kind))


def start_node(federation, issuer, url, port, pem):
    policy = {key: ["*"] for key in ("protocols", "learners", "data", "aggregators")}
    single_sign_on.write_settings(
        federation.home("lund") / "node.toml",
        issuer,
        {"data": {"digits": {"source": "sklearn:iris"}}, "policy": policy | {"submitters": ["ada"], "min_parties": 1}},
        roles={"administrator": ["fl-admins"], "approver": ["privacy"], "auditor": ["audit"]},
        exclusive=True,
    )
    options = ["--listen", f"127.0.0.1:{port}", "--address", url.removeprefix("https://")]
    options += ["--certificate", str(pem), "--key", str(pem), "--home", str(federation.home("lund"))]
    console = federation.running["console"] = Process(federation.place / "console.log", "console", *options)
    federation.start("lund")
    assert console.until("open") == f"open {url}/login"


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ingress")
    federation = Federation(folder)
    (folder / "plan.toml").write_text(PLAN.replace("cohort = 2", "cohort = 1"))

    provider_port, hub_port, node_port, public_hub_port, public_node_port = (free_port() for _ in range(5))
    issuer = f"http://localhost:{provider_port}"
    hub = f"https://127.0.0.1:{public_hub_port}"
    node = f"https://127.0.0.1:{public_node_port}"
    _, pem = issue_certificate(folder, "ingress", "127.0.0.1")
    servers = SERVER.format(port=public_hub_port, pem=pem, upstream=f"http://127.0.0.1:{hub_port}")
    servers += SERVER.format(port=public_node_port, pem=pem, upstream=f"https://127.0.0.1:{node_port}")

    with contextlib.ExitStack() as stack:
        stack.callback(lambda: [process.end() for process in federation.running.values()])
        stack.enter_context(single_sign_on.run_provider(provider_port, {"hub": hub, "node": node}))
        stack.enter_context(run_nginx(folder, public_hub_port, servers))
        start_hub(federation, issuer, hub, hub_port)
        start_node(federation, issuer, node, node_port, pem)

        expect.set_options(timeout=1000 * PATIENCE)
        chromium = stack.enter_context(sync_playwright()).chromium
        browser = chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        stack.callback(browser.close)
        trusting = SimpleNamespace(new_page=partial(browser.new_page, ignore_https_errors=True))
        yield single_sign_on.Deployment(federation, trusting, issuer, hub, node)


def list_tabs(page):
    return [re.sub(r"\s*\d+$", "", text) for text in page.get_by_label("Console").get_by_role("link").all_inner_texts()]


def list_decisions(deployment):
    logs = (records(deployment.federation.home(name) / "audit.log") for name in ("hub", "lund"))
    return [record for log in logs for record in log if "by" in record.fields and record.kind != "fetched"]


def test_roles_that_only_read_can_carry_out_no_action(deployment):
    run = deployment.submit()
    before = list_decisions(deployment)

    for console, account, tabs in (
        (deployment.hub, "otto", ["Runs"]),
        (deployment.hub, "impostor", ["Runs", "Data"]),
        (deployment.node, "aldo", NODE_TABS),
    ):
        with deployment.log_in(console, account) as page:
            assert list_tabs(page) == tabs
            fields = {"csrf": page.locator("[name=csrf]").input_value(), "name": "west", "run": run, "expires": "0"}
            for action in (route for route in ROUTES if isinstance(route, Action)):
                answer = "release" if action.path.startswith("/results") else "approve"
                path = action.path.format(run=run, name="lund")
                status, text = page.evaluate(SEND_FORM, [path, fields | {"answer": answer}])
                assert status == 403 or "did not take effect" in text, (account, path, status)

    assert list_decisions(deployment) == before
    deployment.federation.ask("stop", run, home="ada")


def test_operator_invites_over_tls_and_the_proxy_exposes_no_metrics(deployment):
    with deployment.log_in(deployment.hub, "olga") as page:
        assert list_tabs(page) == ["Runs", "Data", "Members", "Health", "Audit log"]
        cookies = page.context.cookies(deployment.hub)
        assert len(cookies) == 2 and all(cookie["secure"] and cookie["httpOnly"] for cookie in cookies)
        assert page.request.get(f"{deployment.hub}/metrics").status == 404

        page.get_by_role("link", name="Members").click()
        page.get_by_label("Name").fill("west")
        page.get_by_role("button", name="Invite").click()
        page.get_by_role("link", name="Back to the members").click()
        page.get_by_role("button", name="Cancel the invitation of west").click()
        expect(page.get_by_text("You cancelled the invitation of west")).to_be_visible()
        page.get_by_role("link", name="Audit log").click()
        expect(page.get_by_text(f"{deployment.name('operator', 'olga')} cancelled the invitation")).to_be_visible()

        page.get_by_role("button", name="Log out").click()
        expect(page).to_have_url(f"{deployment.hub}/login")


def test_approver_rejects_and_the_submitter_alone_sees_why_without_a_reload(deployment):
    with deployment.log_in(deployment.node, "petra") as approver, deployment.log_in(deployment.hub, "ada") as ada:
        approver.get_by_role("link", name="Requests").click()
        run = deployment.submit()
        with ada.expect_response(re.compile("/events")):
            ada.goto(f"{deployment.hub}/runs/{run}")

        card = approver.get_by_role("article").filter(has_text=run)
        card.get_by_label("Reason").fill("No consent for this")
        card.get_by_role("button", name="Reject").click()
        expect(approver.get_by_text("You rejected the run")).to_be_visible()
        expect(ada.get_by_role("main")).to_contain_text("No consent for this")

    with deployment.log_in(deployment.hub, "olga") as operator:
        for path in ("/", f"/runs/{run}", f"/runs/{run}/log", "/audit"):
            operator.goto(deployment.hub + path)
            assert run in operator.content() and "No consent" not in operator.content()


def test_only_an_administrator_changes_the_policy(deployment):
    deployment.federation.ask("submit", "plan.toml")  # the policy does not admit the operator
    with deployment.log_in(deployment.node, "petra") as approver:
        approver.get_by_role("link", name="Requests").click()
        expect(approver.get_by_text("Only an administrator can accept this change")).to_be_visible()

    with deployment.log_in(deployment.node, "olga") as administrator:
        assert list_tabs(administrator) == NODE_TABS
        administrator.get_by_role("link", name="Requests").click()
        administrator.get_by_role("button", name="Accept this change").click()
        expect(administrator.get_by_text("You changed the policy")).to_be_visible()

    assert "operator/root" in (deployment.federation.home("lund") / "node.toml").read_text()
