"""The owner's requests to delete a run from their node, and to restore a model part there."""

from __future__ import annotations

from hansa.core.message import Message
from hansa.deployment.wire.packets import RunName
from hansa.deployment.wire.worker_messages import Body


class DeleteRun(Message, frozen=True):
    """Request to delete a finished run, given its ID, a unique prefix of that, or a unique name."""

    tag = "hansa.control.delete-run/1"
    discloses = "only the caller's identity"

    run: str


class Deleted(Message, frozen=True):
    """The ID and name of a deleted run, and the bytes that were ``freed``, by the kind of content."""

    tag = "hansa.control.deleted/1"
    discloses = "the size of a run's files, to the node's owner"

    run: str
    name: str
    freed: dict[str, int]


class RestorePart(Message, frozen=True):
    """Request to store a fetched model part as the result of the run that trained it.

    Args:
        run, name, submitter, plan: the training's ID, its name, its submitter's name, and its plan as TOML.
        role, party: whose part it is.
        state, result: the part as the party's last checkpoint and as its result, inline or in the node's spool.
    """

    tag = "hansa.control.restore-part/1"
    discloses = "this party's part of a model, to its own node"

    run: RunName
    name: str
    submitter: str
    plan: str
    role: str
    party: str
    state: Body
    result: Body
