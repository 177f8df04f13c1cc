"""The hub's side of the data catalogue: it stores each node's catalogue, and lists what a caller may see."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Final, final

import msgspec

from hansa.core.message import decode, encode
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.policy import ANY, submitter_name
from hansa.deployment.process.rate_limit import Rates
from hansa.deployment.store import Database, Mailbox, MemberTable
from hansa.deployment.store.tables.catalogues import CatalogueTable, StoredCatalogue
from hansa.deployment.wire.catalogue import MAX_CATALOGUE_BYTES, Catalogue, ListNodes, NodeEntry, NodeList
from hansa.deployment.wire.packets import MAX_PACKET
from hansa.errors import OversizedMessage

MAX_AUDITED_CHANGES_PER_MINUTE: Final = 30
"""Maximum catalogue changes audited per node and minute. Each audit write blocks the hub on the disk."""
MAX_PAGE_BYTES: Final = MAX_PACKET // 2


@final
class Directory:
    """The catalogues of all nodes. They outlast restarts of the hub and disconnections of the nodes.

    Args:
        database, members, mailbox, audit: those of the hub.
        is_connected: returns whether a node is connected.
        clock: returns the POSIX time.
    """

    def __init__(
        self,
        database: Database,
        members: MemberTable,
        mailbox: Mailbox,
        audit: AuditLog,
        is_connected: Callable[[str], bool],
        clock: Callable[[], float],
    ) -> None:
        self._table = CatalogueTable(database)
        self._members = members
        self._mailbox = mailbox
        self._audit = audit
        self._is_connected = is_connected
        self._clock = clock
        self._audited_changes = Rates(MAX_AUDITED_CHANGES_PER_MINUTE, clock, "member")

    def receive(self, node: str, catalogue: Catalogue) -> None:
        """Replace a node's catalogue.

        Raises:
            OversizedMessage: it is too large.
        """
        frame = encode(catalogue)
        stored = self._get(node)
        if len(frame) > MAX_CATALOGUE_BYTES:
            raise OversizedMessage(f"the catalogue has {len(frame):,} bytes, but the limit is {MAX_CATALOGUE_BYTES:,}")
        if stored is not None and stored.frame == frame:
            return

        self._table.put(node, StoredCatalogue(frame, self._mailbox.epoch_of(node), self._clock()))

        # The rate limit returns None if this change must not be audited, and otherwise how many earlier ones were not.
        suppressed = self._audited_changes.take(node)
        if suppressed is not None:
            self._audit.append(
                "catalogue",
                peer=node,
                datasets=len(catalogue.publications),
                sha256=sha256(frame).hexdigest(),
                left_out=suppressed or None,
            )

    def list_nodes(self, kind: str, name: str, request: ListNodes) -> NodeList:
        """Return a page of the nodes for the authorized caller of this ``kind`` and ``name``. A node sees only itself."""
        names = sorted(member.name for member in self._members.all() if member.kind == "node" and not member.revoked)
        entries: list[NodeEntry] = []
        size = 0
        for node in names:
            is_on_earlier_page = node <= request.after
            is_hidden = kind == "node" and node != name
            if is_on_earlier_page or is_hidden:
                continue
            if size > MAX_PAGE_BYTES:
                return NodeList(tuple(entries), more=True)
            entries.append(self._describe(node, kind, name))
            size += len(msgspec.msgpack.encode(entries[-1]))

        return NodeList(tuple(entries))

    def _describe(self, node: str, kind: str, name: str) -> NodeEntry:
        """Return a node's entry as the caller sees it. A submitter sees only the datasets that it may use."""
        stored = self._get(node)
        catalogue = Catalogue() if stored is None else decode(stored.frame, Catalogue, own=True)
        datasets = tuple(
            publication.dataset
            for publication in catalogue.publications
            if kind != "submitter" or {ANY, submitter_name(kind, name)} & set(publication.submitters)
        )

        # The entry is the same whether the node publishes nothing, or nothing for this caller.
        if stored is None or not datasets:
            return NodeEntry(node, self._is_connected(node))

        return NodeEntry(
            name=node,
            connected=self._is_connected(node),
            datasets=datasets,
            complete=catalogue.complete,
            published=stored.published,
        )

    def _get(self, node: str) -> StoredCatalogue | None:
        """Return a node's catalogue, unless the node has since been restored or has rejoined from another home."""
        stored = self._table.get(node)
        if stored is not None and stored.epoch == self._mailbox.epoch_of(node):
            return stored
        return None
