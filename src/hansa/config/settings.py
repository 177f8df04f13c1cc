"""Introspect and coerce a component's settings: types come from annotations, descriptions from docstrings.

A component is a frozen dataclass, or a function whose keyword arguments are its settings. :func:`settings` lists them
for help and reference pages. :func:`coerce_fields` checks and normalizes their values when a component is constructed,
with one ``_coerce_*`` function for each kind of type hint.
"""

from __future__ import annotations

import dataclasses
import inspect
import types
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, final, get_args, get_origin

import numpy as np

from hansa.config.docstrings import parse_descriptions
from hansa.config.schema import list_setting_fields, resolve_hints
from hansa.core.capabilities import TrainingSetting
from hansa.core.introspection import get_signature
from hansa.core.terms import PartyCount, PartyShare, Quorum
from hansa.errors import ConfigError

REQUIRED: Final = dataclasses.MISSING
"""The sentinel default of a required setting."""

_MAX_SHOWN_CHARS: Final = 80


class _Scalar(NamedTuple):
    """The Python and NumPy types that a scalar setting accepts, and the words for them in an error."""

    python_type: Any
    numpy_type: Any
    expected: str


_SCALARS: Final[Mapping[Any, _Scalar]] = {
    bool: _Scalar(bool, np.bool_, "true or false"),
    int: _Scalar(int, np.integer, "an integer"),
    float: _Scalar(int | float, np.floating | np.integer, "a number"),
    str: _Scalar(str, np.str_, "a string"),
}


@final
@dataclass(frozen=True)
class Setting:
    """One setting of a component.

    Args:
        name: the key in a plan.
        default: the default value, or :data:`REQUIRED`.
        about: the description from the docstring; empty if there is none.
    """

    name: str
    default: Any
    about: str


def settings(part: Any) -> list[Setting]:
    """Return a component's settings, required ones first.

    Args:
        part: a dataclass, or a function whose first parameter is not a setting.
    """
    defaults = _read_defaults(part)
    descriptions = parse_descriptions(part)

    entries = [Setting(name, default, descriptions.get(name, "")) for name, default in defaults.items()]
    return sorted(entries, key=lambda setting: setting.default is not REQUIRED)


def _read_defaults(part: Any) -> dict[str, Any]:
    """Return each setting's default or :data:`REQUIRED`, by name."""
    if dataclasses.is_dataclass(part):
        return {field.name: get_default(field) for field in list_setting_fields(part)}

    defaults = {}
    parameters = list(get_signature(part).parameters.values())
    for parameter in parameters[1:]:
        if parameter.kind is not parameter.VAR_KEYWORD:
            defaults[parameter.name] = REQUIRED if parameter.default is parameter.empty else parameter.default
    return defaults


def coerce_fields(part: Any, *names: str) -> None:
    """Coerce a frozen dataclass's fields to their annotated types. Call it first in ``__post_init__``.

    NumPy scalars become Python scalars, integers become floats in float fields, and lists become tuples, so that equal
    settings give equal plan digests.

    Args:
        part: the dataclass instance.
        names: the fields to coerce; all by default.

    Raises:
        ConfigError: a value has the wrong type.
    """
    kind: type = type(part)
    for name, hint in _hints(kind):
        is_selected = not names or name in names
        if not is_selected:
            continue

        original = getattr(part, name)
        try:
            value = _coerce(hint, original)
        except _TypeMismatch as mismatch:
            description = parse_descriptions(kind).get(name, "").removesuffix(".")
            meaning = f" ({description})" if description else ""
            raise ConfigError(
                f"{kind.__name__}.{name} must be {mismatch.expected}, not {shown(original)}{meaning}"
            ) from None

        if value is not original:
            object.__setattr__(part, name, value)


def shown(value: object) -> str:
    """Format a user-supplied value for an error message: classes and functions by name, anything else as a truncated repr.

    >>> shown("all"), shown(dict), shown(len), shown([0] * 100)[:20]
    ("'all'", 'the class dict', 'the function len', '[0, 0, 0, 0, 0, 0, 0')
    """
    if isinstance(value, type):
        return f"the class {value.__name__}"
    if inspect.isroutine(value):
        return f"the function {value.__name__}"

    text = " ".join(repr(value).split())
    if len(text) <= _MAX_SHOWN_CHARS:
        return text
    return text[: _MAX_SHOWN_CHARS - len("...")] + "..."


class _TypeMismatch(Exception):
    """A value does not match its setting's type; ``expected`` describes the expected type."""

    def __init__(self, expected: str) -> None:
        self.expected = expected


def _coerce(hint: Any, value: Any) -> Any:
    """Coerce ``value`` to the type ``hint``; return the same object if it needs no change.

    Raises:
        _TypeMismatch: the value has an incompatible type.
    """
    if type(value) is hint:
        return value
    if hint in _SCALARS:
        return _coerce_scalar(hint, value)
    if hint in (PartyCount, Quorum):
        return PartyShare.from_plain(value) or _coerce_scalar(get_args(hint)[0], value)

    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin is Annotated:
        return _coerce(arguments[0], value)
    if origin in (Union, types.UnionType):
        return _coerce_union(arguments, value)
    if origin is tuple:
        return _coerce_tuple(arguments, value)
    if origin is Mapping:
        return _coerce_mapping(arguments[1], value)

    if origin is Literal:
        # Only the type is checked here. The component validates the value itself.
        literal_types = {type(literal) for literal in arguments}
        is_marked_default = isinstance(value, StrEnum) and str in literal_types
        if type(value) not in literal_types and not is_marked_default:
            raise _TypeMismatch(" or ".join(map(repr, arguments)))
        return value

    is_component = isinstance(hint, type) and (dataclasses.is_dataclass(hint) or inspect.isabstract(hint))
    if is_component and not isinstance(value, hint):
        raise _TypeMismatch(_describe_component(hint, value))
    return value


def _describe_component(kind: type, value: Any) -> str:
    """Name the expected component class, with a hint if ``value`` is such a class instead of an instance."""
    article = "an" if kind.__name__[0] in "AEIO" else "a"
    expected = f"{article} {kind.__name__}"
    if isinstance(value, type) and issubclass(value, kind):
        expected += f": write {value.__name__}(...)"
    return expected


def _coerce_scalar(hint: type, value: Any) -> Any:
    """Convert a Python or NumPy scalar to exactly the type ``hint``."""
    python_type, numpy_type, expected = _SCALARS[hint]
    is_boolean_for_number = hint is not bool and isinstance(value, bool | np.bool_)  # bool is a subclass of int
    if is_boolean_for_number or not isinstance(value, python_type | numpy_type):
        raise _TypeMismatch(expected)
    return value if type(value) is hint else hint(value)


def _coerce_mapping(value_hint: Any, value: Any) -> Any:
    """Coerce each value of a mapping. Its keys are not checked."""
    if not isinstance(value, Mapping):
        raise _TypeMismatch("a table")

    coerced = {key: _coerce(value_hint, item) for key, item in value.items()}
    is_unchanged = all(coerced[key] is item for key, item in value.items())
    return value if is_unchanged else coerced


def _coerce_union(choices: tuple[Any, ...], value: Any) -> Any:
    """Coerce ``value`` to the first of the types ``choices`` that accepts it."""
    if value is None and types.NoneType in choices:
        return None

    # A component that accepts one of several dataclasses checks the value itself, and gives a better error.
    dataclass_choices = [choice for choice in choices if dataclasses.is_dataclass(choice)]
    if len(dataclass_choices) > 1:
        return value

    expected = []
    for choice in choices:
        if choice is type(None):
            continue
        try:
            return _coerce(choice, value)
        except _TypeMismatch as mismatch:
            expected.append(mismatch.expected)

    raise _TypeMismatch(" or ".join(dict.fromkeys(expected)))


def _coerce_tuple(hints: tuple[Any, ...], value: Any) -> Any:
    """Convert a list, tuple or array to a tuple. ``hints`` are the arguments of ``tuple[A, B]`` or ``tuple[A, ...]``."""
    if isinstance(value, np.ndarray) and value.ndim > 0:
        value = value.tolist()

    is_sequence = isinstance(value, list | tuple)
    has_any_length = len(hints) == 2 and hints[1] is Ellipsis
    if has_any_length:
        if not is_sequence:
            raise _TypeMismatch("a list")
        hints = (hints[0],) * len(value)
    elif not is_sequence or len(value) != len(hints):
        raise _TypeMismatch(f"a list of {len(hints)}")

    coerced = tuple(_coerce(hint, item) for hint, item in zip(hints, value, strict=True))
    if not isinstance(value, tuple):
        return coerced

    is_unchanged = all(item is original for item, original in zip(coerced, value, strict=True))
    return value if is_unchanged else coerced


@lru_cache(maxsize=256)
def _hints(kind: Hashable) -> tuple[tuple[str, Any], ...]:
    """Return the name and the annotated type of each setting of a dataclass."""
    assert isinstance(kind, type) and dataclasses.is_dataclass(kind)
    hints = resolve_hints(kind)
    fields = [field.name for field in list_setting_fields(kind)]
    return tuple((name, hints[name]) for name in fields)


def get_default(field: dataclasses.Field[Any]) -> Any:
    """Return a field's default, or :data:`REQUIRED` if it has none."""
    if field.default_factory is dataclasses.MISSING:
        return field.default
    return field.default_factory()


def plain_value(place: str, value: Any) -> Any:
    """Convert a setting to the types that a plan file can hold: numbers, strings, tuples and string-keyed tables.

    Args:
        place: the setting's name in an error.
        value: the setting's value.

    Raises:
        ConfigError: the value cannot be serialized.
    """
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()

    if isinstance(value, Mapping):
        return {str(key): plain_value(place, item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return tuple(plain_value(place, item) for item in value)
    if value is None or isinstance(value, bool | int | float | str):
        return value
    raise ConfigError(f"{place} is a {type(value).__name__}, which a plan cannot hold; use numbers, strings or lists")


def read_settings(learner: Any, *names: str) -> dict[str, TrainingSetting]:
    """Return the named fields of a dataclass, for the ``settings`` of a learner's capabilities.

    >>> @dataclass
    ... class Solver:
    ...     epochs: int = 1
    >>> read_settings(Solver(epochs=5), "epochs")
    {'epochs': TrainingSetting(value=5, is_default=False)}
    """
    settings = {}
    for name in names:
        definition = learner.__dataclass_fields__[name]
        value = getattr(learner, name)
        settings[name] = TrainingSetting(value, value == _get_shared_default(definition))

    return settings


@lru_cache(maxsize=256)
def _get_shared_default(field: dataclasses.Field[Any]) -> Any:
    """Return a field's default. Cached, because a factory builds and checks a whole component, such as an optimizer."""
    return get_default(field)
