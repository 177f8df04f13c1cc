"""Run listings are complete, filtered by authorization, and never exceed one packet per page."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

from hansa.core.message import Message, encode
from hansa.deployment import client
from hansa.deployment.hub import pagination
from hansa.deployment.hub.pagination import MAX_PAGE_BYTES, page, truncate_to_fit
from hansa.deployment.transport import hub_client as dial
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import MAX_PACKET
from hansa.errors import ConfigError, HansaError
from tests.deployment.federation import drive, federation
from tests.deployment.hub.stored_runs import ADA, BOB, add_run, run_id

M = TypeVar("M", bound=Message)


async def list_all_pages(caller: Any, **fields: Any) -> list[str]:
    """Return the run IDs from all pages."""
    runs: list[str] = []
    before = None
    while True:
        answer = await caller.ask(api.ListRuns(before, **fields), api.RunList)
        runs += [view.run for view in answer.runs]
        if not answer.more:
            return runs
        assert answer.runs, "empty page although more runs remain"
        before = answer.cursor


@pytest.mark.slow
def test_listing_larger_than_a_packet_is_paginated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pagination, "MAX_PAGE_BYTES", MAX_PAGE_BYTES // 16)

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            hosts = tuple(f"hospital-of-the-university-of-the-town-{number}" for number in range(100))
            runs = [add_run(fed, number, hosts=hosts) for number in range(40)]
            single_page = api.RunList(tuple(fed.hub.runs.view(fed.hub.runs.run_events.get(run)) for run in runs))
            assert len(encode(single_page)) > pagination.MAX_PAGE_BYTES, "the runs must not fit on one page"
            first = await fed.caller.ask(api.ListRuns(most=1000), api.RunList)
            assert 0 < len(first.runs) < 40 and len(first.runs) + first.more == 40
            assert await list_all_pages(fed.caller, most=1000) == runs[::-1]
            assert await list_all_pages(fed.caller, most=15) == runs[::-1]

    drive(scenario())


def test_resumed_run_comes_first_and_keeps_its_time_of_submission(tmp_path):
    async def scenario():
        async with federation(tmp_path, start=[]) as fed:
            oldest, *others = [add_run(fed, number) for number in range(4)]
            fed.hub.runs.table.add_event(1000.0, oldest, "status", "submitted by submitter ada; queued")
            fed.hub.runs.table.set(oldest, attempt=2, created=3000.0)

            assert await list_all_pages(fed.caller, most=1) == [oldest, *others[::-1]]
            assert (await fed.view(oldest)).created == 1000.0

    drive(scenario())


def test_cursor_handles_equal_timestamps_and_deleted_runs(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            runs = [add_run(fed, number, at=5.0) for number in range(9)]
            assert await list_all_pages(fed.caller, most=2) == runs[::-1]
            first = await fed.caller.ask(api.ListRuns(most=3), api.RunList)
            last = first.runs[-1]
            fed.hub.database.write("DELETE FROM runs WHERE run = ?", last.run)
            answer = await fed.caller.ask(api.ListRuns(api.Before(last.created, last.run)), api.RunList)
            assert ([view.run for view in answer.runs], answer.more) == (runs[5::-1], 0)

    drive(scenario())


@pytest.mark.slow
def test_oversized_run_view_is_truncated_to_fit(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            hosts = tuple(f"node-{number:05}" + "x" * 53 for number in range(2_000))
            run = add_run(fed, 1, hosts=hosts)
            table = fed.hub.runs.table
            fed.hub.database.write("UPDATE seats SET reason = ? WHERE run = ?", "\U0001f3e5" * 4000, run)
            table.set(run, cause="\u00e4" * 5_000_000)
            (view,) = (await fed.caller.ask(api.ListRuns(), api.RunList)).runs
            assert len(view.participants) == 2_000 and all(seat.reason for seat in view.participants)
            assert len(view.cause) <= 4000
            assert len(encode(api.RunList((view,)))) <= MAX_PACKET
            small = fed.hub.runs.view(fed.hub.runs.run_events.get(add_run(fed, 2, hosts=("node-0",))))
            assert truncate_to_fit(small) is small and MAX_PAGE_BYTES < MAX_PACKET

    drive(scenario())


def test_page_lists_and_counts_only_visible_runs(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            federation(tmp_path, start=[]) as fed,
            fed.person("ada", "submitter") as ada,
            fed.person("eve", "submitter") as eve,
        ):
            for number in range(60):
                add_run(fed, number, (ADA, BOB, ("operator", "ada"))[number % 3], ("node-1",) if number % 2 else ())
            ada_runs = [run_id(number) for number in range(57, -1, -3)]
            first = await ada.ask(api.ListRuns(most=4), api.RunList)
            assert ([view.run for view in first.runs], first.more) == (ada_runs[:4], 16)
            assert await list_all_pages(ada, most=7) == ada_runs
            assert await eve.ask(api.ListRuns(), api.RunList) == api.RunList(())
            # Guessing an ID prefix does not reveal another member's run either.
            guessed = await ada.ask(api.ListRuns(begins=run_id(1)), api.RunList)
            assert (guessed.runs, guessed.more) == ((), 0)
            runs = fed.hub.runs
            node_page = page(runs, "node", "node-1", api.ListRuns(most=1000))
            assert [view.run for view in node_page.runs] == [run_id(number) for number in range(59, -1, -2)]
            offered = add_run(fed, 60, hosts=("node-3", "node-4"))
            for answer, visible, cause in (
                ("refused", ["node-3"], ""),
                ("accepted", ["node-3", "node-4"], "no quorum"),
            ):
                runs.table.set_answer(offered, "node-3", answer, "")
                (view,) = page(runs, "node", "node-3", api.ListRuns()).runs
                assert ([seat.party for seat in view.participants], view.cause) == (visible, cause)
            for kind, who in (("node", "node-2"), ("submitter", "node-1"), ("invited", "ada"), ("hub", "hub")):
                assert page(runs, kind, who, api.ListRuns()) == api.RunList(())

    drive(scenario())


@pytest.mark.parametrize(
    "word",
    [
        api.ListRuns(most=0),
        api.ListRuns(most=-1),
        api.ListRuns(most=10**9),
        api.ListRuns(begins="0" * 65),
        api.ListRuns(api.Before(1.0, "../../etc/passwd")),
        api.ListRuns(api.Before(1.0, "")),
    ],
)
def test_invalid_page_request_is_rejected(tmp_path: Path, word: api.ListRuns) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            with pytest.raises(HansaError):
                await fed.caller.ask(word, api.RunList)

    drive(scenario())


def test_odd_prefixes_and_cursors_match_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            run = add_run(fed, 1)
            for prefix in ("%", "_", "0%", "*", "' OR 1=1 --", "\x00", " ", run + "0"):
                assert not (await fed.caller.ask(api.ListRuns(begins=prefix), api.RunList)).runs, prefix
            for created in (float("nan"), float("-inf"), 0.0):
                listing = await fed.caller.ask(api.ListRuns(api.Before(created, run)), api.RunList)
                assert not listing.runs, created

    drive(scenario())


@pytest.mark.slow
def test_client_lists_all_pages_and_finds_run_by_prefix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            runs = [add_run(fed, number) for number in range(449)]
            loop, requests = asyncio.get_running_loop(), list[Message]()

            class Forwarder:
                """Forwards requests from another thread's event loop to the operator's caller."""

                async def ask(self, request: Message, answer: type[M], *timeout: float) -> M:
                    requests.append(request)
                    return await asyncio.wrap_future(
                        asyncio.run_coroutine_threadsafe(fed.caller.ask(request, answer, *timeout), loop)
                    )

            @contextlib.asynccontextmanager
            async def calling(_: object) -> AsyncIterator[Forwarder]:
                yield Forwarder()

            async def skip_renewal(*_: object) -> None:
                return None

            monkeypatch.setattr(dial, "calling", calling)
            monkeypatch.setattr(client, "renew_if_due", skip_renewal)
            credentials: Any = None
            for limit in (1, 20, 200, 201, 448, 449, 10_000):
                views, more = await asyncio.to_thread(client.list_runs, credentials, limit)
                assert [view.run for view in views] == runs[::-1][:limit]
                assert more == max(0, 449 - limit)
            views, more = await asyncio.to_thread(client.list_runs, credentials)
            assert ([view.run for view in views], more) == (runs[::-1], 0)

            requests.clear()
            assert (await asyncio.to_thread(client.find_run, credentials, run_id(0x1A0))).run == run_id(0x1A0)
            assert (await asyncio.to_thread(client.find_run, credentials, run_id(0x1C0)[:15])).run == run_id(0x1C0)
            with pytest.raises(ConfigError, match=r"matches 16 runs: 000000000000004f, .*4b$"):
                await asyncio.to_thread(client.find_run, credentials, run_id(0x40)[:15])
            assert all(isinstance(request, api.ListRuns) and request.most == 5 for request in requests), (
                "a prefix lookup fetches only a few runs"
            )
            for prefix in ("", "f", "f" * 100_000):
                with pytest.raises(ConfigError, match="no run that you may see"):
                    await asyncio.to_thread(client.find_run, credentials, prefix)
            for name in ("../x", "x" * 100_000):
                with pytest.raises(ConfigError, match="no run that you may see"):
                    await asyncio.to_thread(client.find_run, credentials, name)

    drive(scenario())
