"""Rewrites ``hub.toml`` and ``node.toml`` when their machine starts, with today's keys and the policy's kept values.

Commands that edit these files write today's keys, and a setting in two spellings is refused. Reading a file applies the same
conversions in memory, so a file that cannot be rewritten means the same.
"""

from __future__ import annotations

import stat
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from hansa.config.toml import read_toml_text
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.identity.credentials import write_home_format
from hansa.deployment.identity.files import write_private
from hansa.deployment.process.logs import Log
from hansa.errors import ConfigError, StoreError
from hansa.migrations.home import policy
from hansa.migrations.settings_files import upgrade_machine_settings

_STALE_DIGESTS: Final = (
    "every plan has a new digest, so plan_digests allows none of the plans that it lists; list their new digests"
)


def migrate_hub_file(home: Path, log: Log) -> None:
    """Give ``hub.toml`` today's keys, if it can be written."""
    file = home / "hub.toml"
    tables = _read(file)
    if tables is not None and upgrade_machine_settings(tables) != tables and _rewrite(file, {}):
        log.info("former keys renamed", file=str(file))


def migrate_node_file(home: Path, audit: AuditLog, log: Log) -> None:
    """Migrate ``node.toml`` unless the home's marker says that this is done, and report each change of the policy.

    The marker is written last, and each step can be repeated. If values must be kept and the file cannot be written, the home
    stays unmigrated, so that they apply until the owner has written them.

    Raises:
        StoreError: the audit log or the marker cannot be written.
    """
    file = home / "node.toml"
    tables = _read(file) if policy.needs_migration(home) else None
    if tables is None:
        return

    renamed = upgrade_machine_settings(tables)
    changes = policy.list_changes(renamed, home)
    for sentence in [*map(str, changes), *_warn_of_digests(renamed)]:
        audit.append("policy-migrated", change=sentence)
        log.warning("policy migrated", change=sentence)

    kept = {change.place: change.old for change in changes if change.is_kept}
    if kept or renamed != tables:
        if _rewrite(file, kept):
            log.info("settings file migrated", file=str(file))
        elif kept:
            remedy = "write each kept setting into it, with its kept value or the default"
            log.warning("the kept settings apply, but the file cannot be rewritten", file=str(file), remedy=remedy)
            return

    write_home_format(home, policy.MIGRATED_FORMAT)

    # The key `defaults` is removed last, because a migration that is interrupted and repeated reads its edition from it.
    if "defaults" in tables.get("policy", {}):
        _rewrite(file, {("policy", "defaults"): None})


def _read(file: Path) -> dict[str, Any] | None:
    """Return the tables of a file; None if there is no valid one, as for a machine that got its settings in Python."""
    try:
        return tomllib.loads(read_toml_text(file))
    except ConfigError, tomllib.TOMLDecodeError:
        return None


def _warn_of_digests(tables: Mapping[str, Any]) -> list[str]:
    """Return a warning if the policy or one of its rules lists plans. The entries stay, because an empty list allows any plan."""
    table = tables.get("policy", {})
    lists_plans = any(terms.get("plan_digests") for terms in (table, *policy.list_rules(table).values()))
    return [_STALE_DIGESTS] if lists_plans else []


def _rewrite(file: Path, values: Mapping[policy.Place, Any]) -> bool:
    """Atomically give a file today's keys and further values, of which None removes a setting. Return whether that worked."""
    from hansa.migrations.home.toml_edits import edit_settings  # tomlkit is slow to import, and rarely needed

    # Replacing a file needs no permission to write it, but a read-only one has its source elsewhere.
    if not file.stat().st_mode & stat.S_IWUSR:
        return False

    try:
        text = edit_settings(read_toml_text(file), values)
        write_private(file.resolve(), text.encode(), replace=True)
    except ConfigError, StoreError:
        return False
    return True
