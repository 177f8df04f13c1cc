"""Keeps an upgrade from granting anything that a node's owner had not granted.

Until release 0.8.0, the defaults of a policy came in editions. ``identity/hub.json`` recorded the one with which the node joined, and
``[policy] defaults`` could name another. Later editions both tightened and relaxed settings. So for each setting that the owner never
wrote, the old value is kept where it is stricter than the default of 0.9.0, and that default replaces a weaker one.

The marker of a home says whether its file states the kept values. Until it does, they are added whenever the file is read.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from hansa.config.toml import inline
from hansa.deployment.identity.credentials import has_identity, read_home_format, read_hub_file

MIGRATED_FORMAT: Final = "hansa.home/3"
_UNMARKED_EDITIONS: Final = {"hansa.home/1": "0.3", "hansa.home/2": "0.4"}
"""The formats of homes that are not migrated, each with the edition that applied if ``hub.json`` named none."""

Place = tuple[str | int, ...]
"""The keys and indices that lead to a table or a setting."""

_SWITCHES_0_3: Final = {
    "trust_hub": True,
    "published_constructions_only": False,
    "check_every_delta": False,
    "hold_retraining": False,
    "allow_evaluation": False,
    "allow_checkpoints": False,
    "allow_okamoto_uchiyama": False,
    "allow_vertical_models": False,
    "allow_split_learning": True,
    "allow_shared_noise": False,
    "allow_open_sums": True,
    "allow_exact_histograms": True,
    "allow_nonprivate_language_models": True,
}
_SWITCHES_0_4: Final = _SWITCHES_0_3 | {
    "trust_hub": False,
    "published_constructions_only": True,
    "check_every_delta": True,
}
_SWITCHES_0_6: Final = _SWITCHES_0_4 | {
    "allow_evaluation": True,
    "allow_checkpoints": True,
    "allow_okamoto_uchiyama": True,
    "allow_vertical_models": True,
}
_SWITCHES_0_7: Final = _SWITCHES_0_6 | {"allow_split_learning": False}
_SWITCHES_0_8: Final = _SWITCHES_0_7 | {"allow_shared_noise": True, "hold_retraining": True}
_SWITCHES_0_9: Final = _SWITCHES_0_8 | {
    "allow_okamoto_uchiyama": False,
    "allow_open_sums": False,
    "allow_exact_histograms": False,
    "allow_nonprivate_language_models": False,
}

_DISCLOSURE_0_3: Final[dict[str, Any]] = {
    "min_site_rows": 0,
    "max_parameters_per_row": 0.0,
    "max_levels": 0,
    "max_levels_per_row": 0.0,
    "hide_empty_cells": False,
    "check_complements": False,
    "check_dominance": False,
    "check_training": False,
    "require_declarations": False,
    "check_implied_counts": True,
}
_DISCLOSURE_0_4: Final[dict[str, Any]] = {
    "min_site_rows": 5,
    "max_parameters_per_row": 0.1,
    "max_levels": 40,
    "max_levels_per_row": 0.33,
    "hide_empty_cells": True,
    "check_complements": True,
    "check_dominance": True,
    "check_training": True,
    "require_declarations": True,
    "check_implied_counts": True,
}
_DISCLOSURE_0_5: Final = _DISCLOSURE_0_4 | {"max_parameters_per_row": 0.33}
_DISCLOSURE_0_6: Final = _DISCLOSURE_0_5 | {"hide_empty_cells": False, "check_implied_counts": False}

_EDITIONS: Final = {
    "0.3": (_SWITCHES_0_3, _DISCLOSURE_0_3),
    "0.4": (_SWITCHES_0_4, _DISCLOSURE_0_4),
    "0.5": (_SWITCHES_0_4, _DISCLOSURE_0_5),
    "0.6": (_SWITCHES_0_6, _DISCLOSURE_0_6),
    "0.7": (_SWITCHES_0_7, _DISCLOSURE_0_6),
    "0.8": (_SWITCHES_0_8, _DISCLOSURE_0_6),
}
"""The defaults of ``[policy]`` and ``[policy.disclosure]`` in each edition. 0.9.0 has the last edition's ``disclosure``."""
_STRICTEST_EDITION: Final = "0.4"


class Change(NamedTuple):
    """A setting that the owner never wrote, and whose default has changed from ``old`` to ``new``."""

    place: Place
    old: Any
    new: Any

    @property
    def is_kept(self) -> bool:
        """Whether the old value is the stricter one."""
        name = str(self.place[-1])
        if name == "share":
            return True
        if name.startswith("max_"):  # 0 means no limit
            return bool((self.old or math.inf) < (self.new or math.inf))

        is_permission = name == "trust_hub" or name.startswith("allow_")
        return bool(self.old < self.new if is_permission else self.old > self.new)

    def __str__(self) -> str:
        path = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in self.place).lstrip(".")
        if self.is_kept:
            return f"{path} = {inline(self.old)} is kept, because it is stricter than the default {inline(self.new)}"
        return f"{path} changes from {inline(self.old)} to the stricter default {inline(self.new)}"


def upgrade_node_settings(tables: dict[str, Any], home: Path) -> dict[str, Any]:
    """Return the tables of a ``node.toml`` in the folder ``home`` as its migration leaves them. They must have today's keys."""
    upgraded = copy.deepcopy(tables)
    for change in list_changes(tables, home):
        if change.is_kept:
            set_value(upgraded, change.place, change.old)

    if isinstance(upgraded.get("policy"), dict):
        upgraded["policy"].pop("defaults", None)
    return upgraded


def needs_migration(home: Path) -> bool:
    """Return whether a folder is a home whose policy still has an edition."""
    return has_identity(home) and read_home_format(home) in _UNMARKED_EDITIONS


def set_value(tables: dict[str, Any], place: Place, value: Any) -> None:
    """Set a value in nested tables, or remove it if it is None."""
    *steps, name = place
    table: Any = tables
    for step in steps:
        table = table[step] if isinstance(step, int) else table.setdefault(step, {})

    if value is None:
        del table[name]
    else:
        table[name] = value


def list_changes(tables: Mapping[str, Any], home: Path) -> list[Change]:
    """Return the changed defaults on which a node's file relies. Values of a wrong type are left to the file's reader."""
    policy = tables.get("policy", {})
    if not needs_migration(home) or not isinstance(policy, Mapping):
        return []

    edition = _find_edition(policy, home)
    switches, disclosure = _EDITIONS[edition]
    if edition == "0.3" and ("disclosure" in policy or policy.get("profile")):  # either switched on every rule
        disclosure = _DISCLOSURE_0_4
    is_trusted = policy.get("profile") == "trusted"

    changes = list(_compare(("policy",), policy, switches, _SWITCHES_0_9))
    changes += _compare_disclosure(("policy",), policy, disclosure, is_trusted=is_trusted)

    # A rule inherits the switches. Its own disclosure table replaced the policy's, and had the defaults of 0.4 in every edition.
    for index, rule in list_rules(policy).items():
        if "disclosure" in rule:
            changes += _compare_disclosure(("policy", "rules", index), rule, _DISCLOSURE_0_4, is_trusted=is_trusted)

    if edition == "0.3":
        changes += _compare_sharing(tables.get("data"), policy)
    return changes


def list_rules(policy: Mapping[str, Any]) -> dict[int, Mapping[str, Any]]:
    """Return the rules of a policy by their index."""
    rules = policy.get("rules")
    if not isinstance(rules, list):
        return {}
    return {index: rule for index, rule in enumerate(rules) if isinstance(rule, Mapping)}


def _find_edition(policy: Mapping[str, Any], home: Path) -> str:
    """Return the edition that a policy had. An unknown one counts as the strictest."""
    joined_with = read_hub_file(home, dict[str, Any]).get("defaults") or _UNMARKED_EDITIONS[read_home_format(home)]
    edition = str(policy.get("defaults", joined_with))
    return edition if edition in _EDITIONS else _STRICTEST_EDITION


def _compare(
    place: Place, written: Mapping[str, Any], old: Mapping[str, Any], new: Mapping[str, Any]
) -> Iterator[Change]:
    """Yield a change for each setting that the table at ``place`` omits, and whose defaults differ."""
    for name, old_value in old.items():
        if name not in written and old_value != new[name]:
            yield Change((*place, name), old_value, new[name])


def _compare_disclosure(
    place: Place, terms: Mapping[str, Any], old: Mapping[str, Any], *, is_trusted: bool
) -> Iterator[Change]:
    """Yield the changes in the ``disclosure`` table of a policy or a rule."""
    written = terms.get("disclosure", {})
    if not isinstance(written, Mapping):
        return

    # The profile "trusted" lifted the default limit on parameters, and beside `check_implied_counts` the hiding of empty cells.
    # Those defaults were thus not in force, and must not be written down as if they were the owner's choice.
    lifted = set()
    if is_trusted:
        lifted.add("max_parameters_per_row")
        if written.get("check_implied_counts", old["check_implied_counts"]):
            lifted.add("hide_empty_cells")

    in_force = {name: value for name, value in old.items() if name not in lifted}
    yield from _compare((*place, "disclosure"), written, in_force, _DISCLOSURE_0_6)


def _compare_sharing(bindings: Any, policy: Mapping[str, Any]) -> Iterator[Change]:
    """Yield a change for each dataset without ``share`` under automatic approval, for which edition 0.3 shared only column names."""
    if not isinstance(bindings, Mapping):
        return

    grants = [policy, *({**policy, **rule} for rule in list_rules(policy).values())]
    automatic = [grant.get("data") for grant in grants if grant.get("approval") == "automatic"]
    unseen = [name for names in automatic if isinstance(names, list) for name in names]

    for name, binding in bindings.items():
        if isinstance(binding, Mapping) and "share" not in binding and (name in unseen or "*" in unseen):
            yield Change(("data", name, "share"), ["columns"], ["columns", "categories", "classes"])
