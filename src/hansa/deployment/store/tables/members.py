"""The federation's members, their certificate serial numbers, and their invitations.

Serial numbers are stored in hexadecimal. In every table, ``revoked`` is the time of revocation or NULL. An invitation's
``used`` is the fingerprint of the request that redeemed it, and is empty until then.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.store.database import Database
from hansa.errors import IdentityError


@final
@dataclass(frozen=True)
class Member:
    """A member. ``certificate`` is its latest certificate in PEM, and ``revoked`` the revocation time or None."""

    name: str
    kind: str
    serial: str
    certificate: bytes
    since: float
    seen: float | None
    revoked: float | None


@final
class MemberTable:
    """The members and the invitations of a hub."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def get(self, name: str) -> Member | None:
        """Return the member called ``name``."""
        rows = self._db.read(
            "SELECT name, kind, serial, certificate, since, seen, revoked FROM members WHERE name = ?", name
        )
        return Member(*rows[0]) if rows else None

    def all(self) -> list[Member]:
        """Return all members by name, without the coordinators that submitters have enrolled for single runs."""
        return [member for member in self._read_all() if not is_coordinator_name(member.name)]

    def list_coordinators(self) -> list[Member]:
        """Return the submitters' coordinators by name."""
        return [member for member in self._read_all() if is_coordinator_name(member.name)]

    def remove(self, name: str) -> None:
        """Delete a member whose certificates have all expired."""
        self._db.write("DELETE FROM certificates WHERE name = ?", name)
        self._db.write("DELETE FROM members WHERE name = ?", name)

    def _read_all(self) -> list[Member]:
        rows = self._db.read("SELECT name, kind, serial, certificate, since, seen, revoked FROM members ORDER BY name")
        return [Member(*row) for row in rows]

    def add_certificate(self, name: str, kind: str, serial: int, certificate: bytes, now: float) -> None:
        """Add a certificate of ``name``; earlier ones stay valid until they expire or the member is revoked."""
        serial_hex = f"{serial:x}"
        self._db.write(
            "INSERT INTO members (name, kind, serial, certificate, since) VALUES (?, ?, ?, ?, ?)"
            " ON CONFLICT (name) DO UPDATE SET kind = excluded.kind, serial = excluded.serial,"
            " certificate = excluded.certificate, revoked = NULL,"
            " since = CASE WHEN members.revoked IS NULL THEN members.since ELSE excluded.since END",
            name,
            kind,
            serial_hex,
            certificate,
            now,
        )
        self._db.write("INSERT INTO certificates (serial, name) VALUES (?, ?)", serial_hex, name)

    def add_founder(self, name: str, sealing: str) -> None:
        """Record ``name`` as the hub's initial operator, with the fingerprint ``sealing`` of its sealing keys."""
        self._db.write(
            "INSERT INTO founders VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET sealing = excluded.sealing",
            name,
            sealing,
        )

    def is_founder(self, name: str, sealing: str) -> bool:
        """Return whether the name and key fingerprint belong to the hub's initial operator."""
        return bool(self._db.read("SELECT 1 FROM founders WHERE name = ? AND sealing = ?", name, sealing))

    def is_valid(self, serial: int) -> bool:
        """Return whether a certificate was issued here and has not been revoked."""
        return bool(self._db.read("SELECT 1 FROM certificates WHERE serial = ? AND revoked IS NULL", f"{serial:x}"))

    def adopt(self, name: str, serial: int, certificate: bytes | None) -> None:
        """Re-register a certificate that this hub issued but no longer has on record.

        Pass ``certificate`` only if it is the member's latest.
        """
        self._db.write("INSERT INTO certificates (serial, name) VALUES (?, ?)", f"{serial:x}", name)
        if certificate is not None:
            self._db.write(
                "UPDATE members SET serial = ?, certificate = ? WHERE name = ?", f"{serial:x}", certificate, name
            )

    def is_issued(self, serial: int) -> bool:
        """Return whether this database knows that a certificate was issued here, revoked or not."""
        return bool(self._db.read("SELECT 1 FROM certificates WHERE serial = ?", f"{serial:x}"))

    def void_invitations(self, now: float) -> int:
        """Revoke all unused invitations; return their number."""
        ((count,),) = self._db.read("SELECT COUNT(*) FROM invitations WHERE used = '' AND revoked IS NULL")
        self._db.write("UPDATE invitations SET revoked = ? WHERE used = '' AND revoked IS NULL", now)
        return int(count)

    def restorations(self) -> list[tuple[float, float]]:
        """Return the (backup time, restore time) of each restore of this home."""
        return [(taken, restored) for taken, restored in self._db.read("SELECT taken, restored FROM restorations")]

    def add_restoration(self, taken: float, now: float) -> None:
        """Record a restore. The hub has no record of anything issued between ``taken`` and ``now``."""
        self._db.write("INSERT INTO restorations VALUES (?, ?)", taken, now)

    def revoke(self, name: str, now: float) -> bool:
        """Revoke all certificates and invitations of ``name``; return False if it had none."""
        is_member = self.get(name) is not None
        invited = bool(self._db.read("SELECT 1 FROM invitations WHERE name = ? AND revoked IS NULL", name))
        self._db.write("UPDATE members SET revoked = ? WHERE name = ? AND revoked IS NULL", now, name)
        self._db.write("UPDATE certificates SET revoked = ? WHERE name = ? AND revoked IS NULL", now, name)
        self._db.write("UPDATE invitations SET revoked = ? WHERE name = ? AND revoked IS NULL", now, name)
        self._db.write("DELETE FROM catalogues WHERE node = ?", name)

        return is_member or invited

    def set_seen(self, name: str, now: float) -> None:
        """Record when a node was last connected, or a user last made a request."""
        self._db.write("UPDATE members SET seen = ? WHERE name = ?", now, name)

    def add_invitation(self, serial: int, name: str, kind: str, expires: float) -> None:
        """Add an invitation."""
        self._db.write(
            "INSERT INTO invitations (serial, name, kind, expires) VALUES (?, ?, ?, ?)",
            f"{serial:x}",
            name,
            kind,
            expires,
        )

    def list_open_invitations(self, now: float) -> list[tuple[str, str, float]]:
        """Return the name, kind and expiry of each invitation that can still be redeemed."""
        rows = self._db.read(
            "SELECT name, kind, expires FROM invitations WHERE used = '' AND revoked IS NULL AND expires >= ?"
            " ORDER BY name, expires",
            now,
        )
        return [(name, kind, expires) for name, kind, expires in rows]

    def cancel_invitation(self, name: str, expires: float, now: float) -> None:
        """Revoke the unused invitation of ``name`` that has this expiry time."""
        self._db.write(
            "UPDATE invitations SET revoked = ? WHERE name = ? AND expires = ? AND used = '' AND revoked IS NULL",
            now,
            name,
            expires,
        )

    def issued_for(self, serial: int, fingerprint: str, now: float) -> bytes | None:
        """Return the certificate already issued for this invitation and request, or None if the invitation is unused.

        This makes enrolment idempotent: a retry after a lost response gets the same certificate, and any other request is
        rejected.

        Args:
            serial: the serial number of the invitation's certificate.
            fingerprint: the request's fingerprint.
            now: POSIX seconds.

        Raises:
            IdentityError: the invitation is unknown, expired, revoked, or was used by another request.
        """
        rows = self._db.read(
            "SELECT name, expires, used, certificate, revoked FROM invitations WHERE serial = ?", f"{serial:x}"
        )
        if not rows:
            raise IdentityError("unknown invitation: this hub did not issue it; ask the operator for a new one")

        name, expires, redeemed_by, certificate, revoked = rows[0]
        if revoked is not None:
            raise IdentityError(f"the invitation of {name} was revoked; ask the operator for a new one")
        if redeemed_by and redeemed_by != fingerprint:
            raise IdentityError(
                f"the invitation of {name} was already used; if not by you, warn the operator that the token has leaked"
            )
        if not redeemed_by and now > expires:
            raise IdentityError(f"the invitation of {name} has expired; ask the operator for a new one")

        return bytes(certificate) if redeemed_by else None

    def use_invitation(self, serial: int, fingerprint: str, certificate: bytes) -> None:
        """Mark an invitation as used and store the certificate issued for it."""
        self._db.write(
            "UPDATE invitations SET used = ?, certificate = ? WHERE serial = ?", fingerprint, certificate, f"{serial:x}"
        )
