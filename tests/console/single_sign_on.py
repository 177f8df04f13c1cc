"""An OpenID provider with its accounts, and consoles at which a browser logs in through it."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

pytest.importorskip("authlib")

from hansa.deployment.oidc.settings import CALLBACK_PATH
from hansa.plan import to_toml
from tests.cli.federation.processes import Federation
from tests.generated.protocols.cluster import PATIENCE, until
from tests.offline import CHROMIUM

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

PROVIDER = Path(__file__).with_name("oidc_provider")
SECRET = "a secret: with+reserved/characters%"
GROUPS = {
    "olga": ["fl-admins"], "otto": ["staff"], "ada": ["research"], "impostor": ["research"], "petra": ["privacy"],
    "aldo": ["audit"], "nils": ["canteen"], "weak": ["fl-admins"],
}  # fmt: skip

MARKS = [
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
