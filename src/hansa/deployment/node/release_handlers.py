"""What a node does for the requests of ``hansa release``.

The hub enforces the holds, so the node asks it each time and keeps no list that a restore could outdate. A decision is a
call and not a queued message, so that the owner learns at once whether it is in force.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeVar

from hansa.core.escaping import unmistakable
from hansa.core.message import Message
from hansa.crypto.primitives.ssh_signature import fingerprint, read_key
from hansa.deployment.guard.approvals import find_signer, is_signed_by
from hansa.deployment.guard.offer_checks import select_policy
from hansa.deployment.guard.release.owner_messages import AnswerRelease, ListReleases, PendingRelease, ReleaseList
from hansa.deployment.node.node import Node
from hansa.deployment.node.owner_messages import Approved
from hansa.deployment.wire.api import Done
from hansa.deployment.wire.releases import (
    MAX_REASON_CHARS,
    RELEASE_PROTOCOL,
    DecideRelease,
    HeldList,
    HeldResult,
    ListHeld,
)
from hansa.errors import ConfigError

M = TypeVar("M", bound=Message)

_HUB_TIMEOUT: Final = 10.0
"""Seconds to wait for the hub. A decision takes two calls, which must fit into the timeout of the owner's socket."""
_SIGNER: Final = "release by {}"
"""The name under which a signature of a release is stored among the run's approvals."""
_RUN_ID_LENGTH: Final = 16


async def list_releases(node: Node, request: ListReleases) -> ReleaseList:
    """Return the results that wait for the owner."""
    results = await _list_held(node, request.prefix)
    return ReleaseList(tuple(_describe_pending(node, result) for result in results))


async def answer_release(node: Node, request: AnswerRelease) -> Approved:
    """Record the owner's decision and send it to the hub, unless a release still lacks an approver's signature.

    Raises:
        ConfigError: no such result waits, the signature is invalid, or the node is offline.
    """
    run = request.run
    result = next((held for held in await _list_held(node, run) if held.run == run), None)
    if result is None:
        raise ConfigError(f"no result of run {run!r} waits for release; see: hansa release")

    by = "owner" if request.user is None else request.user.label
    approvers = _get_approvers(node, result)
    if request.release and approvers:
        _add_signature(node, result, approvers, request.signature)
        missing = _list_missing(node, result, approvers)
        if missing:
            return Approved(missing)
        by = " and ".join(approvers)

    # As with every message, the audit record is written before anything leaves.
    reason = "" if request.release else request.reason[:MAX_REASON_CHARS]
    kind = "result-released" if request.release else "result-withheld"
    node.audit.append(kind, run=run, by=by, sha256=result.digest, reason=reason)

    if not request.release:  # a later release needs everybody again
        node.runs.discard_approvals(run)
        node.database.commit()

    await _ask_hub(node, DecideRelease(run, request.release, reason), Done)
    return Approved()


async def _list_held(node: Node, prefix: str) -> tuple[HeldResult, ...]:
    if not node.connected.is_set():
        raise ConfigError("the hub holds the results, and this node is not connected to it; see: hansa doctor")
    if node.runs.hub_protocol() < RELEASE_PROTOCOL or len(prefix) > _RUN_ID_LENGTH:
        return ()
    return (await _ask_hub(node, ListHeld(prefix), HeldList)).results


async def _ask_hub(node: Node, request: Message, answer: type[M]) -> M:
    async with node.attested_hub.calling(node.credentials, node.dialled) as hub:
        return await hub.ask(request, answer, _HUB_TIMEOUT)


def _describe_pending(node: Node, result: HeldResult) -> PendingRelease:
    approvers = _get_approvers(node, result)
    if not approvers:
        return PendingRelease(result)
    return PendingRelease(result, _make_text(node, result), _list_missing(node, result, approvers))


# Signatures, if the policy names approvers.


def _get_approvers(node: Node, result: HeldResult) -> Mapping[str, str]:
    """Return the users who must sign a release: those who would have to approve the run now."""
    run = result.run
    if node.runs.state(run):
        return select_policy(node.settings, node.runs.offer(run), node.runs.described(run)).approvers

    # The node has deleted or lost the run, and with it the protocol that selects among the rules.
    grants = node.settings.policy.list_grants(result.data, result.submitter)
    return {name: key for grant in grants for name, key in grant.approvers.items()}


def _make_text(node: Node, result: HeldResult) -> str:
    """Return the text that each approver signs. Its first line differs from an approval's, so neither is the other."""
    return (
        f"release of a result by {node.credentials.identity}\n"
        f"run: {result.run}\n"
        f"submitter: {unmistakable(result.submitter)}\n"
        f"result: sha256:{unmistakable(result.digest)}\n"
    )


def _list_missing(node: Node, result: HeldResult, approvers: Mapping[str, str]) -> tuple[str, ...]:
    """Return the approvers who have not signed a release with their current key."""
    text = _make_text(node, result)
    signatures = {signer: signature for signer, signature, _ in node.runs.approvals(result.run)}
    return tuple(
        name for name, key in approvers.items() if not is_signed_by(key, signatures.get(_SIGNER.format(name), ""), text)
    )


def _add_signature(node: Node, result: HeldResult, approvers: Mapping[str, str], signature: str) -> None:
    """Verify, audit and store one approver's signature of a release."""
    run = result.run
    if not signature:
        raise ConfigError(
            f"this node requires a signed release from {' and '.join(approvers)}. Run: hansa release {run} --key FILE"
        )

    name = find_signer(approvers, signature, _make_text(node, result), run)
    key = fingerprint(read_key(approvers[name]))
    node.audit.append("release-signed", run=run, by=name, key=key, sha256=result.digest)
    node.runs.keep_approval(run, _SIGNER.format(name), signature, node.clock())
    node.database.commit()
