"""Every page of the console shows hostile names as text, and escapes them exactly once."""

import json
import time
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.console.member import Member
from hansa.data.site.binding import Binding
from hansa.deployment import client
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.release.owner_messages import PendingLog, PendingRelease
from hansa.deployment.guard.run_facts import BudgetFacts, DataFacts, DefinitionFacts
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.node.owner_messages import PendingList, PendingRun, Spent
from hansa.deployment.node.refusals.messages import ProposedChange, RefusedRun
from hansa.deployment.operations import status
from hansa.deployment.outputs import preview
from hansa.deployment.store.tables.bundles import StandingApproval
from hansa.deployment.wire import api
from hansa.deployment.wire.catalogue import ColumnEntry, DatasetEntry, NodeEntry
from hansa.deployment.wire.definitions import DefinitionApproval, Definitions
from hansa.deployment.wire.releases import HeldResult
from hansa.privacy.statement import statement
from tests.console.asgi_client import RUN, log_in
from tests.console.hub_homes import hub_home
from tests.deployment.node.reviews import make_facts
from tests.monitoring.folders import write_run_named
from tests.reporting.html_page import Page

pytestmark = pytest.mark.slow

NAME = "\"'><xss>\u202e\" xss='"
QUOTED = quote(NAME)
PATHS = [
    "/",
    f"/?text={QUOTED}&sort=setting:{QUOTED}&status={QUOTED}",
    f"/?column=final:{QUOTED}&column=setting:{QUOTED}",
    "/compare?run=a&run=b",
    "/runs/a",
    "/runs/a/details/notes",
    f"/runs/a/log?text={QUOTED}",
    "/runs/a/stop",
    "/requests",
    "/results",
    f"/results/{RUN}",
    f"/results/{RUN}/log",
    "/audit",
    f"/audit?run={QUOTED}&kind={QUOTED}",
    "/sent",
    "/data",
    "/members",
    "/members/health",
    f"/members/{NAME}/revoke",
]


def open_console(home, patch, name):
    """Return a browser on a console whose runs, audit log, node and hub have ``name`` in every text."""
    member = hub_home(home, 0)
    for run in "ab":
        folder = write_run_named(home / "runs" / run, name)
        (folder / "plan.toml").write_text(f"seed = {json.dumps(name + run)}")

    key = Credentials.load(home, time.time()).sealing.sign
    with AuditLog(home / "audit.log", time.time, key=key, durable=False) as log:
        log.append("asked", run=name, name=name, submitter=name, data=name)
        log.append("sent", run=name, receiver=name, tag=name, discloses=name, bytes=5)

    definitions = Definitions(name, (), name, (name,), (name,))
    facts = make_facts(DataFacts(name, name, 200, (name,), 0, {name: name}, warnings=(name,)))
    facts = replace(
        facts,
        digest=name,
        budget=BudgetFacts(1.0, 1.0, 2.0, 4.0, name, 0),
        definitions=DefinitionFacts(definitions, None, False),
    )
    declared = statement(hs.Plan(hs.FedAvg(rounds=1, cohort=4), hs.learners.Softmax(), purpose=name))
    request = PendingRun(name, name, name, name, f"# {name}", declared, facts, before="seed = 1")
    pending = PendingList((request, replace(request, text=name)), (Spent(name, 1.0, 4.0, name),))
    patch.setattr(Member, "may_decide", True)
    patch.setattr(Member, "list_requests", lambda _: pending)
    standing = StandingApproval(name, "sha256:", name, name, name, 0.0, 3, 1.0, ("lr",), (name,), {}, None)
    patch.setattr(Member, "list_standing", lambda _: [standing])
    patch.setattr(Member, "list_definitions", lambda _: [DefinitionApproval(name, definitions, RUN, name, 0.0)])

    refused = RefusedRun(name, name, name, name, name, name, (name,), ProposedChange((name,), (name,), name))
    settings = NodeSettings({"rows": Binding(f"csv:{name}", description=name)}, Policy(data=(name,)))
    patch.setattr(Member, "list_refused", lambda _: [refused, replace(refused, hindrance=name)])
    patch.setattr(Member, "read_node_settings", lambda _: settings)

    held = PendingRelease(HeldResult(RUN, name, name, name, name, "withheld"))
    patch.setattr(Member, "list_releases", lambda *_: [held])
    patch.setattr(Member, "read_log", lambda *_: PendingLog(held, name))
    patch.setattr(preview, "read_preview", lambda *_: preview.Preview((name,), {name: name}, {name: 1.0}, (name,)))

    answers = {
        api.MemberList: api.MemberList((api.MemberView(name, name, name, name, 0.0, 4e9, 1.0, name, 2),)),
        api.CredentialList: api.CredentialList({}, (api.OpenInvitation(name, name, 0.0),)),
    }
    dataset = DatasetEntry(name, name, (ColumnEntry(name, "string", "target"),), (name,))
    patch.setattr(Member, "ask", lambda _, request, answer: answers[answer])
    patch.setattr(client, "list_nodes", lambda _: [NodeEntry(name, True, (dataset,))])
    patch.setattr(client, "find_run", lambda *_: SimpleNamespace(run=name, name=name, owner=name))
    patch.setattr(status, "read_status", lambda _: [name])
    patch.setattr(status, "to_row", lambda node: [node] * len(status.HEADS))
    return log_in(member, home / "runs")


def test_hostile_names_are_text_on_every_page(tmp_path, monkeypatch):
    browser = open_console(tmp_path, monkeypatch, NAME)

    for path in PATHS:
        code, _, html = browser.ask(path)
        assert code == 200, path

        page = Page(html)
        assert "<xss>" in page.text, path
        assert "xss" not in page.tags | {name for name, _ in page.attributes}, path
        assert "\u202e" not in html, path
        assert "&amp;lt;" not in html and "&lt;/" not in html, f"{path} is escaped twice"
