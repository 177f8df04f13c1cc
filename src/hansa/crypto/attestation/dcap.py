"""Intel DCAP quote verification, common to TDX and SGX.

Five signatures lead from a workload to Intel: the attestation key signs the quote; the report of the quoting enclave
(QE) binds that key; the processor's provisioning certification key (PCK) signs the QE report; and the PCK certificate
chains to Intel's root. Verification also needs the *collateral*, which Intel reissues monthly: certificate revocation
lists (CRLs), the QE identity, and the TCB info with the status of each firmware level.

The *TCB* (trusted computing base) is the platform's firmware and microcode, each component of which has a security
version number (SVN). The TCB info lists *levels*, which are minimum SVNs with a status such as ``UpToDate``; the first
level that a platform meets gives its status. The FMSPC and the PCE ID name the kind of platform that it is for.

A caller runs :func:`verify_quote` for the signatures, and then :func:`require_statuses` for its own policy.

References: Intel, SGX ECDSA Quote Library API and TDX DCAP Quoting Library API, appendices "Quote Format"; Intel
Provisioning Certification Service, version 4, for the collateral.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from hansa.crypto.attestation.vendor_chain import (
    ECDSA_SHA256,
    Certificate,
    decode_oid,
    parse_der,
    parse_pem_chain,
    verify_chain,
    verify_signature,
)
from hansa.errors import TrustError

INTEL_ROOTS: Final[Mapping[str, str]] = {
    "a0af031289f5d5d4132f9186068a7fc13628633ba235777472e29b6b6c67a49e": "Intel SGX"
}
"""Intel's root key, by the SHA-256 of the public key."""
MAX_QUOTE: Final = 1 << 14
"""The maximum size of a quote in bytes; a real one has about 5,000."""
HEADER_BYTES: Final = 48
"""The size of a quote's header in bytes."""
_SIGNATURE_BYTES: Final = 64
_KEY_BYTES: Final = 64
"""The sizes of a raw ECDSA P-256 signature (r and s) and of a raw public key (x and y)."""
_UNCOMPRESSED_POINT: Final = b"\x04"
"""The SEC 1 prefix of a point with both coordinates."""
_TCB_SIGNER_NAME: Final = b"Intel SGX TCB Signing"
_DER_SEQUENCE: Final = 0x30

# The QE report is an SGX report body, of which these fields are checked.
_QE_REPORT_BYTES: Final = 384
_MISCSELECT: Final = slice(16, 20)
_ATTRIBUTES: Final = slice(48, 64)
_MRSIGNER: Final = slice(128, 160)
_ISVPRODID: Final = slice(256, 258)
_ISVSVN: Final = slice(258, 260)
_KEY_DIGEST: Final = slice(320, 352)  # the first half of the report data

# Types of certification data.
_PEM_CHAIN: Final = 5
_QE_REPORT_DATA_TYPE: Final = 6

# The SGX extension of a PCK certificate, and the OID suffixes of its fields.
_SGX_EXTENSION_OID: Final = "1.2.840.113741.1.13.1"
_TCB: Final = "2"  # holds the security versions of 16 components, 2.1 to 2.16, and the next field
_PCE_SVN: Final = "2.17"
_PCE_ID: Final = "3"
_FMSPC: Final = "4"


@final
@dataclass(frozen=True, slots=True)
class Layout:
    """A quote format.

    Args:
        name: its name in errors.
        prefix: the header's prefix: version, attestation key type and TEE type.
        body_bytes: the size of the report body.
        tcb_info_id, qe_identity_id: the expected ``id`` of these two documents in the collateral.
        nested: whether the QE's certification data has its own envelope, as from version 4.
        body_descriptor: the body's type and size, which precede it from version 5.
    """

    name: str
    prefix: bytes
    body_bytes: int
    tcb_info_id: str
    qe_identity_id: str
    nested: bool
    body_descriptor: bytes = b""

    @property
    def body_offset(self) -> int:
        """The offset of the report body."""
        return HEADER_BYTES + len(self.body_descriptor)

    def matches(self, quote: bytes) -> bool:
        """Return whether a quote has this format."""
        return quote.startswith(self.prefix) and quote[HEADER_BYTES : self.body_offset] == self.body_descriptor


@final
@dataclass(frozen=True, slots=True)
class Collateral:
    """Intel's verification collateral; every part is signed by Intel.

    Args:
        tcb_info, qe_identity: the exact bytes of these JSON documents, without the envelope that holds their
            signatures.
        tcb_info_signature, qe_identity_signature: 64 bytes each.
        issuers: their signer's certificate chain up to Intel's root, in DER.
        pck_crl, root_crl: the certificate revocation lists, in DER.
    """

    tcb_info: bytes
    tcb_info_signature: bytes
    qe_identity: bytes
    qe_identity_signature: bytes
    issuers: Sequence[bytes]
    pck_crl: bytes
    root_crl: bytes


@final
@dataclass(frozen=True, slots=True)
class VerifiedQuote:
    """A quote whose signatures are verified up to Intel's root.

    Args:
        body: the report body.
        versions: the security version numbers in the PCK certificate, by OID suffix ``"2.1"`` to ``"2.17"``.
        tcb: Intel's TCB info for this platform.
        qe_status: the TCB status of the quoting enclave.
    """

    body: bytes
    versions: Mapping[str, int]
    tcb: Mapping[str, Any]
    qe_status: str


@final
@dataclass(frozen=True, slots=True)
class _Quote:
    """The fields of a quote, in wire order. ``signed`` is the header and the report body, which ``signature`` covers."""

    signed: bytes
    signature: bytes
    attestation_key: bytes
    qe_report: bytes
    qe_signature: bytes
    qe_authentication_data: bytes
    pck_chain: list[bytes]


def read_collateral(text: str) -> Collateral:
    """Parse collateral from a JSON object with the field names of ``dcap-qvl``, whose signed documents are strings.

    Raises:
        TrustError: a field is missing or malformed.
    """
    try:
        fields = {str(name): str(value) for name, value in json.loads(text).items()}
        return Collateral(
            tcb_info=fields["tcb_info"].encode(),
            tcb_info_signature=bytes.fromhex(fields["tcb_info_signature"]),
            qe_identity=fields["qe_identity"].encode(),
            qe_identity_signature=bytes.fromhex(fields["qe_identity_signature"]),
            issuers=parse_pem_chain(fields["tcb_info_issuer_chain"]),
            pck_crl=bytes.fromhex(fields["pck_crl"]),
            root_crl=bytes.fromhex(fields["root_ca_crl"]),
        )
    except ValueError, KeyError, AttributeError, RecursionError:
        raise TrustError("the collateral cannot be read") from None


@contextmanager
def reading_collateral() -> Iterator[None]:
    """Turn a missing or mistyped field of a signed document, as in a format that Intel has changed, into a TrustError."""
    try:
        yield
    except LookupError, TypeError, ValueError, AttributeError, OverflowError, RecursionError:
        raise TrustError("the collateral or the PCK certificate is signed, but has an unsupported format") from None


@reading_collateral()
def verify_quote(
    quote: bytes, layout: Layout, collateral: Collateral, at: datetime, roots: Mapping[str, str]
) -> VerifiedQuote:
    """Verify all signatures of a quote and of its collateral.

    Raises:
        TrustError: a signature is invalid, or a part is expired, revoked or for another platform.
    """
    parts = _parse_quote(quote, layout)
    pck_chain = verify_chain(parts.pck_chain, roots, at)
    pck = pck_chain[0]
    _verify_quote_signatures(parts, pck)

    signer_chain = verify_chain(collateral.issuers, roots, at)
    signer = signer_chain[0]
    if _TCB_SIGNER_NAME not in signer.subject:
        raise TrustError("the collateral is not signed by Intel's TCB signing key")
    _require_unrevoked_chains(pck_chain, signer_chain, collateral, at)

    tcb = _verify_document(collateral.tcb_info, collateral.tcb_info_signature, signer, layout.tcb_info_id, at)
    qe_identity = _verify_document(
        collateral.qe_identity, collateral.qe_identity_signature, signer, layout.qe_identity_id, at
    )

    return VerifiedQuote(
        body=parts.signed[layout.body_offset :],
        versions=_read_platform_versions(pck, tcb),
        tcb=tcb,
        qe_status=_check_qe_identity(parts.qe_report, qe_identity),
    )


def _verify_quote_signatures(parts: _Quote, pck: Certificate) -> None:
    """Follow the signatures from the PCK, through the QE report and the attestation key, down to the quote."""
    _verify_raw(pck.key, parts.qe_signature, parts.qe_report)

    key_digest = hashlib.sha256(parts.attestation_key + parts.qe_authentication_data).digest()
    if parts.qe_report[_KEY_DIGEST] != key_digest:
        raise TrustError("the quoting enclave does not vouch for the quote's key")

    _verify_raw(_public_key(parts.attestation_key), parts.signature, parts.signed)


def _require_unrevoked_chains(
    pck_chain: Sequence[Certificate], signer_chain: Sequence[Certificate], collateral: Collateral, at: datetime
) -> None:
    """Check every certificate below the root, in the chains of the PCK and of the collateral's signer, against a CRL."""
    # The collateral has the CRLs of the PCK's CA and of the root, and none for any further intermediate CA.
    if len(pck_chain) != 3 or len(signer_chain) != 2:
        raise TrustError("the evidence has an issuer that no CRL in the collateral covers")

    pck, pck_ca, pck_root = pck_chain
    signer, signer_root = signer_chain
    _require_unrevoked(pck, pck_ca, collateral.pck_crl, at)
    _require_unrevoked(pck_ca, pck_root, collateral.root_crl, at)
    _require_unrevoked(signer, signer_root, collateral.root_crl, at)


def _read_platform_versions(pck: Certificate, tcb: Mapping[str, Any]) -> dict[str, int]:
    """Return the security versions in the PCK certificate, after checking that the TCB info is for its platform."""
    fields = _parse_sgx_extension(pck.extensions.get(_SGX_EXTENSION_OID, b""))
    fmspc = bytes.fromhex(tcb["fmspc"])
    pce_id = bytes.fromhex(tcb["pceId"])
    if fields.get(_FMSPC) != fmspc or fields.get(_PCE_ID) != pce_id:
        raise TrustError("the collateral is for another platform: FMSPC or PCE ID mismatch")

    return {name: int.from_bytes(value, "big") for name, value in fields.items() if name.startswith(f"{_TCB}.")}


@reading_collateral()
def require_statuses(
    quote: VerifiedQuote, accepted: Sequence[str], meets_level: Callable[[Mapping[str, Any]], bool] = lambda _: True
) -> None:
    """Check the TCB status of the quoting enclave and of the platform.

    Args:
        quote: the verified quote.
        accepted: the accepted statuses.
        meets_level: an additional test of whether the report body meets a TCB level.

    Raises:
        TrustError: a status is not accepted.
    """
    platform_status = "unknown"
    for level in quote.tcb["tcbLevels"]:
        minimum = level["tcb"]
        if _pck_meets_level(quote.versions, minimum) and meets_level(minimum):
            platform_status = str(level["tcbStatus"])
            break

    require_status(quote.qe_status, accepted)
    require_status(platform_status, accepted)


def _pck_meets_level(versions: Mapping[str, int], minimum: Mapping[str, Any]) -> bool:
    """Return whether every security version in the PCK certificate reaches a TCB level's minimum."""
    components = enumerate(minimum["sgxtcbcomponents"], start=1)
    if not all(versions[f"{_TCB}.{number}"] >= component["svn"] for number, component in components):
        return False
    return bool(versions[_PCE_SVN] >= minimum["pcesvn"])


def require_status(status: str, accepted: Sequence[str]) -> None:
    """Check one TCB status.

    Raises:
        TrustError: it is not accepted.
    """
    if status not in accepted:
        raise TrustError(f"TCB status {status} is not among the policy's statuses; update the platform's firmware")


def _parse_quote(quote: bytes, layout: Layout) -> _Quote:
    """Split a quote into its fields."""
    if not layout.matches(quote) or len(quote) > MAX_QUOTE:
        raise TrustError(f"unsupported quote format: expected {layout.name}")

    rest = memoryview(quote)

    def take(length: int) -> bytes:
        """Consume the next ``length`` bytes of the quote."""
        nonlocal rest
        if length > len(rest):
            raise TrustError("the quote is truncated")

        part = bytes(rest[:length])
        rest = rest[length:]
        return part

    def take_int(length: int) -> int:
        return int.from_bytes(take(length), "little")

    signed = take(layout.body_offset + layout.body_bytes)
    take(4)  # the size of everything that follows
    signature = take(_SIGNATURE_BYTES)
    attestation_key = take(_KEY_BYTES)

    if layout.nested:
        envelope_type = take_int(2)
        if envelope_type != _QE_REPORT_DATA_TYPE:
            raise TrustError("the quote's key is not certified by a quoting enclave")
        take(4)  # the size of the envelope's content

    qe_report = take(_QE_REPORT_BYTES)
    qe_signature = take(_SIGNATURE_BYTES)
    authentication_size = take_int(2)
    qe_authentication_data = take(authentication_size)

    certification_type = take_int(2)
    if certification_type != _PEM_CHAIN:
        raise TrustError("the quote lacks the certificates of its processor")
    pem_size = take_int(4)
    pem = take(pem_size).decode("latin-1")

    return _Quote(
        signed=signed,
        signature=signature,
        attestation_key=attestation_key,
        qe_report=qe_report,
        qe_signature=qe_signature,
        qe_authentication_data=qe_authentication_data,
        pck_chain=parse_pem_chain(pem),
    )


def _public_key(point: bytes) -> bytes:
    """Convert a raw 64-byte P-256 point to a DER SubjectPublicKeyInfo."""
    try:
        key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), _UNCOMPRESSED_POINT + point)
    except ValueError:
        raise TrustError("the quote's attestation key is not a valid P-256 point") from None
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def _verify_raw(key: bytes, signature: bytes, signed: bytes) -> None:
    """Verify a raw ECDSA signature: r and s, 32 bytes each."""
    r = int.from_bytes(signature[:32], "big")
    s = int.from_bytes(signature[32:], "big")
    verify_signature(key, ECDSA_SHA256, encode_dss_signature(r, s), signed)


def _require_unrevoked(certificate: Certificate, issuer: Certificate, crl_der: bytes, at: datetime) -> None:
    """Check a certificate against its issuer's CRL."""
    try:
        crl = x509.load_der_x509_crl(crl_der)
        key = load_der_public_key(issuer.key)
        authentic = isinstance(key, ec.EllipticCurvePublicKey) and crl.is_signature_valid(key)
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise TrustError("a CRL in the collateral cannot be read") from None

    if not authentic:
        raise TrustError("a CRL in the collateral is not signed by its issuer")
    if crl.next_update_utc is None or not crl.last_update_utc <= at <= crl.next_update_utc:
        raise TrustError("a CRL is out of date; fetch the collateral again")
    if crl.get_revoked_certificate_by_serial_number(certificate.serial) is not None:
        raise TrustError("a certificate of the evidence is revoked")


def _verify_document(
    text: bytes, signature: bytes, signer: Certificate, expected_id: str, at: datetime
) -> dict[str, Any]:
    """Verify and parse a TCB info or QE identity document."""
    _verify_raw(signer.key, signature, text)
    document: dict[str, Any] = json.loads(text)

    actual_id = document.get("id")
    if actual_id != expected_id:  # early versions, also signed by Intel, have no id
        raise TrustError(f"the collateral is for {actual_id}, not {expected_id}")
    if not datetime.fromisoformat(document["issueDate"]) <= at <= datetime.fromisoformat(document["nextUpdate"]):
        raise TrustError("the collateral is out of date; fetch it again")

    return document


def apply_mask(value: bytes, mask: str) -> bytes:
    """Return the bitwise AND of a value and a hexadecimal mask."""
    return bytes(byte & mask_byte for byte, mask_byte in zip(value, bytes.fromhex(mask), strict=True))


def level_status(levels: Sequence[Mapping[str, Any]], version: int) -> str:
    """Return the status of the first TCB level that a security version meets."""
    for level in levels:
        if version >= level["tcb"]["isvsvn"]:
            return str(level["tcbStatus"])
    return "unknown"


def _check_qe_identity(report: bytes, identity: Mapping[str, Any]) -> str:
    """Check the quoting enclave against Intel's QE identity, and return its TCB status."""
    if not _matches_qe_identity(report, identity):
        raise TrustError("QE identity mismatch: the quote was not signed by Intel's quoting enclave")

    security_version = int.from_bytes(report[_ISVSVN], "little")
    return level_status(identity["tcbLevels"], security_version)


def _matches_qe_identity(report: bytes, identity: Mapping[str, Any]) -> bool:
    """Return whether a report has the features, the attributes, the signer and the product ID of Intel's enclave."""
    if apply_mask(report[_MISCSELECT], identity["miscselectMask"]) != bytes.fromhex(identity["miscselect"]):
        return False
    if apply_mask(report[_ATTRIBUTES], identity["attributesMask"]) != bytes.fromhex(identity["attributes"]):
        return False
    if report[_MRSIGNER] != bytes.fromhex(identity["mrsigner"]):
        return False
    return bool(int.from_bytes(report[_ISVPRODID], "little") == identity["isvprodid"])


def _parse_sgx_extension(extension: bytes) -> dict[str, bytes]:
    """Return the values of the PCK certificate's SGX extension by OID suffix: ``"4"``, or ``"2.17"`` if nested."""
    values: dict[str, bytes] = {}
    for sequence in parse_der(extension):
        for entry in parse_der(sequence.content):
            name, value = parse_der(entry.content)
            oid = decode_oid(name)
            if value.tag == _DER_SEQUENCE and oid == f"{_SGX_EXTENSION_OID}.{_TCB}":
                values |= _parse_sgx_extension(value.encoded)
            else:
                values[oid.removeprefix(f"{_SGX_EXTENSION_OID}.")] = value.content

    return values
