"""Records which settings a component was given, as opposed to those that it took from its class.

``BoostedTrees()`` and ``BoostedTrees(learning_rate=0.1)`` are equal, but a plan's defaults may choose another rate
only for the first. The record is no field, so it has no part in comparisons, ``repr``, ``asdict`` or a plan's digest.

``dataclasses.replace`` needs special care, because it passes every field to the constructor: first the caller's keywords,
and then the original's other fields in their order. So that the constructor can tell the two groups apart, an *instance*
lists an ``InitVar`` before its fields. ``replace`` passes it between the groups, with the original's record as its value.
For ``trees = BoostedTrees(learning_rate=0.1)``, the call ``replace(trees, l2=1.0)`` thus becomes::

    BoostedTrees(l2=1.0, _stated_settings=("learning_rate",), loss=..., classes=..., learning_rate=0.1, ...)

The new record consists of the old one and of the keywords that precede it.
"""

from __future__ import annotations

import dataclasses
import functools
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import InitVar, dataclass
from typing import Any, Final, Self, SupportsIndex, cast, final

from hansa.core.introspection import get_signature

_RECORD: Final = "_stated_settings"
"""The name of the record, as an attribute and as the keyword under which ``dataclasses.replace`` passes it on."""
_ADAPTING: Final = threading.Lock()
"""Held while a class is adapted. If two threads wrapped its constructor, ``replace`` would record every field as stated."""


class RecordsSettings:
    """The base of the dataclasses whose instances know the names of their constructor's arguments.

    A subclass from another package is left as it is, and its instances have no record.

    >>> from hansa.learners import BoostedTrees
    >>> trees = BoostedTrees(learning_rate=0.1)
    >>> get_stated_names(trees), get_stated_names(dataclasses.replace(trees, l2=1.0))
    (('learning_rate',), ('learning_rate', 'l2'))
    """

    _stated_settings: Any = None

    def __new__(cls, /, *_arguments: Any, **_keywords: Any) -> Self:
        instance = super().__new__(cls)

        # @dataclass generates a constructor after __init_subclass__ has run, so it is wrapped on first use.
        if _needs_adapting(cls):
            with _ADAPTING:
                if _needs_adapting(cls):  # another thread may have been first
                    _adapt_class(cls)
        return instance

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        # A dataclass with slots pickles and copies only its fields, which would lose the record.
        reduced = super().__reduce_ex__(protocol)
        if self._stated_settings is None or isinstance(reduced, str):
            return reduced

        # Only the function that creates the empty instance is exchanged, with its arguments. The state then fills it.
        _create, _create_arguments, *state = reduced
        return _create_with_record, (type(self), self._stated_settings), *state


def get_stated_names(component: object) -> tuple[str, ...] | None:
    """Return the names of the settings that a component was given, in the caller's spelling; None if it has no record."""
    return component._stated_settings if isinstance(component, RecordsSettings) else None


def set_stated_names(component: object, names: Iterable[str]) -> None:
    """Correct the record of a new component, whose creator has passed more settings than the user gave."""
    if get_stated_names(component) is not None:
        vars(component)[_RECORD] = tuple(names)


def records_own_arguments[Function: Callable[..., Any]](factory: Function) -> Function:
    """Make a function that passes all its parameters to a component record only those that its own caller gave."""
    parameters = list(get_signature(factory).parameters)

    @functools.wraps(factory)
    def create(*arguments: Any, **keywords: Any) -> Any:
        component = factory(*arguments, **keywords)
        set_stated_names(component, [*parameters[: len(arguments)], *keywords])
        return component

    return cast(Function, create)


def _create_with_record(kind: Any, names: tuple[str, ...]) -> Any:
    """Return an empty instance, which ``pickle`` or ``copy`` then fills."""
    instance = kind.__new__(kind)
    vars(instance)[_RECORD] = names
    return instance


@dataclass
class _RecordAsInitVar:
    """Declares the pseudo-field that ``dataclasses.replace`` passes on, and that ``dataclasses.fields`` does not list."""

    _stated_settings: InitVar[Any] = None


@final
class _FieldsWithRecord:
    """The ``__dataclass_fields__`` of an adapted class. Only its own instances see the pseudo-field, so no subclass inherits it."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._fields = kind.__dataclass_fields__
        self._fields_with_record = {**_RecordAsInitVar.__dataclass_fields__, **self._fields}

    def __get__(self, instance: object, owner: type) -> Mapping[str, dataclasses.Field[Any]]:
        fields: Mapping[str, dataclasses.Field[Any]]
        fields = self._fields_with_record if type(instance) is self._kind else self._fields
        return fields


def _needs_adapting(kind: type) -> bool:
    """Return whether a class is one of Hansa's dataclasses, and its constructor does not yet record its arguments."""
    is_adapted = isinstance(vars(kind).get("__dataclass_fields__"), _FieldsWithRecord)
    return not is_adapted and kind.__module__.startswith("hansa.") and dataclasses.is_dataclass(kind)


def _adapt_class(kind: Any) -> None:
    """Make a dataclass's constructor record its arguments."""
    positional_names = [field.name for field in dataclasses.fields(kind) if field.init and not field.kw_only]
    construct = kind.__init__

    @functools.wraps(construct)
    def construct_and_record(self: Any, /, *arguments: Any, **keywords: Any) -> None:
        # A subclass may have inherited this constructor. The record comes first, because __post_init__ may read it.
        if type(self) is kind:
            vars(self)[_RECORD] = _name_arguments(positional_names[: len(arguments)], keywords)

        keywords.pop(_RECORD, None)
        construct(self, *arguments, **keywords)

    kind.__init__ = construct_and_record
    kind.__dataclass_fields__ = _FieldsWithRecord(kind)


def _name_arguments(positional_names: list[str], keywords: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the record for one call of a constructor."""
    names = list(keywords)
    if _RECORD not in keywords:
        return (*positional_names, *names)

    # The call comes from `replace`, with keywords such as l2, _stated_settings, loss, ... Its caller gave only l2.
    changed_names = names[: names.index(_RECORD)]
    inherited_names = keywords[_RECORD] or ()
    return tuple(dict.fromkeys([*inherited_names, *changed_names]))
