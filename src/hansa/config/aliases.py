"""Make a class accept the former spellings that :mod:`hansa.config.spellings` lists for it.

The class is written with the standard spellings, which type checkers, ``repr`` and the API reference see. :func:`dataclasses.fields`, and
with it ``asdict`` and the canonical plan text, keep the former spelling, as programs and digests require.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
from collections.abc import Sequence
from typing import Any, TypeVar, final

from hansa.config.spellings import COMPONENTS, Renames, given_twice
from hansa.errors import ConfigError

T = TypeVar("T")


def accepts_former_spellings(cls: type[T]) -> type[T]:
    """Add the former keywords, attributes, values and methods to a class. Place it above ``@dataclass``."""
    renames = COMPONENTS[cls.__name__]
    setattr(cls, "__hansa_renames__", renames)  # noqa: B010 - the class does not declare it
    for standard, former in renames.methods.items():
        setattr(cls, former, getattr(cls, standard))

    if renames.values:
        _accept_values(cls, renames)

    if renames.settings:
        _rename_fields(cls, renames)
        _accept_keywords(cls, renames)

    return cls


@final
class _Alias:
    """The descriptor of a standard name. Values are stored under the former one, where older pickles and subclasses put them."""

    def __init__(self, former: str) -> None:
        self._former = former

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._former)

    def __set__(self, instance: object, value: Any) -> None:
        vars(instance)[self._former] = value


def _rename_fields(cls: Any, renames: Renames) -> None:
    fields = [copy.copy(field) for field in cls.__dataclass_fields__.values()]
    for field in fields:
        field.name = renames.former(field.name)

    cls.__dataclass_fields__ = {field.name: field for field in fields}
    for standard, former in renames.settings.items():
        cls.__annotations__[former] = cls.__annotations__[standard]
        if standard in vars(cls):
            setattr(cls, former, vars(cls)[standard])
        setattr(cls, standard, _Alias(former))


def _accept_keywords(cls: Any, renames: Renames) -> None:
    generated = cls.__init__
    fields = [field.name for field in dataclasses.fields(cls) if field.init]

    @functools.wraps(generated)
    def init(self: object, *args: Any, **kwargs: Any) -> None:
        for standard, former in renames.settings.items():
            if standard in kwargs and former in kwargs and not _added_by_replace(former, list(kwargs), fields):
                raise ConfigError(f"{cls.__name__}: {given_twice(standard, former)}")

        aliased = {renames.standard(name): value for name, value in kwargs.items() if name in renames.settings.values()}
        direct = {name: value for name, value in kwargs.items() if name not in renames.settings.values()}
        generated(self, *args, **(aliased | direct))

    signature = inspect.signature(generated)
    parameters = signature.parameters
    canonical = [parameter.replace(name=renames.former(name)) for name, parameter in parameters.items()]
    keywords = [parameters[name].replace(kind=inspect.Parameter.KEYWORD_ONLY) for name in renames.settings]
    vars(init)["__signature__"] = signature.replace(parameters=[*canonical, *keywords])
    cls.__init__ = init


def _added_by_replace(keyword: str, keywords: Sequence[str], fields: Sequence[str]) -> bool:
    """Return whether :func:`dataclasses.replace`, and not its caller, passed ``keyword``.

    ``replace`` passes the caller's keywords first, and then all remaining fields in their order.
    """
    tail = keywords[keywords.index(keyword) :]
    return set(fields) <= set(keywords) and tail == [name for name in fields if name in tail]


def _accept_values(cls: Any, renames: Renames) -> None:
    """Widen the annotations, and compare by canonical value. An attribute keeps the spelling that it was given."""
    for setting, values in renames.values.items():
        cls.__annotations__[setting] += f" | Literal{list(values.values())!r}"

    compared = [field.name for field in dataclasses.fields(cls) if field.compare]

    def key(self: object) -> tuple[Any, ...]:
        return tuple(renames.former_value(name, getattr(self, name)) for name in compared)

    cls.__eq__ = lambda self, other: key(self) == key(other) if type(other) is type(self) else NotImplemented
    cls.__hash__ = lambda self: hash(key(self))
