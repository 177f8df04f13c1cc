"""Describes the strategies and workflows of a ``ServerApp``: their settings, and what the app has replaced in them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np

_HARMLESS: Final = frozenset({"__init__", "__repr__", "summary"})
"""The methods that a subclass can override without changing its strategy."""


def list_custom(*flower_objects: Any) -> list[str]:
    """Return the names of those server components that are not Flower's own, or have a replaced method."""
    names = []
    for flower_object in flower_objects:
        if flower_object is None or _is_flower_function(flower_object):
            continue
        if not type(flower_object).__module__.startswith("flwr.") or _list_overrides(
            flower_object, type(flower_object)
        ):
            names.append(getattr(flower_object, "__name__", type(flower_object).__name__))
    return names


def is_flower_file(file: str) -> bool:
    """Return whether a source file belongs to flwr."""
    return Path(file).is_relative_to(sys.modules["flwr"].__path__[0])


def _is_flower_function(function: Any) -> bool:
    """Return whether a function is Flower's. Its ``__module__`` cannot tell, because ``functools.wraps`` copies that."""
    code = getattr(function, "__code__", None)
    if code is None:
        return False
    if Path(code.co_filename).parent == Path(__file__).parent:  # the conversion has intercepted it
        return _is_flower_function(function.__wrapped__)
    return is_flower_file(code.co_filename)


def _list_overrides(component: Any, built_in: type) -> list[str]:
    """Return the methods of a built-in class that a subclass, or an assignment to the object or its class, replaces."""
    classes = type(component).__mro__
    user_classes = classes[: classes.index(built_in)]
    defined = {name for owner in (component, *user_classes) for name in vars(owner)}

    methods = {name for name, _ in inspect.getmembers(built_in, inspect.isfunction)} - _HARMLESS

    # A base class's method counts too, because Flower's own subclasses call it.
    for owner in built_in.__mro__:
        for name in methods & set(vars(owner)):
            if not _is_flower_function(getattr(owner, name)):
                defined.add(name)
    return sorted(methods & defined)


def describe_component(component: Any) -> dict[str, Any]:
    """Return a strategy's or workflow's nearest built-in class, its replaced methods, and its attributes."""
    built_in = next((cls for cls in type(component).__mro__ if cls.__module__.startswith("flwr.")), object)
    attributes = dict(vars(component))
    inner = attributes.pop("strategy") if hasattr(attributes.get("strategy"), "configure_evaluate") else None

    settings = {}
    objects = []
    for name, value in attributes.items():
        is_empty = value is None or (isinstance(value, list | Mapping) and not value)
        if isinstance(value, np.generic):
            settings[name] = value.item()
        elif isinstance(value, int | float | str):
            settings[name] = value
        elif not (is_empty or _is_flower_function(value)):
            objects.append(name)

    return {
        "name": type(component).__name__,
        "base": built_in.__name__,
        "overrides": _list_overrides(component, built_in),
        "settings": settings,
        "objects": objects,
        "inner": None if inner is None else describe_component(inner),
    }
