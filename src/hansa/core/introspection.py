"""Inspect a user's functions and classes without requiring that their annotations can be evaluated.

Annotations are lazy (PEP 649), so a valid program may name a type that it imports only for type
checkers. By default, :mod:`inspect` then raises a ``NameError``.
"""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from functools import cache, partial
from typing import Any, TypeGuard

get_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
get_annotations = partial(inspect.get_annotations, format=Format.FORWARDREF)


def get_field_values(component: object) -> dict[str, Any]:
    """Return the settings that a component's class declares, by name; none unless it is a dataclass."""
    if not is_dataclass(component):
        return {}
    return {field.name: getattr(component, field.name) for field in fields(component)}


def is_built_in(component: object) -> bool:
    """Return whether a component's class is Hansa's own."""
    return type(component).__module__.startswith("hansa.")


def implements[Interface](component: object, interface: Callable[..., Interface]) -> TypeGuard[Interface]:
    """Return whether a component has every method and property that a ``typing.Protocol`` defines, and none is None.

    ``isinstance`` on such a class is too slow to call for every client. From Python 3.12 on, it also misses the members that
    a wrapper delegates through ``__getattr__``.
    """
    for name in _list_members(interface):  # a generator is slower
        if getattr(component, name, None) is None:
            return False
    return True


@cache
def _list_members(interface: object) -> tuple[str, ...]:
    members = tuple(name for name in vars(interface) if not name.startswith("_"))
    assert members, "an interface declares its attributes as properties"
    return members


def find_declaration[Record](component: Any, method: str, kind: type[Record]) -> Record | None:
    """Return the record that a method of the component's class returns, or None if it has no such method.

    A user's class may use the method's name for a field, or for a method with another purpose.
    """
    if not callable(getattr(type(component), method, None)):
        return None

    declare = getattr(component, method)
    try:
        record = declare() if callable(declare) else None
    except TypeError:
        if _needs_arguments(declare):
            return None
        raise

    return record if isinstance(record, kind) else None


def _needs_arguments(function: Callable[..., object]) -> bool:
    try:
        get_signature(function).bind()
    except TypeError:
        return True
    return False
