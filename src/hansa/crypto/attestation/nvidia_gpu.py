"""Verification of NVIDIA GPU attestation reports.

A report is an SPDM transcript: the request with the verifier's nonce, then the signed response with up to 255
measurements of firmware and configuration. The GPU's certificate chains to NVIDIA's root, and identifies the firmware
that holds the key.

**Not proved.** A report does not identify the host, so it may come from another machine's GPU: the program that
requests it must itself be attested. NVIDIA publishes reference measurements in signed manifests, which are not read
here; the verifier lists the digests that it accepts. NVIDIA's revocation lists are not consulted.

| | |
|---|---|
| tested on evidence from real hardware | H100 (GH100), SPDM 1.1 |

References: DMTF DSP0274, SPDM 1.1, ``GET_MEASUREMENTS`` and ``MEASUREMENTS``; TCG DICE Attestation Architecture for the
firmware ID.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple, final

from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from hansa.crypto.attestation.measurements import require_measurements
from hansa.crypto.attestation.vendor_chain import ECDSA_SHA384, verify_chain, verify_signature
from hansa.errors import TrustError

NVIDIA_ROOTS: Final[Mapping[str, str]] = {
    "a90c4eb5acfd3e3d03a25db6a26b84f720ad0503196c627c21ddd48dd85b06a4": "NVIDIA Device Identity"
}
"""NVIDIA's root key, by the SHA-256 of the public key."""

# A message starts with the SPDM version, 1.1, and the message code.
_GET_MEASUREMENTS: Final = bytes.fromhex("11e0")
_MEASUREMENTS: Final = bytes.fromhex("1160")

_REQUEST_BYTES: Final = 37
_REQUEST_NONCE: Final = slice(4, 36)
_RESPONSE_NONCE_BYTES: Final = 32
_SCALAR_BYTES: Final = 48  # the size of each of r and s
_FIRMWARE_ID_BYTES: Final = 48
_FIRMWARE_ID_OID: Final = "2.23.133.5.4.1"  # the DICE extension that identifies the firmware
_FIRMWARE_ID_FIELD: Final = 20  # the opaque-data field that identifies the signing firmware


@final
@dataclass(frozen=True, slots=True)
class GpuPolicy:
    """The GPUs that a verifier accepts.

    Args:
        measurements: the accepted digests by measurement index, 96 hexadecimal digits each. An unlisted measurement may
            have any value.

    Raises:
        ConfigError: there is no digest, or one is malformed.
    """

    measurements: Mapping[int, Sequence[str]]

    def __post_init__(self) -> None:
        require_measurements([digest for accepted in self.measurements.values() for digest in accepted])


class _Report(NamedTuple):
    """The fields of a report that are checked."""

    nonce: bytes
    measurement_record: bytes
    opaque_data: bytes
    signed: bytes
    signature: bytes


def verify_gpu(
    report: bytes,
    chain: Sequence[bytes],
    policy: GpuPolicy,
    nonce: bytes,
    at: datetime,
    roots: Mapping[str, str] = NVIDIA_ROOTS,
) -> dict[int, bytes]:
    """Verify a GPU's report, and return its measurements by index.

    *Guarantee.* An NVIDIA GPU with the accepted measurements signed them after the nonce was drawn.

    Args:
        report: the SPDM request and response, as returned by NVIDIA's library.
        chain: the GPU's certificate chain up to NVIDIA's root, in DER.
        policy: what the verifier accepts.
        nonce: 32 bytes that the verifier drew for this challenge only.
        at: the time of verification, timezone-aware.
        roots: the trusted roots, by the SHA-256 of their public keys.

    Raises:
        TrustError: verification failed; the message gives the first reason.
    """
    fields = _parse_report(report)
    r = int.from_bytes(fields.signature[:_SCALAR_BYTES], "big")
    s = int.from_bytes(fields.signature[_SCALAR_BYTES:], "big")
    certificate, *_ = verify_chain(chain, roots, at)
    verify_signature(certificate.key, ECDSA_SHA384, encode_dss_signature(r, s), fields.signed)

    firmware_id = dict(_parse_tlv(fields.opaque_data)).get(_FIRMWARE_ID_FIELD, b"")
    if len(firmware_id) != _FIRMWARE_ID_BYTES or firmware_id not in certificate.extensions.get(_FIRMWARE_ID_OID, b""):
        raise TrustError("firmware ID mismatch between the GPU's report and its certificate")
    if fields.nonce != nonce:
        raise TrustError("the GPU's report is bound to another nonce; ask for a new one")

    digests = _parse_measurements(fields.measurement_record)
    for index, accepted in policy.measurements.items():
        digest = digests.get(index, b"").hex()
        if digest not in accepted:
            raise TrustError(f"the policy does not list the GPU's measurement {index}: {digest}")

    return digests


def _parse_report(report: bytes) -> _Report:
    """Split a report into its fields, without verifying it.

    The response consists of an 8-byte header that ends with the size of the measurement record, that record, the GPU's
    own nonce, the 2-byte size of the opaque data, that data, and a signature over everything since the request's start.
    """
    response = report[_REQUEST_BYTES:]
    if not report.startswith(_GET_MEASUREMENTS) or not response.startswith(_MEASUREMENTS):
        raise TrustError("the evidence is not an NVIDIA GPU attestation report")

    record_start = 8
    record_end = record_start + int.from_bytes(response[5:record_start], "little")
    nonce_end = record_end + _RESPONSE_NONCE_BYTES
    opaque_start = nonce_end + 2
    opaque_end = opaque_start + int.from_bytes(response[nonce_end:opaque_start], "little")
    signature_end = opaque_end + 2 * _SCALAR_BYTES
    if len(response) < signature_end:
        raise TrustError("the GPU's report is truncated")

    return _Report(
        nonce=report[_REQUEST_NONCE],
        measurement_record=response[record_start:record_end],
        opaque_data=response[opaque_start:opaque_end],
        signed=report[: _REQUEST_BYTES + opaque_end],
        signature=response[opaque_end:signature_end],
    )


def _parse_measurements(record: bytes) -> dict[int, bytes]:
    """Return the digests of a measurement record, by index."""
    digests = {}
    for tag, value in _parse_tlv(record):
        index = tag & 0xFF  # the other byte names the measurement specification
        digests[index] = value[3:]  # the value's type and the digest's size come first
    return digests


def _parse_tlv(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the (type, value) pairs of a TLV sequence whose type and length are two bytes each."""
    offset = 0
    while offset < len(data):
        tag = int.from_bytes(data[offset : offset + 2], "little")
        length = int.from_bytes(data[offset + 2 : offset + 4], "little")
        yield tag, data[offset + 4 : offset + 4 + length]
        offset += 4 + length
