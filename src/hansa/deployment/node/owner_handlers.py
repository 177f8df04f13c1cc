"""What a node does for each request of its owner. The control socket has already authenticated the owner."""

from __future__ import annotations

from hashlib import sha256

from msgspec.structs import asdict, replace

from hansa.core.message import Message
from hansa.deployment.bundles.review import (
    CheckHardware,
    CheckRequirements,
    PendingBundle,
    RequirementWarning,
    ShowBundle,
    find_pending_bundle,
)
from hansa.deployment.guard.definitions.owner_messages import (
    ApproveDefinitions,
    DefinitionList,
    ListDefinitions,
    RevokeDefinitions,
)
from hansa.deployment.guard.ledger.owner_messages import ConfirmBudget, ShowBudgets
from hansa.deployment.guard.offers import PendingOffer
from hansa.deployment.guard.policy import importable
from hansa.deployment.guard.release.owner_messages import AnswerLog, AnswerRelease, ListReleases, ShowLog
from hansa.deployment.guard.standing.owner_messages import ApproveStanding, ListStanding, RevokeStanding, StandingList
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.node.budget_handlers import confirm_budget, list_budgets
from hansa.deployment.node.comparison_messages import ShowComparison, StartComparison
from hansa.deployment.node.held_exports import HeldExportList, ReviewExports
from hansa.deployment.node.node import Node
from hansa.deployment.node.owner_messages import (
    Approve,
    Approved,
    AskProgram,
    CountAsked,
    DataWarnings,
    Decide,
    Kept,
    KeptList,
    ListAsked,
    PendingCount,
    PendingList,
    PendingRun,
    ProgramAnswer,
    Refuse,
    ShowDataWarnings,
    ShowKept,
    Spent,
    UnfinishedKeptList,
)
from hansa.deployment.node.refusals.messages import AcceptChange, ListRefused
from hansa.deployment.node.release_handlers import answer_release, list_releases, release_log, show_log
from hansa.deployment.node.stored_run_handlers import delete_run, restore_part
from hansa.deployment.node.stored_run_messages import DeleteRun, RestorePart
from hansa.deployment.store.digests import list_results, list_states, require_intact
from hansa.deployment.wire.api import Done, RecordBackup
from hansa.deployment.wire.worker_messages import ComparisonState


async def handle_owner_request(node: Node, request: Message) -> Message:
    """Carry out a request, and return its response."""
    if isinstance(request, ListAsked):
        return _list_offers(node)

    if isinstance(request, CountAsked):
        return _count_offers(node)

    if isinstance(request, ShowKept):
        stored = _list_local_results(node, request.run)
        if stored.results or stored.state:
            node.audit.append("fetched", run=request.run, by="owner")
        return stored

    if isinstance(request, DeleteRun):
        return await delete_run(node, request.run)

    if isinstance(request, RestorePart):
        return await restore_part(node, request)

    if isinstance(request, ShowDataWarnings):
        review = node.runs.review(request.run)
        return DataWarnings(() if review is None else review.warnings)

    if isinstance(request, ShowComparison):
        return ComparisonState(node.comparisons.get(request.run))

    if isinstance(request, StartComparison):
        return ComparisonState(node.comparisons.start(request))

    if isinstance(request, ShowBudgets):
        return list_budgets(node)

    if isinstance(request, ListDefinitions):
        return DefinitionList(tuple(node.runs.definitions.list_standing()))

    if isinstance(request, ListStanding):
        return StandingList(tuple(node.offers.standing.list_current()))

    if isinstance(request, ShowBundle):
        return _show_bundle(node, request.run)

    if isinstance(request, CheckRequirements):
        return RequirementWarning(await node.requirements.find_warning(request.run))

    if isinstance(request, CheckHardware):
        return await node.requirements.report_hardware(request)

    if isinstance(request, ListReleases):
        return await list_releases(node, request)

    if isinstance(request, AnswerRelease):
        return await answer_release(node, request)

    if isinstance(request, ShowLog):
        return show_log(node, request.prefix)

    if isinstance(request, AnswerLog):
        return await release_log(node, request)

    if isinstance(request, ListRefused | AcceptChange):
        from hansa.deployment.node.refusals import handlers  # only these requests need a TOML editor

        if isinstance(request, ListRefused):
            return await handlers.list_refused(node)
        return await handlers.accept_change(node, request, by=_name_user(request.user))

    if isinstance(request, AskProgram):
        return ProgramAnswer(await node.owner_requests.ask(request.run, request.kind, request.frame))

    if isinstance(request, ReviewExports):
        return await _review_exports(node, request)

    response = _apply_change(node, request)
    # Make the effect durable before acknowledging it.
    node.database.commit()

    if isinstance(request, Approve | ApproveDefinitions | ApproveStanding) or (
        isinstance(request, Decide) and request.approve
    ):
        await node.offers.require_approval_stands(request.run)
    return response


async def _review_exports(node: Node, request: ReviewExports) -> HeldExportList:
    """Return the exports that the node's services hold, and audit one that the owner accepts."""
    exports = await node.owner_requests.review_exports(request.run, accept=request.accept)
    for export in exports:
        if export.is_accepted:
            node.audit.append("export-accepted", run=export.run, data_version=export.version, by="owner")
    return HeldExportList(tuple(exports))


def _show_bundle(node: Node, run: str) -> PendingBundle:
    """Return a pending run's code bundle, judged by the allowlist of the policy that applies to the run."""

    def list_code(data: str, submitter: str, protocol: str) -> tuple[str, ...]:
        return node.settings.policy.select(data, submitter, protocol).allowlist

    pending = find_pending_bundle(node.settings.bundles, node.runs, run, list_code)
    return replace(pending, reason=node.offers.standing.explain(node.runs.offer(run)) or pending.reason)


def _apply_change(node: Node, request: Message) -> Message:
    """Carry out a request that changes the node's state, and return the response. The caller commits the change."""
    if isinstance(request, Approve):
        return Approved(node.offers.approve(request.run, request.signature))

    if isinstance(request, ApproveDefinitions):
        node.offers.approve_with_definitions(request.run, by=_name_user(request.user))
        return Approved()

    if isinstance(request, ApproveStanding):
        return StandingList((node.offers.approve_standing(request, by=_name_user(request.user)),))

    if isinstance(request, ConfirmBudget):
        return confirm_budget(node, request)

    if isinstance(request, RecordBackup):
        node.audit.append("backed-up", by="owner")
    elif isinstance(request, RevokeDefinitions):
        node.offers.revoke_definitions(request.data, request.digest, by=_name_user(request.user))
    elif isinstance(request, RevokeStanding):
        node.offers.standing.revoke(request.run, by=_name_user(request.user))
    elif isinstance(request, Refuse):
        node.offers.refuse(request.run, request.reason)
    elif isinstance(request, Decide) and request.approve:
        node.offers.approve(request.run, by=request.user.label)
    elif isinstance(request, Decide):
        node.offers.refuse(request.run, request.reason, by=request.user.label)
    return Done()


def _name_user(user: OidcUser | None) -> str:
    """Return whom the audit log names for a request."""
    return "owner" if user is None else user.label


def _list_local_results(node: Node, run: str) -> KeptList:
    """Return what the node stores for a run. The caller verifies the files of large frames as it reads them.

    Raises:
        StoreError: a result or its party's checkpoint in the database is damaged.
    """
    own_states = [stored for stored in list_states(node.database.read, run) if stored.name == node.name]
    for stored in (*list_results(node.database.read, run), *own_states):
        require_intact(stored.check_row(node.database.engine.name))
        require_intact(stored.check_audit_log(node.audit.path))

    results = tuple(Kept(party, body) for party, body in node.runs.results(run).items())
    start_message = node.runs.start(run)
    described = node.runs.described(run)
    if start_message is None or described is None:
        return KeptList(results, party=node.name, code=importable(node.settings.policy))

    role = next((role for role, names in start_message.roles.items() if node.name in names), "")

    state = None
    saved = node.journal.last_state(run, node.name)
    if saved is not None:
        _, body = saved
        state = Kept(node.name, body)

    unfinished: Kept | None = None
    model_holders = {
        party for name, parties in start_message.roles.items() if described.roles[name].saves_model for party in parties
    }
    for stored in list_states(node.database.read, run):
        if not results and stored.kind == "checkpoint" and stored.name in model_holders:
            require_intact(stored.check_row(node.database.engine.name))
            unfinished = Kept(stored.name, stored.body)

    local_results = KeptList(
        results=results,
        state=state,
        party=node.name,
        role=role,
        plan=described.plan,
        code=importable(node.settings.policy),
        data=node.active_runs.serialize_binding(node.runs.offer(run), described.codebook),
    )
    if unfinished is None:
        return local_results
    return UnfinishedKeptList(**asdict(local_results), unfinished=unfinished)


def _list_offers(node: Node) -> PendingList:
    """Return the pending runs and the privacy budgets."""
    runs = tuple(map(_to_pending_run, node.offers.pending()))
    spent = tuple(Spent(spend.data, spend.epsilon, spend.limit, spend.scope) for spend in node.offers.spent())
    return PendingList(runs, spent)


def _count_offers(node: Node) -> PendingCount:
    """Return the number of pending runs, and a digest of the pending and the refused ones."""
    pending = [(each.run, each.since, node.runs.review(each.run) is None) for each in node.runs.all(("pending",))]
    refused = node.runs.list_refused(since=0.0)
    return PendingCount(len(pending), sha256(repr((pending, refused)).encode()).hexdigest())


def _to_pending_run(offer: PendingOffer) -> PendingRun:
    """Convert an offer to its form on the wire."""
    return PendingRun(
        run=offer.run,
        name=offer.name,
        submitter=offer.submitter,
        data=offer.data,
        plan=offer.plan,
        text=offer.text,
        privacy=offer.privacy,
        approvals=offer.approvals,
        missing=offer.missing,
        before=offer.before,
        rejections=offer.rejections,
        statement=offer.statement,
        facts=offer.facts,
    )
