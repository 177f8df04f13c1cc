"""Reads and changes the nested settings of a component, which an edition names by dotted paths."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeAlias

from hansa.config import schema
from hansa.config.stated import is_stated
from hansa.core.introspection import get_field_values
from hansa.errors import PlanError

Keys: TypeAlias = tuple[str, ...]
"""The way from a component to a nested setting: the names of fields, and the keys of tables."""


def find_settings(component: Any, path: str) -> Iterator[Keys]:
    """Yield the settings of a component that a dotted path names; none if it lacks them. ``*`` matches each key of a table."""
    key, _, inner_path = path.partition(".")

    if key == "*":
        own_keys = list(component) if isinstance(component, Mapping) else []
    else:
        own_keys = [key] if key in get_field_values(component) else []

    for own_key in own_keys:
        if not inner_path:
            yield (own_key,)
            continue
        for inner_keys in find_settings(get_setting(component, [own_key]), inner_path):
            yield (own_key, *inner_keys)


def get_setting(component: Any, keys: Sequence[str]) -> Any:
    """Return the value of a nested setting."""
    value = component
    for key in keys:
        value = value[key] if isinstance(value, Mapping) else getattr(value, key)
    return value


def states_setting(component: Any, keys: Keys) -> bool:
    """Return whether the user gave a nested setting, and each part on the way to it."""
    owner = component
    for key in keys:
        is_given = key in owner if isinstance(owner, Mapping) else is_stated(owner, key)
        if not is_given:
            return False
        owner = get_setting(owner, [key])
    return True


def with_setting(component: Any, keys: Keys, value: Any) -> Any:
    """Return a copy of a component with a new value, as a plan file would give it, for a nested setting."""
    key, *inner_keys = keys
    if inner_keys:
        new_value = with_setting(get_setting(component, [key]), tuple(inner_keys), value)
    else:
        hint = schema.resolve_hints(component.__class__)[key]
        new_value = schema.read(hint, value, key, _raise_mistake)

    if isinstance(component, Mapping):
        return {**component, key: new_value}
    return replace(component, **{key: new_value})


def _raise_mistake(place: str, message: str) -> None:
    raise PlanError([f"[defaults] {place}: {message}; set it in the plan"])
