"""Offer handling: how a node decides whether to join a run.

The hub has no say in the decision, and until the run is approved it must learn nothing about the node's rows. The decision
therefore has three phases:

1. The *examination* (``examination.py``) checks the plan against the policy and the ledger. It reads no row, so its outcome
   is sent at once: a refusal with its reason, or "pending" if the owner must approve and has given no standing approval
   that covers the run (``standing/``).
2. The *data review* (``data_review.py``) loads the dataset. It sends nothing, and only the owner sees what it finds.
3. Once the run is approved, the node fetches its pretrained checkpoints, and reviews the data again.
   It then accepts it, or sends one fixed refusal that counts as a query.
   If a query's rows or parties nearly equal earlier ones, and the owner has not seen that, the run is pending again
   instead, which counts as a query too. Under ``hold_retraining``, the same holds for the rows of a model without DP.

An acceptance only reserves. The survey of a private setup costs privacy budget for good, so it is no part of the acceptance:
the hub requests it once all sites have accepted (``surveys.py``).

A run passes through these states at its node. Those marked with ``*`` occupy one of the node's run *slots*. There are
``[limits] max_concurrent_runs`` for queries without code, and as many for all other runs, so no query waits for a training::

    offered    queued, until a slot is free
    examined*  being examined; it then becomes refused, pending or approved
    pending    waiting for the owner's decision
    approved   allowed, but waiting for its data review or for a slot, or on standby because the hub waits for other nodes
    accepted*  its privacy budget is reserved, and the hub has the answer
    started*   running; see ``active_runs.py``. While the hub has suspended it, it is on standby and has no slot

A refusal should not wait for the end of a long training, so a node without a free slot examines the queued offers early, one
at a time. An offer that passes returns to the queue and is examined again in its turn, because the outcome may have changed.

The data review of an approved run occupies a slot too. That of a pending run does not, or the hub could time it by when
the next offer is answered; instead, only one such review runs at a time.

:meth:`Offers.consider_next` hands out the free slots, and starts and cancels the reviews. It is therefore called after every
change of a run's state.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, final

from msgspec import UNSET, UnsetType, structs

from hansa.core.codes import Code
from hansa.core.embedding_progress import watch_progress
from hansa.core.table.column_survey import Survey
from hansa.core.table.run_schema import RunSchema
from hansa.deployment.audit_log.decisions import describe_rejections
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.bundles import admission
from hansa.deployment.guard.approvals import Approval, Approvals
from hansa.deployment.guard.audit_fields import describe_plan, describe_purpose
from hansa.deployment.guard.data_review import DataReviewer
from hansa.deployment.guard.definitions.approvals import DefinitionApprovals
from hansa.deployment.guard.egress import NodeEgress
from hansa.deployment.guard.examination import Examiner
from hansa.deployment.guard.loading_notices import LoadingNotices
from hansa.deployment.guard.offer_checks import find_data_owner, require_new, select_policy
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.privacy_ledger import DataBudgets
from hansa.deployment.guard.release.checks import needs_hold
from hansa.deployment.guard.run_facts import RunFacts, collect_facts, covers_persons
from hansa.deployment.guard.standing.approvals import StandingApprovals
from hansa.deployment.guard.standing.owner_messages import ApproveStanding
from hansa.deployment.guard.surveys import Surveys
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.deployment.store import NodeRunTable
from hansa.deployment.store.tables.bundles import StandingApproval
from hansa.deployment.store.tables.node_runs import NodeRun
from hansa.deployment.wire import packets
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.packets import Answer, Offer, RequestSurvey, Standby, Start
from hansa.deployment.wire.plan_summary import looks_like_query
from hansa.deployment.wire.reasons import (
    AwaitingApproval,
    Busy,
    DataUnusable,
    LoadingData,
    Obstacles,
    OnStandby,
    Rejected,
    StateOutdated,
)
from hansa.deployment.wire.releases import MAX_REASON_CHARS, Hold
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError, HansaError, PolicyRefused
from hansa.plan.resolved import shorten
from hansa.privacy.statement import Statement

READING_NOTICE: Final = 20.0
"""Seconds after which a node tells the hub that it is still loading its data; below the hub's default join window."""
_APPROVAL_PATIENCE: Final = 15.0
"""Seconds for which the answer to an approval waits for the data review; below the timeout of the owner's socket."""
_MAX_AUDITED_HOSTS: Final = 16
"""Maximum number of parties whose machine the audit record of an offer names."""
_NO_SURVEY: Final = "the node has no survey to send for this run; submit the plan as a new run"


@final
@dataclass(frozen=True)
class PendingOffer:
    """A run awaiting the node owner's decision.

    Args:
        run, name, submitter, data, state, reason, plan: the offer's fields, and its state on this node.
        statement: the plan's privacy statement, derived locally from the plan.
        facts: what else the owner needs to decide.
        text: the text that each approver signs; empty if the node's user decides alone.
        privacy: the run's privacy cost for the dataset; empty if the plan has no privacy budget.
        approvals: the valid approvals so far.
        missing: the approvers who have not signed yet.
        before: the last related plan that this node approved; see :func:`~hansa.deployment.guard.run_facts.find_related`.
        rejections: who rejected each earlier attempt at this run, when and why, as text for the owner.
    """

    run: str
    name: str
    submitter: str
    data: str
    state: str
    reason: str
    plan: str
    statement: Statement
    facts: RunFacts
    text: str = ""
    privacy: str = ""
    approvals: tuple[Approval, ...] = ()
    missing: tuple[str, ...] = ()
    before: str = ""
    rejections: tuple[str, ...] = ()


class DatasetSpend(NamedTuple):
    """A dataset's composed epsilon, the policy's limit on it, and a description of what the epsilon covers."""

    data: str
    epsilon: float
    limit: float
    scope: str


class _RunningReview(NamedTuple):
    """A data review in progress. It has a slot if the run was already approved when it began."""

    task: asyncio.Task[None]
    has_slot: bool


@final
class Offers:
    """A node's decisions on offers.

    Args:
        name: the node's name.
        settings: returns the node's current settings.
        examiner, reviewer: check an offer's plan, and its data.
        runs: stores the offers and answers.
        approvals: the approvers' signatures.
        egress: sends the answers to the hub.
        budgets: the privacy budgets of the node's datasets.
        address: returns the address for direct links, or None.
        audit, log: receive the events.
        clock: returns the POSIX time.
        spawn: runs an awaitable as a background task.
        fetch_checkpoints: gets an approved run's pretrained models, and returns why it must be refused instead.
        surveys: charges and keeps the surveys of private setups.
        require_may_start: raises a ``HansaError`` if the node would decline a start of an accepted run.
    """

    def __init__(
        self,
        name: str,
        settings: Callable[[], NodeSettings],
        examiner: Examiner,
        reviewer: DataReviewer,
        runs: NodeRunTable,
        approvals: Approvals,
        egress: NodeEgress,
        budgets: DataBudgets,
        address: Callable[[], Address | None],
        audit: AuditLog,
        log: Log,
        clock: Callable[[], float],
        spawn: Callable[[Awaitable[Any]], None],
        *,
        fetch_checkpoints: Callable[[Offer], Awaitable[str]],
        surveys: Surveys,
        require_may_start: Callable[[Offer, Start, Described], None],
    ) -> None:
        self._fetch_checkpoints = fetch_checkpoints
        self._surveys = surveys
        self._require_may_start = require_may_start
        self._name = name
        self._settings = settings
        self._examiner = examiner
        self._reviewer = reviewer
        self._runs = runs
        self._approvals = approvals
        self._egress = egress
        self._budgets = budgets
        self._address = address
        self._audit = audit
        self._log = log
        self._clock = clock
        self._spawn = spawn
        self._definitions = DefinitionApprovals(runs, audit, clock)
        self.standing = StandingApprovals(runs, settings, audit, clock)
        self._reviews: dict[str, _RunningReview] = {}  # by run
        self._examined_early: set[str] = set()

        # Hooks, which are set from outside. The first is called when a run begins to wait for the owner. The second waits
        # until a change of the settings file that was just saved is in force.
        self.on_pending: Callable[[str], None] = lambda _: None
        self.is_tracing = False
        self.settle_settings: Callable[[], Awaitable[None]] | None = None

        # This hook returns a note on a run's hardware and missing packages. The run's next answer tells the submitter.
        self.check_requirements: Callable[[str], Awaitable[str]] | None = None
        self._notes: dict[str, str] = {}  # by run

    def add(self, offer: Offer) -> None:
        """Queue an offer from the hub for evaluation.

        Raises:
            MessageRefused: the offer is not acceptable in the run's current state.
        """
        if self._runs.is_forgotten(offer.run):
            # Peers would resume from saved state, or resend messages that were sealed for this node in that run.
            reason = f"the node has forgotten run {offer.run}, which ended long ago; submit the plan as a new run"
            self._audit.append("refused", run=offer.run, reason=reason)
            self._egress.send_to_hub(Answer(offer.run, offer.attempt, "refused", reason))
            return

        state = self._runs.state(offer.run)
        previous = self._runs.offer(offer.run) if state else None
        waiting = len(self._runs.all(("offered", "examined", "pending")))
        require_new(offer, previous, state, waiting)

        self._runs.add(offer, self._clock())
        self._examined_early.discard(offer.run)
        # A client is named after its node, so only the other parties, such as the server, need their machine recorded.
        hosted_parties = ((party, host) for party, host in offer.hosts.items() if party != host)
        self._audit.append(
            "asked",
            run=offer.run,
            plan=offer.digest,
            submitter=offer.submitter,
            data=offer.data,
            attempt=offer.attempt,
            name=offer.name,
            hosts=dict(islice(hosted_parties, _MAX_AUDITED_HOSTS)),
        )
        self.consider_next()

    def pending(self) -> list[PendingOffer]:
        """Return the runs awaiting the owner's decision."""
        return [self._describe_pending(run) for run in self._runs.all(("pending",))]

    def _describe_pending(self, run: NodeRun) -> PendingOffer:
        """Gather what the owner needs to decide on a run: the offer, its privacy cost, and the approvals so far."""
        offer = self._runs.offer(run.run)
        described = self._runs.described(run.run)
        assert described is not None and described.statement is not None  # a pending run has been examined

        facts = collect_facts(self._name, run, self._runs, self._settings(), self._budgets)
        facts = structs.replace(facts, other_sites=self._examiner.describe_other_sites(offer))
        if described.driver:
            facts = structs.replace(facts, coordinator_key=self._examiner.read_coordinator_key(offer))

        related = self._runs.described(facts.related.run) if facts.related else None
        pending = PendingOffer(
            run=run.run,
            name=offer.name,
            submitter=offer.submitter,
            data=offer.data,
            state=run.state,
            reason=run.reason,
            plan=shorten(described.plan),
            statement=described.statement,
            facts=facts,
            privacy=self._budgets.cost(offer, described.summary, described.statement),
            before=shorten(related.plan) if related else "",
            rejections=describe_rejections(self._audit.path, run.run, offer.attempt),
        )

        if self._policy_for(offer).approvers:
            approvals = tuple(self._approvals.valid(offer))
            missing = tuple(self._approvals.missing(offer))
            pending = dataclasses.replace(
                pending, text=self._approvals.text(offer), approvals=approvals, missing=missing
            )

        return pending

    def spent(self) -> list[DatasetSpend]:
        """Return the privacy loss of each dataset that has a privacy limit."""
        settings = self._settings()
        spends = []
        for data in sorted(settings.data):
            limit = settings.policy.limit_of(data)
            if limit is not None:
                epsilon = self._budgets.spent(data)
                scope = self._budgets.balance(data).qualify()
                spends.append(DatasetSpend(data, epsilon, limit, scope))
        return spends

    def approve(self, run: str, signature: str = "", *, by: str = "owner") -> tuple[str, ...]:
        """Record an approval, and return the approvers still missing. The run is accepted once there are none.

        Args:
            run: the run's ID.
            signature: an approver's signature, required if the policy names approvers.
            by: whom the audit record names, unless a signature names an approver.

        Raises:
            ConfigError: the run is not pending, or the signature is invalid.
        """
        self._require_pending(run)
        offer = self._runs.offer(run)
        if not self._policy_for(offer).approvers:
            self._audit.append("approved", run=run, by=by)
            self._mark_approved(run)
            return ()

        if self._needs_review(run):
            raise ConfigError(
                f"the node is still reading the data, whose version approvers sign; see: hansa pending {run}"
            )

        approval = self._approvals.add(offer, signature)
        missing = tuple(self._approvals.missing(offer))
        self._audit.append(
            "approved", run=run, plan=offer.digest, by=approval.name, key=approval.key, missing=list(missing)
        )
        if not missing:
            self._mark_approved(run)

        return missing

    def approve_with_definitions(self, run: str, *, by: str = "owner") -> None:
        """Approve a run, and its cohort and variables for all runs on its dataset. The audit records name ``by``.

        Raises:
            ConfigError: the run is not pending, or its definitions cannot be approved.
        """
        self._require_pending(run)
        offer = self._runs.offer(run)
        self._definitions.approve_for_all_runs(offer, self._policy_for(offer), by)

        # Other runs may have waited only for this approval.
        definitions = self._definitions.get_definitions(run)
        assert definitions is not None
        for other in self._list_with_definitions("pending", offer.data, definitions.digest):
            if other.run != run and self._policy_for(other).approval == "automatic":
                self._runs.reopen(other.run)

        self.approve(run, by=by)

    def revoke_definitions(self, data: str, digest: str, *, by: str = "owner") -> None:
        """Revoke the approval of definitions. The runs that the node has not accepted yet are examined again.

        Raises:
            ConfigError: they are not approved.
        """
        self._definitions.revoke(data, digest, by)
        for offer in self._list_with_definitions("approved", data, digest):
            self._runs.reopen(offer.run)
        self.consider_next()

    def approve_standing(self, request: ApproveStanding, *, by: str = "owner") -> StandingApproval:
        """Approve a run, and later runs of its bundle within the request's limits. The audit records name ``by``.

        Raises:
            ConfigError: the run is not pending, or cannot have this approval.
        """
        run = request.run
        self._require_pending(run)
        if self._needs_review(run):
            raise ConfigError(f"the node is still reading the data; see: hansa pending {run}")

        approval = self.standing.grant(self._runs.offer(run), request, by)

        # Other runs may have waited only for this approval.
        for other in self._runs.all(("pending",)):
            if other.run != run and self.standing.find(self._runs.offer(other.run)):
                self._runs.reopen(other.run)

        self._mark_approved(run, is_standing=True)
        return approval

    def _list_with_definitions(self, state: str, data: str, digest: str) -> list[Offer]:
        """Return the offers in a state that use the definitions with this digest on a dataset."""
        offers = []
        for run in self._runs.all((state,)):
            offer = self._runs.offer(run.run)
            definitions = self._definitions.get_definitions(run.run)
            if offer.data == data and definitions is not None and definitions.digest == digest:
                offers.append(offer)
        return offers

    def refuse(self, run: str, reason: str, *, by: str = "owner") -> None:
        """Refuse a run on the owner's behalf, with a reason for its submitter. The audit record names ``by``.

        Raises:
            ConfigError: the run is not pending.
        """
        self._require_pending(run)
        reason = reason[:MAX_REASON_CHARS]
        self._audit.append("refused", run=run, by=by, reason=reason)
        self._answer(self._runs.offer(run), "refused", Rejected(reason))
        self.consider_next()

    def _require_pending(self, run: str) -> None:
        """Raise ``ConfigError`` unless a run awaits the owner's decision; the error says what has become of it."""
        if self._runs.state(run) != "pending":
            raise ConfigError(self._explain_not_pending(run))

    def _explain_not_pending(self, run: str) -> str:
        """Return why the owner cannot decide on a run."""
        state = self._runs.state(run)
        if state in ("approved", "accepted", "started"):
            return f"run {run} is already approved"
        if state not in ("refused", "ended"):
            return f"no run {run!r} is awaiting approval; see: hansa pending"

        (reason,) = (each.reason for each in self._runs.all((state,)) if each.run == run)
        if state == "refused":
            return f"run {run} is already refused: {reason}"

        ending = "has already ended" if self._runs.began(run) is None else "is already approved, and has ended"
        return f"run {run} {ending}: {reason or 'it completed'}"

    def _mark_approved(self, run: str, *, is_standing: bool = False) -> None:
        """Record that a run has all its approvals. It is accepted as soon as a slot is free."""
        self._runs.set_standing(run, is_standing, self._clock())
        if not is_standing:  # this record has no limits
            admission.record_approval(self._runs.bundles, self._runs.offer(run), self._runs.described(run))

        review = self._runs.review(run)
        if review is not None and review.concerns:
            self._runs.keep_review(run, structs.replace(review, accepted=review.differences))

        self._runs.set_state(run, "approved")
        if run in self._reviews:  # the hub no longer waits for a person
            self._report_loading(run, LoadingData())
        self.consider_next()

    def _policy_for(self, offer: Offer) -> Policy:
        return select_policy(self._settings(), offer, self._runs.described(offer.run))

    def reconsider(self, previous: NodeSettings) -> None:
        """Examine the waiting offers again if a reload changed their terms; an approval under other terms is void."""
        for run in self._runs.all(("pending", "approved")):
            offer = self._runs.offer(run.run)
            if self._have_terms_changed(previous, offer):
                self._runs.reopen(run.run)
        self.consider_next()

    def _have_terms_changed(self, previous: NodeSettings, offer: Offer) -> bool:
        """Return whether the settings that decide on an offer differ between ``previous`` and the current ones."""
        return _select_terms(previous, offer) != _select_terms(self._settings(), offer)

    def stand_by(self, message: Standby) -> None:
        """Release an accepted run's slot and privacy budget reservation while it waits for others, or renew them."""
        run = message.run
        expected_state = "accepted" if message.waiting else "approved"
        if self._runs.attempt(run) != message.attempt or self._runs.state(run) != expected_state:
            return

        if message.waiting:
            self._set_state(run, "approved", OnStandby())
        else:
            self._runs.set_state(run, "approved")
        self.consider_next()

    def send_survey(self, request: RequestSurvey) -> None:
        """Answer an accepted run again with the survey of its private setup, or refuse it if that may not leave."""
        if self._runs.attempt(request.run) != request.attempt or self._runs.state(request.run) != "accepted":
            return

        offer = self._runs.offer(request.run)
        refusal = self._find_survey_refusal(offer, request)
        survey = None if refusal else self._release_survey(offer)
        if survey is not None:
            self._answer(offer, "accepted", "", survey=survey)
            return

        refusal = refusal or _NO_SURVEY
        self._audit.append("refused", run=offer.run, reason=str(refusal))
        self._answer(offer, "refused", refusal)
        self.consider_next()

    def _find_survey_refusal(self, offer: Offer, request: RequestSurvey) -> Code | str:
        """Return why the node would not start a run now, so that it pays for no survey in vain; empty if it would."""
        described = self._runs.described(offer.run)
        assert described is not None  # an accepted run has been examined

        start = Start(request.run, request.attempt, request.roles, others=request.others)
        try:
            self._require_may_start(offer, start, described)
            self._budgets.require_budget(offer, described.summary)
        except HansaError as error:
            return _to_reason(error)
        return ""

    def _release_survey(self, offer: Offer) -> Survey | None:
        """Charge and return a run's survey; None if the run has none on this node, or the one that it paid for is lost."""
        review = self._runs.review(offer.run)
        described = self._runs.described(offer.run)
        if review is None or review.shared is None or review.shared.survey is UNSET or described is None:
            return None

        expense = described.summary.expense
        assert expense is not None  # only a plan with a privacy budget has a private setup
        return self._surveys.release(offer, expense, review.shared.survey)

    def consider_next(self) -> None:
        """Give the free run slots to the waiting runs, oldest first, and keep the data reviews of the pending ones going."""
        self._cancel_obsolete_reviews()
        self.standing.return_unstarted()

        used_slots = Counter(map(self._find_slot_kind, self._list_slot_holders()))
        for run in self._runs.all(("approved", "offered")):
            # A run on standby gets no slot until the hub asks for it again; see `stand_by`.
            if run.is_on_standby or run.run in self._reviews:
                continue

            kind = self._find_slot_kind(run.run)
            if used_slots[kind] >= self._settings().limits.max_concurrent_runs:
                self._report_busy(run)
                self._examine_early(run)
                continue

            self._advance(run)
            if self._runs.state(run.run) != "refused":
                used_slots[kind] += 1

        self._review_next_pending()

    def _list_slot_holders(self) -> list[str]:
        in_review = [run for run, review in self._reviews.items() if review.has_slot]
        under_way = self._runs.all(("examined", "accepted", "started"))
        return in_review + [run.run for run in under_way if not run.is_on_standby]

    def _find_slot_kind(self, run: str) -> str:
        """Return which of the node's slots a run takes. Until its plan is parsed, that is a guess."""
        described = self._runs.described(run)
        if described is None:
            return "query" if looks_like_query(self._runs.offer(run).plan) else "other"
        return described.slot_kind

    def _advance(self, run: NodeRun) -> None:
        """Take the next step with a waiting run that has got a slot."""
        offer = self._runs.offer(run.run)
        if run.state == "offered":
            self._runs.set_state(run.run, "examined")
            self._spawn(self._consider(run.run))
        elif self._uses_data(run.run) or self._has_checkpoints(run.run):  # either may have changed since any review
            self._runs.set_state(run.run, "approved")  # it no longer waits for a slot
            self._start_review(offer, is_approved=True)
        else:
            self._conclude(offer)

    def _examine_early(self, run: NodeRun) -> None:
        """Look for a reason to refuse a queued offer, unless that was done already or another one is being examined."""
        if run.state != "offered" or run.run in self._examined_early or self._runs.all(("examined",)):
            return

        self._examined_early &= {queued.run for queued in self._runs.all(("offered",))}
        self._examined_early.add(run.run)
        self._set_state(run.run, "examined", Busy())
        self._spawn(self._consider(run.run, has_slot=False))

    def _report_busy(self, run: NodeRun) -> None:
        """Tell the hub once that a run waits for a slot, or it would count this node as absent or its owner as undecided."""
        if not isinstance(run.code, Busy):
            self._set_state(run.run, run.state, Busy())
            self._egress.send_to_hub(_make_pending_answer(self._runs.offer(run.run), Busy()))

    def _set_state(self, run: str, state: str, reason: Code | str) -> None:
        """Store a run's state, with its reason as text and, if it is one, as a code."""
        code = reason if isinstance(reason, Code) else None
        self._runs.set_state(run, state, str(reason), code=code)

    async def _consider(self, run: str, *, has_slot: bool = True) -> None:
        """Examine an offer, and answer it unless it was withdrawn or its terms changed. Without a slot, only refuse it."""
        offer = self._runs.offer(run)
        if self.settle_settings is not None:
            await self.settle_settings()

        settings = self._settings()
        refusal = await self._find_refusal(offer)
        if has_slot and not refusal and self.check_requirements is not None:
            self._notes.pop(run, None)
            if note := await self.check_requirements(run):
                self._notes[run] = note

        if self._examiner.is_current(offer):
            if self._have_terms_changed(settings, offer):
                self._runs.reopen(run)  # the settings were reloaded, so the offer is examined again
            elif has_slot or refusal:
                self._decide(offer, refusal, settings)
            else:
                self._set_state(run, "offered", Busy())
        self.consider_next()

    async def _find_refusal(self, offer: Offer) -> Code | str:
        """Examine an offer, and return the reason to refuse it; empty if there is none."""
        try:
            await self._examiner.examine(offer)
        except HansaError as error:
            return _to_reason(error)
        return ""

    def _decide(self, offer: Offer, refusal: Code | str, settings: NodeSettings) -> None:
        """Audit the outcome of an examination, and refuse the offer, approve it or leave it to the owner."""
        run = offer.run
        if refusal:
            purpose = describe_purpose(self._runs.described(run))
            self._audit.append("judged", run=run, plan=offer.digest, refused=True, reason=str(refusal), **purpose)
            self._answer(offer, "refused", refusal)
            if isinstance(refusal, str):  # only a code puts it on the owner's list of refused requests
                self._set_state(run, "refused", Obstacles((refusal,)))
            return

        if not self._needs_approval(offer, settings):
            approval = "automatic"
        elif self.standing.find(offer) and self._budgets.query_history.get_request(offer) is None:
            approval = "standing"
        else:
            approval = "manual"
        self._runs.set_standing(run, approval == "standing", self._clock())

        plan_fields = describe_plan(self._runs.described(run))
        self._audit.append(
            "judged", run=run, plan=offer.digest, refused=False, reason="", approval=approval, **plan_fields
        )

        if approval == "manual":
            self._answer(offer, "pending", AwaitingApproval(run))
        else:
            self._runs.set_state(run, "approved")

    def _needs_approval(self, offer: Offer, settings: NodeSettings) -> bool:
        """Return whether the policy, differencing or the offer's code bundle requires the owner's approval; audit the last."""
        if self._budgets.query_history.get_request(offer) is not None:
            return True  # a query has no code bundle

        policy = self._policy_for(offer)
        has_new_definitions = self._uses_data(offer.run) and self._definitions.needs_owner(offer, policy)
        described = self._runs.described(offer.run)
        is_manual = policy.approval == "manual" or has_new_definitions

        if described is None or not described.bundle:
            return is_manual

        review_reason = admission.explain_review(
            settings.bundles, self._runs.bundles, offer, described, code=policy.allowlist
        )
        self._audit.append(
            "code-judged", run=offer.run, plan=offer.digest, code=described.bundle, needs_approval=review_reason
        )
        return is_manual or bool(review_reason)

    # Data reviews.

    def _needs_review(self, run: str) -> bool:
        """Return whether an examined run uses this node's data, and that has not been reviewed yet."""
        return self._runs.review(run) is None and self._uses_data(run)

    def _uses_data(self, run: str) -> bool:
        """Return whether a party on this node owns data in an examined run."""
        described = self._runs.described(run)
        if described is None:
            return False
        return bool(find_data_owner(self._runs.offer(run), described, self._name))

    def _has_checkpoints(self, run: str) -> bool:
        described = self._runs.described(run)
        return described is not None and bool(described.checkpoints)

    def _review_next_pending(self) -> None:
        """Start the data review of the oldest pending run that lacks one, unless a review without a slot is running."""
        if any(not review.has_slot for review in self._reviews.values()):
            return

        for run in self._runs.list_unreviewed():
            if self._needs_review(run):
                self._start_review(self._runs.offer(run), is_approved=False)
                return

    def _start_review(self, offer: Offer, is_approved: bool) -> None:
        task = asyncio.ensure_future(self._review(offer, is_approved))
        self._reviews[offer.run] = _RunningReview(task, has_slot=is_approved)
        self._spawn(task)

    async def _review(self, offer: Offer, is_approved: bool) -> None:
        """Fetch an approved run's checkpoints, review a run's data, and then move on with the waiting runs."""
        notices = LoadingNotices(partial(self._report_loading, offer.run), READING_NOTICE)
        is_covered = True
        try:
            refusal = await self._fetch_checkpoints(offer) if is_approved else ""
            if not refusal and self._uses_data(offer.run):
                with watch_progress(notices.advance):
                    is_covered = await self._reviewer.review(offer, is_approved=is_approved)
        finally:
            notices.cancel()

        del self._reviews[offer.run]
        if self._runs.state(offer.run) == "approved":
            if refusal:  # it depends on no row, so the submitter may read it
                self._audit.append("refused", run=offer.run, reason=refusal)
                self._answer(offer, "refused", refusal)
            elif not is_covered:
                self._runs.discard_approvals(offer.run)
                self._runs.reopen(offer.run)
            elif is_approved:  # it began after the approval, and holds a slot
                self._conclude(offer)
        self.consider_next()

    async def require_approval_stands(self, run: str) -> None:
        """Wait briefly for the data review that follows an approval, so that the owner learns at once if it is void.

        Raises:
            ConfigError: the data has changed since it was shown.
        """
        if self._runs.state(run) != "approved" or run not in self._reviews:
            return

        await asyncio.wait([self._reviews[run].task], timeout=_APPROVAL_PATIENCE)
        if self._runs.state(run) in ("offered", "examined", "pending"):
            raise ConfigError(
                f"the data has changed since it was shown, so the approval is void; see: hansa pending {run}"
            )

    def _cancel_obsolete_reviews(self) -> None:
        """Stop the reviews of the runs that have ended, were refused, or are to be examined again."""
        for run in list(self._reviews):
            if self._runs.state(run) not in ("pending", "approved"):
                self._reviews.pop(run).task.cancel()

    def _report_loading(self, run: str, notice: LoadingData) -> None:
        """Tell the hub that an approved run's data is still loading, or it would count this node as absent."""
        # Before approval, the notice would tell the hub that the data is slow to load for this plan.
        if self._runs.state(run) == "approved":
            self._egress.send_to_hub(_make_pending_answer(self._runs.offer(run), notice))

    # Answers.

    def _conclude(self, offer: Offer) -> None:
        """Answer an approved run whose data is reviewed: accept it, unless the review found a problem or the budget is spent."""
        if self._runs.relies_on_standing(offer.run) and not self.standing.use(offer):
            self._hold_for_owner(offer, "standing-held")
            return

        review = self._runs.review(offer.run)
        if review is not None and review.problem:
            cause = StateOutdated() if review.is_state_outdated else DataUnusable(offer.data)
            refusal = self._charge_answer(offer) or cause
        elif self._has_unseen_parties(offer):
            self._hold_for_owner(offer)
            return
        elif self._budgets.query_history.rows.has_unseen(offer, self._policy_for(offer)):
            refusal = self._charge_answer(offer)
            if not refusal:
                self._hold_for_owner(offer)
                return
        else:
            refusal = self._reserve(offer)

        if refusal:
            self._audit.append("refused", run=offer.run, reason=str(refusal))
            self._answer(offer, "refused", refusal)
        else:
            admission.record_baseline(self._runs.bundles, offer, self._clock())
            self._answer(offer, "accepted", "")

    def _has_unseen_parties(self, offer: Offer) -> bool:
        """Return whether a query over other parties has come to light since an offer was examined."""
        described = self._runs.described(offer.run)
        if described is None or not self._uses_data(offer.run):
            return False
        return self._budgets.query_history.update_request(offer, described.summary)

    def _hold_for_owner(self, offer: Offer, record: str = "definitions-held") -> None:
        """Make an approved run pending again; by default, because it allows differencing that the owner has not seen."""
        self._audit.append(record, run=offer.run, data=offer.data)
        self._runs.discard_approvals(offer.run)
        self._answer(offer, "pending", AwaitingApproval(offer.run))

    def _charge_answer(self, offer: Offer) -> Code | str:
        """Count an answer to an offer that depends on the rows as a query; return why the run must be refused instead."""
        described = self._runs.described(offer.run)
        assert described is not None

        # If the budget is spent by now, the refusal must be the one that the run would get on usable data too.
        try:
            self._budgets.require_budget(offer, described.summary)
        except PolicyRefused as error:
            return _to_reason(error)

        self._budgets.count_refusal(offer)
        return ""

    def _reserve(self, offer: Offer) -> Code | str:
        """Reserve the privacy budget of a run that is about to be accepted; return why it must be refused instead."""
        described = self._runs.described(offer.run)
        if described is None:
            return ""

        if find_data_owner(offer, described, self._name):
            try:
                is_per_person = covers_persons(self._settings().data.get(offer.data), described)
                self._budgets.reserve(offer, described.summary, is_per_person=is_per_person)
            except PolicyRefused as error:  # another run was accepted meanwhile
                return _to_reason(error)
        return ""

    def _disclose_shape(self, run: str) -> DataShape | None:
        """Return the shape of a run's data as the hub may see it; None if the node holds no data for the run."""
        shape = self._runs.shape(run)
        described = self._runs.described(run)
        if shape is None or described is None:
            return shape

        # Vertical parties have different columns, so the hub compares none, and a digest would only let it guess a level.
        is_vertical = sum(role.owns for role in described.roles.values()) > 1
        return shape.without_encoding() if is_vertical else shape

    def _disclose_schema(self, run: str, survey: Survey | UnsetType) -> RunSchema | None:
        """Return what an acceptance says of the table's columns. It has the charged ``survey``, and never the review's."""
        review = self._runs.review(run)
        if review is None or review.shared is None:
            return None
        return structs.replace(review.shared, survey=survey)

    def _disclose_version(self, run: str) -> str:
        """Return the version of a run's data as the hub may see it; empty if the node holds no data for the run."""
        review = self._runs.review(run)
        described = self._runs.described(run)
        if review is None or review.version is None or described is None:
            return ""
        return review.version.disclose(under_dp=bool(described.dp_unit))

    def _record_hold(self, offer: Offer) -> bool:
        """Return whether a run that is being accepted needs a hold on its result, and remember that it is announced."""
        described = self._runs.described(offer.run)
        if described is None or not needs_hold(self._policy_for(offer), offer, described, self._name):
            self._runs.holds.forget(offer.run)
            return False

        self._runs.holds.put(offer.run, Hold(self._name))
        return True

    def _answer(self, offer: Offer, verdict: str, reason: Code | str, *, survey: Survey | UnsetType = UNSET) -> None:
        """Store a verdict and send it to the hub, with a ``survey`` that has been charged."""
        self._set_state(offer.run, verdict, reason)
        if verdict == "pending":
            self.on_pending(offer.run)

        self._log.info("answered", run=offer.run, verdict=verdict, reason=str(reason) or None)
        address = self._address()
        advertised = "" if address is None else str(address)
        shape = self._disclose_shape(offer.run) if verdict == "accepted" else None
        schema = self._disclose_schema(offer.run, survey) if verdict == "accepted" else None
        holds_result = verdict == "accepted" and self._record_hold(offer)

        sentence = str(reason)
        if note := self._notes.pop(offer.run, ""):
            sentence = f"{sentence} ({note})" if sentence else note

        self._egress.send_to_hub(
            Answer(
                run=offer.run,
                attempt=offer.attempt,
                verdict=verdict,
                reason=packets.sentence(sentence),
                address=advertised,
                shape=shape,
                data_version=self._disclose_version(offer.run) if verdict == "accepted" else "",
                schema=schema,
                holds_result=holds_result,
                traces=verdict == "accepted" and self.is_tracing,
                detail=packets.detail(reason) if isinstance(reason, Code) else b"",
            )
        )


def _to_reason(error: HansaError) -> Code | str:
    """Return the code of an error for which a run is refused, or its message if it has no code."""
    return error.code if isinstance(error.code, Code) else str(error)


def _make_pending_answer(offer: Offer, code: Code) -> Answer:
    return Answer(offer.run, offer.attempt, "pending", str(code), detail=packets.detail(code))


def _select_terms(settings: NodeSettings, offer: Offer) -> tuple[object, ...]:
    """Return the settings that decide on an offer."""
    grants = [
        dataclasses.replace(grant, rules=()) for grant in settings.policy.list_grants(offer.data, offer.submitter)
    ]
    bundles = settings.bundles if offer.bundle else None
    return grants, settings.data.get(offer.data), settings.programs, bundles
