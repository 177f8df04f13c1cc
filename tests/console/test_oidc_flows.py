"""Single sign-on in Chromium, with oidc-provider, ``hansa hub``, ``hansa node`` and ``hansa console`` as processes.

The provider is at ``localhost`` and the consoles at ``127.0.0.1``, so each login is a cross-site navigation.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

pytest.importorskip("authlib")

from hansa.deployment.oidc.settings import CALLBACK_PATH
from hansa.plan import to_toml
from tests.cli.federation.processes import PLAN, Federation, Process
from tests.console.accessibility import require_accessible
from tests.deployment.faults.process_cluster import free_port
from tests.generated.protocols.cluster import PATIENCE, until
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

PROVIDER = Path(__file__).with_name("oidc_provider")
SECRET = "a secret: with+reserved/characters%"
GROUPS = {
    "olga": ["fl-admins"], "otto": ["staff"], "ada": ["research"], "impostor": ["research"], "petra": ["privacy"],
    "aldo": ["audit"], "nils": ["canteen"], "weak": ["fl-admins"],
}  # fmt: skip

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium"),
    pytest.mark.skipif(
        not (shutil.which("node") and (PROVIDER / "node_modules").is_dir()),
        reason="needs: npm ci --prefix tests/console/oidc_provider",
    ),
]


@dataclass
class Deployment:
    federation: Federation
    browser: Browser
    issuer: str
    hub: str
    node: str

    def log_in(self, console: str, account: str) -> Page:
        """Log in with a new browser profile, and return the page on which the login ends."""
        page = self.browser.new_page()
        page.set_default_timeout(1000 * PATIENCE)
        page.goto(console)
        page.get_by_role("link", name="Log in with single sign-on").click()
        page.get_by_label("Account").fill(account)
        page.get_by_role("button", name="Sign in").click()
        page.get_by_role("button", name="Log out").or_(page.get_by_role("link", name="Try again")).wait_for()
        return page

    def submit(self) -> str:
        """Submit a plan as ada, and wait until the node asks for approval."""
        run = self.federation.ask("submit", "plan.toml", home="ada").strip()
        until(lambda: run in self.federation.ask("pending", "--json", home="lund"), "the node asks")
        return run

    def name(self, role: str, account: str, member: str = "") -> str:
        return f'{role} "{account.title()}" (subject "{account}" at {self.issuer}{member and f", as {member}"})'


def post(page: Page, path: str, **fields: str) -> int:
    """Send a form that the page does not offer, with the session's CSRF token, and return the status."""
    fields["csrf"] = page.locator("[name=csrf]").first.input_value()
    script = "([path, fields]) => fetch(path, {method: 'POST', body: new URLSearchParams(fields)}).then(r => r.status)"
    return int(page.evaluate(script, [path, fields]))


@contextlib.contextmanager
def run_provider(port: int, consoles: dict[str, str]) -> Iterator[None]:
    accounts: dict[str, dict[str, Any]] = {
        name: {"name": name.title(), "email": f"{name}@example.org", "email_verified": True, "realm_access": {"roles": groups}}
        for name, groups in GROUPS.items()
    }  # fmt: skip
    accounts["impostor"] |= {"name": "ada", "email": "ada@example.org", "email_verified": False}
    accounts["weak"]["amr"] = ["pwd"]
    clients = [
        {"client_id": name, "client_secret": SECRET, "redirect_uris": [url + CALLBACK_PATH]}
        for name, url in consoles.items()
    ]
    command = [
        "node",
        str(PROVIDER / "provider.mjs"),
        json.dumps({"port": port, "clients": clients, "accounts": accounts}),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None and "listening\n" in process.stdout
            yield
        finally:
            process.kill()


def write_settings(file: Path, issuer: str, settings: dict[str, Any], **oidc: Any) -> None:
    file.parent.mkdir(mode=0o700, exist_ok=True)
    file.with_name("secret").write_text(SECRET + "\n")
    oidc |= {"issuer": issuer, "client_id": file.stem, "client_secret_file": "secret", "amr": ["otp"]}
    file.write_text(to_toml(settings | {"oidc": oidc | {"groups_claim": "realm_access.roles"}}))


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    from playwright.sync_api import expect, sync_playwright

    federation, port = Federation(tmp_path_factory.mktemp("oidc")), free_port()
    issuer, hub, node = f"http://localhost:{port}", f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    (federation.place / "plan.toml").write_text(PLAN.replace("cohort = 2", "cohort = 1"))
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: [process.end() for process in federation.running.values()])
        stack.enter_context(run_provider(port, {"hub": f"http://{hub}", "node": f"http://{node}"}))
        write_settings(
            federation.home("hub") / "hub.toml",
            issuer,
            {"listen": "127.0.0.1:0", "health": hub, "console": f"http://{hub}"},
            roles={"operator": ["fl-admins"], "observer": ["staff"], "submitter": ["research"]},
            submitter_claim="email",
            submitters={"ada@example.org": "ada"},
        )
        federation.start("hub", "--federation", "hearts", "--operator", "root")
        for name, kind in (("lund", "node"), ("ada", "submitter")):
            federation.ask("join", "-", home=name, stdin=federation.ask("invite", name, "--kind", kind))
        policy = {key: ["*"] for key in ("protocols", "learners", "submitters", "data", "servers")}
        write_settings(
            federation.home("lund") / "node.toml",
            issuer,
            {"data": {"digits": {"source": "sklearn:iris"}}, "policy": policy | {"min_parties": 1}},
            roles={"approver": ["privacy"], "auditor": ["audit"]},
            exclusive=True,
        )
        console = federation.running["console"] = Process(
            federation.place / "console.log", "console", "--home", str(federation.home("lund")), "--listen", node
        )
        federation.start("lund")
        assert console.until("open") == f"open http://{node}/login"
        expect.set_options(timeout=1000 * PATIENCE)
        chromium = stack.enter_context(sync_playwright()).chromium
        browser = chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        stack.callback(browser.close)
        yield Deployment(federation, browser, issuer, f"http://{hub}", f"http://{node}")


def test_hub_authorizes_each_role_and_names_the_person(deployment: Deployment) -> None:
    hub, run = deployment.hub, deployment.submit()
    with deployment.log_in(hub, "impostor") as page:  # has ada's name and address, but the address is not verified
        assert run not in page.content() and post(page, f"/runs/{run}/stop") == 403
    with deployment.log_in(hub, "otto") as page:
        assert run in page.content() and post(page, f"/runs/{run}/stop") == 403
        assert post(page, "/members/invite", name="west") == 403
        assert page.request.get(f"{hub}/audit").status == 403
    with deployment.log_in(hub, "ada") as page:
        page.goto(f"{hub}/runs/{run}")
        page.get_by_role("link", name="Stop", exact=True).click()
        page.get_by_role("button", name="Stop the run").click()
        page.get_by_role("button", name="Resume").wait_for()
    with deployment.log_in(hub, "olga") as page:
        assert post(page, f"/runs/{run}/resume") == 200 and post(page, f"/runs/{run}/stop") == 200
        assert post(page, "/members/invite", name="west") == 200 and post(page, "/members/west/revoke") == 200
        page.get_by_role("link", name="Audit log").click()
        page.get_by_role("heading", name="Audit log").wait_for()
        log, olga = page.inner_text("main"), deployment.name("operator", "olga")
    ada = deployment.name("submitter", "ada", "ada")
    for sentence in (
        f"{ada} stopped the run",
        f"{olga} resumed the run",
        f"{olga} invited the node west",
        f"{olga} revoked west",
    ):
        assert f"{sentence}, through the console of operator root" in log


def test_approver_decides_and_auditor_only_reads(deployment: Deployment) -> None:
    node, run = deployment.node, deployment.submit()
    with deployment.log_in(node, "aldo") as auditor, deployment.log_in(node, "petra") as approver:
        auditor.goto(f"{node}/requests")
        assert run in auditor.content() and auditor.get_by_role("button", name="Approve").count() == 0
        assert [post(auditor, f"/requests/{run}", answer=answer) for answer in ("approve", "reject")] == [403, 403]
        assert post(approver, f"/requests/{run}", answer="reject", reason="no consent") == 200
        run = deployment.submit()
        approver.goto(f"{node}/requests")
        approver.get_by_role("button", name="Approve").click()
        approver.get_by_text("You approved the run").wait_for()
        deployment.federation.ask("watch", run, home="ada")
        assert auditor.request.get(f"{node}/runs/{run}").status == 200
        assert auditor.request.get(f"{node}/runs/{run}/model.safetensors").status == 403
        auditor.goto(f"{node}/audit")
        log, petra = auditor.inner_text("main"), deployment.name("approver", "petra")
    assert f"{petra} refused the run: no consent" in log and f"{petra} approved the run" in log


def test_denials_explain_themselves(deployment: Deployment) -> None:
    with deployment.log_in(deployment.hub, "weak") as page:
        assert "amr must be otp, and the provider states pwd" in page.inner_text("main")
    with deployment.log_in(deployment.hub, "nils") as page:
        assert page.inner_text("h1") == "No access" and "your groups: canteen" in page.inner_text("main")
        assert page.request.get(f"{deployment.hub}/members").status == 403
        require_accessible(page)
        page.get_by_role("link", name="Use another account").click()
        page.get_by_label("Account").wait_for()


def test_doctor_checks_the_client_secret(deployment: Deployment) -> None:
    def diagnose(home: str = "hub", code: int = 0) -> str:
        with ThreadPoolExecutor() as pool:  # Playwright's event loop occupies this thread
            return pool.submit(deployment.federation.ask, "doctor", home=home, code=code).result()

    assert f"the redirect URI to register there is {deployment.hub}{CALLBACK_PATH}" in diagnose()
    assert f"single sign-on: {deployment.issuer} answers" in diagnose("lund")
    secret = deployment.federation.home("hub") / "secret"
    secret.write_text("wrong")
    try:
        assert "rejects [oidc] client_id or its secret" in diagnose(code=1)
    finally:
        secret.write_text(SECRET)
