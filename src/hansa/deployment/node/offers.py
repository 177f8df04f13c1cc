"""Offer handling: how a node decides whether to join a run.

The node's own worker parses the offered plan, and the node checks the offer against its policy and its data. If the
policy requires manual approval, the offer then waits for the owner. The hub has no say in the decision.

A run passes through these states at its node. Those marked with ``*`` occupy one of the node's run *slots*, of which
there are ``[limits] max_concurrent_runs``::

    offered    queued, until a slot is free
    examined*  being checked; it then becomes refused, pending or accepted
    pending    waiting for the owner's decision
    approved   allowed, but waiting for a slot, or on standby because the hub waits for other nodes
    accepted*  its privacy budget is reserved, and the hub has the answer
    started*   running; see ``active_runs.py``

:meth:`Offers.consider_next` hands out the free slots, so it is called after every change that may free one or queue a run.
An examination takes time, during which the hub may withdraw the offer or the owner may edit the settings. Its results are
therefore stored only while ``_is_current`` holds.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple, final

from msgspec import UNSET
from msgspec.structs import replace

from hansa.core.codes import Code
from hansa.core.examples import require_independent_rows
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.bundles import admission
from hansa.deployment.machine.policy import Policy, check_lazy_batches, check_local_data, importable
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.machine.supervisor import Workers
from hansa.deployment.node.approvals import Approval, Approvals
from hansa.deployment.node.egress import NodeEgress
from hansa.deployment.node.hub_attestation import AttestedHub
from hansa.deployment.node.offer_checks import (
    require_allowed,
    require_bundle_allowed,
    require_consistent,
    require_listed_peers,
    require_new,
    select_policy,
)
from hansa.deployment.node.privacy_ledger import DataBudgets
from hansa.deployment.node.run_facts import RunFacts, collect_facts
from hansa.deployment.node.sealed_channel import SealedChannel
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.deployment.store import NodeRunTable
from hansa.deployment.store.tables.node_runs import NodeRun
from hansa.deployment.wire import packets, versions
from hansa.deployment.wire.packets import Answer, Offer, OfferWithLineage, Standby
from hansa.deployment.wire.reasons import AwaitingApproval, Busy, DatasetNotBound, LoadingData, OnStandby
from hansa.deployment.wire.worker_messages import Described, Measured
from hansa.deployment.worker import output_checks, signatures
from hansa.deployment.worker.binding import DECLARED_ONLY, PLAN, SCREEN
from hansa.errors import ConfigError, DataError, HansaError, PolicyRefused, VersionMismatch
from hansa.privacy.statement import Statement

READING_NOTICE: Final = 20.0
"""Seconds after which a node tells the hub that it is still loading its data; below the hub's default join window."""
_MAX_AUDITED_HOSTS: Final = 16
"""Maximum number of parties whose machine the audit record of an offer names."""


@final
@dataclass(frozen=True)
class PendingOffer:
    """A run awaiting the node owner's decision.

    Args:
        run, name, submitter, data, state, reason, plan: the offer's fields, and its state on this node.
        text: the text that each approver signs; empty if the node's user decides alone.
        privacy: the run's privacy cost for the dataset; empty if the plan has no privacy budget.
        approvals: the valid approvals so far.
        missing: the approvers who have not signed yet.
        before: the last related plan that this node approved; see :func:`~hansa.deployment.node.run_facts.find_related`.
        statement: the plan's privacy statement, derived locally from the plan.
        facts: what else the owner needs to decide.
    """

    run: str
    name: str
    submitter: str
    data: str
    state: str
    reason: str
    plan: str
    text: str = ""
    privacy: str = ""
    approvals: tuple[Approval, ...] = ()
    missing: tuple[str, ...] = ()
    before: str = ""
    statement: Statement | None = None
    facts: RunFacts | None = None


class DatasetSpend(NamedTuple):
    """A dataset's composed epsilon, the policy's limit on it, and a description of what the epsilon covers."""

    data: str
    epsilon: float
    limit: float
    scope: str


@final
class Offers:
    """A node's decisions on offers.

    Args:
        name: the node's name.
        settings: returns the node's current settings.
        workers: parse plans and inspect data.
        runs: stores the offers and answers.
        approvals: the approvers' signatures.
        sealed_channel: holds the pinned keys of known machines.
        attested_hub: verifies the hub's attestation for each plan.
        egress: sends the answers to the hub.
        budgets: the privacy budgets of the node's datasets.
        address: returns the address for direct links, or None.
        audit, log: receive the events.
        clock: returns the POSIX time.
        spawn: runs an awaitable as a background task.
        hub_version: returns the hub's version, once the node is connected.
        home: the node's home, which holds the model signatures of earlier runs.
    """

    def __init__(
        self,
        name: str,
        settings: Callable[[], NodeSettings],
        workers: Workers,
        runs: NodeRunTable,
        approvals: Approvals,
        sealed_channel: SealedChannel,
        attested_hub: AttestedHub,
        egress: NodeEgress,
        budgets: DataBudgets,
        address: Callable[[], Address | None],
        audit: AuditLog,
        log: Log,
        clock: Callable[[], float],
        spawn: Callable[[Awaitable[Any]], None],
        *,
        hub_version: Callable[[], Awaitable[versions.Peer]],
        home: Path,
    ) -> None:
        self._home = home
        self._name = name
        self._settings = settings
        self._workers = workers
        self._runs = runs
        self._approvals = approvals
        self._sealed_channel = sealed_channel
        self._attested_hub = attested_hub
        self._egress = egress
        self._budgets = budgets
        self._address = address
        self._audit = audit
        self._log = log
        self._clock = clock
        self._spawn = spawn
        self._hub_version = hub_version

        # Hooks, which are set from outside. The first is called when a run begins to wait for the owner. The second waits
        # until a change of the settings file that was just saved is in force.
        self.on_pending: Callable[[str], None] = lambda _: None
        self.settle_settings: Callable[[], Awaitable[None]] | None = None
        budgets.record_earlier_runs(runs, name)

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
        pending = PendingOffer(
            run=run.run,
            name=offer.name,
            submitter=offer.submitter,
            data=offer.data,
            state=run.state,
            reason=run.reason,
            plan=offer.plan,
        )

        described = self._runs.described(run.run)
        if described is not None:
            cost = self._budgets.cost(offer, described.summary, described.statement)
            facts = collect_facts(self._name, run, self._runs, self._settings(), self._budgets)
            related_plan = self._runs.offer(facts.related.run).plan if facts.related else ""
            pending = dataclasses.replace(
                pending, privacy=cost, before=related_plan, statement=described.statement, facts=facts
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

        approval = self._approvals.add(offer, signature)
        missing = tuple(self._approvals.missing(offer))
        self._audit.append(
            "approved", run=run, plan=offer.digest, by=approval.name, key=approval.key, missing=list(missing)
        )
        if not missing:
            self._mark_approved(run)

        return missing

    def refuse(self, run: str, reason: str, *, by: str = "owner") -> None:
        """Refuse a run on the owner's behalf. The audit record names ``by``.

        Raises:
            ConfigError: the run is not pending.
        """
        self._require_pending(run)
        reason = reason or "refused by its owner"
        self._audit.append("refused", run=run, by=by, reason=reason)
        self._answer(self._runs.offer(run), "refused", reason)

    def _require_pending(self, run: str) -> None:
        """Raise ``ConfigError`` unless a run awaits the owner's decision; for one that has ended, the error says why."""
        if self._runs.state(run) == "pending":
            return

        end_reasons = {ended.run: ended.reason for ended in self._runs.all(("ended",))}
        hint = end_reasons.get(run) or "see: hansa pending"
        raise ConfigError(f"no run {run!r} is awaiting approval; {hint}")

    def _mark_approved(self, run: str) -> None:
        """Record that a run has all its approvals. It is accepted as soon as a slot is free."""
        admission.record_approval(self._runs.bundles, self._runs.offer(run), self._runs.described(run))
        self._runs.set_state(run, "approved")
        self.consider_next()

    def _policy_for(self, offer: Offer) -> Policy:
        return select_policy(self._settings(), offer, self._runs.described(offer.run))

    def reconsider(self, previous: NodeSettings) -> None:
        """Examine the waiting offers again if a reload changed their terms; an approval under other terms is void."""
        for run in self._runs.all(("pending", "approved")):
            offer = self._runs.offer(run.run)
            if self._have_terms_changed(previous, offer):
                self._runs.set_state(run.run, "offered")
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

    def consider_next(self) -> None:
        """Give the free run slots to waiting runs: accept those that are approved, and examine those that are offered."""
        used_slots = len(self._runs.all(("examined", "accepted", "started")))
        free_slots = self._settings().limits.max_concurrent_runs - used_slots

        for run in self._runs.all(("approved", "offered")):
            if _is_on_standby(run):  # it gets no slot until the hub asks for it again; see `stand_by`
                continue

            if free_slots <= 0:
                self._report_busy(run)
            elif run.state == "approved":
                self._answer(self._runs.offer(run.run), "accepted", "")
                if self._runs.state(run.run) == "accepted":  # it is refused if the budget is spent by now
                    free_slots -= 1
            else:
                free_slots -= 1
                self._runs.set_state(run.run, "examined")
                self._spawn(self._consider(run.run))

    def _report_busy(self, run: NodeRun) -> None:
        """Tell the hub once that a run waits for a slot, or it would count this node as absent or its owner as undecided."""
        if not isinstance(run.code, Busy):
            self._set_state(run.run, run.state, Busy())
            self._egress.send_to_hub(_make_pending_answer(self._runs.offer(run.run), Busy()))

    def _set_state(self, run: str, state: str, reason: Code | str) -> None:
        """Store a run's state, with its reason as text and, if it is one, as a code."""
        code = reason if isinstance(reason, Code) else None
        self._runs.set_state(run, state, str(reason), code=code)

    async def _consider(self, run: str) -> None:
        """Examine an offer that has a slot, and answer it unless it was withdrawn or its terms changed meanwhile."""
        offer = self._runs.offer(run)
        if self.settle_settings is not None:
            await self.settle_settings()

        settings = self._settings()
        refusal = await self._find_refusal(offer)

        if self._is_current(offer):
            if self._have_terms_changed(settings, offer):
                self._runs.set_state(run, "offered")  # the settings were reloaded, so the offer is examined again
            else:
                self._decide(offer, refusal, settings)
        self.consider_next()

    async def _find_refusal(self, offer: Offer) -> Code | str:
        """Examine an offer, and return the reason to refuse it; empty if there is none."""
        try:
            await self._examine(offer)
        except DataError as error:
            # The error message may contain file paths, which only the owner may see.
            self._log.warning("data cannot be used", run=offer.run, data=offer.data, reason=str(error))
            return f"its dataset {offer.data!r} cannot be used; see the node's log"
        except HansaError as error:
            return _to_reason(error)
        return ""

    def _decide(self, offer: Offer, refusal: Code | str, settings: NodeSettings) -> None:
        """Audit the outcome of an examination, and refuse the offer, accept it or leave it to the owner."""
        run = offer.run
        if refusal:
            self._audit.append("judged", run=run, plan=offer.digest, refused=True, reason=str(refusal), shape=None)
            self._answer(offer, "refused", refusal)
            return

        needs_approval = self._needs_approval(offer, settings)
        shape = self._runs.shape(run)  # an acceptance sends it to the hub
        shape_text = None if shape is None else str(shape)
        self._audit.append("judged", run=run, plan=offer.digest, refused=False, reason="", shape=shape_text)

        if needs_approval:
            self._answer(offer, "pending", AwaitingApproval(run))
        else:
            self._answer(offer, "accepted", "")

    def _needs_approval(self, offer: Offer, settings: NodeSettings) -> bool:
        """Return whether the policy or the offer's code bundle requires the owner's approval; audit the latter."""
        policy = self._policy_for(offer)
        # The approval of the previous attempt carries over only if the policy names no approvers.
        is_manual = policy.approval == "manual" and (bool(policy.approvers) or not self._runs.is_preapproved(offer))

        described = self._runs.described(offer.run)
        if described is None or not described.bundle:
            return is_manual

        review_reason = admission.explain_review(
            settings.bundles, self._runs.bundles, offer, described, code=policy.allowlist
        )
        self._audit.append(
            "code-judged", run=offer.run, plan=offer.digest, code=described.bundle, needs_approval=review_reason
        )
        return is_manual or bool(review_reason)

    async def _examine(self, offer: Offer) -> None:
        """Check an offer against its plan, the policy and the local data. Discard the results if it is withdrawn meanwhile.

        Raises:
            HansaError: the reason for refusing the run.
        """
        described = await self._parse_plan(offer)
        if not self._is_current(offer):
            return

        self._runs.keep_described(offer.run, self._add_lineage(offer, described))
        require_consistent(offer, described, self._name)

        if versions.required_protocol(described) > packets.OLDEST:
            # An older hub would admit older nodes to the same run.
            outdated = versions.explain_outdated(described, await self._hub_version(), "the hub", self._name)
            if outdated:
                raise VersionMismatch(outdated)

        # Check the plan against the policy.
        settings = self._settings()
        policy = self._policy_for(offer)
        require_bundle_allowed(settings, offer, described)
        require_allowed(settings.policy, offer, plan=described, roster=offer)
        require_listed_peers(settings.policy, offer, described, self._name, self._sealed_channel.read_fingerprints)

        owns_data = any(described.roles[role].owns for role in described.roles_at(self._name, offer.hosts))
        if owns_data:
            _require_bindings(settings, offer, described)

        # Check the other machines' keys, and the hub's attestation.
        self._sealed_channel.require_known(offer.certificates, self._runs.recalled(offer.run))
        await self._attested_hub.verify_plan(offer.run, offer.digest)

        # Loading the data is the costly step, so it comes last.
        if owns_data:
            self._budgets.require_budget(offer, described.summary)
            await self._examine_data(offer, described, settings, policy)

    async def _parse_plan(self, offer: Offer) -> Described:
        """Have a worker describe the offered plan, and add each party's role from the offer."""
        # The protocol, which selects among the grants, is known only after parsing.
        allowed_code: set[str] = set()
        for grant in self._settings().policy.list_grants(offer.data, offer.submitter):
            allowed_code.update(importable(grant))
        described = await self._workers.describe(offer.plan, tuple(allowed_code))

        role_by_party = {party: role for role, names in offer.roles.items() for party in names}
        return replace(described, cast=role_by_party)

    async def _examine_data(self, offer: Offer, described: Described, settings: NodeSettings, policy: Policy) -> None:
        """Load the run's dataset, check it against the policy, and store its shape and what the run reads of it."""
        measured = await self._measure(offer, self._build_binding(offer, described, settings, policy))
        if measured.refusal is not UNSET:
            public_reason, private_reason = measured.refusal
            self._log.warning("data cannot be used", run=offer.run, data=offer.data, reason=private_reason)
            raise ConfigError(public_reason)
        _require_data_allowed(policy, offer, described, measured)

        # The shape's `spelling` is sent only if the hub can decode it, which one of protocol 1 cannot.
        shape = measured.shape.without_spelling()
        if shape != measured.shape and not (await self._hub_version()).predates_0_3:
            shape = measured.shape

        if self._is_current(offer):
            self._runs.keep_shape(offer.run, shape)
            # The stored description is replaced as a whole, so the lineage is added again.
            self._runs.keep_described(offer.run, replace(self._add_lineage(offer, described), data_use=measured.use))

    def _build_binding(
        self, offer: Offer, described: Described, settings: NodeSettings, policy: Policy
    ) -> Mapping[str, Any]:
        """Return the dataset's settings as plain data, with the entries that tell a worker how this run loads it."""
        binding = settings.data[offer.data].plain(described.codebook)
        if described.dp_unit:
            has_budget = settings.policy.limit_of(offer.data) is not None
            binding |= {SCREEN: described.dp_unit, DECLARED_ONLY: has_budget}
        binding |= signatures.make_entries(self._home, offer.run, offer.inputs)
        binding |= output_checks.make_entries(policy.output_checker)
        binding[PLAN] = [offer.plan, list(importable(policy))]
        return binding

    async def _measure(self, offer: Offer, table: Mapping[str, Any]) -> Measured:
        """Load a dataset in a worker, for as long as the offer stands and ``[limits] data_load_timeout`` allows.

        Raises:
            DataError: the data cannot be used, or loading was stopped.
        """
        limit = self._settings().limits.data_load_timeout
        task = asyncio.ensure_future(self._workers.measure(table))
        has_notified = False
        try:
            async with asyncio.timeout(limit):
                while True:
                    done, _ = await asyncio.wait([task], timeout=READING_NOTICE)
                    if done:
                        break
                    if not self._is_current(offer):
                        raise DataError("the offer was withdrawn while the data was loading")
                    if not has_notified:  # without an answer the hub would count this node as absent
                        self._egress.send_to_hub(_make_pending_answer(offer, LoadingData()))
                        has_notified = True
        except TimeoutError:
            raise DataError(f"loading timed out after {limit:g} s; raise [limits] data_load_timeout") from None
        finally:
            task.cancel()

        return task.result()

    def _add_lineage(self, offer: Offer, described: Described) -> Described:
        """Add the run's ancestors to its statement, from this node's own records; only a model file's come from the hub."""
        earlier = {}
        for run in offer.inputs.values():
            has_started = self._runs.start(run) is not None
            if not has_started:
                continue
            parent = self._runs.described(run)
            if parent is not None:
                earlier[run] = (parent, self._runs.offer(run).data)

        recorded = offer.lineage if isinstance(offer, OfferWithLineage) else {}
        resolved = replace(described, inputs={**offer.inputs, **described.files})
        return replace(described, statement=resolved.with_lineage(offer.data, earlier, recorded).statement)

    def _is_current(self, offer: Offer) -> bool:
        """Return whether the offer is still current; the hub may have ended the attempt and offered a new one."""
        return self._runs.attempt(offer.run) == offer.attempt and self._runs.state(offer.run) == "examined"

    def _reserve(self, offer: Offer) -> Code | str:
        """Reserve the privacy budget of a run that is about to be accepted; return why it must be refused instead."""
        described = self._runs.described(offer.run)
        if described is None:
            return ""
        if versions.began_under_old_rules(described):
            return versions.explain_upgraded(described, self._name)

        hosts_client = offer.hosts.get(self._name) == self._name  # a client is named after its node
        if hosts_client:
            try:
                self._budgets.reserve(offer, described.summary)
            except PolicyRefused as error:  # another run was accepted meanwhile
                return _to_reason(error)
        return ""

    def _answer(self, offer: Offer, verdict: str, reason: Code | str) -> None:
        """Store a verdict and send it to the hub. An acceptance becomes a refusal if :meth:`_reserve` fails."""
        if verdict == "accepted":
            refusal = self._reserve(offer)
            if refusal:
                verdict = "refused"
                reason = refusal
            else:
                admission.record_baseline(self._runs.bundles, offer, self._clock())

        self._set_state(offer.run, verdict, reason)
        if verdict == "pending":
            self.on_pending(offer.run)

        self._log.info("answered", run=offer.run, verdict=verdict, reason=str(reason) or None)
        address = self._address()
        advertised = "" if address is None else str(address)
        shape = self._runs.shape(offer.run) if verdict == "accepted" else None
        self._egress.send_to_hub(
            Answer(
                run=offer.run,
                attempt=offer.attempt,
                verdict=verdict,
                reason=packets.sentence(str(reason)),
                address=advertised,
                shape=shape,
                detail=packets.detail(reason) if isinstance(reason, Code) else b"",
            )
        )


def _is_on_standby(run: NodeRun) -> bool:
    """Return whether an approved run waits for other nodes. Its stored reason tells it from one that waits for a slot."""
    return isinstance(run.code, OnStandby)


def _require_bindings(settings: NodeSettings, offer: Offer, described: Described) -> None:
    """Raise ``ConfigError`` unless ``node.toml`` defines the run's dataset and the programs that its plan launches."""
    if offer.data not in settings.data:
        raise ConfigError.from_code(DatasetNotBound(offer.data))

    safeguards = described.summary.safeguards
    programs = safeguards.programs if safeguards else ()
    for program in programs:
        if program not in settings.programs:
            raise ConfigError(
                f"no program named {program!r} is defined in node.toml; its owner must add [programs.{program}]"
                " with a command"
            )


def _require_data_allowed(policy: Policy, offer: Offer, described: Described, measured: Measured) -> None:
    """Check the loaded data against the policy's floors, and against what the plan's DP guarantee assumes."""
    summary = described.summary
    smallest_batch = None if measured.smallest_batch is UNSET else measured.smallest_batch
    if measured.lazy is not UNSET and measured.lazy:
        check_lazy_batches(policy, summary, smallest_batch)

    rows = None if smallest_batch else measured.train_rows  # the party's own loader ignores the plan's batch_size
    check_local_data(policy, summary, offer.data, rows, measured.labelled)

    if summary.hides_rows:
        unstable_split = measured.unstable_split if summary.learner else ""
        require_independent_rows(measured.mixed_by or unstable_split)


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
    bundles = settings.bundles if isinstance(offer, packets.OfferWithBundle) else None
    return grants, settings.data.get(offer.data), settings.programs, bundles
