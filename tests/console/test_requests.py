"""Approving and refusing runs at a node's console."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

pytest.importorskip("grpc")

from hansa.console.approval.page import render_requests
from hansa.console.member import Member
from hansa.deployment.guard.run_facts import DataFacts
from hansa.deployment.node import owner_messages
from hansa.deployment.node.owner_messages import PendingList
from tests.console.asgi_client import RUN, log_in
from tests.deployment.node.fake_node import running
from tests.deployment.node.reviews import make_facts, make_request


def test_owner_approves_and_refuses(tmp_path: Path) -> None:
    node = cast(Any, SimpleNamespace(identity=SimpleNamespace(kind="node", name="lund", federation="hearts")))
    owner = log_in(Member(tmp_path, lambda: node), tmp_path)

    async def trial() -> None:
        async with running(tmp_path) as fake_node:
            _, _, page = await asyncio.to_thread(owner.ask, "/requests")
            assert "name = &#39;trial&#39;" in page and "ada" in page
            assert 'href="/members"' not in page  # which the hub shows to operators only
            for method, body, headers in (
                ("GET", b"", {}),
                ("POST", b"answer=perhaps", {}),
                ("POST", b"", {}),
                ("POST", b"answer=approve", {"origin": "http://evil.example"}),
                ("POST", b"answer=approve", {"cookie": ""}),
                ("POST", b"answer=approve", {"sec-fetch-site": "same-origin"}),  # a browser, without the CSRF token
            ):
                await asyncio.to_thread(owner.ask, f"/requests/{RUN}", method, body, **headers)
            assert (await asyncio.to_thread(owner.ask, "/requests/other", "POST", b"answer=approve"))[0] == 409
            assert [call for call in fake_node.calls if call != ("committed",)] == []
            for answer in (b"answer=approve", b"answer=reject&reason=ask+Zo%C3%AB%0D%0Afirst"):
                assert (await asyncio.to_thread(owner.ask, f"/requests/{RUN}", "POST", answer))[0] == 303
            assert [call for call in fake_node.calls if call != ("committed",)] == [
                ("approved", RUN),
                ("refused", RUN, "ask Zoë first"),
            ]

    asyncio.run(trial())
    assert "hansa node --home" in owner.ask("/requests")[2]


@pytest.mark.slow(except_for=["approve"])
@pytest.mark.parametrize("answer", ["approve", "approve-definitions"])
def test_outdated_page_cannot_approve_changed_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str
) -> None:
    node = cast(Any, SimpleNamespace(identity=SimpleNamespace(kind="node", name="lund", federation="hearts")))
    owner = log_in(Member(tmp_path, lambda: node), tmp_path)

    approved: list[str] = []
    monkeypatch.setattr(Member, "answer", lambda _, run, *details: approved.append(run))
    monkeypatch.setattr(Member, "approve_with_definitions", lambda _, run: approved.append(run))

    def offer(version: str) -> bytes:
        """Make the run pending on a version of the data, and return the form that its page would send."""
        facts = make_facts(DataFacts("csv:table.csv", "", 200, (), 0, {}, version=version))
        pending = PendingList((make_request(RUN, "trial", "ada", "hearts", "", facts=facts),))
        monkeypatch.setattr(Member, "list_requests", lambda _: pending)

        (review,) = re.findall(r'name="review" value="(\w+)"', render_requests("", pending))
        return f"answer={answer}&review={review}".encode()

    outdated_form = offer("before")
    current_form = offer("after")

    status, _, page = owner.ask(f"/requests/{RUN}", "POST", outdated_form)
    assert status == 409 and "review it again" in page
    assert approved == []

    assert owner.ask(f"/requests/{RUN}", "POST", current_form)[0] == 303
    assert approved == [RUN]


def test_homoglyphs_are_escaped() -> None:
    page = render_requests(
        "", PendingList((make_request(RUN, "tri\u0430l", "\u0430da", "he\u0430rts", 'name = "fed\u0430vg"\n'),))
    )
    assert page.count("\u0430") == page.count("CYRILLIC") >= 4


def test_request_shows_plan_diff_and_privacy_spend() -> None:
    plans = ("rounds = 3\nseed = 1\n", "rounds = 9\nseed = 1\n")
    waiting = [make_request(RUN, "trial", "ada", "hearts", plans[1], before=before) for before in ("", *plans)]
    spent = (owner_messages.Spent("hearts", 1.5, 6.0),)
    first, changed, same = (render_requests("", PendingList((request,), spent)) for request in waiting)
    assert "no related plan" in first and "25%" in first
    assert "<del>-rounds = 3\n</del><ins>+rounds = 9" in changed and "seed = 1" in changed
    assert "identical to the last one" in same
