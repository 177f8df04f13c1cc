"""What a node does for the requests of ``hansa release``.

The hub enforces the holds, so the node asks it each time and keeps no list that a restore could outdate. A decision is a
call and not a queued message, so that the owner learns at once whether it is in force.

A program's log is released in the same way, but stays at the node until then. The functions that both share therefore
take the name of the ``output``, which is "result" or "log".
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Final

from hansa.core.escaping import printable_lines, unmistakable
from hansa.core.message import Message
from hansa.core.site import LAUNCH_PREFIX, LOG_FOLDER
from hansa.crypto.primitives.ssh_signature import fingerprint, read_key
from hansa.deployment.guard.approvals import find_signer, is_signed_by
from hansa.deployment.guard.offer_checks import select_policy
from hansa.deployment.guard.release.owner_messages import (
    AnswerLog,
    AnswerRelease,
    ListReleases,
    PendingLog,
    PendingRelease,
    ReleaseList,
)
from hansa.deployment.identity.names import HUB
from hansa.deployment.node.node import Node
from hansa.deployment.node.owner_messages import Approved
from hansa.deployment.wire.api import Done
from hansa.deployment.wire.releases import (
    MAX_LOG_CHARS,
    MAX_REASON_CHARS,
    DecideRelease,
    HeldList,
    HeldResult,
    ListHeld,
    ReleaseLog,
)
from hansa.errors import ConfigError

_HUB_TIMEOUT: Final = 10.0
"""Seconds to wait for the hub. A decision takes two calls, which must fit into the timeout of the owner's socket."""
_SIGNERS: Final = {"result": "release by {}", "log": "release of the log by {}"}
"""By output, the name under which a signature of its release is stored among the run's approvals."""
_RUN_ID_LENGTH: Final = 16


async def list_releases(node: Node, request: ListReleases) -> ReleaseList:
    """Return the results that wait for the owner, and those that the owner has withheld."""
    results = await _list_held(node, request.prefix)
    return ReleaseList(tuple(_describe_pending(node, result, "result") for result in results))


async def answer_release(node: Node, request: AnswerRelease) -> Approved:
    """Record the owner's decision and send it to the hub, unless a release still lacks an approver's signature.

    Raises:
        ConfigError: no such result waits, the signature is invalid, or the node is offline.
    """
    run = request.run
    result = next((held for held in await _list_held(node, run) if held.run == run), None)
    if result is None:
        raise ConfigError(f"no result of run {run!r} waits for release; it is already released, or was deleted")

    by = "owner" if request.user is None else request.user.label
    approvers = _get_approvers(node, result)
    if request.release and approvers:
        missing = _add_signature(node, result, "result", approvers, request.signature)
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


def show_log(node: Node, prefix: str) -> PendingLog:
    """Return what a release of a run's log would send.

    Raises:
        ConfigError: not exactly one run with this prefix has a log.
    """
    logs = [
        path for path in (node.spool.folder.parent / LOG_FOLDER).glob("*/*.log") if path.parent.name.startswith(prefix)
    ]
    runs = {path.parent.name for path in logs if node.runs.state(path.parent.name)}
    if len(runs) != 1:
        raise ConfigError(
            f"{len(runs) or 'no'} runs whose ID starts with {prefix[:80]!r} have launched a program at this node; see: hansa runs --all"
        )

    offer = node.runs.offer(runs.pop())
    text = "".join(_read_end(path) for path in sorted(logs) if path.parent.name == offer.run)[-MAX_LOG_CHARS:]
    digest = sha256(text.encode()).hexdigest()
    held = HeldResult(offer.run, offer.name, offer.submitter, offer.data, digest, "held")
    return PendingLog(_describe_pending(node, held, "log"), text)


async def release_log(node: Node, request: AnswerLog) -> Approved:
    """Audit the release of a log and send it to the hub, unless it still lacks an approver's signature.

    Raises:
        ConfigError: the log is not the one that the owner saw, the signature is invalid, or the hub cannot take it.
    """
    log = show_log(node, request.run)
    held = log.release.result
    if held.digest != request.digest:
        raise ConfigError("the program has written more since its log was shown; read it again, or wait for its end")
    if not node.connected.is_set():
        raise ConfigError("this node is not connected to its hub; see: hansa doctor")

    by = "owner" if request.user is None else request.user.label
    if approvers := _get_approvers(node, held):
        if missing := _add_signature(node, held, "log", approvers, request.signature):
            return Approved(missing)
        by = " and ".join(approvers)

    size = len(log.text.encode())
    node.audit.append("log-released", run=held.run, by=by, sha256=held.digest)
    node.audit.sent(run=held.run, receiver=HUB, tag=ReleaseLog.tag, discloses=ReleaseLog.discloses, bytes=size)
    await _ask_hub(node, ReleaseLog(held.run, log.text), Done)
    return Approved()


def _read_end(path: Path) -> str:
    """Return the end of a log, escaped so that the owner sees every character that would leave."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - MAX_LOG_CHARS))
        lines = file.read(MAX_LOG_CHARS).decode(errors="replace").splitlines()

    # The launcher's command line describes this machine, and says nothing about the program.
    return "".join(f"{printable_lines(line)}\n" for line in lines if f" launching {LAUNCH_PREFIX}" not in line)


async def _list_held(node: Node, prefix: str) -> tuple[HeldResult, ...]:
    if not node.connected.is_set():
        raise ConfigError("the hub holds the results, and this node is not connected to it; see: hansa doctor")
    if len(prefix) > _RUN_ID_LENGTH:
        return ()
    return (await _ask_hub(node, ListHeld(prefix), HeldList)).results


async def _ask_hub[M: Message](node: Node, request: Message, answer: type[M]) -> M:
    async with node.attested_hub.calling(node.credentials, node.dialled) as hub:
        return await hub.ask(request, answer, _HUB_TIMEOUT)


def _describe_pending(node: Node, result: HeldResult, output: str) -> PendingRelease:
    approvers = _get_approvers(node, result)
    if not approvers:
        return PendingRelease(result)
    return PendingRelease(result, _make_text(node, result, output), _list_missing(node, result, output, approvers))


# Signatures, if the policy names approvers.


def _get_approvers(node: Node, result: HeldResult) -> Mapping[str, str]:
    """Return the users who must sign a release: those who would have to approve the run now."""
    run = result.run
    if node.runs.state(run):
        return select_policy(node.settings, node.runs.offer(run), node.runs.described(run)).approvers

    # The node has deleted or lost the run, and with it the protocol that selects among the rules.
    grants = node.settings.policy.list_grants(result.data, result.submitter)
    return {name: key for grant in grants for name, key in grant.approvers.items()}


def _make_text(node: Node, result: HeldResult, output: str) -> str:
    """Return the text that each approver signs. Its first line differs from an approval's, so neither is the other."""
    return (
        f"release of a {output} by {node.credentials.identity}\n"
        f"run: {result.run}\n"
        f"submitter: {unmistakable(result.submitter)}\n"
        f"{output}: sha256:{unmistakable(result.digest)}\n"
    )


def _list_missing(node: Node, result: HeldResult, output: str, approvers: Mapping[str, str]) -> tuple[str, ...]:
    """Return the approvers who have not signed a release with their current key."""
    text = _make_text(node, result, output)
    signatures = {signer: signature for signer, signature, _ in node.runs.approvals(result.run)}
    return tuple(
        name
        for name, key in approvers.items()
        if not is_signed_by(key, signatures.get(_SIGNERS[output].format(name), ""), text)
    )


def _add_signature(
    node: Node, result: HeldResult, output: str, approvers: Mapping[str, str], signature: str
) -> tuple[str, ...]:
    """Verify, audit and store one approver's signature of a release, and return the approvers who are still missing."""
    run = result.run
    if not signature:
        options = "--log --key FILE" if output == "log" else "--key FILE"
        raise ConfigError(
            f"this node requires a signed release from {' and '.join(approvers)}. Run: hansa release {run} {options}"
        )

    name = find_signer(approvers, signature, _make_text(node, result, output), run)
    key = fingerprint(read_key(approvers[name]))
    node.audit.append("release-signed", run=run, by=name, key=key, sha256=result.digest, output=output)
    node.runs.keep_approval(run, _SIGNERS[output].format(name), signature, node.clock())
    node.database.commit()
    return _list_missing(node, result, output, approvers)
