"""Tells the default of an integer setting from a caller's choice of the same number, which an edition must keep."""

from __future__ import annotations

import dataclasses
from functools import wraps
from typing import Any, Final, TypeVar, final

T = TypeVar("T")

MARKED: Final = "marked_if_unstated"
"""The key in a field's metadata that selects it for :func:`mark_unstated`."""


@final
class UnstatedInt(int):
    """The value of a setting that the caller has left out. The mark survives ``dataclasses.replace`` and pickling."""

    __slots__ = ()


def mark_unstated(kind: type[T]) -> type[T]:
    """Give a keyword-only dataclass an :class:`UnstatedInt` for each omitted :data:`MARKED` field. Its signature stays."""
    untyped: Any = kind
    names = [field.name for field in dataclasses.fields(untyped) if MARKED in field.metadata]
    defaults = {name: UnstatedInt(getattr(kind, name)) for name in names}
    original_init = untyped.__init__

    @wraps(original_init)
    def init(self: T, *arguments: Any, **settings: Any) -> None:
        original_init(self, *arguments, **(defaults | settings))

    untyped.__init__ = init
    return kind
