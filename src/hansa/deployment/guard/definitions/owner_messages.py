"""The messages with which an owner approves, lists and revokes definitions, over the owner's socket."""

from __future__ import annotations

from hansa.core.message import Message
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.wire.definitions import DefinitionApproval


class ApproveDefinitions(Message, frozen=True):
    """Request to approve a pending run, and its definitions for later runs too. The response is an ``Approved``.

    ``user`` is the console's user, if they logged in by single sign-on.
    """

    tag = "hansa.control.approve-definitions/1"
    discloses = "the identity of the console's user, to this node's audit log"

    run: str
    user: OidcUser | None = None


class ListDefinitions(Message, frozen=True):
    """Request for the definitions that the owner has approved for later runs."""

    tag = "hansa.control.list-definitions/1"
    discloses = "only the caller's identity"


class RevokeDefinitions(Message, frozen=True):
    """Request to revoke the approval of the definitions with this full digest, for the dataset ``data``."""

    tag = "hansa.control.revoke-definitions/1"
    discloses = "the identity of the console's user, to this node's audit log"

    data: str
    digest: str
    user: OidcUser | None = None


class DefinitionList(Message, frozen=True):
    """Response to :class:`ListDefinitions`."""

    tag = "hansa.control.definition-list/1"
    discloses = "this node's approved definitions, to its owner"

    approvals: tuple[DefinitionApproval, ...]
