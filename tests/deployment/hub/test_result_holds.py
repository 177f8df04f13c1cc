"""Results that wait for release: nothing of them leaves the hub until every node with a hold has released them."""

from __future__ import annotations

import asyncio
import contextlib
import re
import tempfile
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlencode

import pytest

pytest.importorskip("grpc")

from hansa.artifacts.result_table import get_answer
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.cli import main
from hansa.console.member import Member
from hansa.deployment.audit_log.reader import records
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.comparison import list_relaxed_settings
from hansa.deployment.guard.release.checks import require_holdable
from hansa.deployment.guard.release.owner_messages import AnswerRelease, ListReleases, PendingRelease, ReleaseList
from hansa.deployment.identity import Credentials
from hansa.deployment.machine.reloading import Reload
from hansa.deployment.node import owner_socket
from hansa.deployment.node.owner_handlers import handle_owner_request
from hansa.deployment.node.owner_messages import Approved
from hansa.deployment.outputs.preview import read_preview
from hansa.deployment.process.logs import Log
from hansa.deployment.store import TERMINAL
from hansa.deployment.transport.hub_client import Caller, calling
from hansa.deployment.wire import api
from hansa.deployment.wire.reasons import ResultAwaitsRelease, ResultWithheld
from hansa.deployment.wire.releases import DecideRelease, HeldList, ListHeld
from hansa.deployment.wire.summaries import RunSummaries, SummarizeRuns
from hansa.deployment.wire.waiting import Wait, describe_wait, find_waits
from hansa.errors import ConfigError, NotAuthorized
from hansa.remote.job import Job
from tests.console.asgi_client import log_in
from tests.deployment.federation import ANYTHING, PLAN, TWO, Federation, drive, federation, iris
from tests.deployment.guard.approvers import BOTH, EVE, INES, JAN, sign

pytestmark = pytest.mark.essential

MANUAL = replace(ANYTHING, release="manual")
TRAINING = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
LONG_TRAINING = TRAINING.replace("rounds = 3", "rounds = 5000")
CONTINUATION = TRAINING.replace("trial", "second") + '\n[inputs]\nmodel = "run:trial"\n'
CROSS_SITE = '[protocol]\nname = "cross_site"\n[learner]\nname = "softmax"\n'
QUERY = """
name = "classes"
[protocol]
name = "analysis"
query = { name = "histogram", column = "target", edges = [0.5, 1.5] }
"""
STUDY = """
name = "study"
[protocol]
name = "analysis"
query.name = "study"
query.analyses.classes = { name = "histogram", column = "target", edges = [0.5, 1.5] }
query.analyses.model = { name = "regression", columns = ["petal width (cm)"], target = "petal length (cm)" }
"""

CHECKED_ROUTES = {"Fetch", "ReadEvents", "SummarizeRuns", "Submit"}
"""The requests that can hand out a result or a metric. :func:`find_leaks` tries each."""
OTHER_REQUESTS = {
    "ListRuns", "StopRun", "ReleaseParty", "ResumeRun", "ResumeWithParties", "ForgetRun", "Invite", "Revoke",
    "CancelInvitation", "EnrolCoordinator",
    "ReadCheckpoint",  # the submitter's own upload
    "NextModel", "ReadModelBlob",  # only data owners hold results, and no node of a fleet is one
    "ReleaseRound", "FindServed",
    "RecordBackup", "ListMembers", "Enrol", "Renew", "Greet", "Attest", "ReportHealth", "ListNodes", "ListCredentials",
    "ListHealth", "ListResults", "ReadHistory", "ListHeld", "DecideRelease", "ReleaseLog",
}  # fmt: skip
"""The requests whose answers have no field for either."""


def test_every_request_is_classified() -> None:
    """A new request must be added to one of the two sets, and to ``find_leaks`` if it belongs to the first."""
    assert {kind.__name__ for kind in (*api.REQUESTS, api.Fetch)} == CHECKED_ROUTES | OTHER_REQUESTS


def test_dropping_the_setting_relaxes_the_policy() -> None:
    assert list_relaxed_settings(MANUAL, ANYTHING) == ["release"]
    assert list_relaxed_settings(ANYTHING, MANUAL) == []


async def fetch(caller: Caller, run: str, model: bool) -> SavedRun:
    with tempfile.TemporaryDirectory() as folder:
        await caller.fetch(run, Path(folder), model)
        return read_run(Path(folder))


async def find_leaks(caller: Caller, run: str) -> set[str]:
    """Return the routes on which a member gets a result or a metric of a run."""
    leaks = set()
    for model in (False, True):
        try:
            saved = await fetch(caller, run, model)
        except NotAuthorized:
            continue
        if saved.records or saved.models or get_answer(saved.status, "text") or saved.number("parameters"):
            leaks.add("Fetch")

    try:
        if any([event.progress or event.kind == "round" async for event in caller.events(run, follow=False)]):
            leaks.add("ReadEvents")
    except NotAuthorized:  # a node may not watch
        pass

    summaries = await caller.ask(SummarizeRuns((run,)), RunSummaries)
    if any(summary.metrics for summary in summaries.runs):
        leaks.add("SummarizeRuns")

    try:
        await caller.ask(api.Submit(CONTINUATION, data="none"), api.Submitted)
        leaks.add("Submit")
    except ConfigError, NotAuthorized:
        pass
    return leaks


def set_policy(fed: Federation, name: str, policy: Policy) -> None:
    fed.nodes[name].reload(Reload(fed.settings(name, policy), ("policy",), "0" * 64))


async def wait_for_end(fed: Federation, run: str) -> api.RunView:
    await fed.until(lambda: fed.hub.runs.run_events.get(run).status in TERMINAL, "the run ends")
    return await fed.view(run)


async def list_waiting(fed: Federation, name: str) -> tuple[PendingRelease, ...]:
    response = await handle_owner_request(fed.nodes[name], ListReleases())
    assert isinstance(response, ReleaseList)
    return response.releases


async def answer(fed: Federation, name: str, request: AnswerRelease) -> tuple[str, ...]:
    response = await handle_owner_request(fed.nodes[name], request)
    assert isinstance(response, Approved)
    return response.missing


def list_decisions(fed: Federation, machine: str) -> list[tuple[str, str]]:
    log = records(fed.folder / machine / "audit.log")
    return [(record.kind, record.fields["by"]) for record in log if record.kind.startswith("result-")]


@pytest.mark.slow
def test_model_leaves_on_no_route_until_all_holders_release(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            for name in ("node-0", "node-1"):
                set_policy(fed, name, MANUAL)
            async with fed.person("ada", "submitter") as ada:
                run = await fed.submit(TRAINING, by=ada)
            assert find_waits(await wait_for_end(fed, run)) == [Wait("release", ("node-0", "node-1"))]

            # A holder's fetch comes first, so that the hub has a complete folder that it must not reuse.
            async with calling(fed.nodes["node-0"].credentials) as holder:
                assert (await fetch(holder, run, model=True)).models
            await answer(fed, "node-0", AnswerRelease(run, release=True))

            for name in fed.names:
                await fed.stop_node(name)
            await fed.stop_hub(crash=True)
            await fed.start_hub()
            for name in fed.names:  # with the default policy, which does not lift the hold
                await fed.start_node(name)

            async with (
                fed.person("ada", "submitter") as ada,
                fed.person("olga", "observer") as observer,
                calling(fed.nodes["node-2"].credentials) as other_node,
            ):
                for member in (ada, observer, fed.caller, other_node):
                    assert await find_leaks(member, run) == set()
                    with pytest.raises((NotAuthorized, ConfigError), match=r"as a node|does not hold"):
                        await member.ask(DecideRelease(run, release=True), api.Done)
                assert (await other_node.ask(ListHeld(), HeldList)).results == ()
                with pytest.raises(NotAuthorized, match="waiting for release by the owner of node-1"):
                    await fetch(ada, run, model=True)

                # A watch that began before the release receives the rounds after it.
                watched = []
                async for event in ada.events(run):
                    watched.append(event)
                    if event.text == "waiting for release by the owner of node-1":
                        assert not any(seen.progress for seen in watched)
                        await answer(fed, "node-1", AnswerRelease(run, release=True))
                assert sorted(watched, key=lambda event: event.number) == await fed.events(run)

                assert await find_leaks(ada, run) == CHECKED_ROUTES
                assert find_waits(await fed.view(run)) == []

            assert list_decisions(fed, "node-1") == [("result-released", "owner")]
            assert list_decisions(fed, "hub") == [("result-released", f"node node-{number}") for number in (0, 1)]
            with pytest.raises(ConfigError, match="waits for release"):
                await answer(fed, "node-1", AnswerRelease(run, release=False))

    drive(scenario())


@pytest.mark.slow
def test_owner_sees_the_answer_and_approvers_sign_its_release(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            set_policy(fed, "node-0", MANUAL)
            run = await fed.submit(QUERY)
            assert (await wait_for_end(fed, run)).status == "completed"
            set_policy(fed, "node-0", replace(BOTH, release="manual"))

            (pending,) = await list_waiting(fed, "node-0")
            preview = await asyncio.to_thread(read_preview, fed.nodes["node-0"].credentials, run)
            assert preview.answer
            assert await list_waiting(fed, "node-1") == ()

            # One approver can withhold, which ends the submitter's wait and voids the signatures so far.
            assert await answer(fed, "node-0", AnswerRelease(run, True, signature=sign(INES, pending.text))) == ("jan",)
            await answer(fed, "node-0", AnswerRelease(run, release=False, reason="too few"))
            assert describe_wait(await fed.end(run)) == "withheld by the owner of node-0: too few"
            assert [each.result.state for each in await list_waiting(fed, "node-0")] == ["withheld"]

            for signature in ("", sign(EVE, pending.text), sign(JAN, "another text")):
                with pytest.raises(ConfigError):
                    await answer(fed, "node-0", AnswerRelease(run, True, signature=signature))
            assert await answer(fed, "node-0", AnswerRelease(run, True, signature=sign(JAN, pending.text))) == ("ines",)
            assert await find_leaks(fed.caller, run) == set()

            assert await answer(fed, "node-0", AnswerRelease(run, True, signature=sign(INES, pending.text))) == ()
            saved = await fetch(fed.caller, run, model=True)
            assert tuple(get_answer(saved.status, "text").splitlines()) == preview.answer
            assert list_decisions(fed, "node-0") == [("result-withheld", "owner"), ("result-released", "ines and jan")]

    drive(scenario())


@pytest.mark.slow
def test_preview_states_the_guarantee_under_one_label(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            set_policy(fed, "node-0", MANUAL)
            run = await fed.submit(TRAINING + '\n[privacy]\nunit = "example"\nepsilon = 1.0\ndelta = 1e-5\n')
            assert (await wait_for_end(fed, run)).status == "completed"

            preview = await asyncio.to_thread(read_preview, fed.nodes["node-0"].credentials, run)
            assert preview.facts["privacy"].startswith("epsilon ")

    drive(scenario())


@pytest.mark.slow
def test_owner_sees_every_table_of_a_study(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            set_policy(fed, "node-0", MANUAL)
            run = await fed.submit(STUDY)
            assert (await wait_for_end(fed, run)).status == "completed"

            preview = await asyncio.to_thread(read_preview, fed.nodes["node-0"].credentials, run)
            assert {"== classes ==", "== model ==", "== model / covariance =="} <= set(preview.answer)
            assert any(line.startswith("fit: ") for line in preview.answer)

    drive(scenario())


@pytest.mark.slow
def test_owner_finds_a_result_and_withholds_it_at_the_console(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "node-0"

    def ask(*command: str) -> str:
        capfd.readouterr()
        with contextlib.suppress(SystemExit):
            main([*command, "--home", str(home)])
        return capfd.readouterr().out

    def withhold(member: Member, run: str) -> None:
        owner = log_in(member, tmp_path)
        assert f'href="/results/{run}"' in owner.ask("/results")[2]
        page = owner.ask(f"/results/{run}")[2]
        assert f'action="/results/{run}/decision"' in page and 'value="withhold">Withhold</button>' in page

        hidden_fields = dict(re.findall(r'type="hidden" name="([^"]+)" value="([^"]+)"', page))
        form = urlencode({**hidden_fields, "answer": "withhold", "reason": "too\r\nfew"})
        status, headers, _ = owner.ask(f"/results/{run}/decision", "POST", form.encode())
        assert status == 303
        page = owner.ask(headers["location"])[2]
        assert "You withheld the result" in page and f'href="/results/{run}"' in page.partition("Withheld results")[2]

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            node = fed.nodes["node-0"]
            set_policy(fed, "node-0", MANUAL)
            run = await fed.submit(TRAINING)
            view = await wait_for_end(fed, run)

            with pytest.raises(ConfigError) as waiting:
                await fed.submit(CONTINUATION)
            assert waiting.value.code == ResultAwaitsRelease(run, ("node-0",))

            async with owner_socket.listening(home, node, Log("node")):
                assert run in await asyncio.to_thread(ask, "pending")
                await asyncio.to_thread(withhold, Member(home, lambda: node.credentials), run)
                assert await asyncio.to_thread(ask, "pending") == "No run awaits your approval\n"
                assert run in (await asyncio.to_thread(ask, "release")).partition("you have withheld")[2]
                assert run not in await asyncio.to_thread(ask, "release", "--json")

            # The operator's home does not know the port that the test's hub was given.
            operator = replace(
                Credentials.load(tmp_path / "hub" / "operator", fed.clock()), addresses=(str(fed.address),)
            )
            monkeypatch.setattr(Job, "_credentials", operator)
            with pytest.raises(NotAuthorized, match="withheld by the owner of node-0: too few") as withheld:
                await asyncio.to_thread(Job(tmp_path / "hub", view).result)
            assert withheld.value.code == ResultWithheld(run, "node-0", "too few")

    drive(scenario())


@pytest.mark.slow
def test_hold_outlasts_a_resume_without_its_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            set_policy(fed, "node-0", MANUAL)
            run = await fed.submit(TRAINING.replace("rounds = 3", "rounds = 30"))
            await fed.until(lambda: fed.hub.runs.run_events.get(run).round, "a round ends")
            fed.hub.runs.stop(run, "the test")

            assert await find_leaks(fed.caller, run) == set()
            async with calling(fed.nodes["node-0"].credentials) as holder:
                with pytest.raises(ConfigError, match="only a completed run"):
                    await holder.ask(DecideRelease(run, release=True), api.Done)

            await fed.caller.ask(api.ResumeWithParties(run, ("node-1", "node-2")), api.Submitted)
            assert find_waits(await wait_for_end(fed, run)) == [Wait("release", ("node-0",))]
            assert await find_leaks(fed.caller, run) == set()

            preview = await asyncio.to_thread(read_preview, fed.nodes["node-0"].credentials, run)
            assert "30 rounds" in preview.facts["model"] and preview.metrics
            await answer(fed, "node-0", AnswerRelease(run, release=True))
            assert await find_leaks(fed.caller, run) == CHECKED_ROUTES

    drive(scenario())


@pytest.mark.slow
def test_node_takes_no_part_in_runs_that_the_hub_does_not_hold(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            node = fed.nodes["node-0"]
            accepted = await fed.submit(LONG_TRAINING)
            await fed.until(lambda: accepted in node.active, "the run starts")
            assert (await fed.view(accepted)).holds == ()

            set_policy(fed, "node-0", MANUAL)
            (withdrawn,) = node.runs.all(("ended",))
            assert "was set after this node accepted the run" in withdrawn.reason
            fed.hub.runs.stop(accepted, "the test")

            view = await fed.end(await fed.submit(TRAINING, server="node-1"))
            assert "needs the result to stay at the hub" in view.cause

            view = await fed.end(await fed.submit(CROSS_SITE))
            assert "describes other sites" in view.cause

            described = node.runs.described(accepted)
            assert described is not None
            require_holdable(MANUAL, node.runs.offer(accepted), described)

    drive(scenario())
