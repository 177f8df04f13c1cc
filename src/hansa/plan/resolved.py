"""The resolved form of a plan, in which a run stores and sends it.

It states every setting, so that it keeps its meaning when a later release changes a default. That makes it long. Its key
``non_default`` therefore lists the settings that differ from their classes' defaults, and a screen or a report can show just those,
without importing a component. Reading the plan ignores the list, and so does the digest. A standing approval uses it to tell a
setting that an upgrade has added from one that the submitter has changed.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from hashlib import sha256
from typing import Any, Final

from hansa.config.toml import PLAN_FORMAT, tables_of, to_toml
from hansa.errors import ConfigError

NON_DEFAULT: Final = "non_default"
_MARKS: Final = ("format", NON_DEFAULT)
_COMPONENT_TABLES: Final = ("protocol", "learner", "aggregation", "data", "privacy")
"""The tables whose settings have classes, and so defaults."""


def digest_tables(tables: Mapping[str, Any]) -> str:
    """Return the SHA-256, in hex, of a plan's tables as canonical JSON."""
    canonical = json.dumps(tables, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return sha256(canonical.encode()).hexdigest()


def mark_resolved(full: Mapping[str, Any], brief: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a resolved plan.

    >>> full = {"protocol": {"name": "fedavg", "rounds": 5, "deadline": 600.0}}
    >>> resolved = mark_resolved(full, {"protocol": {"name": "fedavg", "rounds": 5}})
    >>> resolved["non_default"], omit_defaults(resolved)
    (['protocol.rounds'], {'protocol': {'name': 'fedavg', 'rounds': 5}})

    Args:
        full: the plan's tables with every setting.
        brief: the same without the settings that have their default.
    """
    paths: list[str] = []
    for key in _COMPONENT_TABLES:
        if key in brief:
            paths += _list_paths(full[key], brief[key], key)
    return {"format": PLAN_FORMAT, NON_DEFAULT: paths, **full}


def omit_defaults(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a resolved plan's tables without its marks, and without the settings that have their default."""
    settings = {key: value for key, value in tables.items() if key not in _MARKS}
    paths = tables.get(NON_DEFAULT)
    if not isinstance(paths, list):
        return settings

    listed = set(map(str, paths))
    return {key: _select(value, key, listed) if key in _COMPONENT_TABLES else value for key, value in settings.items()}


def shorten(text: str) -> str:
    """Return a resolved plan's text as :func:`omit_defaults` leaves it. A damaged text is returned as it is.

    The list of a plan that another machine wrote could hide any setting, so an owner's screen must shorten only its own node's text.
    """
    try:
        return to_toml(omit_defaults(tables_of(text)))
    except ConfigError, AttributeError, TypeError:  # `to_toml` expects a plan's types, and no dates
        return text


def remove_marks(text: str) -> str:
    """Return a resolved plan's text with every setting, but without its marks. A damaged text is returned as it is."""
    try:
        return to_toml({key: value for key, value in tables_of(text).items() if key not in _MARKS})
    except ConfigError, AttributeError, TypeError:
        return text


def _list_paths(full: Any, brief: Any, path: str) -> Iterator[str]:
    """Yield the paths from which :func:`_select` rebuilds ``brief``.

    A path stands for its whole value. One that ends with a dot stands for a nested component that has only its name.
    """
    if full == brief:
        yield path
    elif isinstance(brief, list):
        for index, item in enumerate(brief):
            yield from _list_paths(full[index], item, f"{path}[{index}]")
    else:
        settings = [key for key in brief if key != "name"]
        if not settings and "." in path:
            yield f"{path}."
        for key in settings:
            yield from _list_paths(full[key], brief[key], f"{path}.{key}")


def _select(value: Any, path: str, listed: Collection[str]) -> Any:
    """Return the part of a value that lies on the listed paths. A component keeps its name."""
    if path in listed:
        return value
    if isinstance(value, list):
        return [_select(item, f"{path}[{index}]", listed) for index, item in enumerate(value)]
    if not isinstance(value, Mapping):
        return value

    selected = {}
    for key, item in value.items():
        inner_path = f"{path}.{key}"
        prefixes = (f"{inner_path}.", f"{inner_path}[")
        if key == "name" or inner_path in listed or any(other.startswith(prefixes) for other in listed):
            selected[key] = _select(item, inner_path, listed)
    return selected
