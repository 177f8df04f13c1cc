"""A member's federation pages: the member list, the machine's audit log and, on a node, pending approval requests."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, final

from hansa.errors import ConfigError, NotAuthorized

if TYPE_CHECKING:
    from hansa.console.audit_files import AuditFiles
    from hansa.deployment.identity.credentials import Credentials
    from hansa.deployment.node.owner_socket import AskedList

EXPIRY_WARNING: Final = 7 * 86400.0
"""Seconds before a certificate's expiry at which the page starts to warn. Nodes renew theirs much earlier."""


@final
class Member:
    """A federation member using the console.

    Args:
        home: the console owner's home, which holds its identity.
        credentials: returns the credentials for hub requests. It is a callable because certificates get renewed.
        guest: returns the kind of a member logged in at an operator's console; None for the owner.
    """

    def __init__(
        self, home: Path, credentials: Callable[[], Credentials], guest: Callable[[], str] | None = None
    ) -> None:
        from hansa.console.audit_files import AuditFiles

        self._home, self._credentials, self._guest = home, credentials, guest
        self._files = AuditFiles(home)

    @property
    def credentials(self) -> Credentials:
        """The credentials with which the hub authorizes a request as this member."""
        return self._credentials()

    @property
    def kind(self) -> str:
        """The member's kind."""
        return self._credentials().identity.kind if self._guest is None else self._guest()

    @property
    def links(self) -> Mapping[str, str]:
        """The pages available to this member besides the runs."""
        return self.list_links(self.kind, owner=self._guest is None)

    def list_links(self, kind: str, *, owner: bool) -> Mapping[str, str]:
        """Return the URLs by label of the pages that a kind of member may open, as the console's owner or as a guest."""
        pages = {
            "Members": ("/members", _may(kind, "see", "member")),
            "Requests": ("/requests", owner and kind == "node"),
            "Audit log": ("/audit", self._files.exists and (owner or _may(kind, "see", "audit"))),
        }
        return {name: url for name, (url, visible) in pages.items() if visible}

    def audit(self) -> AuditFiles:
        """Return the audit log in this home.

        Raises:
            HansaError: the home has no audit log, or the member is not authorized to see it.
        """
        if not self._may_audit():
            raise NotAuthorized("only operators may view the hub's audit log")
        if not self._files.exists:
            raise ConfigError("this home has no audit log: no hub and no node has run there")
        return self._files

    def _may_audit(self) -> bool:
        """Return whether the member may see the log. The owner can read the file anyway; others need the hub permission."""
        return self._guest is None or _may(self.kind, "see", "audit")

    def members(self) -> Sequence[Sequence[str]]:
        """Return one row per member: name, kind, state, version, queued messages, certificate expiry, last seen, fingerprint.

        Raises:
            HansaError: the hub refuses, or cannot be reached.
        """
        from hansa.deployment import client
        from hansa.deployment.identity.certificates import date
        from hansa.deployment.wire import api

        members = client.ask(self._credentials(), api.ListMembers(), api.MemberList).members
        return [
            (
                member.name, member.kind, member.state, member.software, f"{member.waiting:,}" if member.waiting else "",
                f"{date(member.expires)}{_format_expiry_warning(member.expires - time.time())}", date(member.seen) if member.seen else "never", member.fingerprint,
            )
            for member in members
        ]  # fmt: skip

    def list_requests(self) -> AskedList:
        """Return the runs that await the owner's approval, and the node's privacy budgets.

        Raises:
            HansaError: the node is not running, the home is not a node's, or the member is not the owner.
        """
        from hansa.deployment.node import owner_socket

        self._require_owner()
        return owner_socket.list_pending(self._home)

    def answer(self, run: str, answer: str) -> None:
        """Approve or reject a run.

        Raises:
            HansaError: the run is no longer pending, the node is not running, or the member is not the owner.
        """
        from hansa.deployment.node import owner_socket
        from hansa.deployment.wire import api

        self._require_owner()
        if answer == "approve":
            owner_socket.ask(self._home, owner_socket.Approve(run), owner_socket.Approved)
        elif answer == "refuse":
            owner_socket.ask(self._home, owner_socket.Refuse(run), api.Done)
        else:
            raise ConfigError("the answer must be 'approve' or 'refuse'")

    def _require_owner(self) -> None:
        if self._guest is not None:
            raise NotAuthorized("only a node's owner may approve or refuse runs, at that node's console")


def _may(kind: str, verb: str, resource: str) -> bool:
    """Return whether a kind of member may apply a verb to a federation-wide object, where its name does not matter."""
    from hansa.deployment.hub.authorization import Resource, may

    return may(kind, "member", verb, Resource(resource))


def _format_expiry_warning(remaining: float) -> str:
    """Return an expiry warning for a certificate with this many seconds left, or "" if none is due."""
    if remaining <= 0:
        return ", expired"
    return "" if remaining > EXPIRY_WARNING else f", in {remaining / 86400:.0f} days"
