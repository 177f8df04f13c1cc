"""The operator's pages: the hub authorizes and records each action as the logged-in member's."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlencode

import pytest

pytest.importorskip("grpc")

from hansa.console.app import Console
from hansa.console.hub_runs import HubRuns
from hansa.console.member import Member
from hansa.console.member_logins import MemberLogins
from hansa.console.operations.members_page import render_members
from hansa.console.sessions import Principal, Sessions
from hansa.deployment import client
from hansa.deployment.audit_log.reader import records
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.wire import api
from tests.console.asgi_client import HOST, Browser
from tests.deployment.federation import ANYTHING, DATA, PLAN, TWO, certify, drive, federation

DAY = 86400.0


@pytest.mark.parametrize("lifetime", [3600.0, 7 * DAY, 90 * DAY])
@pytest.mark.parametrize(
    ("kind", "state", "age", "warning"),
    [
        ("node", "connected", 0.0, ""),
        ("node", "connected", 0.67, ""),  # due, but the node has had no time to renew
        ("node", "away", 0.75, "renewal overdue"),
        ("submitter", "member", 0.5, ""),
        ("submitter", "member", 0.9, "any command of this member renews it"),
        ("observer", "member", 1.1, "expired"),
        ("node", "revoked", 1.1, ""),
    ],
)
def test_certificate_warning_is_relative_to_lifetime(
    lifetime: float, kind: str, state: str, age: float, warning: str
) -> None:
    member = api.MemberView("<img src=x>", kind, state, "ab-cd", 0.0, lifetime, None)
    row = render_members("", "", [member], api.CredentialList({member.name: 2 / 3 * lifetime}, ()), age * lifetime)
    assert warning in row and "<img" not in row
    assert any(mark in row for mark in ("wrong", "caution", "bad")) == bool(warning)


class User:
    """A member who is logged in at the operator's console."""

    def __init__(self, console: Console, sessions: Sessions, credentials: Credentials) -> None:
        identity = credentials.identity
        token = sessions.begin(
            Principal(identity.name, identity.kind, "certificate", credentials.certificate.pem.decode())
        )
        self._browser, self.csrf_token = Browser(console, token), sessions.require(token).csrf_token

    def get(self, path: str) -> str:
        return self._browser.ask(path)[2]

    def post(self, path: str, **fields: str) -> int:
        return self._browser.ask(path, "POST", urlencode({"csrf": self.csrf_token, **fields}).encode())[0]


def check_actions(home: Path, operator: Credentials, people: dict[str, Credentials]) -> None:
    sessions = Sessions(lambda: 0.0)
    owner, logins = Member(home, lambda: operator), MemberLogins(home, lambda: operator)
    console = Console(HubRuns(lambda: operator), sessions, frozenset({HOST}), print, member=owner, guests=logins)
    ada, bob, eve, olga = (User(console, sessions, people[name]) for name in ("ada", "bob", "eve", "olga"))
    plan = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
    run = client.ask(people["ada"], api.Submit(plan, data=DATA), api.Submitted).run
    seen = {member.name: member.seen for member in owner.ask(api.ListMembers(), api.MemberList).members}
    assert seen["ada"] is not None and seen["bob"] is None

    for path in (f"/runs/{run}/stop", f"/runs/{run}/resume", "/members/invite", "/members/node-0/revoke"):
        assert [user.post(path, name="mallory") for user in (bob, eve)] == [403, 403], path
        assert [olga.post(path, name="mallory", csrf=token) for token in ("", ada.csrf_token)] == [403, 403], path
    assert "Stop the run" in ada.get(f"/runs/{run}/stop")
    assert client.find_run(operator, run).status == "joining"

    assert [ada.post(f"/runs/{run}/stop"), olga.post(f"/runs/{run}/resume")] == [303, 303]
    assert olga.post(f"/runs/{run}/resume") == 409
    assert [olga.post("/members/invite", name=name, kind="node") for name in ("west", "Not valid")] == [303, 409]
    assert "invitation of west" in olga.get("/members")
    assert [olga.post(f"/members/{name}/revoke") for name in ("west", "bob", "nobody")] == [303, 303, 409]
    assert "invitation of west" not in olga.get("/members")
    for page in (eve.get("/members"), eve.get("/no-such-page")):
        assert operator.identity.federation in page and "<small>observer</small>eve" in page

    actions = [
        (record.kind, record.fields["by"], record.fields["through"])
        for record in records(home / "audit.log")
        if record.kind in ("stopped", "resumed", "invited", "revoked")
    ]
    names = [
        ("stopped", "submitter ada"),
        ("resumed", "operator olga"),
        ("invited", "olga"),
        *[("revoked", "olga")] * 2,
    ]
    assert actions == [(*action, "operator operator") for action in names]


@pytest.mark.slow
def test_hub_authorizes_and_records_the_logged_in_member(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, data=TWO, policy=replace(ANYTHING, approval="manual")) as fed:
            home, addresses = fed.folder / "hub", (str(fed.address),)
            people = {
                name: replace(certify(home, fed.hub.members, tmp_path / name, name, kind), addresses=addresses)  # type: ignore[arg-type]
                for name, kind in {
                    "ada": "submitter",
                    "bob": "submitter",
                    "eve": "observer",
                    "olga": "operator",
                }.items()
            }
            fed.hub.database.commit()
            operator = replace(Credentials.load(home / "operator", fed.clock()), addresses=addresses)
            await asyncio.to_thread(check_actions, home, operator, people)

    drive(scenario())
