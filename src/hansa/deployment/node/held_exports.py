"""The owner's request for the exports that a node's prediction services hold back, and the node's response."""

from __future__ import annotations

import msgspec

from hansa.core.message import Message


class ReviewExports(Message, frozen=True):
    """Request for the exports that await the owner's acceptance.

    Args:
        run: a prefix of a service's run ID, or the name of the service or of its model; empty for all services.
        accept: whether the owner accepts the export of that service.
    """

    tag = "hansa.control.review-exports/1"
    discloses = "the owner's decision, to this party's own program"

    run: str = ""
    accept: bool = False


class HeldExport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The export that the service ``run`` has held; see :class:`~hansa.core.protocol.messages.ExportStatus`.

    ``jumps`` is empty if the service was too busy to say whether it holds one.
    """

    run: str
    version: str
    jumps: str
    is_accepted: bool


class HeldExportList(Message, frozen=True):
    """The response to :class:`ReviewExports`."""

    tag = "hansa.control.held-export-list/1"
    discloses = "how the node's new exports differ from the accepted ones, to its owner"

    exports: tuple[HeldExport, ...]
