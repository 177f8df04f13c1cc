"""What a node does when its owner deletes a run, or restores a model part."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from hansa.deployment.audit_log.result_digests import record_result
from hansa.deployment.guard.policy import importable
from hansa.deployment.machine.disk_usage import measure_run_files
from hansa.deployment.node import stored_runs
from hansa.deployment.node.node import Node
from hansa.deployment.node.stored_run_messages import Deleted, RestorePart
from hansa.deployment.store import UNDER_WAY
from hansa.deployment.store.digests import compute_digest, list_results, list_states
from hansa.deployment.wire.api import Done
from hansa.deployment.wire.packets import Offer, Start, sentence
from hansa.errors import ConfigError

_MAX_LISTED = 10


async def delete_run(node: Node, reference: str) -> Deleted:
    """Delete all that the node stores of a run.

    Raises:
        ConfigError: not exactly one run matches, or it is in use.
    """
    file_bytes = await asyncio.to_thread(measure_run_files, node.spool.folder.parent, _find_run(node, reference))

    # Nothing is awaited from here on, so no offer can arrive between the check and the deletion.
    run = _find_run(node, reference)
    stored_runs.require_unused(node.runs, run)

    result_kind = stored_runs.name_kept_model(node.runs, node.name, run) or "results"
    sizes = {
        result_kind: sum(stored.body.size for stored in list_results(node.database.read, run)),
        "saved states": sum(stored.body.size for stored in list_states(node.database.read, run)),
        "logs and other files": file_bytes,
    }
    deleted = Deleted(run, node.runs.offer(run).name, {content: size for content, size in sizes.items() if size})

    node.retention.forget(run, {"by": "owner"})
    node.database.commit()
    return deleted


def _find_run(node: Node, reference: str) -> str:
    """Return the one run with this name or ID prefix. The hub is not asked, because it may have deleted the run."""
    stored = [node_run.run for node_run in node.runs.all((*UNDER_WAY, "refused", "ended"))]
    if reference in stored:
        return reference

    matches = [run for run in stored if run.startswith(reference) or node.runs.offer(run).name == reference]
    if not matches or not reference:
        raise ConfigError(f"this node stores no run with the name or ID prefix {reference!r}; see: hansa runs --all")
    if len(matches) > 1:
        listed = ", ".join(matches[:_MAX_LISTED])
        raise ConfigError(f"{len(matches)} runs on this node match {reference!r}; name one by its ID, such as {listed}")
    return matches[0]


async def restore_part(node: Node, request: RestorePart) -> Done:
    """Store a fetched model part as a completed run, which later runs can name as their input.

    A deleted run keeps its tombstone, so the node still refuses every offer with its ID.

    Raises:
        ConfigError: the node still has the run, or cannot read its plan.
    """
    blobs = (request.state.blob, request.result.blob)
    for blob in blobs:
        node.mailbox.pin(blob)

    try:
        await _store_part(node, request)
    finally:
        for blob in blobs:
            node.mailbox.unpin(blob)  # This deletes the file if the part was refused.
        node.database.commit()
    return Done()


async def _store_part(node: Node, request: RestorePart) -> None:
    run = request.run
    party = request.party
    described = await node.workers.describe(request.plan, importable(node.settings.policy))
    if node.runs.state(run):
        raise ConfigError(f"this node still has run {run}; to replace its part, first run: hansa delete {run}")

    # The folder does not say which dataset was trained on. Without a statement, later runs count the model's origin as
    # unknown, and so claim nothing about it.
    described = replace(described, cast={party: request.role}, statement=None)
    roles = described.by_role([party])
    offer = Offer(
        run=run,
        attempt=1,
        name=sentence(request.name),
        plan=described.plan,
        digest=described.summary.digest,
        submitter=request.submitter,
        data="",
        roles=roles,
        hosts={party: node.name},
        certificates={},
        seconds=0.0,
    )

    with node.database.transaction():
        node.runs.add_completed(offer, described, Start(run, offer.attempt, roles), node.clock())
        node.journal.restore_state(run, party, request.role, request.state)
        node.mailbox.hold(request.result)
        node.runs.keep_result(run, party, request.result)

        node.audit.append("part-restored", run=run, party=party, by="owner")
        record_result(node.audit, run, party, compute_digest(request.result), request.result.size)
