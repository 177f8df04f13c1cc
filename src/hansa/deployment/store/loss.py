"""The detection of a database file that is gone, which SQLite would silently replace with an empty database."""

from __future__ import annotations

from pathlib import Path

from hansa.deployment.audit_log.reader import HEAD_FILE, LOG_FILE


def describe_absence(database: Path) -> str:
    """Return "missing" or "empty" if a database file is, and otherwise an empty string."""
    if not database.exists():
        return "missing"

    # SQLite takes a file of one byte for an empty one too, since it writes that byte itself on some file systems.
    return "empty" if database.stat().st_size <= 1 else ""


def explain_hub_loss(database: Path) -> str:
    """Return why a hub cannot start with this SQLite file; empty if it exists. A hub has one from its creation on."""
    absence = describe_absence(database)
    if not absence:
        return ""

    return (
        f"{database} is {absence}, and with it the members, the revocations and the runs; put the file back, or restore "
        "a backup into a new home (hansa restore). Without either, create a new federation in another home"
    )


def explain_node_loss(database: Path) -> str:
    """Return what a node has lost with its database; empty if it exists, or the node has never started."""
    has_started = any((database.parent / name).exists() for name in (LOG_FILE, HEAD_FILE))
    absence = describe_absence(database)
    if not absence or not has_started:
        return ""

    return (
        f"{database} is {absence}, although this node has run before, so its runs, local results and privacy ledger are "
        "lost; to get them back, restore a backup into a new home (hansa restore)"
    )
