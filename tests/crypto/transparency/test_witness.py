"""A witness cosigns a single history per log, with the HTTP statuses of C2SP `tlog-witness`."""

from __future__ import annotations

from http import HTTPStatus

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.crypto.transparency.merkle_tree import MerkleTree
from hansa.crypto.transparency.signed_note import (
    MAX_NOTE,
    Checkpoint,
    cosign,
    open_checkpoint,
    read_checkpoint,
    read_key,
    read_log_key,
    sign_checkpoint,
    sign_note,
    verify_cosignature,
    write_key,
)
from hansa.crypto.transparency.witness import MAX_REQUEST, SIZE_CONTENT_TYPE, LogWitness, list_cosigners, write_request
from hansa.errors import AuditError

LOG, WITNESS, OTHER = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in range(3))
HONEST = MerkleTree([f"{n}".encode() for n in range(12)])
FORKED = MerkleTree([f"{n}".encode() for n in range(4)] + [b"another"] * 8)


def signed_checkpoint(size: int, tree: MerkleTree = HONEST, key: Ed25519PrivateKey = LOG, name: str = "log") -> str:
    return sign_checkpoint(Checkpoint(name, size, tree.root(size)), key)


def growth_request(old: int, size: int, tree: MerkleTree = HONEST) -> str:
    return write_request(old, tree.consistency(old, size) if old else (), signed_checkpoint(size, tree))


def make_witness(storage: dict[str, str]) -> LogWitness:
    """Return a witness for one log that asserts that it holds its lock whenever it stores a checkpoint."""

    def keep(origin: str, note: str) -> None:
        assert log_witness._lock.locked()
        storage[origin] = note

    log_witness = LogWitness(
        "w", WITNESS, {"log": LOG.public_key()}, lambda origin: storage.get(origin, ""), keep, lambda: 7.5
    )
    return log_witness


def test_only_consistent_checkpoints_are_cosigned() -> None:
    storage: dict[str, str] = {}
    log_witness = make_witness(storage)
    assert log_witness.add_checkpoint(growth_request(0, 0)).status == HTTPStatus.OK
    for old, size in ((0, 5), (5, 5), (5, 9)):
        response = log_witness.add_checkpoint(growth_request(old, size))
        assert response.status == HTTPStatus.OK
        assert verify_cosignature(signed_checkpoint(size) + response.text, "w", WITNESS.public_key()) == 7
        assert read_checkpoint(storage["log"]).size == size
    before = storage["log"]
    for status, request in (
        (HTTPStatus.BAD_REQUEST, ""),
        (HTTPStatus.BAD_REQUEST, growth_request(9, 10).replace("old 9", "old 09")),
        (HTTPStatus.BAD_REQUEST, write_request(9, (), "no head")),
        (HTTPStatus.BAD_REQUEST, growth_request(9, 10) + "x" * MAX_REQUEST),
        (HTTPStatus.BAD_REQUEST, write_request(9, (), signed_checkpoint(8))),
        (HTTPStatus.NOT_FOUND, write_request(0, (), signed_checkpoint(9, name="another"))),
        (HTTPStatus.FORBIDDEN, write_request(9, HONEST.consistency(9, 10), signed_checkpoint(10, key=OTHER))),
        (HTTPStatus.UNPROCESSABLE_ENTITY, write_request(9, (), signed_checkpoint(10))),
        (HTTPStatus.UNPROCESSABLE_ENTITY, growth_request(9, 10, FORKED)),
        (HTTPStatus.UNPROCESSABLE_ENTITY, write_request(9, HONEST.consistency(9, 10), signed_checkpoint(10, FORKED))),
        (HTTPStatus.CONFLICT, growth_request(5, 10)),
        (HTTPStatus.CONFLICT, growth_request(0, 10, FORKED)),
        (HTTPStatus.UNPROCESSABLE_ENTITY, write_request(9, (), signed_checkpoint(9, FORKED))),
    ):
        response = log_witness.add_checkpoint(request)
        assert response.status == status, request
        assert (response.text, response.type) == ("9\n", SIZE_CONTENT_TYPE) or status != HTTPStatus.CONFLICT
    assert storage["log"] == before


def test_foreign_signatures_are_not_stored() -> None:
    """Anyone can append signatures to a checkpoint. A stored note of maximum size would be unreadable once cosigned."""
    storage: dict[str, str] = {}
    log_witness, signed = make_witness(storage), signed_checkpoint(5)
    padding = f"— anyone {'A' * 4 * ((MAX_NOTE - len(signed) - len('— anyone ') - 1) // 4)}\n"
    assert log_witness.add_checkpoint(write_request(0, (), signed + padding)).status == HTTPStatus.OK
    assert len(storage["log"].splitlines()) == len(signed.splitlines()) + 1
    assert log_witness.add_checkpoint(growth_request(5, 6)).status == HTTPStatus.OK
    with pytest.raises(AuditError, match="too long to cosign"):
        cosign(signed + padding, "w", WITNESS, 7)


def test_split_view_leaves_two_conflicting_checkpoints() -> None:
    """Each witness cosigns, since neither can detect the fork alone. The two signed checkpoints prove it."""
    first: dict[str, str] = {}
    second: dict[str, str] = {}
    assert make_witness(first).add_checkpoint(growth_request(0, 9)).status == HTTPStatus.OK
    assert make_witness(second).add_checkpoint(growth_request(0, 9, FORKED)).status == HTTPStatus.OK
    heads = [read_checkpoint(storage["log"]) for storage in (first, second)]
    assert heads[0].size == heads[1].size and heads[0].root != heads[1].root
    assert list_cosigners(first["log"], [("w", WITNESS.public_key()), ("w", OTHER.public_key())]) == ["w"]


def test_witness_and_log_keys_are_not_interchangeable() -> None:
    """A cosignature therefore cannot be verified under a log key, or vice versa."""
    text = write_key("w", WITNESS.public_key(), witness=True)
    assert read_key(text, witness=True)[0] == "w"
    with pytest.raises(AuditError, match="invalid log verifier key"):
        read_key(text)
    with pytest.raises(AuditError, match="invalid witness verifier key"):
        read_key(write_key("w", WITNESS.public_key()), witness=True)


def test_foreign_log_with_extension_lines_and_spaces_in_its_origin() -> None:
    origin, storage = "go.sum database tree", dict[str, str]()
    logs = dict([read_log_key(f"{write_key('sum.example.org', OTHER.public_key())} {origin}")])
    log_witness = LogWitness("w", WITNESS, logs, lambda name: storage.get(name, ""), storage.__setitem__, lambda: 7)
    for old, size in ((0, 5), (5, 9)):
        head = Checkpoint(origin, size, HONEST.root(size))
        note = sign_note(f"{head}Timestamp: 1\n", "sum.example.org", OTHER)
        response = log_witness.add_checkpoint(write_request(old, HONEST.consistency(old, size) if old else (), note))
        assert verify_cosignature(note + response.text, "w", WITNESS.public_key()) == 7
        assert open_checkpoint(storage[origin], OTHER.public_key()) == head
    with pytest.raises(AuditError, match="invalid signature"):
        open_checkpoint(storage[origin].replace("Timestamp: 1", "Timestamp: 2"), OTHER.public_key())


def test_empty_log_must_have_the_empty_root() -> None:
    request = write_request(0, (), sign_checkpoint(Checkpoint("log", 0, bytes(32)), LOG))
    assert make_witness({}).add_checkpoint(request).status == HTTPStatus.UNPROCESSABLE_ENTITY


def test_other_key_types_are_rejected_by_name() -> None:
    with pytest.raises(AuditError, match="type is 0x06, and only Ed25519"):
        read_key("w+00000000+Bg" + "A" * 1750, witness=True)
