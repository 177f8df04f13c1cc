"""The version of the wire protocol under which a hub or a node last ran.

The journals and the queued messages of an attempt at a run follow the rules of one version. A machine that starts under
another one therefore ends the attempts that were under way, and their runs continue from their checkpoints.
"""

from __future__ import annotations

from hansa.deployment.store.database import Database
from hansa.deployment.wire.packets import PROTOCOL


def has_protocol_changed(database: Database) -> bool:
    """Return whether the database was last used under another protocol version than this program's, or under none."""
    rows = database.read("SELECT version FROM hub_protocol")
    return not rows or rows[0][0] != PROTOCOL


def record_protocol(database: Database) -> None:
    """Record that all attempts that are under way follow this program's protocol version."""
    database.write("DELETE FROM hub_protocol")
    database.write("INSERT INTO hub_protocol VALUES (?)", PROTOCOL)
