"""Whether the user has stated a setting of a component, or has left it open."""

from __future__ import annotations

from typing import Any

from hansa.config.settings import get_default
from hansa.core.stated_settings import get_stated_names


def is_stated(component: Any, setting: str) -> bool:
    """Return whether a dataclass was given a value for a setting.

    None is the value by which a caller leaves a setting open, so it never counts. A component without a record of its
    arguments, such as one of another package, has stated each value that differs from its class's default.

    >>> from hansa.learners import BoostedTrees
    >>> is_stated(BoostedTrees(max_depth=6), "max_depth"), is_stated(BoostedTrees(), "max_depth")
    (True, False)
    """
    if getattr(component, setting) is None:
        return False

    stated_names = get_stated_names(component)
    if stated_names is None:
        return not has_class_default(component, setting)
    return setting in stated_names


def has_class_default(component: Any, setting: str) -> bool:
    """Return whether a setting of a dataclass has the value that its class would give it."""
    field = type(component).__dataclass_fields__[setting]
    return bool(getattr(component, setting) == get_default(field))
