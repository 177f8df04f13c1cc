"""Tell what a user's own learner, protocol, stage or query defines from what it inherits from Hansa's classes.

A *record* is what a component declares about itself through one method, such as its ``LearnerFacts``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from hansa.core.introspection import find_declaration
from hansa.errors import ConfigError

_BASE_PACKAGES: Final = ("hansa", "abc", "typing", "builtins")


def defines(component: object, name: str) -> bool:
    """Return whether one of the component's classes outside Hansa defines the attribute."""
    own_classes = [kind for kind in type(component).__mro__ if kind.__module__.partition(".")[0] not in _BASE_PACKAGES]
    return any(name in vars(kind) for kind in own_classes)


def find_own_record[Record](component: object, method: str, kind: type[Record]) -> Record | None:
    """Return the record of a method that the user wrote, or None if the component has no such method."""
    return find_declaration(component, method, kind) if defines(component, method) else None


def find_inherited_record[Record](component: object, method: str, kind: type[Record]) -> Record | None:
    """Return the record of the nearest built-in base class, or of the object to which a wrapper forwards its attributes."""
    # The method is taken from the class, because a setting of the same name may hide it.
    for base in _list_built_in_bases(component):
        if method in vars(base):
            record: Record = getattr(base, method)(component)
            return record

    wrapped = getattr(getattr(component, method, None), "__self__", component)
    return None if wrapped is component else find_declaration(wrapped, method, kind)


def read_added_attributes(component: object, names: Iterable[str]) -> dict[str, Any]:
    """Return those of the named attributes that the component has, and that an inherited record does not cover."""
    return {
        name: getattr(component, name)
        for name in names
        if hasattr(component, name) and not _is_inherited(component, name)
    }


def reject_ignored_attributes(component: object, members: Mapping[str, str]) -> None:
    """Check that a component states no protection or requirement under a name that Hansa does not read.

    Such a run would complete with a weaker guarantee than the class suggests.

    Args:
        component: the user's component.
        members: maps each such name to the method or property that must state it.

    Raises:
        ConfigError: the component has such an attribute, and does not define that member itself.
    """
    for name, member in members.items():
        # This neither runs a property, nor finds what a wrapper forwards.
        is_stated = hasattr(type(component), name) or name in getattr(component, "__dict__", ())
        if is_stated and not defines(component, member) and not _is_inherited(component, name):
            raise ConfigError(
                f"{type(component).__name__} has the attribute {name!r}, which Hansa does not read; state that in its"
                f" {member!r}, or rename the attribute if it means something else"
            )


def _list_built_in_bases(component: object) -> list[type]:
    return [kind for kind in type(component).__mro__ if kind.__module__.startswith("hansa.")]


def _is_inherited(component: object, name: str) -> bool:
    bases = _list_built_in_bases(component)
    return any(name in vars(base) or name in getattr(base, "__dataclass_fields__", ()) for base in bases)
