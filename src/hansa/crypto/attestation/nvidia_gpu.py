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
from typing import Final, final

from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from hansa.crypto.attestation.measurements import require_measurements
from hansa.crypto.attestation.vendor_chain import verify_chain, verify_signature
from hansa.errors import TrustError

NVIDIA_ROOTS: Final[Mapping[str, str]] = {
    "a90c4eb5acfd3e3d03a25db6a26b84f720ad0503196c627c21ddd48dd85b06a4": "NVIDIA Device Identity"
}
"""NVIDIA's root key, by the SHA-256 of the public key."""
_REQUEST_BYTES = 37
_SIGNATURE_BYTES = 96
_GET_MEASUREMENTS, _MEASUREMENTS = (
    bytes.fromhex("11e0"),
    bytes.fromhex("1160"),
)  # SPDM version 1.1, then the message code
_ECDSA_P384_SHA384: Final = "1.2.840.10045.4.3.3"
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
    response = report[_REQUEST_BYTES:]
    if report[:2] != _GET_MEASUREMENTS or response[:2] != _MEASUREMENTS:
        raise TrustError("the evidence is not an NVIDIA GPU attestation report")

    record_end = 8 + int.from_bytes(response[5:8], "little")
    opaque_end = record_end + 34 + int.from_bytes(response[record_end + 32 : record_end + 34], "little")
    if len(response) < opaque_end + _SIGNATURE_BYTES:
        raise TrustError("the GPU's report is truncated")

    signature = response[opaque_end : opaque_end + _SIGNATURE_BYTES]
    der_signature = encode_dss_signature(int.from_bytes(signature[:48], "big"), int.from_bytes(signature[48:], "big"))
    certificate = verify_chain(chain, roots, at)[0]
    verify_signature(certificate.key, _ECDSA_P384_SHA384, der_signature, report[: _REQUEST_BYTES + opaque_end])
    firmware = dict(_parse_tlv(response[record_end + 34 : opaque_end])).get(_FIRMWARE_ID_FIELD, b"")
    if len(firmware) != 48 or firmware not in certificate.extensions.get(_FIRMWARE_ID_OID, b""):
        raise TrustError("firmware ID mismatch between the GPU's report and its certificate")
    if report[4:36] != nonce:
        raise TrustError("the GPU's report is bound to another nonce; ask for a new one")

    # A measurement block is: index, specification and size; then the value type, the digest's size and the digest.
    digests = {index & 0xFF: value[3:] for index, value in _parse_tlv(response[8:record_end])}
    for index, accepted in policy.measurements.items():
        if digests.get(index, b"").hex() not in accepted:
            raise TrustError(f"the policy does not list the GPU's measurement {index}: {digests.get(index, b'').hex()}")

    return digests


def _parse_tlv(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the (type, value) pairs of a TLV sequence whose type and length are two bytes each."""
    offset = 0
    while offset < len(data):
        tag, length = (int.from_bytes(data[start : start + 2], "little") for start in (offset, offset + 2))
        yield tag, data[offset + 4 : offset + 4 + length]
        offset += 4 + length
