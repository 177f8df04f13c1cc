"""The tiled log client produces valid proofs, and detects a malicious file server or log operator."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from hansa.crypto.transparency.inclusion_proof import open_proof
from hansa.crypto.transparency.signed_note import Checkpoint, open_checkpoint, read_key, write_key
from hansa.crypto.transparency.tiled_log import TiledLog
from hansa.errors import AuditError
from tests.crypto.transparency.tiled_logs import OTHER, PUBLIC, Files, build_log

ENTRIES = [b"record %d" % n for n in range(600)]


def open_log(served: Files) -> TiledLog:
    return TiledLog(lambda path, max_bytes: served.get(path, b"")[:max_bytes], PUBLIC)


def checkpoint_of(served: Files) -> Checkpoint:
    return open_checkpoint(served["checkpoint"].decode(), PUBLIC)


HONEST_LOG = build_log(ENTRIES)


def test_honest_log_yields_entries_and_proofs() -> None:
    log = open_log(HONEST_LOG)
    assert log.entries() == ENTRIES
    for index in (0, 255, 256, 511, 599):
        assert open_proof(log.prove(index), PUBLIC)[:2] == (ENTRIES[index], index)
    for size in (0, 1, 255, 256, 300, 512, 599, 600):
        log.require_continues(checkpoint_of(build_log(ENTRIES[:size])))


def test_consistency_check_fetches_few_tiles() -> None:
    fetched: list[str] = []

    def fetch(path: str, max_bytes: int) -> bytes:
        fetched.append(path)
        return HONEST_LOG[path]

    TiledLog(fetch, PUBLIC).require_continues(checkpoint_of(build_log(ENTRIES[:300])))
    assert not [path for path in fetched if "entries" in path]
    assert len(fetched) <= 5


FIRST, LAST, TILE = "tile/entries/000", "tile/entries/002.p/88", "tile/0/001"
SERVER_ATTACKS: dict[str, Callable[[Files], Files]] = {
    "an entry altered": lambda f: {FIRST: f[FIRST].replace(b"record 7", b"record 8")},
    "an entry removed": lambda f: {LAST: f[LAST][12:]},
    "an entry added": lambda f: {LAST: f[LAST] + b"\x00\x01x"},
    "two entries swapped": lambda f: {FIRST: f[FIRST][10:20] + f[FIRST][:10] + f[FIRST][20:]},
    "bundle truncated within an entry": lambda f: {LAST: f[LAST][:-1]},
    "bundle at the wrong path": lambda f: {FIRST: f["tile/entries/001"]},
    "a bundle missing": lambda f: {FIRST: b""},
    "checkpoint with the wrong size": lambda f: {"checkpoint": f["checkpoint"].replace(b"\n600\n", b"\n599\n")},
    "checkpoint signed by another key": lambda f: {"checkpoint": build_log(ENTRIES, OTHER)["checkpoint"]},
    "old checkpoint with new tiles": lambda f: {"checkpoint": build_log(ENTRIES[:599])["checkpoint"]},
    "malformed checkpoint": lambda f: {"checkpoint": b"\xff"},
}


@pytest.mark.parametrize("name", SERVER_ATTACKS)
def test_modified_files_are_detected(name: str) -> None:
    with pytest.raises(AuditError):
        open_log(HONEST_LOG | SERVER_ATTACKS[name](HONEST_LOG)).entries()


@pytest.mark.parametrize(
    "tile", [HONEST_LOG[TILE][:-32], HONEST_LOG[TILE][32:] + bytes(32), HONEST_LOG["tile/0/000"], b""]
)
def test_modified_tiles_yield_no_proof(tile: bytes) -> None:
    log = open_log(HONEST_LOG | {TILE: tile})
    with pytest.raises(AuditError):
        log.prove(300)
    with pytest.raises(AuditError):
        open_log(HONEST_LOG | {TILE: tile}).require_continues(checkpoint_of(build_log(ENTRIES[:300])))


OPERATOR_ATTACKS = {
    "truncated": build_log(ENTRIES[:299]),
    "old record rewritten": build_log([*ENTRIES[:7], b"other", *ENTRIES[8:]]),
    "last known record rewritten": build_log([*ENTRIES[:299], b"other", *ENTRIES[300:]]),
    "a record inserted": build_log([b"other", *ENTRIES]),
    "a record removed, and the log longer than before": build_log(ENTRIES[1:]),
    "a fork of the same size": build_log([*ENTRIES[:299], b"other"]),
    "restarted under another origin": build_log(ENTRIES, origin="hearts-2"),
    "rewritten, but serving the old tiles": build_log([*ENTRIES[:7], b"other", *ENTRIES[8:]])
    | {path: data for path, data in HONEST_LOG.items() if path.startswith("tile/0")},
}


@pytest.mark.parametrize("name", OPERATOR_ATTACKS)
def test_earlier_checkpoint_detects_a_rewritten_history(name: str) -> None:
    trusted = checkpoint_of(build_log(ENTRIES[:300]))
    with pytest.raises(AuditError):
        open_log(OPERATOR_ATTACKS[name]).require_continues(trusted)


def test_verifier_key_round_trips_and_rejects_changes() -> None:
    text = write_key("hearts", PUBLIC)
    name, key = read_key(text + "\n")
    assert (name, key.public_bytes_raw()) == ("hearts", PUBLIC.public_bytes_raw())
    for wrong in (text.replace("hearts", "hurts"), text[:-4] + "AAA=", text.replace("+", " "), ""):
        with pytest.raises(AuditError):
            read_key(wrong)
