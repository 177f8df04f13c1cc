"""Proof, inside a TLS handshake, that a member holds the key of its expired certificate.

TLS rejects an expired certificate before the hub sees a request, and the hub admits no anonymous caller. A member whose
certificate has expired therefore presents a *proof*: a certificate for its TLS key that it has signed with that same key.
The handshake accepts the proof only if the hub has added an *anchor* for this key to its TLS trust store.

Neither is signed by the federation's CA, so :func:`~hansa.deployment.identity.certificates.read` rejects both. They name
no identity, and give no right by themselves; :mod:`hansa.deployment.hub.grace_period` decides what the caller may do.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from hansa.deployment.identity.certificates import PARSE_ERRORS
from hansa.deployment.identity.keys import make_tls_key, public_der, require_p256
from hansa.errors import IdentityError

_NOT_BEFORE: Final = datetime(2000, 1, 1, tzinfo=UTC)
_NOT_AFTER: Final = datetime(9999, 12, 31, tzinfo=UTC)
"""Proofs and anchors are always valid, because the hub applies the grace period to the member's real certificate."""
_NAME_DIGITS: Final = 12
"""The length of an anchor's name. A server sends the names of all its anchors in each handshake, so they are short."""


def make_proof(key: ec.EllipticCurvePrivateKey, name: str) -> bytes:
    """Return the PEM certificate with which the member ``name`` proves that it holds ``key``."""
    builder = _create_builder(_make_name(name), key.public_key())
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def make_anchor(tls: bytes) -> bytes:
    """Return the PEM certificate that makes a TLS server accept proofs of the public key ``tls``, given as DER."""
    key = require_p256(serialization.load_der_public_key(tls))
    builder = _create_builder(_name_anchor(key), key)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)

    # TLS does not verify a trust anchor's own signature. A throwaway key signs it, so that the CA never certifies an issuer.
    return builder.sign(make_tls_key(), hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def read_proof(pem: bytes) -> tuple[str, bytes] | None:
    """Return the name that a proof claims and its public key as DER, or None if ``pem`` is another kind of certificate.

    Only a completed TLS handshake shows that the caller holds this key. The name is unverified.
    """
    try:
        parsed = x509.load_pem_x509_certificate(pem)
        key = require_p256(parsed.public_key())
        if parsed.issuer != _name_anchor(key):
            return None
        (common_name,) = parsed.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    except (IdentityError, *PARSE_ERRORS):
        return None

    return str(common_name.value), public_der(key)


def _create_builder(subject: x509.Name, key: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
    """Begin a certificate for ``key`` whose issuer is the anchor of that key."""
    builder = x509.CertificateBuilder().serial_number(x509.random_serial_number())
    builder = builder.issuer_name(_name_anchor(key)).subject_name(subject).public_key(key)
    return builder.not_valid_before(_NOT_BEFORE).not_valid_after(_NOT_AFTER)


def _name_anchor(key: ec.EllipticCurvePublicKey) -> x509.Name:
    """Name an anchor after its key and not after its member, since anyone who connects can read the name."""
    return _make_name(hashlib.sha256(public_der(key)).hexdigest()[:_NAME_DIGITS])


def _make_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
