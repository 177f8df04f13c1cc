"""Verification of Intel TDX quotes.

A quote holds the measurements of a VM (trust domain) and 64 bytes of report data that the guest chooses.
:mod:`hansa.crypto.attestation.dcap` verifies its signatures up to Intel's root.

**Not proved.** ``MRTD`` measures the VM's initial memory, which is only its firmware. The kernel and programs are
measured in the runtime registers (RTMRs), provided that firmware and kernel extend them; a policy that lists no
registers accepts any. Attacks on the processor remain possible.

| | |
|---|---|
| tested on evidence from real hardware | quote version 4, with its collateral |
| implemented from Intel's specification | quote version 5, with a TDX 1.0 or 1.5 report body |

Reference: Intel, TDX DCAP Quoting Library API, appendix "Quote Format".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final, final

from hansa.crypto.attestation.dcap import (
    INTEL_ROOTS,
    Collateral,
    Layout,
    apply_mask,
    level_status,
    reading_collateral,
    require_status,
    require_statuses,
    verify_quote,
)
from hansa.crypto.attestation.measurements import require_measurements
from hansa.errors import ConfigError, TrustError

_V4_LAYOUT: Final = Layout(
    name="TDX version 4 or 5",
    prefix=bytes.fromhex("0400020081000000"),
    body_bytes=584,
    tcb_info_id="TDX",
    qe_identity_id="TD_QE",
    nested=True,
)
_V5_PREFIX: Final = bytes.fromhex("0500020081000000")
_V5_LAYOUTS: Final = (
    # The report body of TDX 1.0, and that of TDX 1.5.
    replace(_V4_LAYOUT, prefix=_V5_PREFIX, body_bytes=584, body_descriptor=b"\x02\x00" + (584).to_bytes(4, "little")),
    replace(_V4_LAYOUT, prefix=_V5_PREFIX, body_bytes=648, body_descriptor=b"\x03\x00" + (648).to_bytes(4, "little")),
)
_MIGRATABLE: Final = 1 << 5
"""Bit 29 of the TD attributes, in their fourth byte. It is rejected because a quote does not identify the agent."""


@final
@dataclass(frozen=True, slots=True)
class TdxPolicy:
    """The TDX guests that a verifier accepts. Debuggable or migratable guests are always rejected.

    Args:
        measurements: the accepted values of ``MRTD``, 96 hexadecimal digits each.
        registers: the accepted values of each RTMR, by index 0 to 3. An unlisted register may have any value.
        statuses: the accepted TCB statuses of the platform, the TDX module and the quoting enclave.

    Raises:
        ConfigError: there is no measurement, or a value is malformed.
    """

    measurements: Sequence[str]
    registers: Mapping[int, Sequence[str]] = field(default_factory=dict)
    statuses: Sequence[str] = ("UpToDate",)

    def __post_init__(self) -> None:
        if not set(self.registers) <= {0, 1, 2, 3}:
            raise ConfigError("registers are numbered 0 to 3")
        require_measurements(self.measurements, self.registers.values())


@final
@dataclass(frozen=True, slots=True)
class TdxReport:
    """The fields of a quote's TD report body that are checked.

    Args:
        versions: the 16 security version numbers (SVNs) of the trusted computing base (TCB).
        module_signer, module_attributes: the identity of Intel's TDX module, which runs the VM.
        attributes: the VM's attributes, such as whether it can be debugged.
        measurement: ``MRTD``.
        registers: the four RTMRs.
        data: the report data that the guest chose.
    """

    versions: bytes
    module_signer: bytes
    module_attributes: bytes
    attributes: bytes
    measurement: bytes
    registers: tuple[bytes, ...]
    data: bytes


def read_td_report(body: bytes) -> TdxReport:
    """Parse a TD report body, 584 bytes or more, without verifying it."""
    registers = tuple(body[offset : offset + 48] for offset in range(328, 520, 48))
    return TdxReport(
        versions=body[:16],
        module_signer=body[64:112],
        module_attributes=body[112:120],
        attributes=body[120:128],
        measurement=body[136:184],
        registers=registers,
        data=body[520:584],
    )


def verify_tdx(
    quote: bytes,
    collateral: Collateral,
    policy: TdxPolicy,
    data: bytes,
    at: datetime,
    roots: Mapping[str, str] = INTEL_ROOTS,
) -> TdxReport:
    """Verify a TDX quote, and return its report body.

    *Guarantee.* An Intel processor with an accepted TCB status runs a VM with accepted measurements, and that VM
    requested a quote over ``data``.

    Args:
        quote: the raw quote.
        collateral: Intel's collateral; it is signed, so it may come from an untrusted source.
        policy: what the verifier accepts.
        data: the expected 64 bytes of report data.
        at: the time of verification, timezone-aware. The collateral must be valid then.
        roots: the trusted roots, by the SHA-256 of their public keys.

    Raises:
        TrustError: verification failed; the message gives the first reason.
    """
    verified = verify_quote(quote, _find_layout(quote), collateral, at, roots)
    report = read_td_report(verified.body)
    require_status(_module_status(report, verified.tcb), policy.statuses)
    require_statuses(verified, policy.statuses, lambda minimum: _meets_level(report, minimum))

    if report.data != data:
        raise TrustError("the quote is bound to another nonce, connection or plan; ask the machine for a new one")

    is_debuggable = report.attributes[0] != 0
    is_migratable = report.attributes[3] & _MIGRATABLE
    if is_debuggable or is_migratable:
        raise TrustError(
            "the virtual machine's attributes let its host read its memory, by a debugger or a migration agent"
        )

    if report.measurement.hex() not in policy.measurements:
        raise TrustError(f"the policy does not list the virtual machine's measurement {report.measurement.hex()}")
    for index, accepted in policy.registers.items():
        value = report.registers[index].hex()
        if value not in accepted:
            raise TrustError(f"the policy does not list the value {value} of register {index}")

    return report


def _find_layout(quote: bytes) -> Layout:
    """Return the quote's layout. For an unknown one it is that of version 4, against which the quote is then rejected."""
    for layout in _V5_LAYOUTS:
        if layout.matches(quote):
            return layout
    return _V4_LAYOUT


def _meets_level(report: TdxReport, minimum: Mapping[str, Any]) -> bool:
    """Return whether the report's 16 security version numbers (SVNs) reach a TCB level's minimum."""
    # With a major version above 0, the first two are the TDX module's own, which are checked against its identity.
    module_major_version = report.versions[1]
    first = 2 if module_major_version else 0
    return all(report.versions[n] >= minimum["tdxtcbcomponents"][n]["svn"] for n in range(first, 16))


@reading_collateral()
def _module_status(report: TdxReport, tcb: Mapping[str, Any]) -> str:
    """Return the TDX module's TCB status; its major version is the second byte of the SVNs."""
    version, major = report.versions[:2]
    identities = {identity["id"]: identity for identity in tcb.get("tdxModuleIdentities", ())}
    module = identities.get(f"TDX_{major:02X}") if major else tcb["tdxModule"]
    if (
        module is None
        or report.module_signer != bytes.fromhex(module["mrsigner"])
        or apply_mask(report.module_attributes, module["attributesMask"]) != bytes.fromhex(module["attributes"])
    ):
        raise TrustError("unrecognized TDX module: it matches no identity in Intel's TCB info")

    return level_status(module["tcbLevels"], version) if major else "UpToDate"
