"""``require_attestation``: validation of its settings, and verification per platform."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.crypto.attestation.nitro import read_cbor, read_document
from hansa.crypto.attestation.sev_snp import read_report
from hansa.crypto.attestation.sgx import read_enclave
from hansa.crypto.attestation.tdx import read_td_report
from hansa.crypto.attestation.test_issuer import make_test_evidence
from hansa.crypto.attestation.vendor_chain import parse_pem_chain
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.attestation import RequiredEvidence
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.wire.api import Evidence
from hansa.errors import ConfigError, TrustError
from tests.crypto.attestation import real_evidence
from tests.crypto.attestation.real_evidence import DAY, SNP

KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))
ISSUER = KEY.public_key().public_bytes_raw().hex()
FIRMWARE = {"bootloader": 10, "tee": 0, "snp": 23, "microcode": 84}


def test_real_evidence_verifies_only_for_its_platform() -> None:
    (report, chain), quote = SNP["genoa"], real_evidence.QUOTE
    snp, tdx = read_report(report), read_td_report(quote[48:632])
    sgx, nitro = read_enclave(real_evidence.SGX_QUOTE[48:432]), read_document(read_cbor(real_evidence.NITRO)[2])
    samples = {
        "sev-snp": (Evidence("sev-snp", report, tuple(chain)), snp.data, DAY),
        "tdx": (Evidence("tdx", quote, collateral=real_evidence.COLLATERAL_TEXT), tdx.data, DAY),
        "sgx": (Evidence("sgx", real_evidence.SGX_QUOTE, collateral=real_evidence.SGX_COLLATERAL_TEXT), sgx.data, DAY),
        "aws-nitro": (Evidence("aws-nitro", real_evidence.NITRO), nitro.data, real_evidence.NITRO_DAY),
        "test-issuer": (
            Evidence("test-issuer", make_test_evidence(KEY, bytes(48), bytes(64))), bytes(64), datetime.now(UTC)
        ),
    }  # fmt: skip
    required = {
        "sev-snp": RequiredEvidence("sev-snp", (snp.measurement.hex(),), FIRMWARE),
        "tdx": RequiredEvidence("tdx", (tdx.measurement.hex(),), registers={"3": (tdx.registers[3].hex(),)}),
        "sgx": RequiredEvidence(
            "sgx", (sgx.measurement.hex(),), statuses=("UpToDate", "ConfigurationAndSWHardeningNeeded")
        ),
        "aws-nitro": RequiredEvidence(
            "aws-nitro", (nitro.registers[0].hex(),), registers={"4": (nitro.registers[4].hex(),)}
        ),
        "test-issuer": RequiredEvidence("test-issuer", ("00" * 48,), issuer=ISSUER),
    }
    for platform, policy in required.items():
        for sample_platform, (evidence, data, day) in samples.items():
            if platform == sample_platform:
                policy.verify(evidence, data, day)
                with pytest.raises(TrustError):
                    policy.verify(evidence, bytes(63) + b"\x01", day)
            else:
                with pytest.raises(TrustError, match="the policy requires"):
                    policy.verify(evidence, data, day)


def test_gpu_report_is_required_and_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    """The real H100 report has a fixed nonce, so it verifies only once the expected nonce is patched."""
    report = bytes.fromhex((real_evidence.VECTORS / "nvidia_h100.hex").read_text())
    chain = tuple(parse_pem_chain((real_evidence.VECTORS / "nvidia_h100.pem").read_text()))
    machine = make_test_evidence(KEY, bytes(48), bytes(64))
    required = RequiredEvidence("test-issuer", ("00" * 48,), issuer=ISSUER, gpu={"64": ("00" * 48,)})
    with pytest.raises(TrustError, match="no GPU report"):
        required.verify(Evidence("test-issuer", machine), bytes(64), DAY)
    evidence = Evidence("test-issuer", machine, gpu=report, gpu_certificates=chain)
    with pytest.raises(TrustError, match="another nonce"):
        required.verify(evidence, bytes(64), DAY)
    monkeypatch.setattr("hansa.crypto.attestation.gpu_nonce", lambda _: report[4:36])
    required.verify(evidence, bytes(64), DAY)
    with pytest.raises(TrustError, match="measurement 2"):
        replace(required, gpu={"2": ("00" * 48,)}).verify(evidence, bytes(64), DAY)


def test_rejects_unknown_test_issuer() -> None:
    assert Policy().require_attestation == RequiredEvidence()
    other = Ed25519PrivateKey.from_private_bytes(bytes(31) + b"\x01")
    required = RequiredEvidence("test-issuer", ("00" * 48,), issuer=ISSUER)
    with pytest.raises(TrustError, match="another test issuer"):
        required.verify(
            Evidence("test-issuer", make_test_evidence(other, bytes(48), bytes(64))), bytes(64), datetime.now(UTC)
        )


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"platform": "sev-snp", "measurements": ("ab" * 48,)}, "also needs min_firmware"),
        ({"platform": "sev-snp", "measurements": ("ab" * 48,), "min_firmware": {"snp": 1}}, "one version for each"),
        ({"platform": "tdx", "measurements": ("ab" * 48,)}, "also needs registers"),
        ({"platform": "tdx", "measurements": ("ab",), "registers": {"1": ()}}, "96 hexadecimal digits"),
        ({"platform": "tdx", "measurements": ("ab" * 48,), "registers": {"4": ()}}, "numbered"),
        (
            {"platform": "tdx", "measurements": ("ab" * 48,), "registers": {"1": ()}, "issuer": ISSUER},
            "does not support issuer",
        ),
        ({"platform": "tdx", "measurements": ("ab" * 48,), "registers": {"x": ()}}, "must be integers, got 'x'"),
        ({"platform": "sgx", "measurements": ("ab" * 48,)}, "64 hexadecimal digits"),
        ({"platform": "sgx", "measurements": ("ab" * 32,), "registers": {"1": ()}}, "does not support registers"),
        ({"platform": "aws-nitro", "measurements": ("00" * 48,)}, "debug mode"),
        ({"platform": "aws-nitro", "measurements": ("ab" * 48,), "registers": {"0": ()}}, "numbered 1 to 15"),
        (
            {"platform": "aws-nitro", "measurements": ("ab" * 48,), "statuses": ("UpToDate",)},
            "does not support statuses",
        ),
        ({"platform": "test-issuer", "measurements": ("ab" * 48,), "issuer": "me"}, "64 hexadecimal digits"),
        ({"platform": "sgx", "measurements": ("ab" * 32,), "gpu": {"1": ("ab",)}}, "96 hexadecimal digits"),
        ({"gpu": {"1": ("ab" * 48,)}}, "platform is missing"),
        ({"measurements": ("ab" * 48,)}, "platform is missing"),
        ({"platform": "tdx", "measurements": (), "registers": {"1": ("ab" * 48,)}}, "also needs measurements"),
    ],
)
def test_rejects_settings_invalid_for_platform(settings: dict[str, Any], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        RequiredEvidence(**settings)


@pytest.mark.parametrize("table", ["{ measurements = [] }", '{ platform = "" }', "{ registers = {} }"])
def test_rejects_table_without_platform(table: str, tmp_path: Path) -> None:
    """An owner who omits the platform would rely on a check that never runs."""
    text = f"[policy]\nrequire_attestation = {table}\n"
    with pytest.raises(ConfigError, match=r"line 2: \[policy.require_attestation.*platform"):
        parse(NodeSettings, text, tmp_path / "node.toml")
    assert parse(NodeSettings, text.replace(table, "{}"), tmp_path / "node.toml") == NodeSettings()
