"""The owner's messages about refused requests."""

from __future__ import annotations

import msgspec

from hansa.core.message import Message
from hansa.deployment.identity.oidc_users import OidcUser


class ProposedChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """An edit of ``node.toml`` after which the policy allows a request.

    Args:
        diff: the changed lines, each after "+" or "-", below the number of the first.
        effects: what else the edit allows, as clauses.
        digest: identifies the file before and after the edit.
        enables_bundles: whether it allows code bundles, which is a setting of the whole node.
    """

    diff: tuple[str, ...]
    effects: tuple[str, ...]
    digest: str
    enables_bundles: bool = False


class RefusedRun(msgspec.Struct, frozen=True):
    """A request that the node's checks have refused.

    Args:
        run, name, submitter, data, plan: as in the offer.
        purpose: the plan's purpose; None if the node could not read the plan.
        reasons: why it was refused.
        change: None if the node proposes none.
        hindrance: why there is no change, or why it must be made by hand; empty if it can be accepted.
    """

    run: str
    name: str
    submitter: str
    data: str
    plan: str
    purpose: str | None
    reasons: tuple[str, ...]
    change: ProposedChange | None = None
    hindrance: str = ""


class ListRefused(Message, frozen=True):
    """Request for the runs that the node has recently refused."""

    tag = "hansa.control.list-refused/1"
    discloses = "only the caller's identity"


class RefusedList(Message, frozen=True):
    """The refused runs, the latest first."""

    tag = "hansa.control.refused-list/1"
    discloses = "this node's refusals and parts of its policy, to its owner"

    runs: tuple[RefusedRun, ...]


class AcceptChange(Message, frozen=True):
    """Request to apply the change with this digest. It has no settings, because the node derives them again."""

    tag = "hansa.control.accept-change/1"
    discloses = "the identity of the console's user, to this node's audit log"

    run: str
    digest: str
    user: OidcUser | None = None


class AdmitRun(AcceptChange, frozen=True):
    """The same request from the node's command line. Its user could edit the file, and so may also enable bundles."""

    tag = "hansa.control.admit-run/1"
    discloses = "only the caller's identity"
