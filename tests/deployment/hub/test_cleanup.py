"""Cleanup of unreferenced spool files and of the in-memory state of finished runs."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from hansa.deployment.guard.egress import ActiveRun
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox, NodeRunTable, Parcel, RunTable
from hansa.deployment.wire.packets import MAX_PACKET, Offer, Trouble
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.deployment.wire.worker_messages import Body, Described
from hansa.deployment.worker.description import describe
from tests.deployment.federation import PLAN, drive, federation

RUN = "0" * 16
SPEC = RunSpec(RUN, 1, "", {}, frozenset(), {"a": "other", "node-0": "node-0"})


def spool_body(spool: Spool, content: bytes) -> Body:
    return Body("t", len(content), None, spool.write([content]))


def list_files(spool: Spool) -> set[str]:
    return {path.name for path in spool.folder.iterdir()}


def test_new_result_replaces_previous_on_hub(tmp_path: Path) -> None:
    spool = Spool(tmp_path / "spool")
    with contextlib.closing(Database(tmp_path / "hub.db")) as database:
        table = RunTable(database, Mailbox(database, spool))
        described = describe(PLAN.format(name="fedavg"))
        assert isinstance(described, Described) and isinstance(described.summary, PlanSummary)
        table.add(RUN, "trial", ("operator", "ada"), described, b"", 1.0)
        results = [spool_body(spool, content) for content in (b"first", b"second", b"third")]
        for body in results:
            table.keep_result(RUN, body)
            database.commit()
        assert list_files(spool) == {results[-1].blob}
        assert (record := table.get(RUN)) is not None and record.result == results[-1]


def test_new_result_replaces_previous_on_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            node = fed.nodes["node-0"]
            results = [spool_body(node.spool, content) for content in (b"first", b"second")]
            for body in results:
                node.egress.finished(SPEC, "node-0", body)
                node.database.commit()
            assert list_files(node.spool) == {results[-1].blob}
            assert node.runs.results(RUN) == {"node-0": results[-1]}

    drive(scenario())


def test_message_for_finished_program_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            node = fed.nodes["node-0"]
            node.active[RUN] = ActiveRun(SPEC, {}, {})
            monkeypatch.setattr(node.sealed_channel, "open", lambda *_: spool_body(node.spool, b"what was in it"))
            node.take("hub", Parcel(RUN, 1, "a", "node-0", True, Body("t", 1, b"x")))
            node.database.commit()
            assert not list_files(node.spool)

    drive(scenario())


def test_offer_cache_is_bounded(tmp_path: Path) -> None:
    with contextlib.closing(Database(tmp_path / "node.db")) as database:
        table = NodeRunTable(database)
        offers = [Offer(f"{n:016x}", 1, "trial", "", "", "", "", {}, {}, {}, 1.0) for n in range(100)]
        for offer in offers:
            table.add(offer, 1.0)
        assert len(table._offers) < 20
        assert [table.offer(offer.run) for offer in offers] == offers
        assert len(table._offers) < 20


def test_oversized_report_becomes_trouble_message(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            node = fed.nodes["node-0"]
            node.egress.report(SPEC, "node-0", Body("t", MAX_PACKET, bytes(MAX_PACKET)))
            node.database.commit()
            ((tag,),) = node.database.read("SELECT tag FROM outbox")
            assert tag == Trouble.tag
            await fed.until(lambda: not node.database.read("SELECT 1 FROM outbox"), "the hub acknowledges it")

    drive(scenario())
