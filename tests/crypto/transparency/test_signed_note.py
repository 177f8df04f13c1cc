"""Signed notes: the published example verifies, and malformed or forged notes are rejected."""

from __future__ import annotations

import base64

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from hansa.crypto.transparency.signed_note import (
    Checkpoint,
    cosign,
    open_checkpoint,
    open_note,
    read_checkpoint,
    sign_checkpoint,
    sign_note,
    verify_cosignature,
)
from hansa.errors import AuditError

KEY, OTHER = (Ed25519PrivateKey.from_private_bytes(bytes([number]) * 32) for number in (1, 2))
HEAD = Checkpoint("hansa/audit/1", 20852163, bytes(range(32)))
NOTE = sign_checkpoint(HEAD, KEY)


def test_matches_published_example() -> None:
    """The example of golang.org/x/mod/sumdb/note."""
    private = Ed25519PrivateKey.from_private_bytes(base64.b64decode("AYEKFALVFGyNhPJEMzD1QIDr+Y7hfZx09iUvxdXHKDFz")[1:])
    public = Ed25519PublicKey.from_public_bytes(base64.b64decode("ARpc2QcUPDhMQegwxbzhKqiBfsVkmqq/LDE4izWy10TW")[1:])
    text = "If you think cryptography is the answer to your problem,\nthen you don't know what your problem is.\n"
    note = (
        f"{text}\n— PeterNeumann "
        "x08go/ZJkuBS9UG/SffcvIAQxVBtiFupLLr8pAcElZInNIuGUgYN1FFYC2pZSNXgKvqfqdngotpRZb6KE6RyyBwJnAM=\n"
    )
    assert sign_note(text, "PeterNeumann", private) == note
    assert open_note(note, "PeterNeumann", public) == text


def test_checkpoint_verifies_only_under_its_key() -> None:
    assert open_checkpoint(NOTE, KEY.public_key()) == HEAD
    both = NOTE + sign_checkpoint(HEAD, OTHER).rpartition("\n\n")[2]
    assert open_checkpoint(both, OTHER.public_key()) == HEAD
    for note, key in (
        (NOTE, OTHER),
        (NOTE.replace("20852163", "20852164"), KEY),
        (NOTE.replace("audit/1", "audit/2"), KEY),
    ):
        with pytest.raises(AuditError):
            open_checkpoint(note, key.public_key())


def test_cosignature_binds_checkpoint_witness_and_time() -> None:
    line = cosign(NOTE, "clinic", OTHER, 1679315147)
    raw = base64.b64decode(line.split(" ")[2])
    # C2SP tlog-cosignature: key ID, timestamp, and a signature over the timestamp and the note's text.
    assert (len(raw), int.from_bytes(raw[4:12], "big")) == (76, 1679315147)
    OTHER.public_key().verify(raw[12:], f"cosignature/v1\ntime 1679315147\n{HEAD}".encode())
    assert verify_cosignature(NOTE + line, "clinic", OTHER.public_key()) == 1679315147
    later = f"— clinic {base64.b64encode(raw[:11] + bytes([raw[11] ^ 1]) + raw[12:]).decode()}\n"
    for note in (NOTE, NOTE + later, NOTE.replace("20852163", "3") + line, NOTE + line.replace("clinic", "bank")):
        with pytest.raises(AuditError):
            verify_cosignature(note, "clinic", OTHER.public_key())
    with pytest.raises(AuditError):
        verify_cosignature(NOTE + line, "clinic", KEY.public_key())
    with pytest.raises(AuditError):  # the log's own signature is not a cosignature
        verify_cosignature(NOTE, HEAD.origin, KEY.public_key())


TEXT, _, LINE = NOTE.rpartition("\n\n")


@pytest.mark.parametrize(
    "note",
    [
        "", "\n\n", TEXT, f"{TEXT}\n{LINE}", NOTE[:-1], f"{NOTE}more\n", NOTE + "x" * 70_000, NOTE.replace("—", "-"),
        NOTE.replace("\n2085", "\n02085"), NOTE.replace("\n2085", "\n-2085"), NOTE.replace("20852163", "\u0662"),
        NOTE.replace("20852163", "9" * 20), NOTE.replace("\n2085", "\r\n2085"), NOTE.replace("hansa", "\x1b[2Jhansa"),
        NOTE.replace("hansa/audit", "hansa audit"), NOTE.replace(TEXT, f"{TEXT}\n\nmore"), NOTE.replace("AAEC", "AA\u00e9C"),
        NOTE.replace("AAECAwQF", ""), NOTE.replace("— hansa/audit/1 ", "— "),
    ],
)  # fmt: skip
def test_malformed_checkpoint_is_rejected(note: str) -> None:
    with pytest.raises(AuditError):
        read_checkpoint(note)
    with pytest.raises(AuditError):
        open_checkpoint(note, KEY.public_key())


def test_ambiguous_key_name_is_rejected() -> None:
    for name in ("", "a b", "a+b", "a\nb", "a\u2003b"):
        with pytest.raises(AuditError):
            cosign(NOTE, name, KEY, 1)
