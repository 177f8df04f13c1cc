"""Per-round records in the hub's audit log, and the parties' signed commitments in them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.crypto.transparency.tiled_log import TiledLog
from hansa.crypto.transparency.update_log import Commitment, UpdateLog, hash_checkpoint
from hansa.deployment.audit_log.export import export
from hansa.deployment.audit_log.mirror import find_commitments, reader, resolve_run_prefix
from hansa.deployment.audit_log.reader import entries, records
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.hub.round_records import RoundRecords
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import CommitmentTable, Database, Mailbox
from hansa.deployment.wire.packets import Committed, control
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import AuditError, MessageError
from tests.deployment.federation import PLAN, drive, federation

RUN, PARTY = "00000000000000ff", "hospital-a"
KEY, OTHER_KEY = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2))
SECRET_COHORT_PLAN = (
    PLAN.format(name="fedavg").replace("cohort = 4", 'cohort = 2\nsampling = "poisson"\nmissed_quorum = "skip"')
    + """
[[aggregation]]
name = "clip"
clip_norm = 1.0
[[aggregation]]
name = "mean"
weights = "uniform"
[[aggregation]]
name = "gaussian"
noise_multiplier = 4.0
"""
)


@pytest.mark.slow
def test_round_records_hide_cohort_and_include_commitments(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            run = await fed.submit(SECRET_COHORT_PLAN)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            rounds = [record.fields for record in records(tmp_path / "hub" / "audit.log") if record.kind == "round"]
            assert [record["round"] for record in rounds] == [0, 1, 2, 3]
            assert {record["plan"] for record in rounds} == {view.digest}
            assert len({record["model"] for record in rounds}) == 4
            for record in rounds:  # sampled and unsampled parties are indistinguishable
                assert [set(entry) for entry in record["parties"].values()] == [{"sent"}] * 4
            hashes = [entry["sent"] for record in rounds for entry in record["parties"].values()]
            assert len(set(hashes)) == 16
            # Each party finds its updates in a copy of the log, without the hub.
            signer = fed.hub.credentials.sealing.sign.public_key()
            export(tmp_path / "hub" / "audit.log", tmp_path / "copy", signer)
            lines = TiledLog(reader(str(tmp_path / "copy")), signer).entries()
            for name, node in fed.nodes.items():
                matches = [
                    *find_commitments(
                        lines, resolve_run_prefix(lines, run[:6]), node.audit.path, node.credentials.sealing.sign
                    )
                ]
                sent = len(entries(node.audit.path, {run}).get((run, name), ()))
                assert [match.round for match in matches] == ([0, 1, 2, 3] if sent else [])
                assert not sent or (matches[0].covers, max(match.covers for match in matches)) == (0, sent)
                for match in matches:
                    if match.covers:
                        assert hash_checkpoint(match.head) in lines[match.record - 1].decode()

    drive(scenario())


def make_commitment(message: bytes = b"update", run: str = RUN, party: str = PARTY) -> Commitment:
    log = UpdateLog(run, party, KEY)
    log.append(b"before")
    return log.append(message)


def test_commitment_binds_message_run_party_and_key() -> None:
    good, public = make_commitment(), KEY.public_key()
    good.verify(b"update", RUN, PARTY, public)
    older = UpdateLog(RUN, PARTY, KEY).append(b"before")
    for forged, message, run, party, key in (
        (good, b"another", RUN, PARTY, public),
        (good, b"before", RUN, PARTY, public),
        (good, b"update", "0" * 16, PARTY, public),
        (good, b"update", RUN, "hospital-b", public),
        (good, b"update", RUN, PARTY, OTHER_KEY.public_key()),
        (replace(good, salt=bytes(32)), b"update", RUN, PARTY, public),
        (
            replace(good, salt=good.salt + b"up"),
            b"date",
            RUN,
            PARTY,
            public,
        ),  # the salt absorbs a prefix of the message
        (replace(good, path=()), b"update", RUN, PARTY, public),
        (replace(good, path=(*good.path, bytes(32))), b"update", RUN, PARTY, public),
        (replace(good, head=older.head), b"update", RUN, PARTY, public),
        (replace(good, head=good.head.replace("\n2\n", "\n3\n")), b"update", RUN, PARTY, public),
        (replace(good, head=""), b"update", RUN, PARTY, public),
    ):
        with pytest.raises(AuditError):
            forged.verify(message, run, party, key)


def test_update_log_recognizes_its_checkpoints_and_resumes() -> None:
    log = UpdateLog(RUN, PARTY, KEY)
    heads = [log.append(b"the same").head for _ in range(5)]
    assert len(set(log.entries)) == 5
    assert [log.covered(hash_checkpoint(head)) for head in heads] == [1, 2, 3, 4, 5]
    assert log.covered("ab" * 32) == 0
    restored = UpdateLog(RUN, PARTY, KEY, log.entries[:4])
    assert restored.append(b"the same").head == heads[4]


def test_hub_rejects_update_that_differs_from_commitment(tmp_path: Path) -> None:
    database = Database(tmp_path / "hub.db")
    mailbox, table = Mailbox(database, Spool(tmp_path / "spool")), CommitmentTable(database)
    public = KEY.public_key().public_bytes_raw()

    def to_body(signed: Commitment) -> Body:
        return control(Committed(signed.salt, list(signed.path), signed.head))

    with AuditLog(tmp_path / "audit.log", lambda: 0.0, durable=False) as audit, database.transaction():
        rounds = RoundRecords(table, mailbox, audit, lambda _, host: public if host == PARTY else None)
        rounds.announce(RUN, PARTY, to_body(make_commitment()))
        for host, message in ((PARTY, b"another"), ("hospital-b", b"update")):
            with pytest.raises(AuditError):
                rounds.check(RUN, PARTY, host, Body("x", len(message), message))
        with pytest.raises(MessageError):
            rounds.announce(RUN, PARTY, Body("x", 6, b"update"))
        assert table.take(RUN) == {}
        rounds.check(RUN, PARTY, PARTY, Body("x", 6, b"update"))
        assert table.take(RUN) == {PARTY: make_commitment().head}
        assert table.take(RUN) == {}
    database.close()
