"""Restores the names and signatures of 0.1.0 that :mod:`~hansa._compat.v0_1.tables` lists.

:func:`apply_tables` patches one imported module in place. Each kind of entry has its own function here: module-level
names, keywords, methods, attributes and positional orders. A former spelling warns, and forwards to the current one.

The hand-written adapters in this package use the public helpers too.
"""

from __future__ import annotations

import dis
import inspect
import numbers
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from importlib import import_module
from types import FrameType, ModuleType
from typing import Any, Final, TypeAlias, final

from hansa._compat.importer import warn_deprecated
from hansa._compat.v0_1 import tables
from hansa.core.introspection import get_annotations, get_signature

Function: TypeAlias = Callable[..., Any]

_STAR_IMPORT: Final = "CALL_INTRINSIC_1"
"""The instruction of ``from module import *``."""


def resolve(place: str) -> Any:
    """Import and return ``"module:name"``."""
    module, _, name = place.partition(":")
    return getattr(import_module(module), name)


def apply_tables(module: ModuleType) -> None:
    """Attach every table entry of ``module``."""
    if module.__name__ in tables.NAMES:
        _attach_names(module, tables.NAMES[module.__name__])

    for path, renamed in _entries(tables.KEYWORDS, module):
        owner_name, _, name = path.rpartition(".")
        owner = getattr(module, owner_name) if owner_name else module
        setattr(owner, name, accept_keywords(getattr(owner, name), renamed))

    for name, renamed in _entries(tables.METHODS, module):
        for old, new in renamed.items():
            keywords = tables.METHOD_KEYWORDS.get(f"{module.__name__}:{name}.{old}", {})
            _attach_method(getattr(module, name), old, new, keywords)

    for name, renamed in _entries(tables.ATTRIBUTES, module):
        for old, new in renamed.items():
            _attach_attribute(getattr(module, name), old, new)

    for name, (order, markers) in _entries(tables.ORDERS, module):
        _accept_order(getattr(module, name), order.split(), markers)


def _entries[T](table: Mapping[str, T], module: ModuleType) -> Iterator[tuple[str, T]]:
    """Return a table's entries for ``module``, without the ``"module:"`` prefix of their keys."""
    prefix = f"{module.__name__}:"
    return ((place.removeprefix(prefix), entry) for place, entry in table.items() if place.startswith(prefix))


def _is_import_machinery(caller: FrameType) -> bool:
    """Return whether a lookup is importlib's probe for a submodule, or a star import; neither shows that the program uses the name."""
    instruction = dis.opname[caller.f_code.co_code[caller.f_lasti]]
    return caller.f_code.co_name == "_handle_fromlist" or instruction == _STAR_IMPORT


def _attach_names(module: ModuleType, moved: Mapping[str, str]) -> None:
    """Give ``module`` a ``__getattr__`` for its former names; ``moved`` maps each to today's ``"module:name"``."""
    namespace = vars(module)
    fallback: Callable[[str], object] | None = namespace.get("__getattr__")

    def lookup(name: str) -> object:
        if name in moved:
            if not _is_import_machinery(sys._getframe(1)):
                warn_deprecated(f"{module.__name__}.{name}", tables.ADVICE.get(name, moved[name].replace(":", ".")))
            return resolve(moved[name])

        if fallback is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return fallback(name)

    exported = namespace.get("__all__") or [name for name in namespace if not name.startswith("_")]
    namespace.update(__getattr__=lookup, __all__=[*exported, *moved])


def declare_former(function: Function, *signatures: inspect.Signature) -> None:
    """Record the former signatures that an adapter accepts; the release check compares 0.1.0 with these."""
    vars(function)["former_signatures"] = signatures


def _with_former_name(signature: inspect.Signature, renamed: Mapping[str, str]) -> inspect.Signature:
    """Return ``signature`` with the former names of its parameters; ``renamed`` maps former names to current ones."""
    former = {new: old for old, new in renamed.items()}
    parameters = [parameter.replace(name=former.get(name, name)) for name, parameter in signature.parameters.items()]
    return signature.replace(parameters=parameters)


def accept_keywords(function: Function, renamed: Mapping[str, str]) -> Function:
    """Return ``function``, accepting the former names of its parameters too."""
    title = function.__qualname__.removesuffix(".__init__").removesuffix(".__call__")

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if kwargs:
            for old in renamed.keys() & kwargs.keys():
                if renamed[old] in kwargs:
                    raise TypeError(f"{title}() got both {renamed[old]!r} and its former name {old!r}")
                warn_deprecated(f"{title}({old}=)", f"{renamed[old]}=")
                kwargs[renamed[old]] = kwargs.pop(old)
        return function(*args, **kwargs)

    signature = get_signature(function)
    declare_former(call, *(_with_former_name(signature, {old: new}) for old, new in renamed.items()))
    return call


def _attach_method(kind: type, old: str, new: str, keywords: Mapping[str, str]) -> None:
    """Give ``kind`` the deprecated method ``old``, which calls ``new`` with its ``keywords`` renamed."""

    def call(self: object, *args: Any, **kwargs: Any) -> Any:
        return getattr(self, new)(*args, **{keywords.get(name, name): value for name, value in kwargs.items()})

    vars(call)["__signature__"] = _with_former_name(get_signature(getattr(kind, new)), keywords)
    add_method(kind, old, call, f"{kind.__name__}.{new}")


def add_method(kind: type, name: str, function: Function, successor: str) -> None:
    """Give ``kind`` a deprecated method."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        warn_deprecated(f"{kind.__name__}.{name}", successor)
        return function(*args, **kwargs)

    call.__name__ = name
    call.__qualname__ = f"{kind.__name__}.{name}"
    call.__doc__ = f"Deprecated; use {successor}."
    setattr(kind, name, call)


def _attach_attribute(kind: type, old: str, new: str) -> None:
    """Give ``kind`` the deprecated property ``old``, which reads and writes the attribute ``new``."""

    def read(self: object) -> Any:
        warn_deprecated(f"{kind.__name__}.{old}", f"{kind.__name__}.{new}")
        return getattr(self, new)

    def write(self: object, value: Any) -> None:
        warn_deprecated(f"{kind.__name__}.{old}", f"{kind.__name__}.{new}")
        setattr(self, new, value)

    setattr(kind, old, property(read, write, doc=f"Deprecated; use {new}."))


@final
class Computed:
    """A deprecated attribute that is computed from the current ones. Subclasses and instances may define their own.

    This is a descriptor, and constructing it installs it on the class.

    Args:
        kind: the class that gets the attribute.
        name: the attribute's name.
        compute: returns the attribute's value for an instance.
        successor: what the deprecation warning recommends instead.
        on_class: whether it was a class variable; ``compute`` then receives the class.
    """

    def __init__(self, kind: type, name: str, compute: Function, successor: str, *, on_class: bool = False) -> None:
        self._kind = kind
        self._name = name
        self._compute = compute
        self._successor = successor
        self._on_class = on_class
        setattr(kind, name, self)

    def __get__(self, instance: object, owner: type) -> Any:
        # A dataclass takes whatever its class inherits under a field's name for that field's default, so the attribute
        # is hidden on a class that declares such a field.
        if instance is None:
            is_field_of_owner = self._on_class and self._name in get_annotations(owner)
            if not self._on_class or is_field_of_owner:
                raise AttributeError(self._name)

        value = self._compute(owner if self._on_class else instance)
        warn_deprecated(f"{self._kind.__name__}.{self._name}", self._successor)
        return value


def _has_type(value: object, marker: type | str) -> bool:
    """Return whether an argument has the former type ``marker``; see :func:`_accept_order`."""
    if isinstance(marker, str):  # The tables' only such marker is "Address or None".
        return value is None or type(value).__name__ == "Address"
    return isinstance(value, numbers.Integral if marker is int else marker)


def _accept_order(kind: Any, order: list[str], markers: Mapping[str, type | str]) -> None:
    """Make a dataclass take positional arguments in their former ``order`` too.

    ``markers`` gives the former type of some parameters. Today another type stands in their positions, so an argument of
    the former type shows that a call means the former order.
    """
    current_init = kind.__init__
    signature = get_signature(current_init)
    current_order = list(signature.parameters)[1:]

    # The two orders agree on the first `n_shared` parameters.
    n_shared = next(index for index, (old, new) in enumerate(zip(order, current_order, strict=False)) if old != new)
    first_marker = min(order.index(name) for name in markers)

    @wraps(current_init)
    def initialize(self: object, *args: Any, **kwargs: Any) -> None:
        # These arguments mean the same in both orders.
        if len(args) <= n_shared:
            current_init(self, *args, **kwargs)
            return

        # An argument of a former type proves the former order.
        by_former_name = dict(zip(order, args, strict=False))
        has_marker = any(
            name in by_former_name and _has_type(by_former_name[name], marker) for name, marker in markers.items()
        )
        if len(args) <= len(order) and has_marker:
            warn_deprecated(f"the positional order of {kind.__name__} in 0.1.0", f"keywords from {order[n_shared]}= on")
            current_init(self, **by_former_name, **kwargs)
            return

        # Otherwise today's order applies, with a warning if the call is too short to rule out the former one.
        is_ambiguous = len(args) <= first_marker + 1 and order[n_shared] not in markers
        if is_ambiguous:
            warn_deprecated(
                f"argument {n_shared + 1} of {kind.__name__} by position, which was {order[n_shared]} in 0.1.0 and is"
                f" {current_order[n_shared]} now,",
                "keywords",
            )
        current_init(self, *args, **kwargs)

    # Without a marker in the first differing position, the shortest former calls cannot be told from current ones.
    if order[n_shared] in markers:
        former_parameters = [signature.parameters[name] for name in ("self", *order)]
        declare_former(initialize, signature.replace(parameters=former_parameters))

    kind.__init__ = initialize


def on_subclass(base: Any, adapt: Callable[[Any], object]) -> None:
    """Call ``adapt`` with every later subclass of ``base`` outside Hansa, before ``abc`` and ``dataclass`` read it."""
    previous = vars(base).get("__init_subclass__")

    def hook(cls: Any, /, **options: Any) -> None:
        if previous is None:
            super(base, cls).__init_subclass__(**options)
        else:
            previous.__func__(cls, **options)
        if not cls.__module__.startswith("hansa."):
            adapt(cls)

    base.__init_subclass__ = classmethod(hook)
