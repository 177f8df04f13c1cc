"""X.509 path validation from an attestation key to its vendor's root.

This module parses DER itself, because AMD gives each processor's certificate the serial number 0, which RFC 5280
forbids and ``cryptography`` is about to reject. Its general ASN.1 decoder cannot return the signed bytes in version 47.
Signatures are still verified by ``cryptography``. Roots are pinned by the digest of their public key.

Of the checks in RFC 5280, sections 4.1 and 6.1, it makes these: signatures, validity periods, each issuer's CA flag and
key usage, and path length constraints. Revocation is left to the caller.
"""

from __future__ import annotations

import hashlib
import re
from base64 import b64decode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final, final

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat import asn1
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import load_der_public_key
from cryptography.x509 import ObjectIdentifier

from hansa.errors import TrustError

MAX_CERTIFICATE: Final = 1 << 14
"""The maximum size of a certificate in bytes; real ones have up to 2,000."""
MAX_CHAIN: Final = 8
"""The maximum chain length, which bounds the work that untrusted input can cause; real chains have up to 5."""
ECDSA_SHA256: Final = "1.2.840.10045.4.3.2"
"""The OID of ECDSA signatures with SHA-256."""
ECDSA_SHA384: Final = "1.2.840.10045.4.3.3"
"""The OID of ECDSA signatures with SHA-384."""
_ECDSA: Final[Mapping[str, hashes.HashAlgorithm]] = {ECDSA_SHA256: hashes.SHA256(), ECDSA_SHA384: hashes.SHA384()}
_PSS: Final = "1.2.840.113549.1.1.10"
_TIME_FORMATS: Final = {23: "%y%m%d%H%M%SZ", 24: "%Y%m%d%H%M%SZ"}  # by tag: UTCTime and GeneralizedTime
_EXTENSIONS: Final = 0xA3  # the [3] tag of TBSCertificate.extensions
_BASIC_CONSTRAINTS: Final = "2.5.29.19"
_CA_TRUE: Final = b"\x01\x01\xff"  # the BOOLEAN cA, true
_KEY_USAGE: Final = "2.5.29.15"
_KEY_CERT_SIGN: Final = 1 << 2  # keyCertSign, in the first byte of the BIT STRING


@final
@dataclass(frozen=True, slots=True)
class Element:
    """One DER element: its tag, its content and its full encoding."""

    tag: int
    content: bytes
    encoded: bytes


def parse_der(data: bytes) -> list[Element]:
    """Parse consecutive DER elements.

    Raises:
        TrustError: an element is truncated.

    >>> [(element.tag, element.content) for element in parse_der(bytes.fromhex("020105" "0402abcd"))]
    [(2, b'\\x05'), (4, b'\\xab\\xcd')]
    """
    elements = []
    offset = 0
    while offset < len(data):
        # An element is one byte of tag, one byte of length, and then its content from `start` on.
        start = offset + 2
        length = int.from_bytes(data[offset + 1 : start], "big")
        if length >= 0x80:  # the long form: the low bits say how many further bytes hold the length
            start += length - 0x80
            length = int.from_bytes(data[offset + 2 : start], "big")

        end = start + length
        if end > len(data):
            raise TrustError("truncated DER element")

        elements.append(Element(tag=data[offset], content=data[start:end], encoded=data[offset:end]))
        offset = end

    return elements


def decode_oid(element: Element) -> str:
    """Decode an object identifier (OID) to dotted notation.

    Raises:
        TrustError: it is malformed.
    """
    try:
        return asn1.decode_der(ObjectIdentifier, element.encoded).dotted_string
    except ValueError:
        raise TrustError("malformed object identifier in the evidence") from None


@final
@dataclass(frozen=True, slots=True)
class Certificate:
    """The fields of a certificate that path validation needs.

    Args:
        serial: the serial number.
        signed: the encoded TBSCertificate.
        algorithm: the OID of the signature algorithm.
        signature: the signature value.
        issuer, subject: DER-encoded names.
        not_before, not_after: the validity period.
        key: the public key, as a DER SubjectPublicKeyInfo.
        extensions: each extension's value, by OID.
    """

    serial: int
    signed: bytes
    algorithm: str
    signature: bytes
    issuer: bytes
    subject: bytes
    not_before: datetime
    not_after: datetime
    key: bytes
    extensions: Mapping[str, bytes]


def read_certificate(data: bytes) -> Certificate:
    """Parse a DER certificate.

    Raises:
        TrustError: it is malformed.
    """
    if len(data) <= MAX_CERTIFICATE:
        with suppress(ValueError, IndexError, KeyError, TrustError):
            return _parse_certificate(data)
    raise TrustError("the evidence holds a certificate that cannot be read")


def _parse_certificate(data: bytes) -> Certificate:
    """Parse the structure of RFC 5280, section 4.1. A malformed one raises one of the errors that the caller catches."""
    (outer,) = parse_der(data)
    signed, algorithm, signature = parse_der(outer.content)
    _version, serial, _algorithm, issuer, validity, subject, key, *optional_fields = parse_der(signed.content)
    not_before, not_after = (_parse_time(element) for element in parse_der(validity.content))

    extensions = {}
    for optional_field in optional_fields:
        if optional_field.tag == _EXTENSIONS:
            extensions.update(_parse_extensions(optional_field))

    return Certificate(
        serial=int.from_bytes(serial.content, "big"),
        signed=signed.encoded,
        algorithm=decode_oid(parse_der(algorithm.content)[0]),
        signature=signature.content[1:],  # a BIT STRING starts with its number of unused bits
        issuer=issuer.encoded,
        subject=subject.encoded,
        not_before=not_before,
        not_after=not_after,
        key=key.encoded,
        extensions=extensions,
    )


def _parse_extensions(tagged: Element) -> dict[str, bytes]:
    """Return the value of each extension in ``TBSCertificate.extensions``, by OID."""
    sequence = parse_der(tagged.content)[0]
    values = {}
    for extension in parse_der(sequence.content):
        name, *_critical, value = parse_der(extension.content)
        values[decode_oid(name)] = value.content
    return values


def parse_pem_chain(pem: str) -> list[bytes]:
    """Extract the DER certificates from PEM text.

    Raises:
        TrustError: a block is not valid base64.
    """
    try:
        return [b64decode(block) for block in re.findall(r"-----BEGIN CERTIFICATE-----([^-]*)-----END", pem)]
    except ValueError:
        raise TrustError("the evidence holds a certificate that cannot be read") from None


def verify_chain(chain: Sequence[bytes], roots: Mapping[str, str], at: datetime) -> list[Certificate]:
    """Validate a certificate chain up to a vendor's root, and return the parsed certificates.

    Args:
        chain: DER certificates, from the leaf to the root.
        roots: the name of each trusted root, by the hexadecimal SHA-256 of its public key.
        at: the time of verification.

    Raises:
        TrustError: the root is not trusted, or a certificate is invalid.
    """
    if not 2 <= len(chain) <= MAX_CHAIN:
        raise TrustError("the evidence lacks the certificates up to its vendor's root, or has too many")

    certificates = [read_certificate(der) for der in chain]
    root = certificates[-1]
    if hashlib.sha256(root.key).hexdigest() not in roots:
        raise TrustError("the evidence ends at a root that is not trusted here")

    # The root is its own issuer.
    for depth, (certificate, issuer) in enumerate(pairwise([*certificates, root])):
        if not certificate.not_before <= at <= certificate.not_after:
            raise TrustError(
                f"a certificate of the evidence is expired or not yet valid: valid from {certificate.not_before} "
                f"to {certificate.not_after}"
            )

        # The CAs between the issuer and the leaf. For the root's own signature they are the same as one step earlier.
        intermediates = min(depth, len(certificates) - 2)
        if certificate.issuer != issuer.subject or not _may_issue(issuer, intermediates):
            raise TrustError("a certificate of the evidence was not issued by the next one")
        verify_signature(issuer.key, certificate.algorithm, certificate.signature, certificate.signed)

    return certificates


def _may_issue(issuer: Certificate, intermediates: int) -> bool:
    """Return whether a certificate may act as a CA with ``intermediates`` CAs between it and the leaf."""
    constraints = parse_der(issuer.extensions.get(_BASIC_CONSTRAINTS, b""))
    if not constraints or not constraints[0].content.startswith(_CA_TRUE):
        return False

    _ca_flag, *path_length = parse_der(constraints[0].content)
    key_usage = parse_der(issuer.extensions.get(_KEY_USAGE, b""))

    # Both restrictions are optional.
    if path_length and intermediates > int.from_bytes(path_length[0].content, "big"):
        return False
    if not key_usage:
        return True

    usage_bits = int.from_bytes(key_usage[0].content[1:2], "big")  # Byte 0 is the BIT STRING's number of unused bits.
    return bool(usage_bits & _KEY_CERT_SIGN)


def verify_signature(key: bytes, algorithm: str, signature: bytes, signed: bytes) -> None:
    """Verify an RSA-PSS signature with SHA-384, or an ECDSA signature with SHA-256 or SHA-384.

    Raises:
        TrustError: the signature is invalid, or the algorithm is unsupported.
    """
    try:
        public = load_der_public_key(key)
        if algorithm == _PSS and isinstance(public, rsa.RSAPublicKey):
            digest = hashes.SHA384()
            public.verify(signature, signed, padding.PSS(padding.MGF1(digest), digest.digest_size), digest)
            return
        if algorithm in _ECDSA and isinstance(public, ec.EllipticCurvePublicKey):
            public.verify(signature, signed, ec.ECDSA(_ECDSA[algorithm]))
            return
    except InvalidSignature, UnsupportedAlgorithm, ValueError:
        pass

    # Every path but a successful verification ends here, including an algorithm that does not suit the key.
    raise TrustError("invalid signature in the evidence")


def _parse_time(element: Element) -> datetime:
    """Parse a UTCTime or a GeneralizedTime."""
    time_format = _TIME_FORMATS[element.tag]
    return datetime.strptime(element.content.decode("ascii"), time_format).replace(tzinfo=UTC)
