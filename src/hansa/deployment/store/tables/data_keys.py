"""What each of a node's dataset names has ever been bound to. Names that share such a key share one privacy budget."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, final

from hansa.deployment.store.database import Database

KEYS_QUERY: Final = "SELECT data, key FROM data_keys"
_SHARED_KEYS_QUERY: Final = (
    "SELECT data, key FROM data_keys WHERE key IN (SELECT key FROM data_keys GROUP BY key HAVING count(*) > 1)"
)


@final
class DataKeyTable:
    """Pairs of a dataset's name and a key. None is ever removed, because that could refund a budget."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def add(self, data: str, key: str) -> None:
        """Store a pair, unless it is known."""
        self._db.write("INSERT INTO data_keys VALUES (?, ?) ON CONFLICT (data, key) DO NOTHING", data, key)

    def all(self) -> set[tuple[str, str]]:
        """Return every pair."""
        return {(str(data), str(key)) for data, key in self._db.read(KEYS_QUERY)}

    def list_names(self, data: str) -> list[str]:
        """Return all names of a dataset, including ``data``."""
        return find_names(data, [(name, key) for name, key in self._db.read(_SHARED_KEYS_QUERY)])


def find_names(data: str, pairs: Collection[tuple[str, str]]) -> list[str]:
    """Return the names that a chain of shared keys links to ``data``, including itself.

    >>> find_names("a", [("a", "1"), ("b", "1"), ("b", "2"), ("c", "2"), ("d", "3")])
    ['a', 'b', 'c']
    """
    names = {data}
    while True:
        keys = {key for name, key in pairs if name in names}
        linked = {name for name, key in pairs if key in keys}
        if linked <= names:
            return sorted(names)
        names |= linked
