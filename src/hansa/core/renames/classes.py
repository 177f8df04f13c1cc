"""Former names in classes and dataclasses, and in their subclasses.

Whichever name of a member a class defines, it gets the same definition under the other name when it is created. Nothing is
forwarded at call time. Hansa therefore pays nothing for using the standard name, and ``super()`` works under both.

A *standard* name is today's, and a *former* name one that an earlier release offered. :func:`keep_former_names` handles
three cases:

- A method or property is bound to its other name as well.
- A class variable or a field gets an :class:`_OtherName` descriptor, because instances may have their own values.
- A renamed parameter, or a field in a dataclass's constructor, is translated by a wrapper; see
  :mod:`hansa.core.renames.keywords`. The wrapper has a ``__signature__``, which shows that a function is already wrapped.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import Callable, Mapping
from types import MemberDescriptorType
from typing import Any, Final, TypeVar, final

from hansa.core.introspection import get_annotations, get_signature
from hansa.core.renames.keywords import accept_former_keywords
from hansa.core.renames.table import FormerNames

T = TypeVar("T")

_MISSING: Final = object()


def keep_former_names(names: FormerNames) -> Callable[[type[T]], type[T]]:
    """Return a decorator that keeps ``names`` valid in a class and its subclasses. Place it above ``@dataclass``."""

    def decorate(base: Any) -> Any:
        def init_subclass(subclass: type, /, **options: Any) -> None:
            super(base, subclass).__init_subclass__(**options)
            add_other_names(subclass, names)

        if names.fields:
            _keep_former_fields(base, names.fields)
        add_other_names(base, names)
        base.__init_subclass__ = classmethod(init_subclass)
        base.__former_names__ = names
        return base

    return decorate


def add_other_names(kind: type, names: FormerNames) -> None:
    """Give each renamed member of one class its other name, and make Hansa's own methods accept former keywords."""
    if kind.__module__.startswith("hansa."):
        for name, parameters in names.parameters.items():
            method = vars(kind).get(name)
            is_wrapped = hasattr(method, "__signature__")
            if inspect.isfunction(method) and not is_wrapped:
                setattr(kind, name, accept_former_keywords(method, parameters))

    for standard, former in {**names.members, **names.fields}.items():
        _add_other_name(kind, standard, former)


def _add_other_name(kind: type, standard: str, former: str) -> None:
    """Define whichever of a member's two names ``kind`` lacks, or inherits from further up than the other."""
    # The nearest definition counts. It may be in a mixin, which does not derive from the decorated class.
    for parent in kind.__mro__:
        namespace = vars(parent)

        # dataclass(slots=True) creates a class twice, and the first one's _OtherName does not know the slot.
        is_stale = parent is kind and any(isinstance(namespace.get(name), _OtherName) for name in (standard, former))
        has_both_names = standard in namespace and former in namespace
        if has_both_names and not is_stale:
            return

        for name, other in ((standard, former), (former, standard)):
            if name in namespace and not isinstance(namespace[name], _OtherName):
                _define_like(kind, new_name=other, parent=parent, name=name, is_standard=name == standard)
                return

    if standard in get_annotations(kind):  # declared, but without a value
        setattr(kind, former, _OtherName(former, standard, _MISSING))


def _define_like(kind: type, new_name: str, parent: type, name: str, *, is_standard: bool) -> None:
    """Define ``new_name`` in ``kind`` as ``name`` is defined in ``parent``. ``is_standard`` says which name ``name`` is."""
    definition = vars(parent)[name]
    is_field = name in get_annotations(parent)
    is_method_or_property = hasattr(type(definition), "__get__") and not is_field
    if is_method_or_property:
        setattr(kind, new_name, definition)
        return

    # A setting may happen to have the name that a method has now. It must not replace the method under its former name.
    is_setting = definition is not None and not callable(definition)
    is_unrelated = is_standard and is_setting and inspect.isfunction(getattr(kind, new_name, None))
    if not is_unrelated:
        setattr(kind, new_name, _OtherName(new_name, name, definition))


@final
class _OtherName:
    """The second name of a class variable or field, whose value each instance may set for itself.

    Args:
        name: the name of this descriptor.
        target: the name under which instances store the value.
        default: what the class defines under ``target``.
    """

    def __init__(self, name: str, target: str, default: object) -> None:
        self._name = name
        self._target = target
        self._default = default

    def __get__(self, instance: object, owner: type) -> Any:
        stored = getattr(instance, "__dict__", {})
        for name in (self._target, self._name):
            if name in stored:
                return stored[name]

        if isinstance(self._default, MemberDescriptorType):  # a field of a dataclass with slots
            return self._default.__get__(instance, owner)
        if self._default is _MISSING:
            raise AttributeError(f"{owner.__name__!r} has no attribute {self._name!r}")
        return self._default

    def __set__(self, instance: object, value: object) -> None:
        vars(instance)[self._target] = value


def _keep_former_fields(base: Any, former_names: Mapping[str, str]) -> None:
    """Make a dataclass and its subclasses accept both names of each field.

    ``dataclasses.fields``, and with it ``asdict``, go on listing the former names, because programs read them as keys.
    """
    list_former_fields(base, former_names)
    _accept_both_field_names(base, former_names)

    # @dataclass generates a subclass's __init__ after __init_subclass__ has run, so it is wrapped on first use.
    def new(kind: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not hasattr(kind.__init__, "__signature__"):
            _accept_both_field_names(kind, former_names)
        return super(base, kind).__new__(kind)

    def set_state(self: Any, state: Mapping[str, Any]) -> None:
        # A pickle of an earlier release lacks the newer fields, and the class holds no default for one with a factory.
        for field in dataclasses.fields(self):
            if field.default_factory is not dataclasses.MISSING:
                object.__setattr__(self, field.name, field.default_factory())

        for name, value in state.items():  # a pickle of an earlier release has the former names
            object.__setattr__(self, name, value)

    # inspect.signature prefers a class's __new__ to its __init__, so it must show the constructor's parameters.
    vars(new)["__signature__"] = get_signature(base.__init__)
    base.__new__ = staticmethod(new)
    base.__setstate__ = set_state


def list_former_fields(kind: Any, former_names: Mapping[str, str]) -> None:
    """Make ``dataclasses.fields`` list the fields of a dataclass under their former names."""
    fields = [copy.copy(field) for field in kind.__dataclass_fields__.values()]
    for field in fields:
        field.name = former_names.get(field.name, field.name)
    kind.__dataclass_fields__ = {field.name: field for field in fields}


def _accept_both_field_names(kind: Any, former_names: Mapping[str, str]) -> None:
    """Wrap a dataclass's constructor, so that it takes each renamed field under either name."""
    fields = [field.name for field in dataclasses.fields(kind) if field.init]
    kind.__init__ = accept_former_keywords(kind.__init__, former_names, fields=fields)
