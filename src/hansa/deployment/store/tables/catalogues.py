"""Data catalogues by node: on the hub those that it received, and on a node the one that it last sent."""

from __future__ import annotations

from typing import NamedTuple, final

from hansa.deployment.store.database import Database


class StoredCatalogue(NamedTuple):
    """An encoded catalogue, with the epoch of its node's database and the POSIX time at which it last changed."""

    frame: bytes
    epoch: str
    published: float


@final
class CatalogueTable:
    """The latest catalogue of each node."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def get(self, node: str) -> StoredCatalogue | None:
        """Return a node's catalogue, or None if it has never published one."""
        rows = self._db.read("SELECT frame, epoch, published FROM catalogues WHERE node = ?", node)
        if not rows:
            return None

        frame, epoch, published = rows[0]
        return StoredCatalogue(bytes(frame), epoch, published)

    def put(self, node: str, catalogue: StoredCatalogue) -> None:
        """Replace a node's catalogue."""
        self._db.write(
            "INSERT INTO catalogues (node, frame, epoch, published) VALUES (?, ?, ?, ?) ON CONFLICT (node) DO UPDATE"
            " SET frame = excluded.frame, epoch = excluded.epoch, published = excluded.published",
            node,
            *catalogue,
        )
