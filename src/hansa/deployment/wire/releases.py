"""The messages with which a node lists the results that wait for its owner, and releases or withholds one.

:mod:`hansa.deployment.hub.result_holds` explains what a hold is.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from hansa.core.message import Message
from hansa.deployment.wire.packets import Name, RunName

MAX_LOG_CHARS: Final = 50_000
"""Maximum length of a released log, which is the end of the whole one."""
MAX_REASON_CHARS: Final = 500
MAX_LISTED: Final = 200
"""Maximum number of results in one list."""

HoldState = Literal["held", "released", "withheld"]


class Hold(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One node's hold on a run's result.

    Args:
        node: the node whose owner decides.
        state: "held" until the owner decides, and then "released" or "withheld".
        reason: the owner's reason for withholding the result; empty for all but the submitter and that node.
    """

    node: str
    state: HoldState = "held"
    reason: str = ""


class ListHeld(Message, frozen=True):
    """A node's request for the completed runs whose results it has not released.

    Args:
        prefix: list only runs whose ID has this prefix.
    """

    tag = "hansa.api.list-held/1"
    discloses = "only the caller's identity"

    prefix: Name = ""


class HeldResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A result that the caller has not released. The caller reads the result itself by fetching the run.

    Args:
        run, name: the run ID and its display name.
        submitter: the submitter's name, as policies spell it.
        data: the name of the dataset that the run was submitted for.
        digest: the SHA-256 of the stored result, as in the hub's audit log.
        state: "held" or "withheld".
    """

    run: RunName
    name: str
    submitter: str
    data: str
    digest: Name
    state: HoldState


class HeldList(Message, frozen=True):
    """Response to :class:`ListHeld`.

    Args:
        results: at most 200: the undecided ones from the oldest on, and then the withheld ones from the latest on.
    """

    tag = "hansa.api.held-list/1"
    discloses = "to a node, the runs whose results wait for its owner"

    results: tuple[HeldResult, ...]


class DecideRelease(Message, frozen=True):
    """A node's decision on a result that it holds. A release is final.

    Args:
        run: the run ID.
        release: whether to release the result, or else to withhold it.
        reason: why it is withheld, for the submitter.
    """

    tag = "hansa.api.decide-release/1"
    discloses = "whether a node's owner releases a run's result, and the reason if not"

    run: RunName
    release: bool
    reason: Annotated[str, msgspec.Meta(max_length=MAX_REASON_CHARS)] = ""


class ReleaseLog(Message, frozen=True):
    """The end of a program's log, which a node's owner has released. It becomes an event of the run.

    Args:
        run: the run ID.
        text: the log, as the owner saw it.
    """

    tag = "hansa.api.release-log/1"
    discloses = "the output of a run's program at a node, which may quote its data, to the submitter and the operators"

    run: RunName
    text: Annotated[str, msgspec.Meta(max_length=MAX_LOG_CHARS)]
