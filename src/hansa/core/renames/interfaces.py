"""Former names of learners' methods.

A learner needs no base class, so Hansa cannot add the standard names to one that was written with the former ones. Instead the
learners' interfaces accept either name, and Hansa calls a renamed method through :func:`with_standard_names`.
"""

from __future__ import annotations

from abc import ABCMeta
from typing import TYPE_CHECKING, Any, Final, Protocol, cast, final
from weakref import WeakKeyDictionary

from hansa.core.renames.keywords import Function, accept_former_keywords
from hansa.core.renames.table import LEARNER

if TYPE_CHECKING:
    _ProtocolMeta = ABCMeta
else:
    _ProtocolMeta = type(Protocol)


_STANDARD_NAMES: Final = {former: standard for standard, former in LEARNER.members.items()}
_RENAMED_METHODS: Final[WeakKeyDictionary[type, dict[str, Function]]] = WeakKeyDictionary()
"""The renamed methods of each interface, by standard name. ``typing`` would require an attribute of the class from every learner."""


def with_standard_names[T](learner: T) -> T:
    """Return a view of a learner in which each renamed method has its standard name, whichever name the learner defines.

    >>> from types import SimpleNamespace
    >>> with_standard_names(SimpleNamespace(chunk=lambda params: 8)).clients_per_batch(None)
    8
    """
    if type(learner).__module__.startswith("hansa."):
        return learner
    return cast(T, _StandardView(learner))


@final
class _StandardView:
    """A proxy that looks up a renamed method under the name that the learner defines, and anything else unchanged."""

    def __init__(self, learner: object) -> None:
        self._learner = learner

    def __getattr__(self, name: str) -> Any:
        if name in LEARNER.members:
            name = _find_method_name(self._learner, name) or name
        return getattr(self._learner, name)


def _find_method_name(learner: object, standard: str) -> str | None:
    """Return the name under which a learner, or a class of learners, has a renamed method; None if it does not have it."""
    # The former name comes first. A learner that has both may use the standard one for something else.
    names = [name for name in (LEARNER.members[standard], standard) if callable(getattr(learner, name, None))]
    if len(names) < 2:
        return names[0] if names else None

    # The nearest definition overrides that of a base class, or of a learner to which __getattr__ delegates.
    for owner in (learner, *type(learner).__mro__):
        for name in names:
            if name in getattr(owner, "__dict__", ()):
                return name
    return names[0]


class RenamedInterface(_ProtocolMeta):
    """The metaclass of a ``typing.Protocol`` of learners that accepts each renamed method under either name.

    ``typing`` requires every name that an interface defines. The renamed methods are therefore kept outside the class, and this
    metaclass checks and serves them.
    """

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> RenamedInterface:
        """Create an interface, or a learner that names an interface as its base class."""
        if Protocol not in bases:
            return super().__new__(mcs, name, bases, namespace, **options)

        methods: dict[str, Function] = {}
        for base in bases:
            methods |= _RENAMED_METHODS.get(base, {})
        own_methods = {standard: namespace.pop(standard) for standard in LEARNER.members if standard in namespace}

        interface = super().__new__(mcs, name, bases, namespace, **options)
        for standard, method in own_methods.items():
            if standard in LEARNER.parameters:
                method = accept_former_keywords(method, LEARNER.parameters[standard])
            method.__objclass__ = interface  # for help()
            methods[standard] = method
        _RENAMED_METHODS[interface] = methods
        return interface

    def __instancecheck__(cls, learner: object) -> bool:
        return super().__instancecheck__(learner) and _has_renamed_methods(learner, cls)

    def __subclasscheck__(cls, kind: type) -> bool:
        try:
            is_subclass = super().__subclasscheck__(kind)
        except TypeError:
            if not isinstance(kind, type):
                raise

            # abc asks every derived interface too. For one that has attributes or is not runtime-checkable, typing raises
            # unless abc is the direct caller, which this method prevents. Only inheritance can be checked for those.
            is_subclass = cls in kind.__mro__

        return is_subclass and _has_renamed_methods(kind, cls)

    def __dir__(cls) -> list[str]:
        return [*super().__dir__(), *_RENAMED_METHODS.get(cls, ())]

    if not TYPE_CHECKING:  # a type checker would accept any attribute

        def __getattr__(cls, name: str) -> Function:
            standard = _STANDARD_NAMES.get(name, name)
            method = _RENAMED_METHODS.get(cls, {}).get(standard)
            if method is None:
                raise AttributeError(f"type object {cls.__name__!r} has no attribute {name!r}")
            return method


def _has_renamed_methods(learner: object, interface: type) -> bool:
    """Return whether a learner, or a class of learners, has each renamed method of an interface under either name."""
    return all(_find_method_name(learner, standard) for standard in _RENAMED_METHODS.get(interface, ()))
