"""List a node's refused requests for its owner, and apply the change that an administrator has accepted."""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
from difflib import SequenceMatcher
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from hansa.config.toml import read_toml_text
from hansa.deployment.guard.offer_checks import list_offer_obstacles, require_consistent, select_policy
from hansa.deployment.guard.policy.comparison import list_relaxed_settings
from hansa.deployment.guard.policy.table import Policy, list_declarations
from hansa.deployment.identity.files import write_private
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.node.node import Node
from hansa.deployment.node.refusals.messages import AcceptChange, AdmitRun, ProposedChange, RefusedList, RefusedRun
from hansa.deployment.node.refusals.proposal import is_negotiable, propose_edit
from hansa.deployment.wire.api import Done
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.reasons import (
    SANDBOX_REQUIRED,
    DatasetNotBound,
    Obstacle,
    format_admit_command,
    split_refusal,
)
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError, MessageRefused
from hansa.plan.resolved import remove_marks, shorten

_MAX_LISTED: Final = 10
_MAX_AGE: Final = 14 * 86400.0
"""Seconds for which a refused request is listed."""
_MAX_PLAN_CHARS: Final = 100_000  # so that a list of huge plans still fits into one frame


async def list_refused(node: Node) -> RefusedList:
    """Return the latest refused requests, without repeats and without those that the settings allow by now."""
    await _wait_for_reload(node)

    found: dict[tuple[object, ...], RefusedRun] = {}
    for run in node.runs.list_refused(since=node.clock() - _MAX_AGE):
        refused = _describe_refusal(node, run)
        if refused is not None:
            found.setdefault((refused.submitter, refused.data, refused.reasons), refused)
        if len(found) == _MAX_LISTED:
            break

    return RefusedList(tuple([await _add_change(node, refused) for refused in found.values()]))


async def accept_change(node: Node, request: AcceptChange, by: str) -> Done:
    """Write a proposed change into ``node.toml``, audit it, and wait until it is in force.

    Raises:
        ConfigError: the change is no longer the one that was shown, or must be made by hand.
        StoreError: the file cannot be written.
    """
    await _wait_for_reload(node)
    plan = _read_plan(node, request.run)
    if plan is None or node.runs.get_refusal(request.run) is None:
        raise ConfigError(f"no refused run {request.run!r} has a change to accept; see Requests")

    # Nothing is awaited between reading and writing the file, so two acceptances cannot overwrite each other.
    offer = node.runs.offer(request.run)
    file = _locate_file(node)
    change, edited = _draft_change(file, offer, plan, node.name)
    if change.digest != request.digest:
        raise ConfigError("node.toml has changed since this change was shown; review it again under Requests")
    hindrance = _find_hindrance(node, offer, plan, may_enable_bundles=isinstance(request, AdmitRun))
    if hindrance:
        raise ConfigError(hindrance)

    target = file.resolve()  # a symbolic link stays one
    mode = stat.S_IMODE(target.stat().st_mode)
    write_private(target, edited.encode(), replace=True)
    node.audit.append(
        "policy-changed",
        run=offer.run,
        by=by,
        submitter=offer.submitter,
        data=offer.data,
        diff=list(change.diff),
        sha256=hashlib.sha256(edited.encode()).hexdigest(),
    )
    target.chmod(mode)

    await _wait_for_reload(node)
    return Done()


async def _wait_for_reload(node: Node) -> None:
    """Wait until the settings in force are those of the file, if that was just saved."""
    if node.offers.settle_settings is not None:
        await node.offers.settle_settings()


def _describe_refusal(node: Node, run: str) -> RefusedRun | None:
    """Describe why the node's checks refuse a run; None if they did not, or the settings allow it by now."""
    code = node.runs.get_refusal(run)
    if code is None:
        return None

    offer = node.runs.offer(run)
    plan = _read_plan(node, run)
    obstacles = [] if plan is None else list_offer_obstacles(node.settings, offer, plan, node.name)
    if not obstacles:  # the settings alone do not say whether other reasons, such as a spent budget, still hold
        recorded = split_refusal(code, str(code))
        obstacles = [each for each in recorded if not _follows_from_settings(each, offer)]
    if not obstacles:
        return None

    text = remove_marks(offer.plan) if plan is None else shorten(plan.plan)
    return RefusedRun(
        run=run,
        name=offer.name,
        submitter=offer.submitter,
        data=offer.data,
        plan=text[:_MAX_PLAN_CHARS],
        purpose=plan.statement.purpose if plan and plan.statement else None,
        reasons=tuple(map(str, obstacles)),
    )


def _follows_from_settings(obstacle: Obstacle, offer: Offer) -> bool:
    """Return whether :func:`list_offer_obstacles` would report a recorded obstacle if it still held."""
    lacked_sandbox = str(obstacle).startswith(SANDBOX_REQUIRED)
    return lacked_sandbox or is_negotiable(obstacle, offer) or isinstance(obstacle, DatasetNotBound)


def _read_plan(node: Node, run: str) -> Described | None:
    """Return the description of a run's plan; None unless the policy can judge it together with its offer."""
    plan = node.runs.described(run)
    if plan is None:
        return None

    try:
        require_consistent(node.runs.offer(run), plan, node.name)
    except MessageRefused:
        return None
    return plan


async def _add_change(node: Node, refused: RefusedRun) -> RefusedRun:
    """Return a refused run with the change that would admit it, or with the reason why there is none."""
    plan = _read_plan(node, refused.run)
    if plan is None:
        return replace(refused, hindrance="the node proposes no change, because it could not check the plan")

    offer = node.runs.offer(refused.run)
    try:
        change, _ = await asyncio.to_thread(_draft_change, _locate_file(node), offer, plan, node.name)
    except ConfigError as error:
        return replace(refused, hindrance=str(error).removesuffix(f": {refused.reasons[0]}"))
    return replace(refused, change=change, hindrance=_find_hindrance(node, offer, plan))


def _draft_change(file: Path, offer: Offer, plan: Described, node: str) -> tuple[ProposedChange, str]:
    """Return the change that admits an offer, and the file's new text. Raise ``ConfigError`` if there is none."""
    try:
        text = read_toml_text(file)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None

    edited = propose_edit(text, file, offer, plan, node)
    if edited == text:
        raise ConfigError("the node has no change to propose for this request")

    old = parse(NodeSettings, text, file)
    new = parse(NodeSettings, edited, file)
    relaxed = list_relaxed_settings(old.policy, new.policy)
    effects = [each.risk for name, each in list_declarations(Policy).items() if name in relaxed and each.risk]
    enables_bundles = new.bundles.enabled and not old.bundles.enabled
    if enables_bundles:
        confinement = new.bundles.describe_confinement().removesuffix(".")
        effects.append(
            f"every submitter whom you allow can send code, and new code waits for your review. {confinement}"
        )
    if select_policy(new, offer, plan).approval == "automatic":
        effects.append("such runs can start without your approval, because approval is automatic")

    digest = hashlib.sha256(f"{text}\0{edited}".encode()).hexdigest()
    return ProposedChange(_diff_texts(text, edited), tuple(effects), digest, enables_bundles), edited


def _diff_texts(text: str, edited: str) -> tuple[str, ...]:
    """Return the changed lines. They have no context, because a neighbouring line may hold a password."""
    old = text.splitlines()
    new = edited.splitlines()

    lines = []
    for kind, old_start, old_end, new_start, new_end in SequenceMatcher(None, old, new, autojunk=False).get_opcodes():
        changed = [f"-{line}" for line in old[old_start:old_end] if line]
        changed += [f"+{line}" for line in new[new_start:new_end] if line]
        if kind != "equal" and changed:
            lines += [f"node.toml line {old_start + 1}", *changed]
    return tuple(lines)


def _find_hindrance(node: Node, offer: Offer, plan: Described, *, may_enable_bundles: bool = False) -> str:
    """Return why a change must be made by hand; empty if the node may apply it."""
    if node.settings.policy.approvers or select_policy(node.settings, offer, plan).approvers:
        return (
            "the policy names approvers, so no single user may change it here; agree on the change, and edit node.toml"
        )

    # The file is replaced, which its own permissions would not prevent.
    target = _locate_file(node).resolve()
    is_writable = os.access(target, os.W_OK) and os.access(target.parent, os.W_OK)
    if not (is_writable and target.stat().st_mode & stat.S_IWUSR):
        return "the file node.toml is read-only; make this change wherever the file is managed"

    # A console's administrator also approves runs, and could otherwise run code on a machine where they have no account.
    if plan.bundle and not (node.settings.bundles.enabled or may_enable_bundles):
        return f"code can be allowed only on the node's machine, with: {format_admit_command(offer.run)}"
    return ""


def _locate_file(node: Node) -> Path:
    return node.credentials.home / "node.toml"
