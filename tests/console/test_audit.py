"""The audit log page: its tiles match the export, records are shown as stored, and access depends on the member kind."""

from __future__ import annotations

import re
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

pytest.importorskip("cryptography")

from hansa.console import pages
from hansa.console.app import Console
from hansa.console.folders import Folders
from hansa.console.member import Member
from hansa.console.sessions import Sessions
from hansa.deployment.audit_log.export import export
from hansa.deployment.identity.credentials import Credentials
from tests.console.asgi_client import HOST, Browser
from tests.console.hub_homes import hub_home


@pytest.mark.slow
def test_page_serves_export_tiles_and_raw_records(tmp_path: Path) -> None:
    member, sessions = hub_home(tmp_path, 300), Sessions(lambda: 0.0)
    console = Console(Folders(tmp_path), sessions, frozenset({HOST}), lambda _: None, member=member)
    owner = Browser(console, sessions.open(sessions.link()))
    signer = Credentials.load(tmp_path, time.time()).sealing.sign.public_key()
    export(tmp_path / "audit.log", tmp_path / "out", signer)
    files = [path for path in (tmp_path / "out" / "tile").rglob("*") if path.is_file()]
    assert len(files) == 5
    for file in files:
        assert member.audit().tile(str(file.relative_to(tmp_path / "out" / "tile"))) == file.read_bytes()

    status, _, page = owner.ask("/audit")
    assert status == 200 and page.count("data-record") == 50 and "&lt;script&gt;" in page and "250 older" in page
    assert 'data-record="1"' in owner.ask("/audit?page=6")[2] and "data-record" not in owner.ask("/audit?page=7")[2]
    for path in ("0/../../audit.head", "0/001", "9/000", "entries/%2e%2e", "", "0/000.p/257"):
        assert owner.ask(f"/audit/tile/{path}")[0] == 404, path
    text = (tmp_path / "audit.log").read_bytes()
    (tmp_path / "audit.log").write_bytes(text.replace(b"alert(1)", b"alert(2)"))
    assert "alert(2)" in owner.ask("/audit")[2]
    assert "do not match" in owner.ask("/audit?kind=opened")[2] and "do not match" not in page
    (tmp_path / "audit.log").write_bytes(text[: text.index(b'{"n":299')])
    assert "2 of the signed records are missing" in owner.ask("/audit")[2]
    (tmp_path / "audit.head").write_bytes((tmp_path / "audit.head").read_bytes().replace(b"\n300\n", b"\n298\n"))
    assert "was altered, or forged" in owner.ask("/audit")[2]


def test_member_links_depend_on_kind(tmp_path: Path) -> None:
    operator = hub_home(tmp_path, 2)._credentials()
    links = {}
    for kind in ("operator", "submitter", "observer", "node"):
        credentials = cast(Any, replace(operator, member="eve"))
        links[kind] = [*Member(tmp_path, lambda credentials=credentials: credentials, lambda kind=kind: kind).links]  # type: ignore[misc]
    assert links == {
        "operator": ["Data", "Members", "Health", "Audit log"],
        "submitter": ["Data"],
        "observer": [],
        "node": ["Data"],
    }


@pytest.mark.parametrize(("path", "label"), [("/members/health", "Health"), ("/members/ada/revoke", "Members")])
def test_navigation_marks_the_closest_page(path: str, label: str) -> None:
    top = pages.header({"Members": "/members", "Health": "/members/health"}, path=path)
    assert re.findall(r"aria-current=page>(\w+)", top) == [label]
