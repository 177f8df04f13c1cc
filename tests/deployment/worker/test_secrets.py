"""Replay restores a program's secrets. A program that draws its own randomness is halted before it sends more."""

from __future__ import annotations

import os
from pathlib import Path

from hansa.core.party import Party
from hansa.deployment.wire.worker_messages import Sent, Unusable
from tests.deployment.worker.party_harness import Harness, Part, run


def test_unjournaled_randomness_halts_replay(tmp_path: Path) -> None:
    async def program(me: Party) -> None:
        await me.send("you", Part(int.from_bytes(os.urandom(4), "big")))
        await me.compute(int)
        await me.send("you", Part(1))

    before = run(Harness(tmp_path, program, max_reports=3))
    assert len(before.reports_of(Sent)) == 1
    after = run(Harness(tmp_path, program, journal=before.journal, first=before.first), Unusable)
    assert "something else than it had sent" in after.reports_of(Unusable)[0].reason and not after.reports_of(Sent)


def test_secrets_are_stable_across_replay(tmp_path: Path) -> None:
    async def program(me: Party) -> None:
        await me.send("you", Part(int.from_bytes(me.secret("key", 1)[:4], "big")))
        await me.compute(int)
        await me.send("you", Part(int.from_bytes(me.secret("key", 1)[:4], "big")))

    before = run(Harness(tmp_path, program, max_reports=3))
    after = run(Harness(tmp_path, program, journal=before.journal, first=before.first))
    first, second = before.reports_of(Sent)[0], after.reports_of(Sent)[0]
    assert first.body == second.body and after.journal.secret == b""
