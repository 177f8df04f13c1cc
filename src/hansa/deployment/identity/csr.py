"""Certificate signing requests (CSRs) with proof of possession of a party's locally generated keys.

A CSR is a DER-encoded PKCS #10 request (RFC 2986), signed by the new TLS key. Its subject is a single common name,
the party's name. Its only attribute requests one extension, PROOF, of 128 bytes::

    32  Ed25519 public key
    32  X25519 public key
    64  Ed25519 signature over "hansa enrolment v1", a zero byte, the TLS key as DER, both public keys, and the name

The TLS key thus signs the whole request, and the Ed25519 key signs the TLS key, the X25519 key and the name, so a
party cannot claim another party's TLS or signing key. There is no proof of possession for the X25519 key: a party that
submits someone else's cannot decrypt anything.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Final, final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.x509.oid import NameOID, SignatureAlgorithmOID

from hansa.deployment.identity.certificates import HANSA_ARC, PARSE_ERRORS, Certificate, require_canonical_signature
from hansa.deployment.identity.keys import SealingKeys, SealingPublic, public_der, require_p256
from hansa.deployment.identity.names import party_name
from hansa.errors import IdentityError

PROOF: Final = x509.ObjectIdentifier(f"{HANSA_ARC}.2")
"""OID of the CSR extension that carries the sealing keys and the proof of possession."""
_EXTENSION_REQUEST: Final = x509.ObjectIdentifier("1.2.840.113549.1.9.14")
MAX_REQUEST: Final = 2048
"""Maximum size of a CSR, in bytes; a typical one has about 450."""
_KEYS_BYTES: Final = 64
_PROOF_BYTES: Final = 128
"""The size of the PROOF extension: the two sealing keys, and then the signature."""


@final
@dataclass(frozen=True)
class EnrolmentRequest:
    """A CSR whose two signatures have been verified.

    Args:
        name: the requested name.
        tls: the public TLS key, as DER.
        sealing: the public sealing keys.
    """

    name: str
    tls: bytes
    sealing: SealingPublic

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the name and the keys, in hex.

        The hub uses it to recognise a retry after a lost response. The CSR's bytes differ, because ECDSA is randomized.
        """
        parts = (self.name.encode("ascii"), self.tls, self.sealing.raw)
        return hashlib.sha256(b"".join(len(part).to_bytes(4, "big") + part for part in parts)).hexdigest()


def make_request(name: str, tls_key: ec.EllipticCurvePrivateKey, sealing: SealingKeys) -> bytes:
    """Build and sign a CSR for the party ``name``.

    Raises:
        IdentityError: the name is invalid, or the TLS key is not on P-256.
    """
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, party_name(name))])
    tls = public_der(require_p256(tls_key.public_key()))
    public = sealing.public
    proof = public.raw + sealing.sign.sign(_proof_message(name, tls, public))
    builder = x509.CertificateSigningRequestBuilder(subject)
    builder = builder.add_extension(x509.UnrecognizedExtension(PROOF, proof), critical=False)

    return builder.sign(tls_key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def read_request(data: bytes, max_bytes: int = MAX_REQUEST) -> EnrolmentRequest:
    """Parse a CSR in exactly the format of :func:`make_request` and verify both signatures.

    Raises:
        IdentityError: validation failed.
    """
    if len(data) > max_bytes:
        raise IdentityError(f"CSR too large: {len(data)} bytes, at most {max_bytes} allowed")

    try:
        parsed = x509.load_der_x509_csr(data)
        name = _read_name(parsed)
        proof = _read_proof(parsed)
        tls = public_der(require_p256(parsed.public_key()))
        is_ecdsa_sha256 = parsed.signature_algorithm_oid == SignatureAlgorithmOID.ECDSA_WITH_SHA256
        has_valid_signature = is_ecdsa_sha256 and parsed.is_signature_valid
        require_canonical_signature(data, parsed.signature)
    except PARSE_ERRORS as error:
        raise IdentityError(f"invalid CSR: {error}") from None

    if not has_valid_signature:
        raise IdentityError(f"the CSR of '{name}' has an invalid TLS key signature; it was altered")

    sealing = SealingPublic.from_raw(proof[:_KEYS_BYTES])
    signature = proof[_KEYS_BYTES:]
    try:
        Ed25519PublicKey.from_public_bytes(sealing.sign).verify(signature, _proof_message(name, tls, sealing))
    except InvalidSignature, ValueError:
        raise IdentityError(f"the CSR of '{name}' has an invalid proof of possession for its sealing keys") from None

    return EnrolmentRequest(name, tls, sealing)


def require_renewable(current: Certificate, request: EnrolmentRequest) -> None:
    """Check that ``request`` is a valid renewal of the certificate ``current``.

    The TLS key may change. The sealing keys may not, because peers have pinned them.

    Raises:
        IdentityError: ``current`` is an invitation, or the CSR has a different name or different sealing keys.
    """
    if current.sealing is None:
        raise IdentityError(f"an invitation cannot be renewed; create a new one for '{current.identity.name}'")
    if request.name != current.identity.name:
        raise IdentityError(f"CSR rejected: it is for '{request.name}', but its sender is {current.identity}")
    if not request.sealing.same_as(current.sealing):
        raise IdentityError(
            f"renewal cannot change the sealing keys of {current.identity} from {current.sealing.fingerprint} to "
            f"{request.sealing.fingerprint}: peers have pinned them, so new keys need a new invitation"
        )


def _proof_message(name: str, tls: bytes, sealing: SealingPublic) -> bytes:
    # The concatenation is unambiguous: DER is self-delimiting, the keys take 64 bytes, and the name comes last.
    return b"hansa enrolment v1\0" + tls + sealing.raw + name.encode("ascii")


def _read_name(parsed: x509.CertificateSigningRequest) -> str:
    """Return the party's name, which must be the whole subject."""
    attributes = list(parsed.subject)
    if len(attributes) != 1 or attributes[0].oid != NameOID.COMMON_NAME:
        raise IdentityError("invalid CSR: its subject must be one common name")
    return party_name(str(attributes[0].value))


def _read_proof(parsed: x509.CertificateSigningRequest) -> bytes:
    """Return the value of the PROOF extension, which must be all that the CSR requests."""
    attributes = list(parsed.attributes)
    extensions = list(parsed.extensions)
    if [attribute.oid for attribute in attributes] == [_EXTENSION_REQUEST] and len(extensions) == 1:
        value = extensions[0].value
        is_proof = value.oid == PROOF and not extensions[0].critical
        if is_proof and isinstance(value, x509.UnrecognizedExtension) and len(value.value) == _PROOF_BYTES:
            return value.value

    raise IdentityError("invalid CSR: it must request exactly one extension, the proof of possession")
