"""Gives the tables of a plan, of ``hub.toml`` and of ``node.toml`` today's keys and names, from ``former_keys.toml``.

The same walk gives a stored plan the defaults that it omitted, from ``former_defaults.toml``.

The conversion walks down the tables, and recognizes each by its key and, if it is a component's, by its ``name``. It imports no
component, so it also serves a machine that lacks a component's extra. Free-form tables, such as a model's options, and the settings of
other packages' components are never changed.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from hansa.config.source_strings import Source
from hansa.errors import ConfigError

_TABLE_SOURCE: Final = "table source"
"""Stands for the options of a source that reads tables, such as ``csv``, which have no key of their own."""

_GROUPS: Final = {
    **dict.fromkeys(("learner", "other_learner", "bottom", "top", "body", "head"), "learners"),
    **dict.fromkeys(("aggregation", "broadcast", "codec", "rule"), "stages"),
    **dict.fromkeys(("attack", "attacks"), "attacks"),
    "protocol": "protocols",
    "sampling": "samplings",
    "topology": "topologies",
    "correlation": "correlations",
    "query": "queries",
    "partition": "partitioners",
}
"""The registry group of each key under which a plan or a built-in component names a component."""

_COLLECTIONS: Final = {"learners": "learner", "queries": "query", "analyses": "query"}
"""The tables whose keys the user chooses, each with the key that stands for any of them."""

_CONTAINERS: Final = frozenset({"data", "allowance", "release", "event", *_COLLECTIONS})
"""The tables that have no renamed setting themselves, but can contain a table that has."""

_POLICY_LISTS: Final = {"protocols": "protocols", "forbid_stages": "stages", "require_stages": "stages"}
"""The settings of a policy that list components, each with their registry group."""


class _Renames(NamedTuple):
    """The content of ``former_keys.toml``. Each innermost mapping leads from a former spelling to today's."""

    names: Mapping[str, Mapping[str, str]]
    keys: Mapping[str, Mapping[str, str]]
    values: Mapping[str, Mapping[str, Mapping[str, str]]]
    removed: Mapping[str, Mapping[str, Any]]


@cache
def _load_renames() -> _Renames:
    content = tomllib.loads(Path(__file__).with_name("former_keys.toml").read_text(encoding="utf-8"))
    keys = {table: entry["renamed"] for entry in content["keys"] for table in entry["tables"]}
    return _Renames(content["names"], keys, content["values"], content["removed"])


@cache
def _load_former_defaults() -> dict[str, Mapping[str, Any]]:
    content = tomllib.loads(Path(__file__).with_name("former_defaults.toml").read_text(encoding="utf-8"))
    return {table: entry["values"] for entry in content["defaults"] for table in entry["tables"]}


def upgrade_plan(tables: Mapping[str, Any], *, is_stored: bool = False) -> dict[str, Any]:
    """Return a plan's tables with today's keys and names.

    >>> upgrade_plan({"protocol": {"name": "align", "method": "multiplication", "least": 10}})
    {'protocol': {'name': 'psi', 'method': 'ecdh', 'min_intersection': 10}}

    Args:
        tables: the parsed plan.
        is_stored: whether a release up to 0.8.0 stored it, so that an omitted setting had its default of that time.

    Raises:
        ConfigError: the protocol is ``dpsgd``, and may have been meant as DP-SGD.
    """
    return _upgrade_table("plan", _rename_decentralized_sgd(tables), is_stored)


def upgrade_machine_settings(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of ``hub.toml`` or ``node.toml`` with today's keys and names.

    >>> upgrade_machine_settings({"policy": {"require": [{"stage": "clip", "most": {"bound": 1.0}}]}})
    {'policy': {'require_stages': [{'stage': 'clip', 'max': {'clip_norm': 1.0}}]}}
    """
    # The top level of a node's file has no renamed key that a hub's lacks.
    upgraded = _upgrade_table("hub.toml", {key: value for key, value in tables.items() if key != "data"})
    if "data" in tables:
        bindings = tables["data"]
        is_table = isinstance(bindings, Mapping)
        upgraded["data"] = {name: _upgrade("data", bindings[name]) for name in bindings} if is_table else bindings
    return upgraded


def upgrade_name(group: str, name: str) -> str:
    """Return today's name of a registry entry, where it cannot be taken for anything else, as in a policy or a stored summary."""
    from hansa.config.registry import normalize_name  # the registry's own imports read TOML

    normalized = normalize_name(name)
    if (group, normalized) == ("protocols", "dpsgd"):
        return "d_psgd"
    return _load_renames().names.get(group, {}).get(normalized, name)


def upgrade_keys(table: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings with today's keys, without descending into them. ``table`` is as in ``former_keys.toml``."""
    renamed = _load_renames().keys.get(table, {})

    upgraded = {}
    for key, value in settings.items():
        # A setting that is given in both spellings keeps its former key, which the reader then rejects.
        new_key = renamed.get(key, key)
        upgraded[key if new_key in settings else new_key] = value
    return upgraded


def _rename_decentralized_sgd(tables: Mapping[str, Any]) -> Mapping[str, Any]:
    """Rename the protocol ``dpsgd``. It adds no noise, so its name counts only beside a topology, which shows what is meant."""
    protocol = tables.get("protocol")
    settings = protocol if isinstance(protocol, Mapping) else {"name": protocol}
    name = settings.get("name")
    if not isinstance(name, str) or name.lower() != "dpsgd":
        return tables

    if "topology" not in settings:
        raise ConfigError(
            "no protocol is named 'dpsgd'. For DP-SGD, choose a protocol such as fedavg, and add a [privacy] table with an"
            " epsilon; for decentralized SGD, which has no differential privacy, write d_psgd"
        )
    return {**tables, "protocol": {**settings, "name": "d_psgd"}}


def _upgrade(key: str, value: Any, is_stored: bool = False) -> Any:
    """Upgrade the value of the setting ``key``."""
    renames = _load_renames()
    group = _GROUPS.get(key)
    known_tables = (_CONTAINERS, renames.keys, renames.values, renames.removed, _load_former_defaults())
    if group is None and not any(key in tables for tables in known_tables):
        return value

    if isinstance(value, list):
        return [_upgrade(key, item, is_stored) for item in value]
    if isinstance(value, str) and group is not None:
        return upgrade_name(group, value)
    if not isinstance(value, Mapping):
        return value

    if group is not None:
        return _upgrade_component(group, value, is_stored)

    table = _upgrade_table(key, value, is_stored)
    if key == "align" and table.get("name") == "align":  # a vertical protocol's table for the PSI protocol
        table["name"] = "psi"
    if key == "data":
        table |= _upgrade_sources(table)
    if key in ("policy", "rules"):
        table |= _upgrade_policy_lists(table)
    return table


def _upgrade_component(group: str, table: Mapping[str, Any], is_stored: bool) -> Mapping[str, Any]:
    from hansa.config.registry import is_built_in, normalize_name  # the registry's own imports read TOML

    if not isinstance(table.get("name"), str):
        return table

    name = upgrade_name(group, table["name"])
    if not is_built_in(group, name):
        return table
    return _upgrade_table(f"{group}.{normalize_name(name)}", {**table, "name": name}, is_stored)


def _upgrade_table(kind: str, table: Mapping[str, Any], is_stored: bool = False) -> dict[str, Any]:
    """Return a table with today's keys and values, at any depth. ``kind`` is as in ``former_keys.toml``."""
    renamed_values = _load_renames().values.get(kind, {})
    removed = _load_renames().removed.get(kind, {})

    settings = upgrade_keys(kind, table)
    if is_stored:
        settings |= {key: value for key, value in _load_former_defaults().get(kind, {}).items() if key not in settings}

    upgraded = {}
    for key, value in settings.items():
        if key in removed and (is_stored or removed[key] in ("any", value)):
            continue

        inner_key = _COLLECTIONS.get(kind, key)
        if kind.startswith("queries.") and key == "model":  # elsewhere, a model's table is free-form
            inner_key = "query"
        if kind == "learners.exported" and key == "original":
            inner_key = "learner"
        upgraded[key] = _upgrade(inner_key, _translate(value, renamed_values.get(key, {})), is_stored)
    return upgraded


def _translate(value: Any, spellings: Mapping[str, str]) -> Any:
    """Return today's spelling of a string, or of each one in a list."""
    if spellings and isinstance(value, list):
        return [_translate(item, spellings) for item in value]
    return spellings.get(value, value) if isinstance(value, str) else value


def _upgrade_policy_lists(policy: Mapping[str, Any]) -> dict[str, Any]:
    """Return a policy's lists of protocols and stages, with today's names."""
    lists = {}
    for key, group in _POLICY_LISTS.items():
        if isinstance(policy.get(key), list):
            lists[key] = [_upgrade_policy_entry(group, entry) for entry in policy[key]]
    return lists


def _upgrade_policy_entry(group: str, entry: Any) -> Any:
    """Upgrade a component's name, or the table of a required stage with the bounds on its settings."""
    if isinstance(entry, str):
        return upgrade_name(group, entry)
    if not isinstance(entry, Mapping) or not isinstance(entry.get("stage"), str):
        return entry

    stage = upgrade_name(group, entry["stage"])
    upgraded = {**entry, "stage": stage}
    for side in ("min", "max"):
        if isinstance(entry.get(side), Mapping):
            upgraded[side] = upgrade_keys(f"{group}.{stage}", entry[side])
    return upgraded


def _upgrade_sources(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of ``[data]`` that hold the options of table sources, with today's values."""
    upgraded = {key: _upgrade_source(data[key]) for key in ("source", "roles", "train", "public") if key in data}

    # The options of other sources, such as a user's function, are free-form.
    sources = _list_strings([data.get("source"), data.get("roles")])
    if not all(Source.parse(source).is_table for source in sources if source):
        return upgraded

    if "options" in data:
        upgraded["options"] = _upgrade(_TABLE_SOURCE, data["options"])
    if isinstance(data.get("sites"), Mapping):
        upgraded["sites"] = {site: _upgrade(_TABLE_SOURCE, options) for site, options in data["sites"].items()}
    return upgraded


def _upgrade_source(source: Any) -> Any:
    """Upgrade the options in a source string, or in each string of a table of them."""
    if isinstance(source, Mapping):
        return {name: _upgrade_source(item) for name, item in source.items()}
    if not isinstance(source, str):
        return source

    parsed = Source.parse(source)
    if not parsed.is_table or not parsed.query:
        return source

    renamed_values = _load_renames().values[_TABLE_SOURCE]

    def upgrade_option(option: re.Match[str]) -> str:
        name, value = option.groups()
        return f"{name}={_translate(value, renamed_values.get(name, {}))}"

    # The pattern matches a whole NAME=VALUE between ampersands. All else in the query keeps its quoting.
    query = re.sub(r"(?<![^&])(\w+)=(\w+)(?![^&])", upgrade_option, parsed.query)
    return parsed.rewrite_query(query)


def _list_strings(value: Any) -> list[str]:
    """Return all strings in nested tables and lists."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list):
        return [text for item in value for text in _list_strings(item)]
    return [value] if isinstance(value, str) else []
