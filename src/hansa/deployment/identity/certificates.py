"""Hansa's X.509 certificate profile (RFC 5280) and its strict validation.

A member certificate is X.509 v3 with a P-256 key, signed directly by the CA with ECDSA and SHA-256. It has exactly
these extensions, in this order:

====================== ======== ==============================================================================
extension              critical content
====================== ======== ==============================================================================
basicConstraints       yes      not a CA
keyUsage               yes      digitalSignature
extendedKeyUsage       no       serverAuth for the hub, both for a node, clientAuth for all others
subjectAltName         no       one URI, ``hansa://<federation>/<kind>/<name>``; hub and nodes also a DNS name
authorityKeyIdentifier no       derived from the CA's key (RFC 5280, section 4.2.1.2, method 1)
SEALING_KEYS           no       64 bytes: the Ed25519 and X25519 public keys; absent in an invitation
====================== ======== ==============================================================================

An invitation's URI is ``hansa://<federation>/invited/<kind>/<name>``. The CA certificate has the URI
``hansa://<federation>/authority`` and a path length of 0, so no member can certify another.

*Guarantee*: validation rebuilds the extensions from the parsed identity and keys and requires an exact match, so a
:class:`Certificate` cannot carry an unchecked extension.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID, SignatureAlgorithmOID

from hansa.deployment.identity.keys import SealingPublic, pem_blocks, public_der, require_p256
from hansa.deployment.identity.names import Identity, party_name
from hansa.errors import IdentityError

HUB_TLS_NAME: Final = "hub.hansa.invalid"
"""The hub's TLS server name at any address; clients override the target name with it. RFC 2606 reserves ``.invalid``."""
NODE_TLS_ZONE: Final = "node.hansa.invalid"
"""The DNS zone of the TLS server names used between nodes; see :func:`tls_name`."""
BACKDATE: Final = 2 * 3600.0
"""Seconds by which ``notBefore`` precedes issuance, to tolerate clock skew."""
HANSA_ARC: Final = "2.25.312317967701856387344952328474409365179"
"""Hansa's OID arc: a random UUID (ITU-T X.667), which needs no registration."""
SEALING_KEYS: Final = x509.ObjectIdentifier(f"{HANSA_ARC}.1")
"""OID of the extension that carries the sealing keys."""
MAX_CERTIFICATE: Final = 4096
"""Maximum size of a PEM certificate, in bytes."""

PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
    x509.ExtensionNotFound,
)
"""The exceptions that the X.509 library raises on malformed input."""


@final
@dataclass(frozen=True)
class Certificate:
    """A certificate whose issuer, profile and keys have been verified.

    Args:
        identity: the subject.
        serial: unique per CA; up to 159 bits, so it does not fit an SQLite INTEGER.
        not_before: start of the validity period, in POSIX seconds.
        not_after: end of the validity period, in POSIX seconds.
        sealing: the sealing keys bound to the identity; None in an invitation.
        tls: the public TLS key, as DER.
        pem: the encoded certificate.
    """

    identity: Identity
    serial: int
    not_before: float
    not_after: float
    sealing: SealingPublic | None
    tls: bytes
    pem: bytes

    def has_expired(self, now: float) -> bool:
        """Return whether the validity period is over at ``now``."""
        return now > self.not_after

    def require_valid(self, now: float) -> None:
        """Check that the certificate is valid at ``now``.

        Raises:
            IdentityError: it has expired or is not yet valid.
        """
        if not now <= self.not_after:  # negated so that NaN fails
            # The hub may relay this error, in which case the clock is the hub's.
            raise IdentityError(
                f"the certificate of {self.identity} expired on {date(self.not_after)}, and the verifier's clock says "
                f"{date(now)}; correct that clock, or ask the operator for a new invitation"
            )
        if now < self.not_before:
            raise IdentityError(
                f"the certificate of {self.identity} is not valid before {date(self.not_before)}, and the verifier's "
                f"clock says {date(now)}; check the clocks of both machines"
            )


@final
@dataclass(frozen=True, eq=False)
class Anchor:
    """The trust anchor: a federation's self-signed CA certificate."""

    federation: str
    certificate: x509.Certificate
    public_key: ec.EllipticCurvePublicKey
    not_before: float
    not_after: float
    pem: bytes


def read(pem: bytes, authority_pem: bytes, now: float) -> Certificate:
    """Parse a certificate and verify that the CA issued it and that it is valid at ``now``.

    Args:
        pem: a single certificate.
        authority_pem: the trusted CA certificate.
        now: POSIX seconds.

    Raises:
        IdentityError: validation failed.
    """
    certificate = read_undated(pem, authority_pem)
    certificate.require_valid(now)
    return certificate


def read_undated(pem: bytes, authority_pem: bytes) -> Certificate:
    """Parse and verify a certificate like :func:`read`, but accept one that has expired or is not yet valid.

    Raises:
        IdentityError: validation failed.
    """
    return _read_undated(pem, authority_pem)


@lru_cache(maxsize=1024)
def _read_undated(pem: bytes, authority_pem: bytes) -> Certificate:
    """Implement :func:`read_undated`. Cached, because the hub checks a party's certificate on every message."""
    anchor = read_anchor(authority_pem)
    parsed = _parse(pem)
    _require_issuer(parsed, anchor)

    try:
        tls = require_p256(parsed.public_key())
        identity = _identity(parsed)
        sealing = _sealing(parsed)
        _require_extensions(parsed, member_extensions(identity, sealing, anchor.public_key))
    except PARSE_ERRORS as error:
        raise IdentityError(f"not a Hansa certificate: {error}") from None

    if identity.federation != anchor.federation:
        raise IdentityError(
            f"certificate for federation '{identity.federation}' issued by the CA of '{anchor.federation}'"
        )
    is_invitation = identity.kind == "invited"
    has_sealing_keys = sealing is not None
    if has_sealing_keys == is_invitation:
        raise IdentityError(
            f"invalid certificate of {identity}: members must have sealing keys, and invitations must not"
        )

    not_before, not_after = _validity(parsed)
    if not_before < anchor.not_before or not_after > anchor.not_after:
        raise IdentityError(f"the certificate of {identity} exceeds its CA's validity period")

    return Certificate(
        identity=identity,
        serial=parsed.serial_number,
        not_before=not_before,
        not_after=not_after,
        sealing=sealing,
        tls=public_der(tls),
        pem=_pem(parsed),
    )


def _require_issuer(parsed: x509.Certificate, anchor: Anchor) -> None:
    """Check that the CA has signed a certificate."""
    try:
        parsed.verify_directly_issued_by(anchor.certificate)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        raise IdentityError(
            f"certificate not issued by the CA of federation '{anchor.federation}'; it is corrupt or belongs to "
            "another federation"
        ) from None


def read_anchor(pem: bytes) -> Anchor:
    """Parse a CA certificate and check its profile and self-signature. The caller decides whether to trust it.

    Raises:
        IdentityError: it is not a Hansa CA certificate.
    """
    parsed = _parse(pem)
    try:
        key = require_p256(parsed.public_key())
        parsed.verify_directly_issued_by(parsed)
        uris = _uris(parsed)
        federation = ""  # an invalid name, which party_name rejects
        if len(uris) == 1:
            federation = uris[0].removeprefix("hansa://").removesuffix("/authority")
        _require_extensions(parsed, authority_extensions(party_name(federation, "federation"), key))
    except InvalidSignature:
        raise IdentityError("not a CA certificate: it is not self-signed") from None
    except PARSE_ERRORS as error:
        raise IdentityError(f"not a Hansa CA certificate: {error}") from None

    not_before, not_after = _validity(parsed)
    return Anchor(
        federation=federation,
        certificate=parsed,
        public_key=key,
        not_before=not_before,
        not_after=not_after,
        pem=_pem(parsed),
    )


def member_extensions(
    identity: Identity, sealing: SealingPublic | None, authority: ec.EllipticCurvePublicKey
) -> list[x509.Extension[x509.ExtensionType]]:
    """Build the extensions of a certificate for ``identity``, for both issuance and validation."""
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    server_auth = ExtendedKeyUsageOID.SERVER_AUTH
    client_auth = ExtendedKeyUsageOID.CLIENT_AUTH
    usages = [client_auth]
    if identity.kind == "hub":
        names.append(x509.DNSName(HUB_TLS_NAME))
        usages = [server_auth]
    elif identity.kind == "node":
        names.append(x509.DNSName(tls_name(identity.name)))
        usages = [client_auth, server_auth]

    extensions = [
        _extension(x509.BasicConstraints(ca=False, path_length=None), critical=True),
        _extension(_key_usage("digital_signature"), critical=True),
        _extension(x509.ExtendedKeyUsage(usages)),
        _extension(x509.SubjectAlternativeName(names)),
        _extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority)),
    ]
    if sealing is not None:
        extensions.append(_extension(x509.UnrecognizedExtension(SEALING_KEYS, sealing.raw)))

    return extensions


def tls_name(node: str) -> str:
    """Return a node's TLS server name, which is independent of its address.

    >>> tls_name("hospital-a")
    'hospital-a.node.hansa.invalid'
    """
    return f"{node}.{NODE_TLS_ZONE}"


def authority_extensions(federation: str, key: ec.EllipticCurvePublicKey) -> list[x509.Extension[x509.ExtensionType]]:
    """Build the extensions of the CA certificate."""
    return [
        _extension(x509.BasicConstraints(ca=True, path_length=0), critical=True),
        _extension(_key_usage("key_cert_sign"), critical=True),
        _extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"hansa://{federation}/authority")])),
        _extension(x509.SubjectKeyIdentifier.from_public_key(key)),
    ]


def date(time: float) -> str:
    """Format a POSIX timestamp for display.

    >>> date(1.75e9)
    '2025-06-15 15:06:40 UTC'
    """
    try:
        return datetime.fromtimestamp(time, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    except ValueError, OverflowError, OSError:
        return f"{time} seconds after 1970"


def _parse(pem: bytes) -> x509.Certificate:
    """Parse exactly one PEM certificate, and check its version, signature algorithm and encoding, but not its issuer."""
    if len(pem) > MAX_CERTIFICATE:
        raise IdentityError(f"certificate too large: {len(pem)} bytes, at most {MAX_CERTIFICATE} allowed")

    blocks = pem_blocks(pem)
    if [label for label, _ in blocks] != ["CERTIFICATE"]:
        raise IdentityError(
            "expected exactly one certificate in PEM; chains are not accepted, because the CA issues directly"
        )

    ((_, block),) = blocks
    try:
        parsed = x509.load_pem_x509_certificate(block)
        version = parsed.version
        algorithm = parsed.signature_algorithm_oid
    except PARSE_ERRORS:
        raise IdentityError("malformed certificate") from None

    if version is not x509.Version.v3 or algorithm != SignatureAlgorithmOID.ECDSA_WITH_SHA256:
        raise IdentityError("not a Hansa certificate: it must be X.509 v3, signed with ECDSA and SHA-256")

    require_canonical_signature(parsed.public_bytes(serialization.Encoding.DER), parsed.signature)
    return parsed


def require_canonical_signature(der: bytes, signature: bytes) -> None:
    """Check that ``der`` ends with the canonical encoding of its signature.

    The signature is an ASN.1 BIT STRING, which declares its number of unused trailing bits. If the trailing bits are
    zero, several counts decode to the same signature, which would make the encoding malleable.

    Raises:
        IdentityError: the encoding is not canonical.
    """
    bit_string_tag = 0x03
    length = len(signature) + 1  # the count of unused bits takes one byte
    unused_bits = 0
    if not der.endswith(bytes((bit_string_tag, length, unused_bits)) + signature):
        raise IdentityError("non-canonical signature encoding; the data was altered")


def _identity(parsed: x509.Certificate) -> Identity:
    """Return the one identity that a certificate names."""
    uris = _uris(parsed)
    if len(uris) != 1:
        raise IdentityError(f"not a Hansa certificate: it names {len(uris)} identities, and must name one")
    return Identity.from_uri(uris[0])


def _uris(parsed: x509.Certificate) -> list[str]:
    """Return the URIs among a certificate's subject alternative names."""
    names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def _sealing(parsed: x509.Certificate) -> SealingPublic | None:
    """Return the sealing keys in a certificate, or None if it lacks that extension."""
    for extension in parsed.extensions:
        if extension.oid == SEALING_KEYS and isinstance(extension.value, x509.UnrecognizedExtension):
            return SealingPublic.from_raw(extension.value.value)
    return None


def _require_extensions(parsed: x509.Certificate, expected: list[x509.Extension[x509.ExtensionType]]) -> None:
    """Check that a certificate has exactly the expected extensions, in their order."""
    actual = list(parsed.extensions)
    if actual == expected:
        return

    unexpected = [extension for extension in actual if extension not in expected]
    missing = [extension for extension in expected if extension not in actual]
    names = sorted({_oid_name(extension.oid) for extension in (*unexpected, *missing)}) or ["order of extensions"]
    raise IdentityError(f"not a Hansa certificate: unexpected or missing {', '.join(names)}")


def _oid_name(oid: x509.ObjectIdentifier) -> str:
    """Return an extension's name in words for an error message, or its dotted OID if it is not a standard one."""
    names = {value: name for name, value in vars(ExtensionOID).items() if isinstance(value, x509.ObjectIdentifier)}
    return names.get(oid, oid.dotted_string).replace("_", " ").lower()


def _validity(parsed: x509.Certificate) -> tuple[float, float]:
    """Return the start and the end of the validity period, in POSIX seconds."""
    return parsed.not_valid_before_utc.timestamp(), parsed.not_valid_after_utc.timestamp()


def _pem(parsed: x509.Certificate) -> bytes:
    return parsed.public_bytes(serialization.Encoding.PEM)


def _extension(value: x509.ExtensionType, *, critical: bool = False) -> x509.Extension[x509.ExtensionType]:
    return x509.Extension(value.oid, critical, value)


def _key_usage(only: str) -> x509.KeyUsage:
    """Return the key usage that allows only one use."""
    uses = (
        "digital_signature",
        "content_commitment",
        "key_encipherment",
        "data_encipherment",
        "key_agreement",
        "key_cert_sign",
        "crl_sign",
        "encipher_only",
        "decipher_only",
    )
    return x509.KeyUsage(**{use: use == only for use in uses})
