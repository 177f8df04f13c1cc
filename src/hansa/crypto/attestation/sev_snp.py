"""Verification of AMD SEV-SNP attestation reports.

A report holds the VM's launch *measurement*, its guest policy, the processor's TCB version, and 64 bytes of report data
that the guest chooses (see :func:`~hansa.crypto.attestation.binding.bound_data`). It is signed with the VCEK, a key
specific to the chip and its TCB version, whose certificate chains through AMD's signing key (ASK) to its root (ARK).
The *TCB version* lists the patch levels of the trusted computing base: the processor's firmware and microcode.

**Not proved.** The measurement covers the guest firmware and whatever that verifies at boot, but no program loaded
later. AMD's revocation lists are not consulted. Attacks on the processor itself remain possible.

| | |
|---|---|
| tested on evidence from real hardware | EPYC 7003 (Milan) and 9004 (Genoa), report version 3 |
| tested only on simulated evidence | report versions 2, 4 and 5, whose checked fields are the same; EPYC 9005 (Turin) |
| not checked | the mitigation vectors of version 5 |
| rejected | cloud provider keys (VLEK), masked chip IDs, other roots and report versions |

References: AMD, SEV Secure Nested Paging Firmware ABI Specification (56860), and VCEK Certificate and KDS Interface
Specification (57230).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, NamedTuple, final

from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from hansa.crypto.attestation.measurements import require_measurements
from hansa.crypto.attestation.vendor_chain import ECDSA_SHA384, Certificate, parse_der, verify_chain, verify_signature
from hansa.errors import TrustError

REPORT_BYTES: Final = 1184
"""The size of a report in bytes."""
AMD_ROOTS: Final[Mapping[str, str]] = {
    "9f056bee44377e29308cb5ffa895bdfb62d18881fa6bed8d6f075b0204089cb9": "AMD Milan",
    "429a69c9422aa258ee4d8db5fcda9c6470ef15f8cd5a9cebd6cbc7d90b863831": "AMD Genoa",
    "4f125410563a2ab9a50356f9243f6fe0b6f73de98603f53f90339c70e9d7ad08": "AMD Turin",
}
"""AMD's root keys (ARK), by the SHA-256 of the public key."""
_VERSIONS: Final = range(2, 6)
_TURIN_FAMILY: Final = b"\x1a"  # the CPUID family, in reports from version 3 on
_SIGNED_BYTES: Final = 0x2A0  # the signature follows, and covers everything before it
_SCALAR_BYTES: Final = 72  # the size of each of r and s

# Bits of the guest policy.
_DEBUG: Final = 1 << 19
_MIGRATION: Final = 1 << 18

# The extensions of a VCEK certificate.
_CHIP_ID_OID: Final = "1.3.6.1.4.1.3704.1.4"
_TCB_OID_PREFIX: Final = "1.3.6.1.4.1.3704.1.3."
_TCB_OID_SUFFIXES: Final = (1, 2, 3, 8, 9)  # the fields of Firmware in their order, then FMC
_DER_OCTET_STRING: Final = 4


@final
class Firmware(NamedTuple):
    """AMD's TCB version: the security version number of each firmware component. Higher numbers include more fixes."""

    bootloader: int
    tee: int
    snp: int
    microcode: int


@final
@dataclass(frozen=True, slots=True)
class SnpPolicy:
    """The SEV-SNP guests that a verifier accepts. Guests that allow debugging or a migration agent are always rejected.

    Args:
        measurements: the accepted launch measurements, 96 hexadecimal digits each.
        least_firmware: the minimum TCB version, per component.
        privilege: the VMPL at which the report must have been requested; 0 is the most privileged.
        least_fmc: the minimum version of the FMC firmware, a component that only Turin has. A policy with it accepts
            only Turin, and one without it only Milan and Genoa, because Turin's version numbers start anew.

    Raises:
        ConfigError: there is no measurement, or one is malformed.
    """

    measurements: Sequence[str]
    least_firmware: Firmware
    privilege: int = 0
    least_fmc: int | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        require_measurements(self.measurements)


@final
@dataclass(frozen=True, slots=True)
class SnpReport:
    """The fields of a report that are checked. ``fmc`` is None before Turin."""

    version: int
    guest_policy: int
    privilege: int
    data: bytes
    measurement: bytes
    firmware: Firmware
    chip: bytes
    fmc: int | None = field(default=None, kw_only=True)


def read_report(report: bytes) -> SnpReport:
    """Parse a report without verifying it.

    Raises:
        TrustError: it has the wrong length.
    """
    if len(report) != REPORT_BYTES:
        raise TrustError(f"an SEV-SNP report must have {REPORT_BYTES} bytes, got {len(report)}")

    # The offsets are those of the table "ATTESTATION_REPORT" in the ABI specification.
    version = int.from_bytes(report[0x00:0x04], "little")

    # Turin orders the components of the TCB version differently.
    tcb = report[0x180:0x188]
    if version >= 3 and report[0x188:0x189] == _TURIN_FAMILY:
        fmc = tcb[0]
        firmware = Firmware(bootloader=tcb[1], tee=tcb[2], snp=tcb[3], microcode=tcb[7])
    else:
        fmc = None
        firmware = Firmware(bootloader=tcb[0], tee=tcb[1], snp=tcb[6], microcode=tcb[7])

    return SnpReport(
        version=version,
        guest_policy=int.from_bytes(report[0x08:0x10], "little"),
        privilege=int.from_bytes(report[0x30:0x34], "little"),
        data=report[0x50:0x90],
        measurement=report[0x90:0xC0],
        firmware=firmware,
        chip=report[0x1A0:0x1E0],
        fmc=fmc,
    )


def verify_snp(
    report: bytes,
    chain: Sequence[bytes],
    policy: SnpPolicy,
    data: bytes,
    at: datetime,
    roots: Mapping[str, str] = AMD_ROOTS,
) -> SnpReport:
    """Verify an SEV-SNP report, and return its fields.

    *Guarantee.* An AMD processor with an accepted TCB version runs a VM with an accepted measurement, and that VM
    requested a report over ``data``.

    Args:
        report: 1,184 bytes.
        chain: the VCEK, ASK and ARK certificates, in DER.
        policy: what the verifier accepts.
        data: the expected 64 bytes of report data.
        at: the time of verification, timezone-aware.
        roots: the trusted roots, by the SHA-256 of their public keys.

    Raises:
        TrustError: verification failed; the message gives the first reason.

    References: the table "ATTESTATION_REPORT" of the ABI specification; the KDS specification for the VCEK extensions.
    """
    fields = read_report(report)
    if fields.version not in _VERSIONS:
        raise TrustError(f"the report has version {fields.version}; only versions 2 to 5 are supported")

    # First establish that an AMD processor made the report, and then judge what it says.
    vcek, *_ = verify_chain(chain, roots, at)
    _verify_report_signature(report, vcek)
    _require_same_processor(vcek, fields)

    if fields.data != data:
        raise TrustError("the report is bound to another nonce, connection or plan; ask the machine for a new one")
    if fields.guest_policy & (_DEBUG | _MIGRATION):
        raise TrustError(
            "the virtual machine's policy lets its host read its memory, by a debugger or a migration agent"
        )
    if fields.privilege != policy.privilege:
        raise TrustError(f"the report was requested at privilege level {fields.privilege}, not {policy.privilege}")

    _require_tcb(policy, fields)
    if fields.measurement.hex() not in policy.measurements:
        raise TrustError(f"the policy does not list the virtual machine's measurement {fields.measurement.hex()}")
    return fields


def _verify_report_signature(report: bytes, vcek: Certificate) -> None:
    """Verify the ECDSA signature at the end of a report, whose r and s are little-endian."""
    signature = report[_SIGNED_BYTES:]
    r = int.from_bytes(signature[:_SCALAR_BYTES], "little")
    s = int.from_bytes(signature[_SCALAR_BYTES : 2 * _SCALAR_BYTES], "little")
    verify_signature(vcek.key, ECDSA_SHA384, encode_dss_signature(r, s), report[:_SIGNED_BYTES])


def _require_tcb(policy: SnpPolicy, report: SnpReport) -> None:
    """Check that each component of the report's TCB version reaches the policy's minimum."""
    if report.fmc is None and policy.least_fmc is not None:
        raise TrustError("min_firmware has fmc, so it is for Turin, but the report is from an earlier processor")
    if report.fmc is not None and policy.least_fmc is None:
        raise TrustError("the report is from a Turin processor; give min_firmware Turin's versions, including fmc")

    minimums = (*policy.least_firmware, policy.least_fmc or 0)
    versions = (*report.firmware, report.fmc or 0)
    for name, minimum, version in zip((*Firmware._fields, "fmc"), minimums, versions, strict=True):
        if version < minimum:
            raise TrustError(f"TCB version too low: {name} is {version}, but min_firmware requires {minimum}")


def _require_same_processor(certificate: Certificate, report: SnpReport) -> None:
    """Check that the VCEK certificate matches the report's chip ID and TCB version.

    Only Turin's VCEK has the FMC component, so this also authenticates the TCB layout that the report chose.
    """
    # Each component has its own extension with one DER integer. Before Turin, that of the FMC must be absent.
    extensions = [parse_der(certificate.extensions.get(f"{_TCB_OID_PREFIX}{n}", b"")) for n in _TCB_OID_SUFFIXES]
    for elements, reported in zip(extensions, (*report.firmware, report.fmc), strict=True):
        certified = [int.from_bytes(element.content, "big") for element in elements]
        expected = [] if reported is None else [reported]
        if certified != expected:
            raise TrustError("TCB version mismatch between the report and its VCEK certificate")

    chip = report.chip if report.fmc is None else report.chip[:8]  # Turin's chip ID has 8 bytes

    # The extension's value is the bare ID, or a DER OCTET STRING of it.
    encoded_chip = bytes([_DER_OCTET_STRING, len(chip)]) + chip
    if certificate.extensions.get(_CHIP_ID_OID) not in (chip, encoded_chip):
        raise TrustError("chip ID mismatch between the report and its VCEK certificate, or the chip ID is masked")
