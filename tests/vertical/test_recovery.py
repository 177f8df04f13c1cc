"""A run whose parties are killed at any recorded event ends like an uninterrupted run."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import hansa as hs
from hansa.core.examples import Shard
from hansa.core.message import Message, decode
from hansa.core.protocol import Protocol
from hansa.deployment.wire.bodies import read
from hansa.deployment.wire.worker_messages import Ended, Result, Saved
from hansa.deployment.worker.inline import InlineWorkers
from hansa.vertical import PSI, Alignment, GuestTrees, SecureBoost
from tests.deployment.worker.owner import Owner
from tests.vertical.psi.cases import BANK, PHONE, table
from tests.vertical.secureboost.cases import SMALL_TREES, data

pytestmark = pytest.mark.slow


TABLES = {
    "guest": hs.data.Columns({"guest": table(BANK, labelled=True)}),
    "phone": hs.data.Columns({"phone": table(PHONE)}),
}


def deployed(
    protocol: Protocol,
    folder: Path,
    kill: tuple[str, int] | None = None,
    tables: Mapping[str, hs.data.FederatedData] = TABLES,
) -> Owner:
    def load(plain: Mapping[str, Any], many: bool) -> Shard:
        return tables[plain["party"]].shard(0)

    async def run() -> Owner:
        names, workers = {"guest": ("guest",), "host": ("phone",)}, InlineWorkers(load)
        owner = Owner(hs.Plan(protocol), names, workers, folder, lambda name: {"party": name}, kill, inline=200)
        await owner.run()
        return owner

    return asyncio.run(run())


def result[M: Message](owner: Owner, name: str, kind: type[M]) -> M:
    assert not owner.troubles and not owner.failures, (owner.troubles, owner.failures)
    (outcome,) = [event for event in owner.parties[name].reports if isinstance(event, Ended)]
    assert outcome.result is not None
    result, _ = read(outcome.result, [Result], owner.spool)
    assert isinstance(result, Result)
    message = decode(result.frame, (kind,))
    assert isinstance(message, kind)
    return message


def rows(owner: Owner) -> dict[str, list[int]]:
    return {name: result(owner, name, Alignment).rows.array.tolist() for name in owner.parties}


@pytest.mark.parametrize(("method", "stride"), [("ecdh", 1), ("kkrt", 5)])
def test_psi_survives_kill_at_any_event(method: Any, stride: int, tmp_path: Path) -> None:
    align = PSI(method=method)
    uninterrupted = deployed(align, tmp_path / "whole")
    assert rows(uninterrupted) == rows(deployed(align, tmp_path / "again")) and len(rows(uninterrupted)["guest"]) == 3
    for party, seat in uninterrupted.parties.items():
        for event in range(1, len(seat.reports) + 1, stride):
            after = deployed(align, tmp_path / f"{party}-{event}", kill=(party, event))
            assert after.killed == 1 and rows(after) == rows(uninterrupted), (party, event)
            # Every message is sent exactly once.
            sent = [
                Counter((mail.sender, mail.to, mail.tag) for mail in owner.sent) for owner in (after, uninterrupted)
            ]
            assert sent[0] == sent[1], (party, event)


def test_guest_killed_between_checkpoints_grows_same_trees(tmp_path: Path) -> None:
    """The kill loses what the guest had precomputed for the next tree."""
    both, boosting = data(), SecureBoost(trees=SMALL_TREES, security_level="toy", deadline=20.0)
    tables = {"guest": both["guest"], "phone": both["host"]}
    uninterrupted = deployed(boosting, tmp_path / "whole", tables=tables)
    events = uninterrupted.parties["guest"].reports
    first, second = [index for index, event in enumerate(events, 1) if isinstance(event, Saved)][:2]
    for event in range(first + 1, second, 5):
        after = deployed(boosting, tmp_path / str(event), ("guest", event), tables)
        trees = [result(owner, "guest", GuestTrees).values.array.tobytes() for owner in (after, uninterrupted)]
        assert after.killed == 1 and trees[0] == trees[1], event
