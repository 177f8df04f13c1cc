"""The requests that an owner's commands send to their node, and the node's responses.

They travel only over the owner's control socket (:mod:`hansa.deployment.node.owner_socket`). A node answers them in
:mod:`hansa.deployment.node.owner_handlers`.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from hansa.core.message import Message
from hansa.deployment.bundles.review import CheckHardware, CheckRequirements, ShowBundle
from hansa.deployment.guard.approvals import Approval
from hansa.deployment.guard.definitions.owner_messages import ApproveDefinitions, ListDefinitions, RevokeDefinitions
from hansa.deployment.guard.ledger.owner_messages import ConfirmBudget, ShowBudgets
from hansa.deployment.guard.release.owner_messages import AnswerLog, AnswerRelease, ListReleases, ShowLog
from hansa.deployment.guard.run_facts import RunFacts
from hansa.deployment.guard.standing.owner_messages import ApproveStanding, ListStanding, RevokeStanding
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.node.comparison_messages import ShowComparison, StartComparison
from hansa.deployment.node.held_exports import ReviewExports
from hansa.deployment.node.refusals.messages import AcceptChange, AdmitRun, ListRefused
from hansa.deployment.node.stored_run_messages import DeleteRun, RestorePart
from hansa.deployment.wire.api import RecordBackup
from hansa.deployment.wire.worker_messages import Body
from hansa.privacy.statement import Statement


class OwnerRequest(Message, frozen=True):
    """The envelope of every request. Its layout never changes, so that a node recognizes a command of any version.

    Args:
        software: the command's software version, which must be the node's.
        frame: the encoded request.
    """

    tag = "hansa.control.owner-request/1"
    discloses = "the software version, and what its request discloses"

    software: str
    frame: bytes


class ListAsked(Message, frozen=True):
    """Request for the runs that await the owner's decision."""

    tag = "hansa.control.list-asked/1"
    discloses = "only the caller's identity"


class PendingRun(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A run awaiting the owner's decision; see :class:`hansa.deployment.guard.offers.PendingOffer`."""

    run: str
    name: str
    submitter: str
    data: str
    plan: str
    statement: Statement
    facts: RunFacts
    text: str = ""
    privacy: str = ""
    approvals: tuple[Approval, ...] = ()
    missing: tuple[str, ...] = ()
    before: str = ""
    rejections: tuple[str, ...] = ()

    @property
    def is_loading(self) -> bool:
        """Whether the node is still reading the run's data."""
        return self.facts.data is not None and self.facts.data.is_loading

    @property
    def problem(self) -> str:
        """Why the run's plan cannot use the node's data; empty if it can, or if that is not known yet."""
        return "" if self.facts.data is None else self.facts.data.problem


class Spent(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A dataset's privacy budget: the epsilon composed over its budgeted runs, the limit, and what the epsilon covers."""

    data: str
    epsilon: float
    limit: float
    scope: str = ""


class PendingList(Message, frozen=True):
    """The pending runs, oldest first, and the privacy budgets of the node's datasets."""

    tag = "hansa.control.asked-list/3"
    discloses = "this party's pending runs and its datasets' privacy spend, to its owner"

    runs: tuple[PendingRun, ...]
    spent: tuple[Spent, ...] = ()


class CountAsked(Message, frozen=True):
    """Request for the number of pending runs. Unlike :class:`ListAsked`, it is cheap enough for a page to poll."""

    tag = "hansa.control.count-asked/1"
    discloses = "only the caller's identity"


class PendingCount(Message, frozen=True):
    """The number of pending runs, and a ``version`` that changes when a request arrives, is read, or is decided."""

    tag = "hansa.control.asked-count/1"
    discloses = "the number of this party's pending runs, to its owner"

    runs: int
    version: str


class Approve(Message, frozen=True):
    """Request to approve a run, with one approver's signature if the node's policy names approvers."""

    tag = "hansa.control.approve/1"
    discloses = "only the caller's identity"

    run: str
    signature: str = ""


class Approved(Message, frozen=True):
    """Response to :class:`Approve`: the approvers still missing. If there are none, the run is accepted."""

    tag = "hansa.control.approved/1"
    discloses = "this node's approvers, to its owner"

    missing: tuple[str, ...] = ()


class Refuse(Message, frozen=True):
    """Request to refuse a run."""

    tag = "hansa.control.refuse/1"
    discloses = "only the caller's identity"

    run: str
    reason: str = ""


class Decide(Message, frozen=True):
    """Request to approve or refuse a run in the name of a user who logged in to the node's console by single sign-on."""

    tag = "hansa.control.decide/1"
    discloses = "the identity of the console's user, to this node's audit log"

    run: str
    user: OidcUser
    approve: bool
    reason: str = ""


class ShowKept(Message, frozen=True):
    """Request for the results of the node's programs in a run, and its party's last saved state."""

    tag = "hansa.control.show-kept/1"
    discloses = "only the caller's identity"

    run: str


class Kept(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A program's result: a :class:`~hansa.deployment.wire.worker_messages.Result` frame, inline or in the node's spool."""

    party: str
    body: Body


class KeptList(Message, frozen=True):
    """A run's local results, and everything needed to build the personalized model of the node's party.

    Args:
        results: the results of the node's programs.
        state: the party's last saved state, or None.
        party, role: the party and its role. The role is empty if the node hosts only other parties.
        plan: the plan that this node accepted, as TOML.
        code: the objects that the plan may import here, as for :func:`hansa.config.registry.importing_only`.
        data: the party's data binding; empty if ``node.toml`` has none.
    """

    tag = "hansa.control.kept-list/3"
    discloses = "this node's models and data locations, to its owner"

    results: tuple[Kept, ...]
    state: Kept | None = None
    party: str = ""
    role: str = ""
    plan: str = ""
    code: tuple[str, ...] = ()
    data: dict[str, Any] = {}


class UnfinishedKeptList(KeptList, frozen=True, kw_only=True):
    """The same for a run in which a local server or peer has not returned its model.

    Args:
        unfinished: that party's last checkpoint.
    """

    tag = "hansa.control.unfinished-kept-list/1"
    discloses = KeptList.discloses

    unfinished: Kept


class AskProgram(Message, frozen=True):
    """Request to the node's program in a run.

    Args:
        run: the run's ID, or a unique prefix of it.
        kind, frame: the tag and frame of a message that has a ``round`` field.
    """

    tag = "hansa.control.ask-program/1"
    discloses = "the request to this party's own program"

    run: str
    kind: str
    frame: bytes


class ProgramAnswer(Message, frozen=True):
    """The frame of the program's answer."""

    tag = "hansa.control.program-answer/1"
    discloses = "a program's output for this party, to its owner"

    frame: bytes


class ShowDataWarnings(Message, frozen=True):
    """Request for the warnings about the node's data in the run with this ID."""

    tag = "hansa.control.show-data-warnings/1"
    discloses = "a run ID"

    run: str


class DataWarnings(Message, frozen=True):
    """The warnings from reading the data for a run, and from comparing it with the pooled summaries."""

    tag = "hansa.control.data-warnings/1"
    discloses = "values of the node's data, to its owner"

    warnings: tuple[str, ...]


OWNER_REQUESTS: Final = (
    ShowComparison,
    StartComparison,
    ShowDataWarnings,
    ShowBudgets,
    ConfirmBudget,
    ListAsked,
    CountAsked,
    Approve,
    Refuse,
    Decide,
    ShowKept,
    RecordBackup,
    AskProgram,
    ReviewExports,
    ShowBundle,
    CheckRequirements,
    CheckHardware,
    ListReleases,
    AnswerRelease,
    ShowLog,
    AnswerLog,
    ApproveDefinitions,
    ListDefinitions,
    RevokeDefinitions,
    ApproveStanding,
    ListStanding,
    RevokeStanding,
    ListRefused,
    AcceptChange,
    AdmitRun,
    DeleteRun,
    RestorePart,
)
"""Every request that a node accepts from its owner."""
