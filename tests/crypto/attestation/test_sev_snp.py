"""AMD SEV-SNP reports: a real one verifies; forged and non-compliant ones are rejected."""

from __future__ import annotations

import secrets

import pytest

from hansa.crypto.attestation import Firmware, SnpPolicy, bound_data, verify_snp
from hansa.crypto.attestation.sev_snp import read_report
from hansa.errors import ConfigError, TrustError
from tests.crypto.attestation.fake_hardware import NOW, SnpProcessor, certificate
from tests.crypto.attestation.real_evidence import DAY, SNP

REPORT, CHAIN = SNP["genoa"]
REAL = read_report(REPORT)
REAL_POLICY = SnpPolicy((REAL.measurement.hex(),), Firmware(10, 0, 23, 84))

PROCESSOR = SnpProcessor()
NONCE, KEY = bytes(range(32)), b"the key of the connection"
DATA = bound_data(NONCE, KEY)
POLICY = SnpPolicy(("aa" * 48,), Firmware(4, 0, 23, 84))


@pytest.mark.parametrize("name", SNP)
def test_real_report_verifies(name: str) -> None:
    report, chain = SNP[name]
    parsed = read_report(report)
    assert (
        verify_snp(report, chain, SnpPolicy((parsed.measurement.hex(),), parsed.firmware), parsed.data, DAY) == parsed
    )


def test_tampered_real_evidence_is_rejected() -> None:
    """Flip one bit in every 48 bytes of the report, up to the end of the signature, and in each certificate."""
    for offset in range(0, 0x2A0 + 144, 48):
        changed = REPORT[:offset] + bytes((REPORT[offset] ^ 1,)) + REPORT[offset + 1 :]
        with pytest.raises(TrustError):
            verify_snp(changed, CHAIN, REAL_POLICY, read_report(changed).data, DAY)
    for number, der in enumerate(CHAIN):
        for offset in (len(der) // 2, len(der) - 1):
            chain = [*CHAIN]
            chain[number] = der[:offset] + bytes((der[offset] ^ 1,)) + der[offset + 1 :]
            with pytest.raises(TrustError):
                verify_snp(REPORT, chain, REAL_POLICY, REAL.data, DAY)


def test_evidence_is_bound_to_its_challenge() -> None:
    report = PROCESSOR.report(DATA)
    assert verify_snp(report, PROCESSOR.chain, POLICY, DATA, NOW, PROCESSOR.roots).measurement == b"\xaa" * 48
    for data in (
        bound_data(secrets.token_bytes(32), KEY),
        bound_data(NONCE, b"another key"),
        bound_data(NONCE, KEY, "ab" * 32),
    ):
        with pytest.raises(TrustError, match="another nonce, connection or plan"):
            verify_snp(report, PROCESSOR.chain, POLICY, data, NOW, PROCESSOR.roots)
    with pytest.raises(TrustError, match="32 bytes"):
        bound_data(b"", KEY)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({0x00: b"\x01"}, "version 1"),
        ({0x00: b"\x06"}, "version 6"),
        ({0x188: b"\x1a", 0x180: bytes((0, 4, 0, 23, 0, 0, 0, 84))}, "TCB version mismatch"),
        ({0x0A: b"\x0b"}, "debugger"),
        ({0x0A: b"\x07"}, "migration agent"),
        ({0x30: b"\x01"}, "privilege level 1"),
        ({0x90: b"\xab"}, "does not list"),
        ({0x180: b"\x05"}, "TCB version mismatch"),
        ({0x187: b"\x53"}, "TCB version mismatch"),
        ({0x1A0: b"\x01"}, "chip ID mismatch"),
        ({0x1A0: bytes(64)}, "chip ID is masked"),
    ],
)
def test_policy_violation_is_rejected(changes: dict[int, bytes], reason: str) -> None:
    with pytest.raises(TrustError, match=reason):
        verify_snp(PROCESSOR.report(DATA, changes), PROCESSOR.chain, POLICY, DATA, NOW, PROCESSOR.roots)


@pytest.mark.parametrize("minimum", [(5, 0, 23, 84), (4, 1, 23, 84), (4, 0, 24, 84), (4, 0, 23, 85)])
def test_old_firmware_is_rejected(minimum: tuple[int, int, int, int]) -> None:
    policy = SnpPolicy(POLICY.measurements, Firmware(*minimum))
    with pytest.raises(TrustError, match="min_firmware"):
        verify_snp(PROCESSOR.report(DATA), PROCESSOR.chain, policy, DATA, NOW, PROCESSOR.roots)


def test_untrusted_chain_is_rejected() -> None:
    report, chain, other = PROCESSOR.report(DATA), PROCESSOR.chain, SnpProcessor()
    chains = {
        "not trusted here": other.chain,
        "signature": [*other.chain[:1], *chain[1:]],
        "issued by the next": [chain[0], chain[2]],
        "lacks the certificates": chain[2:],
        "valid from": PROCESSOR.certificates(days=-1),
        "not issued": PROCESSOR.certificates(issues=False),
        "cannot be read": [chain[0][:-1], *chain[1:]],
    }
    for reason, wrong in chains.items():
        with pytest.raises(TrustError, match=reason):
            verify_snp(report, wrong, POLICY, DATA, NOW, PROCESSOR.roots)
    with pytest.raises(TrustError, match="not trusted here"):
        verify_snp(report, chain, POLICY, DATA, NOW)
    with pytest.raises(TrustError, match="signature"):
        verify_snp(other.report(DATA), chain, POLICY, DATA, NOW, PROCESSOR.roots)
    with pytest.raises(TrustError, match="1184 bytes"):
        verify_snp(report[:-1], chain, POLICY, DATA, NOW, PROCESSOR.roots)


def test_policy_without_valid_measurements_is_a_config_error() -> None:
    for measurements in ((), ("AA" * 48,), ("aa",)):
        with pytest.raises(ConfigError, match="measurements"):
            SnpPolicy(measurements, POLICY.least_firmware)


@pytest.mark.parametrize("version", [2, 3, 4, 5])
def test_report_versions_are_verified_alike(version: int) -> None:
    changes = {0x00: bytes([version]), 0x1F8: bytes([version // 5] * 16)}  # version 5 adds mitigation vectors
    report = PROCESSOR.report(DATA, changes)
    assert verify_snp(report, PROCESSOR.chain, POLICY, DATA, NOW, PROCESSOR.roots).version == version
    debuggable = PROCESSOR.report(DATA, changes | {0x0A: b"\x0b"})
    with pytest.raises(TrustError, match="debugger"):
        verify_snp(debuggable, PROCESSOR.chain, POLICY, DATA, NOW, PROCESSOR.roots)


def test_turin_has_its_own_tcb_layout_and_policy() -> None:
    levels = {9: 1, 1: 2, 2: 3, 3: 4, 8: 81}  # by the last arc of the OID
    extensions = {f"1.3.6.1.4.1.3704.1.3.{arc}": bytes((2, 1, level)) for arc, level in levels.items()}
    extensions["1.3.6.1.4.1.3704.1.4"] = b"turin-id"
    vcek = certificate("VCEK", PROCESSOR.key, "ASK", PROCESSOR.middle, issues=False, extensions=extensions)
    turin = {0x00: b"\x05", 0x180: bytes((1, 2, 3, 4, 0, 0, 0, 81)), 0x188: b"\x1a", 0x1A0: b"turin-id" + bytes(56)}

    def verify(changes: dict[int, bytes], fmc: int | None, leaf: bytes = vcek) -> tuple[object, ...]:
        policy = SnpPolicy(POLICY.measurements, Firmware(2, 0, 4, 81), least_fmc=fmc)
        chain = [leaf, *PROCESSOR.chain[1:]]
        fields = verify_snp(PROCESSOR.report(DATA, changes), chain, policy, DATA, NOW, PROCESSOR.roots)
        return (fields.fmc, *fields.firmware)

    assert verify(turin, 1) == (1, 2, 3, 4, 81)
    for reason, arguments in {
        "fmc is 1, but min_firmware requires 2": (turin, 2),
        "including fmc": (turin, None),
        "from an earlier processor": ({}, 0, PROCESSOR.chain[0]),
        "TCB version mismatch": (turin | {0x188: b"\x19", 0x180: bytes((2, 3, 0, 0, 0, 0, 4, 81))}, None),
        "chip ID mismatch": (turin | {0x1A0: bytes(64)}, 1),
    }.items():
        with pytest.raises(TrustError, match=reason):
            verify(*arguments)
