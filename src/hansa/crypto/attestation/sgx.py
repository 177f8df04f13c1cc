"""Verification of Intel SGX quotes.

A quote holds an enclave's measurement and 64 bytes of report data that the enclave chooses.
:mod:`hansa.crypto.attestation.dcap` verifies its signatures up to Intel's root.

**Not proved.** ``MRENCLAVE`` measures the enclave's initial memory. A library OS such as Gramine or Occlum must itself
verify the programs that it loads. Attacks on the processor remain possible. Some processors reach no better status than
``SWHardeningNeeded``: enclaves must then be built with mitigations for the named attack, which no quote proves.

| | |
|---|---|
| tested on evidence from real hardware | quote version 3, with its collateral |
| rejected | EPID attestation |

Reference: Intel, SGX ECDSA Quote Library API, appendix "Quote Format".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, final

from hansa.crypto.attestation.dcap import INTEL_ROOTS, Collateral, Layout, require_statuses, verify_quote
from hansa.crypto.attestation.measurements import require_measurements
from hansa.errors import TrustError

_LAYOUT: Final = Layout(
    name="SGX version 3",
    prefix=bytes.fromhex("0300020000000000"),
    body_bytes=384,
    tcb_info_id="SGX",
    qe_identity_id="QE",
    nested=False,
)
_DEBUG: Final = 1 << 1  # in the first byte of the enclave's attributes


@final
@dataclass(frozen=True, slots=True)
class SgxPolicy:
    """The SGX enclaves that a verifier accepts. Debug enclaves are always rejected.

    Args:
        measurements: the accepted values of ``MRENCLAVE``, 64 hexadecimal digits each.
        statuses: the accepted TCB statuses of the platform and the quoting enclave.

    Raises:
        ConfigError: there is no measurement, or one is malformed.
    """

    measurements: Sequence[str]
    statuses: Sequence[str] = ("UpToDate",)

    def __post_init__(self) -> None:
        require_measurements(self.measurements, digits=64)


@final
@dataclass(frozen=True, slots=True)
class SgxReport:
    """The fields of a quote's report body that are checked."""

    attributes: bytes
    measurement: bytes
    data: bytes


def read_enclave(body: bytes) -> SgxReport:
    """Parse a 384-byte enclave report body without verifying it."""
    return SgxReport(attributes=body[48:64], measurement=body[64:96], data=body[320:384])


def verify_sgx(
    quote: bytes,
    collateral: Collateral,
    policy: SgxPolicy,
    data: bytes,
    at: datetime,
    roots: Mapping[str, str] = INTEL_ROOTS,
) -> SgxReport:
    """Verify an SGX quote, and return its report body.

    *Guarantee.* An Intel processor with an accepted TCB status runs an enclave with an accepted measurement, and that
    enclave requested a quote over ``data``.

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
    verified = verify_quote(quote, _LAYOUT, collateral, at, roots)
    require_statuses(verified, policy.statuses)

    enclave = read_enclave(verified.body)
    if enclave.data != data:
        raise TrustError("the quote is bound to another nonce, connection or plan; ask the machine for a new one")
    if enclave.attributes[0] & _DEBUG:
        raise TrustError("the enclave's attributes let its host read its memory by a debugger")
    if enclave.measurement.hex() not in policy.measurements:
        raise TrustError(f"the policy does not list the enclave's measurement {enclave.measurement.hex()}")

    return enclave
