"""Convert parsed TOML between the standard spellings and the former ones, which are canonical in digests.

This works on plain data and imports no component, so it also serves a machine that lacks a component's extra. A table
is recognised by its key and, if it is a component's, by its ``name``. Free-form tables, such as a model's options, and
the settings of other packages' components are never changed.

The conversion walks down the tables. :func:`_respell_table` renames a table's keys and the values that have two spellings,
and :func:`_respell` decides whether to descend into each value. Both take the *former* spelling of the key under which
their argument is stored, since that is how :mod:`hansa.config.spellings` lists the renames. Their argument ``standard``
gives the direction: True converts to the standard spelling, and False to the former one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from hansa.config import registry, spellings
from hansa.config.source_strings import Source
from hansa.config.spellings import Renames
from hansa.errors import ConfigError

PLAN: Final = "plan"
"""Stands for the key of a plan's top level."""

_GROUPS: Final = {
    "protocol": "protocols",
    "learner": "learners",
    "other_learner": "learners",
    "bottom": "learners",
    "top": "learners",
    "body": "learners",
    "head": "learners",
    "aggregation": "stages",
    "broadcast": "stages",
    "codec": "stages",
    "rule": "stages",
    "sampling": "samplings",
    "topology": "topologies",
    "correlation": "correlations",
    "query": "queries",
    "partition": "partitioners",
    "attack": "attacks",
    "attacks": "attacks",
}
"""The registry group of each key under which a plan or a built-in component names a component."""

_COLLECTIONS: Final = {"learners": "learner", "queries": "query", "analyses": "query", "codebook": "codebook entry"}
"""The tables whose keys the user chooses, each with the key that stands for any of them."""

_CONTAINERS: Final = frozenset({"data", "allowance", "release", "event", *_COLLECTIONS})
"""The tables that have no renamed setting themselves, but can contain a table that has."""


def to_canonical(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a plan in the former spelling, which every release reads.

    >>> to_canonical({"protocol": {"name": "psi", "method": "ecdh", "min_intersection": 10}})
    {'protocol': {'name': 'align', 'method': 'multiplication', 'least': 10}}
    """
    return _respell_table(PLAN, plan, standard=False)


def to_standard(plan: Mapping[str, Any], *, file: str = PLAN) -> dict[str, Any]:
    """Return the tables of a plan, or of a ``file`` such as ``"hub.toml"``, in the spelling to show to users.

    >>> to_standard({"protocol": {"name": "fedavg", "broadcast": "one_bit"}})
    {'protocol': {'name': 'fedavg', 'broadcast': 'signsgd'}}
    """
    return _respell_table(file, plan, standard=True)


def match_spelling(plan: Mapping[str, Any], path: Sequence[str]) -> list[str]:
    """Return a path of keys, with each key in the spelling that the plan already has for it.

    >>> match_spelling({"learner": {"name": "mlp", "private": {"bound": 1.0}}}, ["learner", "dp_sgd", "max_grad_norm"])
    ['learner', 'private', 'bound']
    """
    matched = []
    table_key = PLAN
    table = plan
    for part in path:
        key, index = split_index(part)
        renames = _find_renames(table_key, table)
        candidates = (key, renames.former(key), renames.standard(key))
        existing = next((candidate for candidate in candidates if candidate in table), key)
        matched.append(existing if index is None else f"{existing}[{index}]")

        # Descend into the key's table. One that the plan does not have yet is empty.
        table_key = _COLLECTIONS.get(table_key, renames.former(key))
        value = table.get(existing)
        if index is not None and isinstance(value, list) and index < len(value):
            value = value[index]
        table = value if isinstance(value, Mapping) else {}
    return matched


def split_index(key: str) -> tuple[str, int | None]:
    """Split one key of a dotted path into its name and its index, if it has one.

    >>> split_index("aggregation[1]"), split_index("protocol")
    (('aggregation', 1), ('protocol', None))
    """
    match = re.fullmatch(r"(\w+)\[([0-9]{1,6})\]", key)
    return (key, None) if match is None else (match[1], int(match[2]))


def require_one_spelling(plan: Mapping[str, Any], paths: Iterable[str]) -> None:
    """Check that no two of the dotted paths that were written into a plan are spellings of one setting.

    Raises:
        ConfigError: two are, so one would silently override the other.
    """
    # Two spellings of one setting are matched to the same keys of the plan.
    first_spellings: dict[tuple[str, ...], list[str]] = {}
    for path in paths:
        keys = [key.strip() for key in path.split(".")]
        setting = tuple(match_spelling(plan, keys))
        earlier_keys = first_spellings.setdefault(setting, keys)
        if earlier_keys != keys:
            raise _make_two_spellings_error(plan, keys, earlier_keys)


def _make_two_spellings_error(plan: Mapping[str, Any], keys: list[str], earlier_keys: list[str]) -> ConfigError:
    """Return the error that names both spellings of the first key in which two paths differ."""
    depth = next(index for index, key in enumerate(keys) if key != earlier_keys[index])
    standard = match_spelling(to_standard(plan), keys)[depth]
    former = earlier_keys[depth] if keys[depth] == standard else keys[depth]

    place = f"[{'.'.join(keys[:depth])}] " if depth else ""
    return ConfigError(place + spellings.given_twice(standard, former))


def find_component_renames(group: str, name: str) -> Renames:
    """Return the renames of a built-in registry entry, whose name may be in either spelling."""
    canonical = registry.canonical_name(group, registry.normalize_name(name))
    return spellings.renames_in(f"{group}.{canonical}")


def _find_renames(key: str, table: Mapping[str, Any]) -> Renames:
    """Return the renames of the table under ``key``. Those of a component's table depend on its ``name``."""
    if key in _GROUPS:
        return find_component_renames(_GROUPS[key], str(table.get("name")))
    return spellings.renames_in(key)


def _respell(key: str, value: Any, standard: bool) -> Any:
    """Respell the value of the setting ``key``, which is given in its former spelling."""
    group = _GROUPS.get(key)
    may_contain_renames = group is not None or key in _CONTAINERS or spellings.renames_in(key) is not spellings.NONE
    if not may_contain_renames:
        return value

    if isinstance(value, list):
        return [_respell(key, item, standard) for item in value]
    if isinstance(value, str) and group is not None:
        return _respell_name(group, value, standard)
    if not isinstance(value, Mapping):
        return value
    if group is not None and not registry.is_built_in(group, str(value.get("name"))):
        return value

    table = _respell_table(key, value, standard)
    if key == "data":
        return table | _respell_sources(table, standard)

    # The table "align" of a vertical protocol holds the PSI protocol, although it is not in ``_GROUPS``.
    name_group = "protocols" if key == "align" else group
    if name_group is not None and isinstance(table.get("name"), str):
        table["name"] = _respell_name(name_group, table["name"], standard)
    return table


def _respell_name(group: str, name: str, standard: bool) -> str:
    return registry.standard_name(group, name) if standard else registry.canonical_name(group, name)


def _respell_table(key: str, table: Mapping[str, Any], standard: bool) -> dict[str, Any]:
    """Return the table under ``key`` with its keys and values respelled, recursively."""
    renames = _find_renames(key, table)
    respell_key = renames.standard if standard else renames.former
    respell_value = renames.standard_value if standard else renames.former_value

    respelled = {}
    for setting, value in table.items():
        # A setting that is given in both spellings keeps its key, so that the reader reports it.
        new_key = respell_key(setting)
        if new_key in table:
            new_key = setting

        inner_key = _COLLECTIONS.get(key, renames.former(setting))
        if (key, inner_key) == ("query", "model"):  # elsewhere, a model's table is free-form
            inner_key = "query"
        respelled[new_key] = _respell(inner_key, respell_value(setting, value), standard)
    return respelled


def _respell_sources(data: Mapping[str, Any], standard: bool) -> dict[str, Any]:
    """Return the entries of ``[data]`` that hold the options of table sources, respelled."""
    respelled = {key: _respell_source(data[key], standard) for key in ("source", "roles") if key in data}

    # The options of other sources, such as a user's function, are free-form.
    sources = _list_strings([data.get("source"), data.get("roles")])
    if not all(Source.parse(source).is_table for source in sources if source):
        return respelled

    def respell_options(options: Any) -> Any:
        return _respell(spellings.TABLE_SOURCE, options, standard)

    if "options" in data:
        respelled["options"] = respell_options(data["options"])
    if isinstance(data.get("sites"), Mapping):
        respelled["sites"] = {site: respell_options(options) for site, options in data["sites"].items()}
    return respelled


def _respell_source(source: Any, standard: bool) -> Any:
    """Respell the options in a source string, or in each string of a table of them."""
    if isinstance(source, Mapping):
        return {name: _respell_source(item, standard) for name, item in source.items()}
    if not isinstance(source, str):
        return source

    parsed = Source.parse(source)
    if not parsed.is_table or not parsed.query:
        return source

    renames = spellings.renames_in(spellings.TABLE_SOURCE)
    respell_value = renames.standard_value if standard else renames.former_value

    def respell_option(option: re.Match[str]) -> str:
        name, value = option.groups()
        return f"{name}={respell_value(name, value)}"

    # The pattern matches a whole NAME=VALUE between ampersands. All else in the query keeps its quoting.
    query = re.sub(r"(?<![^&])(\w+)=(\w+)(?![^&])", respell_option, parsed.query)
    return parsed.rewrite_query(query)


def _list_strings(value: Any) -> list[str]:
    """Return all strings in nested tables and lists."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list):
        return [text for item in value for text in _list_strings(item)]
    return [value] if isinstance(value, str) else []
