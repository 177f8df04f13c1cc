"""Oversized, repeated or premature run control messages affect only their sender."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from hansa.core.message import encode
from hansa.core.protocol import Progress
from hansa.deployment.hub import run_admission
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import MAX_PACKET, Answer, Finished, Report, Trouble
from hansa.errors import ConfigError
from tests.deployment.federation import MEAN, PLAN, TWO, drive, federation, iris, refusal

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
PEERS = PLAN.format(name="d_psgd").replace("cohort = 4\n", "")


def test_long_refusal_does_not_block_end_notification(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            run = await fed.submit(FEDAVG, parties=("node-0", "node-1", "node-3"), seconds=30.0)
            states = [node.runs for node in fed.nodes.values()]
            await fed.until(lambda: all(run_table.state(run) == "accepted" for run_table in states), "they accept")
            participants = fed.hub.runs.table.seats
            await fed.until(
                lambda: sum(participant.answer == "accepted" for participant in participants(run)) == 3, "the hub knows"
            )
            fed.hub.runs.receive("node-3", Answer(run, 1, "refused", "x" * 4000))
            fed.hub.database.commit()
            view = await fed.end(run)
            assert view.status == "failed" and view.party == "node-3"
            await fed.until(
                lambda: all(run_table.state(run) == "ended" for run_table in states), "the nodes see the run end"
            )

    drive(scenario())


def test_messages_from_non_running_peer_are_ignored(tmp_path: Path) -> None:
    messages: list[Callable[[str], Trouble | Finished | Report]] = [
        lambda run: Trouble(run, 1, "node-2", "Sulk", "because", fatal=True),
        lambda run: Finished(run, 1, "node-2"),
        lambda run: Report(run, "node-2", encode(Progress(7, {"accuracy": 1.0}))),
    ]

    async def scenario() -> None:
        async with federation(tmp_path, iris(3), start=["node-0", "node-1"]) as fed:
            for make_message in messages:
                run = await fed.submit(PEERS, least=2, seconds=30.0)
                assert (await fed.view(run)).status == "joining"
                fed.hub.runs.receive("node-2", make_message(run))
                fed.hub.runs.receive("node-2", Answer(run, 1, "refused", "no"))
                fed.hub.runs.receive("node-2", make_message(run))
                fed.hub.database.commit()
                view = await fed.end(run)
                assert view.status == "completed", view.cause
                events = await fed.events(run)
                assert not [event for event in events if event.party == "node-2" and event.kind != "answer"]

    drive(scenario())


def test_answers_per_run_are_limited(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            run = await fed.submit(FEDAVG, parties=("node-0", "node-1", "node-3"), least=2, seconds=30.0)
            errors = [refusal(fed.hub.runs.receive, "node-3", Answer(run, 1, "pending", f"{n}")) for n in range(300)]
            assert errors[: run_admission.MAX_ANSWERS] == [""] * run_admission.MAX_ANSWERS and all(
                errors[run_admission.MAX_ANSWERS :]
            )
            assert (
                len([event for event in await fed.events(run, "answer") if event.party == "node-3"])
                <= run_admission.MAX_ANSWERS
            )
            # An invalid verdict is rejected too.
            assert refusal(fed.hub.runs.receive, "node-0", Answer(run, 1, "perhaps"))
            refusal(fed.hub.runs.receive, "node-3", Answer(run, 1, "refused", "no"))
            fed.hub.runs.stop(run, "the test")
            assert not fed.hub.runs.joining._answer_counts

    drive(scenario())


@pytest.mark.slow
def test_plan_too_large_for_packet_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            large = FEDAVG.replace('"trial"', f"'{'𝕏' * (MAX_PACKET // 4 - 10_000)}'")
            for name, data in (("", ""), ("short", "short")):
                with pytest.raises(ConfigError, match=r"at most 200 characters|offer too large"):
                    await fed.caller.ask(api.Submit(large, name=name, data=data), api.Submitted)
            assert not fed.hub.runs.table.all()
            run = await fed.submit(FEDAVG)
            view = await fed.end(run)
            assert view.status == "completed", view.cause

    drive(scenario())


def test_offer_with_too_many_certificates_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_admission, "MAX_OFFER_BYTES", 8000)

    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            node = fed.hub.members.get("node-0")
            assert node is not None
            for number in range(20):
                fed.hub.members.add_certificate(f"peer-{number}", "node", 1 << 80 | number, node.certificate, 1.0)
            with pytest.raises(ConfigError, match="offer too large"):
                await fed.submit(PEERS)
            assert not fed.hub.runs.table.all()
            await fed.submit(FEDAVG + MEAN)  # with a plain mean, each node gets only the server's certificate

    drive(scenario())


def test_addresses_too_large_for_packet_are_omitted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_admission, "MAX_OFFER_BYTES", 1600)

    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            parties = ("node-0", "node-1", "node-2", "node-3")
            monkeypatch.setattr(run_admission.Joining, "require_sendable", lambda *_: None)
            run = await fed.submit(FEDAVG, parties=parties, seconds=30.0, server="node-0")
            for name in parties[1:]:
                fed.hub.mailbox.greet(name, "0" * 32)
                fed.hub.runs.receive(name, Answer(run, 1, "accepted", "", f"{'a' * 60}.{'b' * 60}.{'c' * 60}:1"))
            run_table = fed.nodes["node-0"].runs
            assert all(len(participant.address) < 255 for participant in fed.hub.runs.table.seats(run))
            await fed.until(lambda: run_table.start(run), "it begins")
            start = run_table.start(run)
            assert start is not None and len(encode(start)) <= 800 and start.addresses == {}

    drive(scenario())


def test_clock_rollback_does_not_delay_runs(tmp_path: Path) -> None:
    """After a restart, a run's join window is measured from the current time, not from the old timestamp."""
    now = [0.0]

    async def scenario() -> None:
        now[0] = time.time()
        async with federation(tmp_path, start=["node-0"], clock=lambda: now[0]) as fed:
            run = await fed.submit(FEDAVG, seconds=600.0)
            await fed.stop_hub()
            now[0] -= 3600.0
            await fed.start_hub()
            alarm = fed.hub.runs.run_events._timers[run]
            assert alarm.when() - asyncio.get_running_loop().time() <= 600.0
            participants = fed.hub.runs.table.seats
            await fed.until(
                lambda: sum(participant.answer == "accepted" for participant in participants(run)) == 2, "one accepts"
            )
            now[0] -= 1800.0
            fed.hub.runs.receive("node-3", Answer(run, 1, "pending", "asked"))
            fed.hub.runs.receive("node-2", Answer(run, 1, "pending", "asked"))
            fed.hub.runs.receive("node-1", Answer(run, 1, "pending", "asked"))
            fed.hub.runs.joining._decide(run)
            alarm = fed.hub.runs.run_events._timers[run]
            assert alarm.when() - asyncio.get_running_loop().time() <= fed.hub.settings.limits.approval_timeout

    drive(scenario())
