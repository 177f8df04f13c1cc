"""Single sign-on in Chromium, with oidc-provider, ``hansa hub``, ``hansa node`` and ``hansa console`` as processes.

The provider is at ``localhost`` and the consoles at ``127.0.0.1``, so each login is a cross-site navigation.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("authlib")

from hansa.deployment.oidc.settings import CALLBACK_PATH
from tests.cli.federation.processes import PLAN, Federation, Process
from tests.console.accessibility import require_accessible
from tests.console.single_sign_on import MARKS, SECRET, Deployment, post, run_provider, write_settings
from tests.deployment.faults.process_cluster import free_port
from tests.generated.protocols.cluster import PATIENCE
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

pytestmark = MARKS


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
