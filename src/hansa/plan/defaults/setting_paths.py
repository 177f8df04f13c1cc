"""Reads and changes the nested settings of a component, which the table of defaults names by dotted paths."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, TypeAlias

from hansa.config import schema
from hansa.config.stated import is_stated
from hansa.core.introspection import get_field_values
from hansa.errors import PlanError

Keys: TypeAlias = tuple[str, ...]
"""The way from a component to a nested setting: the names of the fields."""


def has_setting(component: Any, keys: Keys) -> bool:
    """Return whether a component has a nested setting, and each part on the way to it."""
    owner = component
    for key in keys:
        settings = get_field_values(owner)
        if key not in settings:
            return False
        owner = settings[key]
    return True


def states_setting(component: Any, keys: Keys) -> bool:
    """Return whether the user gave a nested setting, and each part on the way to it."""
    owner = component
    for key in keys:
        if not is_stated(owner, key):
            return False
        owner = getattr(owner, key)
    return True


def with_setting(component: Any, keys: Keys, value: Any) -> Any:
    """Return a copy of a component with a new value, as a plan file would give it, for a nested setting."""
    key, *inner_keys = keys
    if inner_keys:
        new_value = with_setting(getattr(component, key), tuple(inner_keys), value)
    else:
        hint = schema.resolve_hints(component.__class__)[key]
        new_value = schema.read(hint, value, key, _raise_mistake)

    return replace(component, **{key: new_value})


def _raise_mistake(place: str, message: str) -> None:
    raise PlanError([f"[defaults] {place}: {message}; set it in the plan"])
