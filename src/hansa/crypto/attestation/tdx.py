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
from dataclasses import dataclass, field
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

_NAME = "TDX version 4 or 5"
_COLLATERAL_IDS = ("TDX", "TD_QE")
_V5_PREFIX: Final = bytes.fromhex("0500020081000000")
_LAYOUTS: Final = (
    Layout(name=_NAME, prefix=bytes.fromhex("0400020081000000"), body=584, nested=True, statements=_COLLATERAL_IDS),
    Layout(
        name=_NAME,
        prefix=_V5_PREFIX,
        body=584,
        nested=True,
        statements=_COLLATERAL_IDS,
        kind=b"\x02\x00" + (584).to_bytes(4, "little"),
    ),
    Layout(
        name=_NAME,
        prefix=_V5_PREFIX,
        body=648,
        nested=True,
        statements=_COLLATERAL_IDS,
        kind=b"\x03\x00" + (648).to_bytes(4, "little"),
    ),
)
_MIGRATABLE: Final = 1 << 5  # bit 29 of the TD attributes; a quote does not identify the migration agent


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
    """The fields of a quote's TD report body that are checked."""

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
    layout = next((candidate for candidate in _LAYOUTS if candidate.matches(quote)), _LAYOUTS[0])
    verified = verify_quote(quote, layout, collateral, at, roots)
    report = read_td_report(verified.body)
    first = 2 if report.versions[1] else 0  # the TDX module's own SVNs are checked against its identity
    require_status(_module_status(report, verified.tcb), policy.statuses)
    require_statuses(
        verified,
        policy.statuses,
        lambda minimum: all(report.versions[n] >= minimum["tdxtcbcomponents"][n]["svn"] for n in range(first, 16)),
    )
    if report.data != data:
        raise TrustError("the quote is bound to another nonce, connection or plan; ask the machine for a new one")
    if report.attributes[0] or report.attributes[3] & _MIGRATABLE:
        raise TrustError(
            "the virtual machine's attributes let its host read its memory, by a debugger or a migration agent"
        )
    if report.measurement.hex() not in policy.measurements:
        raise TrustError(f"the policy does not list the virtual machine's measurement {report.measurement.hex()}")

    for index, accepted in policy.registers.items():
        if report.registers[index].hex() not in accepted:
            raise TrustError(f"the policy does not list the value {report.registers[index].hex()} of register {index}")

    return report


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
