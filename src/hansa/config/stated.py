"""Whether the user has stated a setting of a component, or has left it open."""

from __future__ import annotations

from typing import Any

from hansa.config.settings import get_default
from hansa.config.spellings import renames_of
from hansa.core.stated_settings import get_stated_names


def is_stated(component: Any, setting: str) -> bool:
    """Return whether a dataclass was given a value for a setting, which may be named in either spelling.

    None is the value by which a caller leaves a setting open, so it never counts. A component without a record of its
    arguments, such as one of another package, has stated each value that differs from its class's default.

    >>> from hansa.learners import BoostedTrees
    >>> is_stated(BoostedTrees(max_depth=6), "max_depth"), is_stated(BoostedTrees(), "max_depth")
    (True, False)
    """
    renames = renames_of(type(component))
    field_name = renames.former(setting)
    if getattr(component, field_name) is None:
        return False

    stated_names = get_stated_names(component)
    if stated_names is None:
        return not has_class_default(component, field_name)
    return field_name in map(renames.former, stated_names)


def has_class_default(component: Any, setting: str) -> bool:
    """Return whether a setting of a dataclass has the value that its class would give it."""
    field_name = renames_of(type(component)).former(setting)
    field = type(component).__dataclass_fields__[field_name]
    return bool(getattr(component, field_name) == get_default(field))
