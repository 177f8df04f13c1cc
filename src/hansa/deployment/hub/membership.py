"""Member revocation and listing, and recovery of certificates issued after the backup from which a hub was restored."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

import msgspec

from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.hub.coordinators import list_coordinators_of
from hansa.deployment.hub.leader_election import DATABASE, open_database
from hansa.deployment.identity.certificates import BACKDATE, Certificate, date, read_undated
from hansa.deployment.identity.coordinator_names import is_coordinator_name, is_coordinator_of
from hansa.deployment.identity.credentials import Credentials, find_renewal_time
from hansa.deployment.identity.oidc_users import Delegate, OidcUser
from hansa.deployment.machine.settings import HubSettings, load_hub
from hansa.deployment.oidc.settings import OidcSettings
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Mailbox, MemberTable
from hansa.deployment.wire import api, packets
from hansa.errors import ConfigError, IdentityError, NotAuthorized, StoreError
from hansa.migrations.home.upgrade import upgrade_home

_TIMESTAMP_RESOLUTION: Final = 1.0
"""Tolerance for certificate timestamps, which have a resolution of one second."""
_VISIT_RESOLUTION: Final = 60.0
"""The resolution of a user's "last seen" in seconds, so that a polling client does not cause a write per request."""


def list_credentials(members: MemberTable, authority_pem: bytes, now: float) -> api.CredentialList:
    """Return the members' renewal times and the open invitations. The caller checks authorization."""
    renewals = {}
    for member in members.all():
        renewals[member.name] = find_renewal_time(read_undated(member.certificate, authority_pem))

    invitations = tuple(api.OpenInvitation(*row) for row in members.list_open_invitations(now))
    return api.CredentialList(renewals, invitations)


def require_unlimited(members: MemberTable, certificate: Certificate, authority_pem: bytes, now: float) -> None:
    """Check that a renewal does not prolong a membership that ``[certificates] renew_users = false`` limits.

    Raises:
        ConfigError: the certificate is a submitter's or an observer's, or that of an expired submitter's coordinator.
    """
    identity = certificate.identity
    if is_coordinator_name(identity.name):
        submitters = [member for member in members.all() if is_coordinator_of(identity.name, member.name)]
        is_limited = all(read_undated(member.certificate, authority_pem).has_expired(now) for member in submitters)
    else:
        # An expired certificate gets this far only if the operator has granted a grace period.
        is_limited = identity.kind in ("submitter", "observer") and not certificate.has_expired(now)

    if is_limited:
        raise ConfigError(
            f"the hub does not renew the certificate of {identity}, because its [certificates] renew_users is false;"
            " ask the operator for a new invitation"
        )


def record_visit(members: MemberTable, who: Certificate, now: float) -> None:
    """Update a user's "last seen". That of a node is the time of its link."""
    if who.identity.kind in ("node", "invited"):
        return
    member = members.get(who.identity.name)
    if member is None:
        return

    is_up_to_date = member.seen is not None and member.seen // _VISIT_RESOLUTION == now // _VISIT_RESOLUTION
    if not is_up_to_date:
        members.set_seen(member.name, now)


def admit_user(members: MemberTable, settings: OidcSettings, console: Certificate, statement: bytes) -> Delegate:
    """Return the single sign-on user for whom an operator's console calls.

    The hub takes the console's word for the login. That grants nothing new: no role exceeds the operator's own rights.

    Raises:
        IdentityError: the statement is malformed, or ``[oidc]`` does not provide for this user.
        NotAuthorized: the user is mapped to a name that is not a current submitter's.
    """
    try:
        user = msgspec.json.decode(statement, type=OidcUser)
    except msgspec.DecodeError, UnicodeError:
        raise IdentityError("the console's statement of its user is malformed") from None

    has_known_issuer = bool(settings.issuer) and user.issuer == settings.issuer
    has_configured_role = bool(settings.roles.get(user.role))
    has_valid_mapping = not user.submitter or (
        user.role == "submitter" and user.submitter in settings.submitters.values()
    )
    if not (has_known_issuer and has_configured_role and has_valid_mapping):
        raise IdentityError("the hub's [oidc] does not provide for this user; after editing it, restart the hub")

    if user.submitter:
        member = members.get(user.submitter)
        if member is None or member.kind != "submitter" or member.revoked is not None:
            raise NotAuthorized(f"[oidc] submitters maps you to '{user.submitter}', who is not a current submitter")

    return Delegate(user, console)


def revoke(
    members: MemberTable,
    mailbox: Mailbox,
    audit: AuditLog,
    name: str,
    by: str,
    now: float,
    *,
    through: str | None = None,
) -> None:
    """Revoke a member's certificates, invitations and coordinators, and notify the nodes.

    Args:
        members, mailbox, audit: the hub's member table, mailbox and audit log.
        name: the name of a member or an invitation.
        by: the operator who revokes it.
        now: the current POSIX time.
        through: the operator whose console sent the request, if any.

    Raises:
        ConfigError: there is no such member, or it is the only operator.
    """
    operators = {member.name for member in members.all() if member.kind == "operator" and member.revoked is None}
    if operators == {name}:
        raise ConfigError(
            f"{name!r} is the only operator, and only an operator can invite or revoke members; invite another first"
        )
    if not members.revoke(name, now):
        raise ConfigError(f"no member or invitation is named {name!r}; see: hansa members")

    audit.append("revoked", name=name, by=by, through=through)

    coordinators = [member.name for member in list_coordinators_of(members, name)]
    for coordinator in coordinators:
        members.revoke(coordinator, now)

    recall = packets.Recall([name, *coordinators])
    for member in [*members.all(), *members.list_coordinators()]:
        if member.kind == "node" and member.revoked is None:
            mailbox.put_control(member.name, packets.control(recall))


def adopt(members: MemberTable, audit: AuditLog, certificate: Certificate, authority_pem: bytes) -> None:
    """Accept a certificate that was issued to a known member between the hub's backup and its restore.

    *Guarantee*: a certificate revoked before the backup stays revoked, and one whose sealing keys differ from the
    member's keys in the backup is rejected.

    Args:
        members, audit: the hub's member table and audit log.
        certificate: a certificate unknown to the hub, whose signature, format and validity period are already verified.
        authority_pem: the federation's CA certificate.

    Raises:
        IdentityError: the certificate was revoked, or the hub does not know its holder.
    """
    identity = certificate.identity
    restores = members.restorations()
    if members.is_issued(certificate.serial) or not restores:
        raise IdentityError(
            f"the certificate of {identity.kind} '{identity.name}' was revoked; ask the operator for a new one"
        )

    # The hub can have lost only a certificate that it issued between a backup and the restore of that backup.
    issued = certificate.not_before + BACKDATE
    lost_in_restore = any(
        backed_up - _TIMESTAMP_RESOLUTION <= issued <= restored + BACKDATE for backed_up, restored in restores
    )
    previous = _find_predecessor(members, certificate, authority_pem)
    if not lost_in_restore or previous is None:
        last_backup = max(backed_up for backed_up, _ in restores)
        raise IdentityError(
            f"the certificate of {identity.kind} '{identity.name}' is not known to this hub, which was restored from a backup of "
            f"{date(last_backup)}; ask the operator for a new invitation, and join with the same home"
        )

    # Timestamps have whole seconds. On a tie the unknown certificate is the later one, or the backup would list it.
    is_newer = certificate.not_before >= previous.not_before
    replacement_pem = certificate.pem if is_newer else None  # None keeps the member's stored certificate
    members.adopt(identity.name, certificate.serial, replacement_pem)
    audit.append("adopted", name=identity.name, member=identity.kind, serial=f"{certificate.serial:x}")


def _find_predecessor(members: MemberTable, certificate: Certificate, authority_pem: bytes) -> Certificate | None:
    """Return the stored certificate of an unrevoked member with the same name, kind and sealing keys, or None."""
    member = members.get(certificate.identity.name)
    if member is None:
        return None

    previous = read_undated(member.certificate, authority_pem)
    if member.revoked is not None or member.kind != certificate.identity.kind:
        return None
    if certificate.sealing is None or previous.sealing is None:
        return None
    return previous if certificate.sealing.same_as(previous.sealing) else None


def revoke_at(home: Path, name: str, now: float) -> bool:
    """Revoke a member offline, in a stopped hub's home. Return False if the hub is running or ``home`` is not a hub's.

    Raises:
        ConfigError: there is no such member, or it is the only operator.
    """
    file = home / "hub.toml"
    settings = load_hub(file) if file.exists() else HubSettings()
    has_database = bool(settings.store.url) or (home / DATABASE).exists()
    if not (home / "authority").exists() or not has_database:
        return False

    credentials = Credentials.load(home, now, even_expired=True)
    upgrade_home(home, now)

    try:
        database = open_database(home, settings, credentials.authority_pem)
    except StoreError:
        return False  # probably locked by a running hub; otherwise the caller's RPC reports the cause

    with (
        contextlib.closing(database),
        database.transaction(),
        AuditLog(home / "audit.log", lambda: now, key=credentials.sealing.sign) as audit,
    ):
        mailbox = Mailbox(database, Spool(home / "spool"))
        revoke(
            members=MemberTable(database),
            mailbox=mailbox,
            audit=audit,
            name=name,
            by="the owner of the hub's home",
            now=now,
        )

    return True
