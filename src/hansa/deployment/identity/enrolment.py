"""Crash-safe enrolment: exchange an invitation for credentials.

The keys are persisted before the CSR is sent. After a lost response or a power failure, the same invitation can be
retried from the same home: the CSR has the same fingerprint, so the hub returns the same certificate. Keys that the
hub rejected, and so cannot have certified, are deleted.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import final

from cryptography.hazmat.primitives.asymmetric import ec

from hansa.deployment.identity.certificates import read
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.identity.csr import make_request
from hansa.deployment.identity.files import private_folder, read_private, restrict_to_owner, write_private
from hansa.deployment.identity.invitation import Invitation
from hansa.deployment.identity.keys import SealingKeys, make_tls_key, pem_blocks, private_pem, tls_key_from_pem
from hansa.deployment.identity.names import Identity
from hansa.errors import IdentityError


@final
@dataclass(frozen=True)
class Enrolment:
    """An enrolment in progress.

    Args:
        home: the party's future home.
        invitation: the invitation being redeemed.
        tls_key: the party's new TLS key.
        sealing: the party's sealing keys: new ones, or the existing ones if the home's identity is re-enrolling.
        again: whether this resumes an earlier attempt, whose CSR may already have reached the hub.
    """

    home: Path
    invitation: Invitation
    tls_key: ec.EllipticCurvePrivateKey = field(repr=False)
    sealing: SealingKeys
    again: bool = False

    @staticmethod
    def begin(home: Path, invitation: Invitation, now: float) -> Enrolment:
        """Start an enrolment, or resume the one that was started with this invitation.

        Raises:
            IdentityError: the invitation is not valid at ``now``, or the home belongs to another party.
            StoreError: the keys could not be written.
        """
        invitation.certificate.require_valid(now)
        existing_sealing = _load_existing_sealing_keys(home, invitation, now)
        path = _path(private_folder(home), invitation)
        if not has_identity(home):
            restrict_to_owner(home)

        # The file of an earlier attempt holds the TLS key, and then the two sealing keys.
        if os.path.lexists(path):
            blocks = [block for _, block in pem_blocks(read_private(path))]
            saved_sealing = SealingKeys.from_pem(b"".join(blocks[1:]))
            saved_tls_key = tls_key_from_pem(b"".join(blocks[:1]))
            return Enrolment(home, invitation, saved_tls_key, existing_sealing or saved_sealing, again=True)

        enrolment = Enrolment(home, invitation, make_tls_key(), existing_sealing or SealingKeys.make())
        write_private(path, private_pem(enrolment.tls_key) + enrolment.sealing.pem)
        return enrolment

    def request(self) -> bytes:
        """Build the CSR to send to the hub."""
        return make_request(self.invitation.name, self.tls_key, self.sealing)

    def finish(self, certificate_pem: bytes, now: float) -> Credentials:
        """Persist the certificate that the hub issued and return the credentials.

        Raises:
            IdentityError: the certificate does not match the request; nothing was changed.
            StoreError: the write failed.
        """
        certificate = read(certificate_pem, self.invitation.authority_pem, now)
        if certificate.identity != _identity(self.invitation):
            raise IdentityError(
                f"identity mismatch: the invitation is for {_identity(self.invitation)}, but the hub sent a "
                f"certificate of {certificate.identity}"
            )

        if has_identity(self.home):
            existing = Credentials.load(self.home, now, even_expired=True)
            renewed = existing.replace_certificate(certificate.pem, self.tls_key, now)
            credentials = renewed.joined_by(_serial(self.invitation))
        else:
            credentials = Credentials.save_new(
                home=self.home,
                authority_pem=self.invitation.authority_pem,
                certificate_pem=certificate.pem,
                tls_key=self.tls_key,
                sealing=self.sealing,
                addresses=self.invitation.addresses,
                now=now,
                invitation=_serial(self.invitation),
            )

        _path(self.home, self.invitation).unlink(missing_ok=True)
        return credentials

    def give_up(self) -> None:
        """Delete the keys after the hub has rejected them, so that the next attempt generates new ones."""
        with contextlib.suppress(OSError):  # the hub's refusal is the error to report
            _path(self.home, self.invitation).unlink()


def joined(home: Path, invitation: Invitation, now: float, *, even_expired: bool = False) -> Credentials | None:
    """Return the credentials in ``home`` if they were obtained with this invitation, else None.

    With ``even_expired``, their certificate need not be valid at ``now``.

    Raises:
        IdentityError: their certificate is not valid at ``now``, or the stored identity is unusable.
        StoreError: a file is corrupt.
    """
    if not has_identity(home):
        return None

    credentials = Credentials.load(home, now, even_expired=True)
    if credentials.invitation != _serial(invitation) or credentials.authority_pem != invitation.authority_pem:
        return None

    _path(home, invitation).unlink(missing_ok=True)  # left behind if finish() crashed before deleting it
    if not even_expired:
        credentials.certificate.require_valid(now)
    return credentials


def _serial(invitation: Invitation) -> str:
    return f"{invitation.certificate.serial:x}"


def _identity(invitation: Invitation) -> Identity:
    return Identity(invitation.federation, invitation.kind, invitation.name)


def _path(home: Path, invitation: Invitation) -> Path:
    """Return the file that holds the keys of an enrolment until it is finished."""
    return home / f"enrolment-{_serial(invitation)}.pem"


def _load_existing_sealing_keys(home: Path, invitation: Invitation, now: float) -> SealingKeys | None:
    """Load the sealing keys of the identity in ``home``, which survive re-enrolment; None if there is no identity."""
    if not has_identity(home):
        return None

    credentials = Credentials.load(home, now, even_expired=True)
    invited = _identity(invitation)
    if credentials.identity != invited:
        raise IdentityError(
            f"{home} is the home of {credentials.identity}, and the invitation is for {invited}; use another home"
        )
    if credentials.authority_pem != invitation.authority_pem:
        raise IdentityError(
            f"the invitation for {invited} is from a different CA than the one in {home}, despite the same "
            "federation name; ask the operator whether the federation was recreated, and if so use another home"
        )

    return credentials.sealing
