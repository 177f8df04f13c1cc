"""The messages with which an owner gives, lists and revokes standing approvals of bundles, over the owner's socket."""

from __future__ import annotations

from hansa.core.message import Message
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.store.tables.bundles import StandingApproval


class ApproveStanding(Message, frozen=True):
    """Request to approve a pending run, and later runs of its bundle. The response is a :class:`StandingList` of one.

    Args:
        run: the pending run.
        runs, days: the limits of the approval; None for no such limit.
        vary: the settings that are free to vary.
        user: the console's user, if they logged in by single sign-on.
    """

    tag = "hansa.control.approve-standing/1"
    discloses = "the identity of the console's user, to this node's audit log"

    run: str
    runs: int | None = None
    days: float | None = None
    vary: tuple[str, ...] = ()
    user: OidcUser | None = None


class ListStanding(Message, frozen=True):
    """Request for the standing approvals of bundles that have not expired."""

    tag = "hansa.control.list-standing/1"
    discloses = "only the caller's identity"


class RevokeStanding(Message, frozen=True):
    """Request to revoke the standing approval that was given with this run."""

    tag = "hansa.control.revoke-standing/1"
    discloses = "the identity of the console's user, to this node's audit log"

    run: str
    user: OidcUser | None = None


class StandingList(Message, frozen=True):
    """Response to :class:`ListStanding` and :class:`ApproveStanding`."""

    tag = "hansa.control.standing-list/1"
    discloses = "this node's standing approvals, to its owner"

    approvals: tuple[StandingApproval, ...]
