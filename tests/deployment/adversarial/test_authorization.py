"""Authorization over the wire, for every request, identity kind and run; denials leak no information."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from hansa.core.message import Message
from hansa.deployment.hub.authorization import PERMISSIONS
from hansa.deployment.identity import Credentials, SealingKeys, make_request, make_tls_key, read_invitation
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.transport.hub_client import Caller, calling
from hansa.deployment.wire import api
from hansa.deployment.wire.catalogue import ListNodes
from hansa.deployment.wire.charges import ReadHistory
from hansa.deployment.wire.fleet_releases import FindServed, NextModel, ReadModelBlob, ReleaseRound
from hansa.deployment.wire.health import ListHealth, ReportHealth
from hansa.deployment.wire.releases import DecideRelease, ListHeld, ReleaseLog
from hansa.deployment.wire.results import ListResults
from hansa.deployment.wire.summaries import SummarizeRuns
from hansa.errors import HansaError, NotAuthorized
from tests.deployment.adversarial.helpers import FEDAVG_PLAN, assert_no_traceback, capture_logs, channel, issue_identity
from tests.deployment.federation import Federation, drive, federation

ABSENT = "00000000000000ff"
MALFORMED_NAMES = ("", "../../etc", ABSENT + "\n", "x" * 100_000, "1", "0" * 16, "' OR 1=1 --", "%", "\x00")

REQUESTS: dict[type[Message], Callable[[str], Message]] = {
    api.Submit: lambda _: api.Submit(FEDAVG_PLAN, data="iris", parties=("node-0",), least=1),
    api.ListRuns: lambda _: api.ListRuns(),
    ListResults: ListResults,
    api.StopRun: api.StopRun,
    api.ReleaseParty: lambda run: api.ReleaseParty(run, "node-0"),
    api.ResumeRun: api.ResumeRun,
    ListHealth: lambda _: ListHealth(),
    ReportHealth: lambda _: ReportHealth(0.0, 0, None, (), ()),
    api.ResumeWithParties: api.ResumeWithParties,
    api.ForgetRun: api.ForgetRun,
    ListHeld: lambda _: ListHeld(),
    DecideRelease: lambda _: DecideRelease(ABSENT, release=True),
    ReleaseLog: lambda run: ReleaseLog(run, "a log"),
    ReleaseRound: lambda run: ReleaseRound(run, 1),
    FindServed: lambda _: FindServed("phones"),
    NextModel: lambda _: NextModel(0, seconds=0.0),
    ReadModelBlob: lambda _: ReadModelBlob("ab" * 32, 0),
    api.ReadCheckpoint: lambda run: api.ReadCheckpoint(run, "sha256:" + "ab" * 32, 0),
    api.ReadEvents: api.ReadEvents,
    api.Invite: lambda _: api.Invite("somebody-new"),
    api.Revoke: lambda _: api.Revoke("nobody-known"),
    api.CancelInvitation: lambda _: api.CancelInvitation("nobody-known"),
    api.RecordBackup: lambda _: api.RecordBackup(),
    api.ListMembers: lambda _: api.ListMembers(),
    ListNodes: lambda _: ListNodes(),
    SummarizeRuns: lambda run: SummarizeRuns((run,)),
    ReadHistory: lambda _: ReadHistory(),
    api.ListCredentials: lambda _: api.ListCredentials(),
    api.Enrol: lambda _: api.Enrol(make_request("x", make_tls_key(), SealingKeys.make())),
    api.Renew: lambda _: api.Renew(b"no request"),
    api.EnrolCoordinator: lambda _: api.EnrolCoordinator(b"no request"),
    api.Greet: lambda _: api.Greet("0", 1),
    api.Attest: lambda _: api.Attest(bytes(32)),
}
REQUIRED_PERMISSIONS: dict[type[Message], tuple[str, str]] = {
    api.Submit: ("submit", "run"), api.StopRun: ("stop", "run"), api.ResumeRun: ("resume", "run"),
    api.ResumeWithParties: ("resume", "run"), ListHealth: ("see", "member"), ReportHealth: ("link", "link"),
    api.ForgetRun: ("forget", "run"), api.ReleaseParty: ("release", "run"), ListResults: ("see", "run"),
    api.Invite: ("invite", "invitation"), api.Revoke: ("revoke", "member"), api.ListMembers: ("see", "member"),
    api.RecordBackup: ("record", "audit"), api.ListCredentials: ("see", "invitation"),
    api.CancelInvitation: ("revoke", "invitation"), api.Enrol: ("enrol", "invitation"), api.Renew: ("renew", "member"),
    ReadHistory: ("link", "link"), ListHeld: ("link", "link"), DecideRelease: ("link", "link"),
    ReleaseLog: ("link", "link"), NextModel: ("link", "link"),
    ReadModelBlob: ("link", "link"), api.ReadCheckpoint: ("link", "link"),
    api.Attest: ("link", "link"), ListNodes: ("see", "catalogue"), api.EnrolCoordinator: ("submit", "run"),
    ReleaseRound: ("release", "run"), FindServed: ("submit", "run"),
}  # fmt: skip
"""The permission that each request needs. Other requests are open to all identities or checked separately."""


def test_every_request_is_in_the_matrix() -> None:
    assert set(REQUESTS) == set(api.REQUESTS), "a request type is missing from the matrix"


def allowed(kind: str, verb: str, thing: str, whose: str) -> bool:
    return any(
        (right.kind, right.thing) == (kind, thing) and verb in right.verbs and whose in right.whose
        for right in PERMISSIONS
    )


@contextlib.asynccontextmanager
async def all_callers(fed: Federation) -> Any:
    """Yield a client for each kind of identity, with two submitters and two nodes."""
    async with contextlib.AsyncExitStack() as stack:
        callers: dict[tuple[str, str], Caller] = {("operator", "operator"): fed.caller}
        for name, kind in (("ada", "submitter"), ("bob", "submitter"), ("eve", "observer")):
            callers[kind, name] = await stack.enter_async_context(fed.person(name, kind))  # type: ignore[arg-type]
        for name in ("node-2", "node-3"):
            identity = replace(Credentials.load(fed.folder / name, fed.clock()), addresses=(str(fed.address),))
            callers["node", name] = await stack.enter_async_context(calling(identity))
        invited = read_invitation((await fed.caller.ask(api.Invite("guest"), api.Invited)).token)
        presented = replace(
            issue_identity(fed.hub.authority, "x"), certificate_pem=invited.certificate.pem, key_pem=invited.key_pem
        )
        callers["invited", "guest"] = Caller(await stack.enter_async_context(channel(fed, presented)), str(fed.address))
        yield callers


async def send_request(caller: Caller, message: Message) -> HansaError | Message:
    """Send a request, and return the hub's response or error."""
    try:
        if isinstance(message, api.ReadEvents):
            events = [event async for event in caller.events(message.run, follow=False)]
            return events[0] if events else api.Done()
        return await caller.ask(message, Message)
    except HansaError as error:
        return error


def test_authorization_matrix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from hansa.core.message import decode as real
    from hansa.deployment.transport import hub_client as dial

    monkeypatch.setattr(dial, "decode", lambda frame, _, limit: real(frame, (*api.ANSWERS, api.Event), limit))

    async def scenario() -> None:
        settings = HubSettings(limits=HubLimits(enrolments_per_minute=10_000))
        async with federation(tmp_path, start=[], hub=settings) as fed, all_callers(fed) as callers:
            # The runs never start, because their nodes are offline. node-2 is a party of ada's run.
            runs = {
                ("submitter", "ada"): await fed.submit(
                    FEDAVG_PLAN, callers["submitter", "ada"], parties=("node-2", "node-1"), seconds=9e3
                ),
                ("submitter", "bob"): await fed.submit(
                    FEDAVG_PLAN, callers["submitter", "bob"], parties=("node-0", "node-1"), seconds=9e3
                ),
            }
            parties = {("submitter", "ada"): {"node-2", "node-1"}, ("submitter", "bob"): {"node-0", "node-1"}}
            with capture_logs() as lines:
                for (kind, name), caller in callers.items():
                    for owner, run in runs.items():
                        whose = "own" if owner == (kind, name) else "other"
                        if kind == "node" and name in parties[owner]:
                            whose = "part"
                        for request, make in REQUESTS.items():
                            verb, thing = REQUIRED_PERMISSIONS.get(request, ("", ""))
                            if request is api.ReadEvents:
                                verb, thing = "watch", "run"
                            scope = whose if thing == "run" and verb != "submit" else "own"
                            if (verb, thing) in (("invite", "invitation"), ("revoke", "member"), ("see", "member")):
                                scope = "federation"
                            permitted = not verb or allowed(kind, verb, thing, scope)
                            if request in (ReleaseLog, api.ReadCheckpoint):  # only for a run of that node
                                permitted &= whose == "part"
                            if permitted and request in (api.StopRun, api.Submit):
                                continue  # skipped because it would have side effects
                            answer = await send_request(caller, make(run))
                            refused = isinstance(answer, NotAuthorized)
                            assert refused != permitted, (kind, name, request.__name__, whose, answer)
                        # The list contains exactly the runs that the caller may see.
                        listed = await send_request(caller, api.ListRuns())
                        assert isinstance(listed, api.RunList)
                        assert (run in [view.run for view in listed.runs]) == allowed(kind, "see", "run", whose)
            assert_no_traceback(lines)
            for owner, run in runs.items():
                assert (await fed.view(run)).status in ("queued", "joining"), owner

    drive(scenario(), 60)


@pytest.mark.slow
def test_missing_and_forbidden_runs_give_identical_errors(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed, all_callers(fed) as callers:
            run = await fed.submit(FEDAVG_PLAN, callers["submitter", "ada"], parties=("node-2", "node-1"), seconds=9e3)
            with capture_logs() as lines:
                for key in (("submitter", "bob"), ("node", "node-3"), ("invited", "guest")):
                    for make in (api.StopRun, api.ResumeRun, api.ForgetRun, api.ReadEvents, api.Fetch):
                        errors = set()
                        for name in (run, ABSENT, *MALFORMED_NAMES):
                            with pytest.raises(NotAuthorized) as raised:
                                await call(callers[key], make(name), tmp_path)
                            errors.add(str(raised.value))
                        assert len(errors) == 1, errors
            assert_no_traceback(lines)

    drive(scenario(), 60)


async def call(caller: Caller, message: Message, folder: Path) -> None:
    if isinstance(message, api.ReadEvents):
        async for _ in caller.events(message.run, follow=False):
            pass
    elif isinstance(message, api.Fetch):
        await caller.fetch(message.run, folder)
    else:
        await caller.ask(message, api.Done)


def test_malformed_operator_requests_are_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            with capture_logs() as lines:
                for name in MALFORMED_NAMES:
                    for message in (
                        api.Revoke(name),
                        api.StopRun(name),
                        api.ResumeRun(name),
                        api.ForgetRun(name),
                        api.Invite(name),
                    ):
                        with pytest.raises(HansaError):
                            await fed.caller.ask(message, api.Done)
                for invalid in (
                    api.Submit("", data="iris"), api.Submit("[[", data="iris"), api.Submit("\x00" * 1000),
                    api.Submit(FEDAVG_PLAN, parties=("../x",)), api.Submit(FEDAVG_PLAN, parties=("hub",)), api.Submit(FEDAVG_PLAN, server="nobody"),
                    api.Submit(FEDAVG_PLAN, least=-1), api.Submit(FEDAVG_PLAN, least=10**18), api.Submit(FEDAVG_PLAN, seconds=float("nan")),
                    api.Submit(FEDAVG_PLAN, seconds=float("inf")), api.Submit(FEDAVG_PLAN, seconds=-1.0), api.Submit("x = [" * 20_000),
                    api.Submit(FEDAVG_PLAN.replace('"softmax"', '"os:system"')), api.Submit(FEDAVG_PLAN, name="x" * 1_000_000),
                    api.Submit(FEDAVG_PLAN, data="x" * 1_000_000),
                ):  # fmt: skip
                    with pytest.raises(HansaError):
                        raise AssertionError(
                            f"accepted: {str(invalid)[:200]} {await fed.caller.ask(invalid, api.Submitted)}"
                        )
            assert_no_traceback(lines)
            assert not (await fed.caller.ask(api.ListRuns(), api.RunList)).runs

    drive(scenario(), 60)
