"""Make classes and functions accept the former spellings that :mod:`hansa.config.spellings` lists for them.

A class is written with the standard spellings, which type checkers, ``repr``, ``help()`` and the API reference show.
What programs read keeps the former ones: :func:`dataclasses.fields`, and with it ``asdict`` and the canonical plan
text; the keys of an instance's ``__dict__``, and with it pickles; and the parameters of :func:`inspect.signature`.

A rename concerns either a setting's name or one of its values. For a name, the field is stored under the former one, the
standard one becomes an :class:`_Alias` of it, and the constructor is wrapped to take both keywords. For a value, both
spellings are accepted and compare as equal.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import inspect
import reprlib
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar, cast, final

from hansa._compat.signatures import add_former_parameters
from hansa.config.signatures import with_standard_spelling
from hansa.config.spellings import COMPONENTS, Renames, given_twice, renames_in, renames_of
from hansa.core.introspection import get_annotations, get_signature
from hansa.core.renames.classes import list_former_fields
from hansa.core.renames.keywords import accept_former_keywords
from hansa.errors import ConfigError

Function = TypeVar("Function", bound=Callable[..., Any])

_IS_ADAPTED: Final = "__hansa_adapted__"
"""The attribute that marks a class whose own ``__init__`` and ``__repr__`` have been adapted."""


def accepts_former_spellings[T](cls: type[T]) -> type[T]:
    """Add the former keywords, attributes and values to a class and its subclasses.

    Place it above ``@dataclass``.
    """
    declared = COMPONENTS[cls.__name__]
    inherited = renames_of(cls)
    setattr(cls, "__hansa_renames__", inherited | declared)  # noqa: B010 - the class does not declare it

    if declared.values:
        _accept_values(cls, declared)
    if declared.settings:
        _rename_fields(cls, declared)
        if not inherited.settings:  # otherwise a base class has already installed the hooks for subclasses
            _adapt_subclasses(cls)
    if declared.settings or declared.values:
        _adapt_generated_methods(cls)
    return cls


def accepts_spellings_of(owner: type | str) -> Callable[[Function], Function]:
    """Add former keywords and values to a function that has some settings of ``owner`` as its parameters.

    Args:
        owner: a decorated class, or a table as :attr:`~hansa.config.spellings.Renames.tables` names it.
    """
    renames = renames_in(owner) if isinstance(owner, str) else renames_of(owner)

    def decorate(function: Function) -> Function:
        adapted = _accept_keywords(_standardize_values(function, renames), renames, function.__name__)
        vars(adapted)["__hansa_renames__"] = renames
        return cast(Function, adapted)

    return decorate


def _standardize_values(function: Callable[..., Any], renames: Renames) -> Callable[..., Any]:
    """Return ``function``, which then receives the values of its keyword arguments in the standard spelling."""
    if not renames.values:
        return function

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **{name: renames.standard_value(name, value) for name, value in kwargs.items()})

    return call


@final
class _Alias:
    """The descriptor of a standard name. Values are stored under the former one, where older pickles and subclasses put them."""

    def __init__(self, former: str) -> None:
        self._former = former

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._former)

    def __set__(self, instance: object, value: Any) -> None:
        object.__setattr__(instance, self._former, value)


def _rename_fields(cls: Any, renames: Renames) -> None:
    """Give a dataclass's fields their former names, and make the standard names aliases of them."""
    list_former_fields(cls, renames.settings)

    for standard, former in renames.settings.items():
        cls.__annotations__[former] = cls.__annotations__[standard]
        if standard in vars(cls):  # the default, or the slot
            setattr(cls, former, vars(cls)[standard])
        setattr(cls, standard, _Alias(former))


def _accept_values(cls: Any, renames: Renames) -> None:
    """Widen the annotations, and compare by canonical value. An attribute keeps the spelling that it was given."""
    for setting, values in renames.values.items():
        # Annotations are strings here, so the former values are appended as text: "Literal['new'] | Literal['old']".
        if cls.__annotations__[setting].startswith("Literal["):
            former_values = list(values.values())
            cls.__annotations__[setting] += f" | Literal{former_values!r}"

    compared = [field.name for field in dataclasses.fields(cls) if field.compare]

    def get_key(self: object) -> tuple[Any, ...]:
        return tuple(renames.former_value(name, getattr(self, name)) for name in compared)

    def is_equal(self: object, other: object) -> Any:
        return get_key(self) == get_key(other) if type(other) is type(self) else NotImplemented

    cls.__eq__ = is_equal
    cls.__hash__ = lambda self: hash(get_key(self))


def _adapt_subclasses(base: Any) -> None:
    """Make the subclasses of ``base``, which are not decorated if they are a user's, accept both spellings too.

    ``@dataclass`` generates a subclass's methods after ``__init_subclass__`` has run, and offers no later hook. They
    are therefore adapted when the subclass is first instantiated or inspected.
    """

    def init_subclass(subclass: Any, /, **options: Any) -> None:
        _rename_overrides(subclass)
        super(base, subclass).__init_subclass__(**options)

    def new(subclass: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _IS_ADAPTED not in vars(subclass):
            _adapt_generated_methods(subclass)
        return super(base, subclass).__new__(subclass)

    base.__init_subclass__ = classmethod(init_subclass)
    base.__new__ = staticmethod(new)
    base.__signature__ = _ConstructorSignature()


def _rename_overrides(subclass: Any) -> None:
    """Make a field that a subclass declares under its standard name override the inherited field."""
    renames = renames_of(subclass)
    annotations = get_annotations(subclass)
    overridden = renames.settings.keys() & annotations.keys()
    if not overridden:
        return

    subclass.__annotations__ = {renames.former(name): hint for name, hint in annotations.items()}
    for standard in overridden & vars(subclass).keys():
        setattr(subclass, renames.former(standard), vars(subclass)[standard])
        delattr(subclass, standard)


@final
class _ConstructorSignature:
    """The ``__signature__`` of a class: that of its ``__init__``, which :mod:`inspect` would pass over for ``__new__``."""

    def __get__(self, instance: object, owner: Any) -> inspect.Signature:
        if instance is not None:
            raise AttributeError("__signature__")
        if _IS_ADAPTED not in vars(owner):
            _adapt_generated_methods(owner)

        signature = get_signature(owner.__init__)
        _, *parameters_after_self = signature.parameters.values()
        return signature.replace(parameters=parameters_after_self)


def _adapt_generated_methods(cls: Any) -> None:
    """Make a dataclass's ``__init__`` take both spellings, and its ``__repr__`` show the standard one."""
    for base in cls.__bases__:
        if renames_of(base).settings and _IS_ADAPTED not in vars(base):
            _adapt_generated_methods(base)

    members = vars(cls)
    is_own_dataclass = "__dataclass_fields__" in members
    if is_own_dataclass and "__init__" in members:
        # @dataclass inspects a class that has no docstring, which adapts it before its own renames are known. Such an
        # earlier wrapper is replaced.
        init = members["__init__"].__wrapped__ if _IS_ADAPTED in members else members["__init__"]
        fields = [field.name for field in dataclasses.fields(cls) if field.init]
        cls.__init__ = _accept_keywords(init, renames_of(cls), cls.__name__, fields)

    # @dataclass wraps the __repr__ that it generates. A hand-written one is kept.
    has_generated_repr = hasattr(members.get("__repr__"), "__wrapped__")
    if is_own_dataclass and has_generated_repr:
        cls.__repr__ = _format_in_standard_spelling

    setattr(cls, _IS_ADAPTED, True)


@reprlib.recursive_repr()
def _format_in_standard_spelling(self: Any) -> str:
    renames = renames_of(type(self))
    settings = []
    for field in dataclasses.fields(self):
        if field.repr:
            value = renames.standard_value(field.name, getattr(self, field.name))
            settings.append(f"{renames.standard(field.name)}={value!r}")
    return f"{type(self).__qualname__}({', '.join(settings)})"


def _accept_keywords(
    function: Callable[..., Any], renames: Renames, title: str, fields: Sequence[str] = ()
) -> Callable[..., Any]:
    """Return ``function``, accepting each renamed parameter in both spellings.

    Args:
        function: a constructor or a function. An inherited field's parameter has the former spelling, and any other
            the standard one.
        renames: the renames of the class.
        title: the name of the class or function in errors.
        fields: for a constructor, the names of the dataclass's fields.
    """

    def make_error(standard: str, former: str) -> ConfigError:
        return ConfigError(f"{title}: {given_twice(standard, former)}")

    call = accept_former_keywords(function, renames.settings, fields=fields, make_error=make_error)
    signature = with_standard_spelling(_with_plain_defaults(get_signature(function)), renames)
    vars(call)["__signature__"] = add_former_parameters(signature, renames)
    return call


def _with_plain_defaults(signature: inspect.Signature) -> inspect.Signature:
    """Return a signature with plain strings for the defaults that are marked to tell them from an explicit choice."""
    parameters = []
    for parameter in signature.parameters.values():
        if isinstance(parameter.default, enum.StrEnum):
            parameters.append(parameter.replace(default=parameter.default.value))
        else:
            parameters.append(parameter)
    return signature.replace(parameters=parameters)
