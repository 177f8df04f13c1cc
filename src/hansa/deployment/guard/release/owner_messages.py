"""The requests that ``hansa release`` and the console send to their node, and the node's responses."""

from __future__ import annotations

import msgspec

from hansa.core.message import Message
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.wire.releases import HeldResult


class ListReleases(Message, frozen=True):
    """Request for the results that the owner has not released; see :class:`~hansa.deployment.wire.releases.ListHeld`."""

    tag = "hansa.control.list-releases/1"
    discloses = "only the caller's identity"

    prefix: str = ""


class PendingRelease(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A result that the owner has not released.

    Args:
        result: what the hub says of it.
        text: the text that each approver signs; empty if the node's user decides alone.
        missing: the approvers who have not signed yet.
    """

    result: HeldResult
    text: str = ""
    missing: tuple[str, ...] = ()


class ReleaseList(Message, frozen=True):
    """Response to :class:`ListReleases`."""

    tag = "hansa.control.release-list/1"
    discloses = "the runs whose results wait for this node, to its owner"

    releases: tuple[PendingRelease, ...]


class AnswerRelease(Message, frozen=True):
    """Request to release or withhold a result. The response is an ``Approved``, with the approvers still missing.

    Args:
        run: the full run ID.
        release: whether to release the result, or else to withhold it.
        reason: why it is withheld, for the submitter.
        signature: one approver's signature of a release, if the policy names approvers.
        user: the console's user, if they logged in by single sign-on.
    """

    tag = "hansa.control.answer-release/1"
    discloses = "the identity of the console's user, to this node's audit log"

    run: str
    release: bool
    reason: str = ""
    signature: str = ""
    user: OidcUser | None = None


class ShowLog(Message, frozen=True):
    """Request for the log of the program that ran in the run whose ID starts with ``prefix``."""

    tag = "hansa.control.show-log/1"
    discloses = "only the caller's identity"

    prefix: str


class PendingLog(Message, frozen=True):
    """Response to :class:`ShowLog`.

    Args:
        release: the run, and what its approvers sign. The digest is that of ``text``.
        text: what a release would send, which is safe for a terminal.
    """

    tag = "hansa.control.pending-log/1"
    discloses = "the output of a run's program, to the node's owner"

    release: PendingRelease
    text: str


class AnswerLog(Message, frozen=True):
    """Request to release a log. The response is an ``Approved``, with the approvers still missing.

    Args:
        run, signature, user: as in :class:`AnswerRelease`.
        digest: that of the text which the owner saw.
    """

    tag = "hansa.control.answer-log/1"
    discloses = "the identity of the console's user, to this node's audit log"

    run: str
    digest: str
    signature: str = ""
    user: OidcUser | None = None
