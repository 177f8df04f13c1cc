"""Nodes as witnesses of the hub's audit log: a fork is detected, and both signed checkpoints are kept as evidence."""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from hansa.cli.audit.log import print_head
from hansa.crypto.transparency.signed_note import Checkpoint, read_checkpoint, sign_checkpoint
from hansa.deployment.audit_log.reader import records, verify_cosignatures
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.identity import Credentials
from hansa.deployment.node import node as node_module
from hansa.deployment.operations.backup import take
from hansa.deployment.operations.restore import restore
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Cosignature, LogHead
from hansa.errors import AuditError, TrustError
from tests.deployment.federation import Federation, drive, federation


@pytest.fixture(autouse=True)
def no_periodic_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable periodic checkpoint requests, which could otherwise fire during a slow test."""
    monkeypatch.setattr(node_module, "MAX_INITIAL_DELAY", 1e6)


def open_log(home: Path) -> AuditLog:
    return AuditLog(home / "audit.log", time.time, key=Credentials.load(home, time.time()).sealing.sign)


def restart_log(home: Path) -> None:
    for name in ("audit.log", "audit.head"):
        (home / name).unlink()
    with open_log(home) as log:
        for _ in range(20):
            log.append("invited", name="nobody")


def rewrite_log(home: Path) -> None:
    """Change one record and re-sign the log under the same origin, as the hub's operator could."""
    _, *rest = list(records(home / "audit.log"))
    line = (home / "audit.log").read_bytes().splitlines(keepends=True)[0]
    for name in ("audit.log", "audit.head"):
        (home / name).unlink()
    (home / "audit.log").write_bytes(line)
    with open_log(home) as log:
        for record in rest:
            log.append("invited" if record.kind == "certified" else record.kind, **record.fields)
        log.append("invited", name="more")


def truncate_log(home: Path) -> None:
    lines = (home / "audit.log").read_bytes().splitlines(keepends=True)
    (home / "audit.log").write_bytes(lines[0])
    (home / "audit.head").unlink()


def cosigned_sizes(fed: Federation) -> dict[str, int]:
    cosignatures = verify_cosignatures(
        fed.folder / "hub" / "audit.log", Credentials.load(fed.folder / "hub", time.time()).authority_pem
    )
    return {entry.member: entry.head.n for entry in cosignatures}


def last_checkpoints(fed: Federation) -> list[Checkpoint]:
    """Return each node's last cosigned checkpoint."""
    return [head for node in fed.nodes.values() if (head := node.witness.seen()) is not None]


async def request_checkpoints(fed: Federation) -> None:
    """Make every node request the current checkpoint, as it does hourly."""
    await fed.until(lambda: fed.hub.nodes() == len(fed.nodes), "all are connected")
    await fed.until(lambda: all(node.connected.is_set() for node in fed.nodes.values()), "all know it")
    fed.hub.cosigning.publish()
    for node in fed.nodes.values():
        node.witness.ask()


async def cosign_on_all_nodes(fed: Federation) -> None:
    await request_checkpoints(fed)
    await fed.until(lambda: len(list((fed.folder / "hub" / "cosigned").glob("node-?"))) == len(fed.nodes), "all sign")
    assert set(cosigned_sizes(fed)) == set(fed.nodes)


@pytest.mark.slow
@pytest.mark.parametrize("attack", [restart_log, rewrite_log, truncate_log])
def test_every_node_detects_tampered_log(attack: Callable[[Path], None], tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            await fed.caller.ask(api.Invite("clinic"), api.Invited)
            await fed.caller.ask(api.Invite("bank"), api.Invited)
            await cosign_on_all_nodes(fed)
            await fed.until(lambda: all(size > 2 for size in cosigned_sizes(fed).values()), "they have seen it")
            await fed.stop_hub()
            attack(fed.folder / "hub")
            with pytest.raises(AuditError, match="cosigned"):
                cosigned_sizes(fed)
            await fed.start_hub()
            await request_checkpoints(fed)
            for (name, node), head in zip(fed.nodes.items(), last_checkpoints(fed), strict=True):
                await fed.until((fed.folder / name / "hub.head.other").exists, "the node detects the fork")
                fork_records = [record for record in records(node.audit.path) if record.kind == "two-logs"]
                assert fork_records[0].fields["seen"] == f"{head.size}:{head.root.hex()}"

    drive(scenario())


@pytest.mark.slow
def test_appended_and_restored_logs_are_cosigned(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            await cosign_on_all_nodes(fed)
            before = last_checkpoints(fed)
            take(fed.folder / "hub", tmp_path / "hub.tar", time.time())
            await fed.caller.ask(api.Invite("clinic"), api.Invited)
            await fed.stop_hub()
            await fed.start_hub()
            await request_checkpoints(fed)
            await fed.until(lambda: not set(last_checkpoints(fed)) & set(before), "it grew")
            await fed.stop_hub()
            shutil.rmtree(fed.folder / "hub")
            restore(tmp_path / "hub.tar", fed.folder / "hub", time.time())
            await fed.start_hub()
            await request_checkpoints(fed)
            name = read_checkpoint((fed.folder / "hub" / "audit.head").read_text()).origin
            await fed.until(
                lambda: [head.origin for head in last_checkpoints(fed)] == [name] * len(fed.nodes), "a new name"
            )
            assert not list(fed.folder.glob("*/hub.head.other"))
            assert len(list(fed.folder.glob("*/hub.head.before"))) == len(fed.nodes)

    drive(scenario())


def show_checkpoint(fed: Federation, head: Checkpoint) -> None:
    """Answer node-0's request with a checkpoint that the hub's key signs, and no consistency proof."""
    witness, hub = fed.nodes["node-0"].witness, fed.hub.credentials
    witness._send = lambda _: None
    witness.ask()
    note = sign_checkpoint(head, hub.sealing.sign)
    witness.receive(LogHead(witness._requested_size, note, [], hub.certificate.pem.decode()))


def test_hub_cannot_overwrite_evidence_of_fork(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            first, fork = (Checkpoint("hansa/audit/a", 5, bytes([n]) * 32) for n in (1, 2))
            show_checkpoint(fed, first)
            for head in (fork, Checkpoint(first.origin, 6, bytes(32)), first):
                with pytest.raises(AuditError):
                    show_checkpoint(fed, head)
            fed.nodes["node-0"]._on_hub_restored()
            kept = [
                read_checkpoint((tmp_path / "node-0" / name).read_text()) for name in ("hub.head", "hub.head.other")
            ]
            assert kept == [first, fork]

    drive(scenario())


def test_claimed_restores_keep_every_checkpoint_and_warn_owner(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    heads = [Checkpoint(f"hansa/audit/{n}", 5, bytes([n]) * 32) for n in range(4)]

    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            for head in heads:
                fed.nodes["node-0"]._on_hub_restored()
                show_checkpoint(fed, head)

    drive(scenario())
    assert {read_checkpoint(file.read_text()) for file in tmp_path.glob("node-0/hub.head.before*")} == set(heads[:3])
    print_head(hub=True, home=tmp_path / "node-0")
    assert "the hub reported a restore from backup" in capsys.readouterr().err


@pytest.mark.slow
def test_unsolicited_checkpoint_is_ignored(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            await cosign_on_all_nodes(fed)
            node, before = fed.nodes["node-0"], last_checkpoints(fed)
            node.witness.ask()
            forged = LogHead(before[0].size + 1, "", [], "")
            node.witness.receive(forged)
            assert node.witness._requested_size == before[0].size
            with pytest.raises(TrustError):
                node.witness.receive(replace(forged, old=before[0].size))
            assert last_checkpoints(fed) == before

    drive(scenario())


def test_hub_rejects_unsolicited_or_foreign_cosignature(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            await cosign_on_all_nodes(fed)
            folder = fed.folder / "hub" / "cosigned"
            line = (folder / "node-0").read_text().splitlines()[-1] + "\n"
            for name in ("node-0", "node-1"):
                with pytest.raises(AuditError, match="unexpected cosignature"):
                    fed.hub.cosigning.receive(name, Cosignature(line))
            fed.hub.cosigning._sent_checkpoints["node-1"] = fed.hub.audit.checkpoint()
            with pytest.raises(AuditError, match="not signed by the key"):
                fed.hub.cosigning.receive("node-1", Cosignature(line))

    drive(scenario())


@pytest.mark.slow
def test_corrupt_checkpoint_file_is_logged_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, logged: list[logging.LogRecord]
) -> None:
    monkeypatch.setattr(node_module, "MAX_INITIAL_DELAY", 0.01)
    monkeypatch.setattr(node_module, "REQUEST_INTERVAL", 0.01)

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            (fed.folder / "node-0" / "hub.head").write_text("damaged")
            (fed.folder / "node-0" / "hub.head").chmod(0o600)
            await fed.start_node("node-0")
            await fed.until(
                lambda: sum("cannot cosign" in entry.getMessage() for entry in logged) > 1, "it tries again"
            )
            (fed.folder / "node-0" / "hub.head").unlink()
            await fed.until(fed.nodes["node-0"].witness.seen, "the node cosigns")

    drive(scenario())
