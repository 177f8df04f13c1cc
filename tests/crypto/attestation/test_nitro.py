"""AWS Nitro attestation documents: a real one verifies; forged and non-compliant ones are rejected."""

from __future__ import annotations

from datetime import timedelta

import pytest

from hansa.crypto.attestation import NitroPolicy, bound_data, verify_nitro
from hansa.crypto.attestation.nitro import read_cbor, read_document
from hansa.errors import ConfigError, TrustError
from tests.crypto.attestation.fake_hardware import NOW, NitroMachine, cbor
from tests.crypto.attestation.real_evidence import NITRO, NITRO_DAY

REAL = read_document(read_cbor(NITRO)[2])
REAL_POLICY = NitroPolicy((REAL.registers[0].hex(),), {4: (REAL.registers[4].hex(),)})

MACHINE = NitroMachine()
NONCE, KEY = bytes(range(32)), b"the key of the connection"
DATA = bound_data(NONCE, KEY)
POLICY = NitroPolicy(("aa" * 48,))


def test_real_document_verifies_until_certificate_expires() -> None:
    assert verify_nitro(NITRO, REAL_POLICY, REAL.data, NITRO_DAY) == REAL
    assert verify_nitro(b"\xd2" + NITRO, REAL_POLICY, REAL.data, NITRO_DAY) == REAL
    with pytest.raises(TrustError, match="valid from"):
        verify_nitro(NITRO, REAL_POLICY, REAL.data, NITRO_DAY + timedelta(hours=3))


@pytest.mark.parametrize("at", [0, 2, 5, 8, 20, 60, 120, 400, 1100, 1500, 2000, 2600, 3300, 4100, 4400, 4550])
def test_bit_flip_in_real_document_is_rejected(at: int) -> None:
    """The offsets cover the headers, the fields, each certificate, the user data and the signature."""
    changed = NITRO[:at] + bytes((NITRO[at] ^ 1,)) + NITRO[at + 1 :]
    with pytest.raises(TrustError):
        document = read_document(read_cbor(changed)[2])
        policy = NitroPolicy((document.registers[0].hex(),))
        verify_nitro(changed, policy, document.data, NITRO_DAY)


def test_invalid_signed_document_is_rejected() -> None:
    """Covers replay, a different key, image, instance or host, debug mode, and malformed documents."""
    good, roots = MACHINE.document(DATA), MACHINE.roots
    assert verify_nitro(good, POLICY, DATA, NOW, roots).registers[0] == b"\xaa" * 48
    for reason, document, data in (
        ("another nonce", good, bound_data(bytes(32), KEY)),
        ("another nonce", good, bound_data(NONCE, b"another key")),
        ("another nonce", MACHINE.document(b"", {"user_data": None, "nonce": DATA}), DATA),
        ("debug mode", MACHINE.document(DATA, {"pcrs": {0: bytes(48)}}), DATA),
        ("does not list", MACHINE.document(DATA, {"pcrs": {0: b"\xab" * 48}}), DATA),
        ("does not list", MACHINE.document(DATA, {"pcrs": {1: b"\xaa" * 48}}), DATA),
        ("malformed AWS Nitro", MACHINE.document(DATA, {"digest": "SHA1"}), DATA),
        ("malformed AWS Nitro", MACHINE.document(DATA, {"pcrs": {0: "aa"}}), DATA),
        ("malformed AWS Nitro", MACHINE.document(DATA, {"cabundle": [None]}), DATA),
        ("lacks the certificates", MACHINE.document(DATA, {"cabundle": []}), DATA),
        ("not trusted here", NitroMachine().document(DATA), DATA),
        ("signature", NitroMachine().document(DATA, {"certificate": MACHINE.chain[0], "cabundle": MACHINE.chain[:0:-1]}), DATA),
        ("signature", MACHINE.document(DATA, {"certificate": MACHINE.chain[1], "cabundle": MACHINE.chain[:1:-1]}), DATA),
        ("valid from", MACHINE.document(DATA, {"certificate": MACHINE.certificates(days=-1)[0]}), DATA),
        ("not issued", MACHINE.document(DATA, {"cabundle": MACHINE.certificates(issues=False)[:0:-1]}), DATA),
        ("COSE_Sign1", MACHINE.sign(cbor(MACHINE.payload(DATA)), bytes.fromhex("a10126")), DATA),
        ("COSE_Sign1", cbor(read_cbor(good)[:3]), DATA),
        ("trailing bytes", good + b"\x00", DATA),
    ):  # fmt: skip
        with pytest.raises(TrustError, match=reason):
            verify_nitro(document, POLICY, data, NOW, roots)
    with pytest.raises(TrustError, match="register 4"):
        verify_nitro(good, NitroPolicy(POLICY.measurements, {4: ("aa" * 48,)}), DATA, NOW, roots)


def test_indefinite_length_map_parses_like_a_definite_one() -> None:
    """AWS hosts emit both forms. A duplicate key could make two verifiers read different documents."""
    payload = MACHINE.payload(DATA)
    fields = b"".join(cbor(name) + cbor(value) for name, value in payload.items())
    verify_nitro(MACHINE.sign(b"\xbf" + fields + b"\xff"), POLICY, DATA, NOW, MACHINE.roots)
    for reason, wrong in (
        ("invalid CBOR", b"\xbf" + fields + cbor("user_data") + cbor(b"") + b"\xff"),
        ("invalid CBOR", b"\xbf" + fields),
        ("invalid CBOR", b"\x81" * 9000),
        ("malformed AWS", b"\x81\xfb" + bytes(8)),
        ("malformed AWS", b"\xa1\x80\x80"),
        ("invalid CBOR", b"\xbf" + fields + cbor("pattern") + b"\xd8\x23" + cbor("a+") + b"\xff"),
    ):
        with pytest.raises(TrustError, match=reason):
            verify_nitro(MACHINE.sign(wrong), POLICY, DATA, NOW, MACHINE.roots)


def test_policy_that_accepts_debug_mode_is_a_config_error() -> None:
    for measurements in ((), ("aa",), ("AA" * 48,), ("00" * 48,)):
        with pytest.raises(ConfigError, match="measurements"):
            NitroPolicy(measurements)
    with pytest.raises(ConfigError, match="numbered 1 to 15"):
        NitroPolicy(POLICY.measurements, {0: ("aa" * 48,)})
