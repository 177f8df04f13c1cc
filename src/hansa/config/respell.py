"""Convert a plan's tables between the standard setting names and the former ones, which are canonical in digests.

This works on plain data and imports no component, so it also serves a machine that lacks a component's extra. Free-form tables, such as
a model's options, and the settings of other packages' components are never changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from hansa.config import registry, spellings
from hansa.errors import ConfigError

_GROUPS: Final = {
    "protocol": "protocols",
    "learner": "learners",
    "aggregation": "stages",
    "broadcast": "stages",
    "codec": "stages",
    "rule": "stages",
}
"""The registry group of each key under which a plan or a built-in component names a component."""
_TABLES: Final = {renames.table: renames for renames in spellings.COMPONENTS.values() if renames.table}


def to_canonical(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a plan in the former spelling, which every release reads.

    >>> to_canonical({"protocol": {"name": "psi", "method": "ecdh", "min_intersection": 10}})
    {'protocol': {'name': 'align', 'method': 'multiplication', 'least': 10}}
    """
    return {key: _respell(key, value, standard=False) for key, value in plan.items()}


def to_standard(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a plan in the spelling to show to users.

    >>> to_standard({"protocol": {"name": "fedavg", "broadcast": "one_bit"}})
    {'protocol': {'name': 'fedavg', 'broadcast': 'signsgd'}}
    """
    return {key: _respell(key, value, standard=True) for key, value in plan.items()}


def existing_key(parent_key: str, table: Mapping[str, Any], setting: str) -> str:
    """Return the spelling of ``setting`` that a table already has, or else ``setting`` itself.

    >>> existing_key("trees", {"least_rows": 5}, "min_samples_leaf")
    'least_rows'
    """
    renames = _renames(parent_key, table)
    return next((key for key in (setting, renames.former(setting), renames.standard(setting)) if key in table), setting)


def require_one_spelling(plan: Mapping[str, Any], paths: Iterable[str]) -> None:
    """Check that no two of the dotted paths that were written into a plan are spellings of one setting.

    Raises:
        ConfigError: two are, so one would silently override the other.
    """
    parts = {tuple(part.strip() for part in path.split(".")) for path in paths}
    for *tables, setting in sorted(parts):
        table: Any = plan
        for key in tables:
            table = table.get(key) if isinstance(table, Mapping) else None
        former = _renames(tables[-1], table).former(setting) if tables and isinstance(table, Mapping) else setting
        if former != setting and (*tables, former) in parts:
            raise ConfigError(f"[{'.'.join(tables)}] {spellings.given_twice(setting, former)}")


def _renames(key: str, table: Mapping[str, Any]) -> spellings.Renames:
    if key in _GROUPS:
        key = registry.canonical_name(_GROUPS[key], str(table.get("name")).lower().replace("-", "_"))
    return _TABLES.get(key, spellings.NONE)


def _respell(key: str, value: Any, standard: bool) -> Any:
    group = _GROUPS.get(key)
    if group is None and key not in _TABLES:
        return value
    if isinstance(value, list):
        return [_respell(key, item, standard) for item in value]

    rename = registry.standard_name if standard else registry.canonical_name
    if not isinstance(value, Mapping):
        return rename(group, value) if group and isinstance(value, str) else value

    name = str(value.get("name"))
    if group and not registry.is_built_in(group, name):
        return value

    renames = _renames(key, value)
    respell_key = renames.standard if standard else renames.former
    respell_value = renames.standard_value if standard else renames.former_value
    table = {}
    for setting, item in value.items():
        # A setting in both spellings stays as it is, so that the reader reports it.
        respelled = setting if respell_key(setting) in value else respell_key(setting)
        table[respelled] = _respell(setting, respell_value(setting, item), standard)

    if isinstance(table.get("name"), str):
        # Outside a group, the only table with a renamed name is that of the PSI protocol within another.
        table["name"] = rename(group or "protocols", name)

    return table
