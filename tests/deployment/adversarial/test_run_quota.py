"""The per-submitter run quota (``max_runs_per_submitter``) cannot be bypassed and does not affect other submitters."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.wire import api
from hansa.errors import ConfigError, NotAuthorized
from tests.deployment.federation import PLAN, drive, federation

FEDAVG = PLAN.format(name="fedavg")
QUOTA_OF_THREE = HubSettings(limits=HubLimits(max_concurrent_runs=1, max_runs_per_submitter=3))


def test_quota_is_per_submitter(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            federation(tmp_path, hub=QUOTA_OF_THREE, start=[]) as fed,
            fed.person("ada", "submitter") as ada,
            fed.person("bob", "submitter") as bob,
        ):
            runs = [await fed.submit(FEDAVG, by=ada) for _ in range(3)]
            with pytest.raises(
                ConfigError, match=r"submitter 'ada' has 3 unfinished runs.*hansa stop RUN.* max_runs_per_submitter"
            ):
                await fed.submit(FEDAVG, by=ada)
            assert len(fed.hub.runs.table.all()) == 3
            await fed.submit(FEDAVG, by=bob)
            # Ended runs do not count, and stopping a run twice frees no extra slot.
            await ada.ask(api.StopRun(runs[0]), api.Done)
            with pytest.raises(ConfigError):
                await ada.ask(api.StopRun(runs[0]), api.Done)
            await fed.submit(FEDAVG, by=ada)
            with pytest.raises(ConfigError, match="max_runs_per_submitter"):
                await fed.submit(FEDAVG, by=ada)

    drive(scenario())


def test_quota_applies_to_operator(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, hub=QUOTA_OF_THREE, start=[]) as fed:
            for _ in range(3):
                await fed.submit(FEDAVG)
            with pytest.raises(ConfigError, match="operator 'operator' has 3 unfinished runs"):
                await fed.submit(FEDAVG)

    drive(scenario())


def test_concurrent_submissions_respect_quota(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, hub=QUOTA_OF_THREE, start=[]) as fed, fed.person("ada", "submitter") as ada:
            results = await asyncio.gather(*(fed.submit(FEDAVG, by=ada) for _ in range(12)), return_exceptions=True)
            assert sum(isinstance(outcome, str) for outcome in results) == 3
            assert all(isinstance(outcome, str | ConfigError) for outcome in results)
            assert len(fed.hub.runs.table.all()) == 3

    drive(scenario())


def test_resume_respects_quota(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, hub=QUOTA_OF_THREE, start=[]) as fed, fed.person("ada", "submitter") as ada:
            first = [await fed.submit(FEDAVG, by=ada) for _ in range(3)]
            for run in first:
                await ada.ask(api.StopRun(run), api.Done)
            second = [await fed.submit(FEDAVG, by=ada) for _ in range(2)]
            await ada.ask(api.ResumeRun(first[0]), api.Submitted)
            for caller in (ada, fed.caller):  # the run counts against ada, whoever resumes it
                with pytest.raises(ConfigError, match="submitter 'ada' has 3 unfinished runs"):
                    await caller.ask(api.ResumeRun(first[1]), api.Submitted)
            record = fed.hub.runs.table.get(first[1])
            assert record is not None and (record.status, record.attempt) == ("stopped", 1)
            await ada.ask(api.StopRun(second[0]), api.Done)
            await ada.ask(api.ResumeRun(first[1]), api.Submitted)

    drive(scenario())


def test_plan_over_quota_is_not_parsed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, hub=QUOTA_OF_THREE, start=[]) as fed:
            for _ in range(3):
                await fed.submit(FEDAVG)

            async def describe(plan: str, code: object = ()) -> None:
                raise AssertionError("the plan was parsed")

            fed.workers["hub"].describe = describe  # type: ignore[assignment,method-assign]
            with pytest.raises(ConfigError, match="max_runs_per_submitter"):
                await fed.submit(FEDAVG)

    drive(scenario())


def test_quota_survives_hub_crash(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, hub=QUOTA_OF_THREE, start=[]) as fed:
            for _ in range(3):
                await fed.submit(FEDAVG)
            await fed.stop_hub(crash=True)
            await fed.start_hub()
            with pytest.raises(ConfigError, match="max_runs_per_submitter"):
                await fed.submit(FEDAVG)

    drive(scenario())


def test_plans_are_parsed_serially_and_revocation_is_rechecked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with (
            federation(tmp_path, hub=QUOTA_OF_THREE, start=[]) as fed,
            fed.person("ada", "submitter"),
            fed.person("bob", "submitter") as bob,
        ):
            read, reading, go = fed.workers["hub"].describe, 0, asyncio.Event()

            async def slow(plan: str, code: Sequence[str] = ()) -> object:
                nonlocal reading
                reading += 1
                await go.wait()
                return await read(plan, code)

            monkeypatch.setattr(fed.workers["hub"], "describe", slow)
            owner, request = ("submitter", "ada"), api.Submit(FEDAVG)
            adas = [asyncio.ensure_future(fed.hub.runs.submit(owner, request)) for _ in range(5)]
            bobs = asyncio.ensure_future(fed.submit(FEDAVG, by=bob))
            await fed.until(lambda: reading == 2, "both plans are being parsed")
            assert sum(task.done() for task in adas) == 2  # submissions over the quota are rejected before parsing
            await fed.hub.revoke("ada", "operator")
            go.set()
            await bobs
            refused = await asyncio.gather(*adas, return_exceptions=True)
            assert [type(outcome) for outcome in refused].count(NotAuthorized) == 3
            assert len(fed.hub.runs.table.all()) == 1

    drive(scenario())
