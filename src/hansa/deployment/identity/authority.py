"""The federation's certificate authority (CA), whose only state is one file with its key and certificate.

The member list is in the hub's store. Adding a member does not change any other member's certificate.
"""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Final, final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from hansa.deployment.identity.certificates import (
    BACKDATE,
    Anchor,
    authority_extensions,
    date,
    member_extensions,
    read_anchor,
)
from hansa.deployment.identity.csr import EnrolmentRequest, make_request, read_request, require_renewable
from hansa.deployment.identity.files import naming_files, private_folder, read_private, write_private
from hansa.deployment.identity.keys import (
    SealingPublic,
    make_tls_key,
    pem_blocks,
    private_pem,
    public_der,
    require_p256,
    tls_key_from_pem,
)
from hansa.deployment.identity.names import HUB, Identity, Kind, MemberKind, member_kind, party_name
from hansa.errors import IdentityError

__all__ = ["LIFETIME", "Authority", "EnrolmentRequest", "make_request", "read_request", "require_renewable"]

DAY: Final = 86400.0
AUTHORITY_LIFETIME: Final = 3650 * DAY
LIFETIME: Final[dict[Kind, float]] = {
    "hub": 30 * DAY,
    "operator": 30 * DAY,
    "submitter": 30 * DAY,
    "observer": 30 * DAY,
    "node": 7 * DAY,
    "invited": 1 * DAY,
}
"""Default certificate lifetime for each kind of identity, in seconds."""

_FILE: Final = "authority.key"


@final
class Authority:
    """A certificate authority stored in a folder. Anyone who can read the folder can impersonate any party.

    Attributes:
        certificate_pem: the self-signed CA certificate, which every party stores.
        federation: the federation's name.
    """

    __slots__ = ("_anchor", "_key", "certificate_pem", "federation")

    def __init__(self, key: ec.EllipticCurvePrivateKey, certificate_pem: bytes) -> None:
        self._key = key
        self._anchor: Anchor = read_anchor(certificate_pem)
        if public_der(key.public_key()) != public_der(self._anchor.public_key):
            raise IdentityError("the CA key does not match its certificate; restore the file from its backup")

        self.certificate_pem: bytes = self._anchor.pem
        self.federation: str = self._anchor.federation

    @staticmethod
    def create(folder: Path, federation: str, now: float, lifetime: float = AUTHORITY_LIFETIME) -> Authority:
        """Create a CA and persist it in ``folder`` before it issues anything.

        Raises:
            IdentityError: the federation name is invalid, or ``folder`` already contains a CA.
            StoreError: the write failed.
        """
        key = make_tls_key()
        name = _distinguished_name(party_name(federation, "federation"), "authority")
        builder = _create_builder(now - BACKDATE, now + lifetime).subject_name(name).issuer_name(name)
        builder = builder.public_key(key.public_key())
        for extension in authority_extensions(federation, key.public_key()):
            builder = builder.add_extension(extension.value, extension.critical)

        authority = Authority(key, _pem(builder.sign(key, hashes.SHA256())))
        write_private(private_folder(folder) / _FILE, private_pem(key) + authority.certificate_pem)
        return authority

    @staticmethod
    def open(folder: Path) -> Authority:
        """Load the CA from ``folder``.

        Raises:
            IdentityError: the file is missing or readable by other users, or its key and certificate do not match.
            StoreError: the read failed.
        """
        pem = read_private(folder / _FILE)
        with naming_files(folder / _FILE):
            certificates = [block for label, block in pem_blocks(pem) if label == "CERTIFICATE"]
            return Authority(tls_key_from_pem(pem), b"".join(certificates))

    def issue_hub(
        self,
        tls_public: ec.EllipticCurvePublicKey,
        sealing: SealingPublic,
        now: float,
        lifetime: float = LIFETIME["hub"],
    ) -> bytes:
        """Issue the hub's certificate, as PEM.

        Raises:
            IdentityError: the key is not on P-256, or the CA certificate is not valid at ``now``.
        """
        return self._issue(Identity(self.federation, "hub", HUB), tls_public, sealing, now, lifetime)

    def issue_member(
        self, request: EnrolmentRequest, kind: MemberKind, name: str, now: float, lifetime: float | None = None
    ) -> bytes:
        """Issue a PEM certificate that binds ``name`` to the keys in ``request``.

        Args:
            request: a verified CSR.
            kind: the member's kind, taken from its invitation or from the certificate being renewed, never from the CSR.
            name: the member's name, from the same source.
            now: POSIX seconds.
            lifetime: in seconds; defaults to :data:`LIFETIME` for this kind.

        Raises:
            IdentityError: the CSR is for a different name, or the CA certificate is not valid at ``now``.
        """
        identity = Identity(self.federation, member_kind(kind), name)
        if request.name != name:
            raise IdentityError(f"CSR rejected: it is for '{request.name}', but its sender is '{name}'")

        key = require_p256(serialization.load_der_public_key(request.tls))
        if lifetime is None:
            lifetime = LIFETIME[kind]
        return self._issue(identity, key, request.sealing, now, lifetime)

    def issue_invitation(
        self, kind: MemberKind, name: str, now: float, lifetime: float = LIFETIME["invited"]
    ) -> tuple[ec.EllipticCurvePrivateKey, bytes]:
        """Generate a key and a PEM certificate that only allow their holder to enrol as ``name``.

        Raises:
            IdentityError: the kind or name is invalid, or the CA certificate is not valid at ``now``.
        """
        identity = Identity(self.federation, "invited", name, member_kind(kind))
        key = make_tls_key()
        return key, self._issue(identity, key.public_key(), None, now, lifetime)

    def _issue(
        self,
        identity: Identity,
        tls_public: ec.EllipticCurvePublicKey,
        sealing: SealingPublic | None,
        now: float,
        lifetime: float,
    ) -> bytes:
        anchor = self._anchor
        if not 0 < lifetime < float("inf"):
            raise IdentityError(f"invalid certificate lifetime: {lifetime} seconds")
        if not anchor.not_before <= now < anchor.not_after:
            raise IdentityError(
                f"the CA of federation '{self.federation}' is valid from {date(anchor.not_before)} to "
                f"{date(anchor.not_after)}, but the local time is {date(now)}; check the clock"
            )

        # Validation rejects a certificate whose validity period exceeds its CA's.
        not_before = max(now - BACKDATE, anchor.not_before)
        not_after = min(now + lifetime, anchor.not_after)

        builder = _create_builder(not_before, not_after)
        builder = builder.subject_name(_distinguished_name(self.federation, identity.name))
        builder = builder.issuer_name(anchor.certificate.subject)
        builder = builder.public_key(require_p256(tls_public))
        for extension in member_extensions(identity, sealing, anchor.public_key):
            builder = builder.add_extension(extension.value, extension.critical)

        return _pem(builder.sign(self._key, hashes.SHA256()))


def _create_builder(not_before: float, not_after: float) -> x509.CertificateBuilder:
    """Create a certificate builder with a validity period in whole seconds and a random 159-bit serial number."""
    builder = x509.CertificateBuilder().serial_number(x509.random_serial_number())
    return builder.not_valid_before(_to_datetime(not_before)).not_valid_after(_to_datetime(not_after))


def _to_datetime(time: float) -> datetime:
    return datetime.fromtimestamp(int(time), UTC)


def _distinguished_name(federation: str, name: str) -> x509.Name:
    """Return the distinguished name. It is informational: Hansa only uses it to match a certificate to its issuer."""
    return x509.Name(
        [x509.NameAttribute(NameOID.ORGANIZATION_NAME, federation), x509.NameAttribute(NameOID.COMMON_NAME, name)]
    )


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
