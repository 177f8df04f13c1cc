"""Convert between parsed TOML and typed values, such as a plan's dataclasses.

The reader reports each validation error with its path and continues, so that the user sees all errors at once. Every
reading function therefore takes the value's dotted path and a callback ``note``, and instead of raising it calls
``note`` and returns :data:`MISSING`. A container with such an item is :data:`MISSING` too, without a second error.
"""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, Union, final, get_args, get_origin

import msgspec

from hansa.config import registry
from hansa.core.terms import PartyCount, PartyShare, Quorum
from hansa.errors import ConfigError, nearest

Note = Callable[[str, str], None]
"""An error callback that receives a dotted path and a message."""

ASIDE: Final = "aside"
"""The key in a field's metadata that excludes the field from reading and writing."""


PLAIN_KEY: Final = "plain key"
"""The key in a field's metadata whose value is the field's key in plain data. The reader accepts the field's name too."""
SHARED: Final = "shared"
"""The key in a field's metadata that marks a setting of a base class, which is listed after the component's own."""

MISSING: Final = object()
"""The sentinel returned for an invalid value, after its error has been reported."""

_SHARE_HINT: Final = 'a share of the parties is "all", or a table such as { fraction = 0.5, at_least = 2 }'


@final
@dataclass(frozen=True)
class Text:
    """An ``Annotated`` marker that parses a value from a string.

    >>> notes = []
    >>> hours = Annotated[float, Text(lambda text: 60 * float(text.removesuffix("h")))]
    >>> read(hours, "2h", "wait", lambda *note: notes.append(note)), read(hours, 90.0, "wait", lambda *note: None)
    (120.0, 90.0)

    Args:
        convert: parses a string, or raises :class:`~hansa.errors.ConfigError`.
        example: an example for error messages. If set, only strings are accepted, not the type's plain form.
    """

    convert: Callable[[str], Any]
    example: str = ""


def read(hint: Any, data: Any, place: str, note: Note) -> Any:
    """Validate ``data`` and convert it to the type ``hint``.

    Args:
        hint: a dataclass, an abstract class with a registry group, a union, a container of these, or a plain type.
        data: parsed tables, lists, strings and numbers.
        place: the dotted path of ``data``, for error messages.
        note: called for each validation error.

    Returns:
        The value, or :data:`MISSING` if the data is invalid.
    """
    origin = get_origin(hint)
    arguments = get_args(hint)
    if hint in (Any, object) or origin is Callable or hint is Callable:
        return data
    if hint in (PartyCount, Quorum):
        return _read_number_or_share(arguments[0], data, place, note)
    if origin is Annotated:
        return _read_annotated(arguments, data, place, note)
    if origin in (Union, types.UnionType):
        return _read_union(arguments, data, place, note)

    # A field whose type is an abstract class, such as Sampling, takes any entry of that class's registry group.
    import_path = f"{getattr(hint, '__module__', '')}:{getattr(hint, '__qualname__', '')}"
    group = registry.ABSTRACT.get(import_path)
    if group is not None:
        return read_entry(group, data, place, note)
    if dataclasses.is_dataclass(hint):
        return _read_dataclass(hint, data, place, note)
    if origin is tuple:
        return _read_tuple(arguments, data, place, note)

    if isinstance(origin, type) and issubclass(origin, Mapping):
        return _read_mapping(arguments[1], data, place, note)
    return _read_plain(hint, data, place, note)


def read_entry(group: str, data: Any, place: str, note: Note) -> Any:
    """Build the entry of a registry group from its name, or from a table with its name and settings; see :func:`read`."""
    return _read_named(data, place, note, lambda name: registry.find(group, name))


def write(value: Any, defaults: bool = False) -> Any:
    """Convert a value to plain data; the inverse of :func:`read`.

    Args:
        value: a plan component or setting.
        defaults: whether to include fields at their default. The result may then contain None.
    """
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _write_dataclass(value, defaults)
    if isinstance(value, Mapping):
        return {str(key): write(item, defaults) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [write(item, defaults) for item in value]
    if isinstance(value, PartyShare):
        return value.to_plain()
    if value is None or isinstance(value, str | int | float | bool):
        return value
    if callable(value) and getattr(value, "__qualname__", None):
        return _write_reference(value)

    return _write_reference(type(value))


def _write_reference(definition: Any) -> str:
    """Return ``module:name`` for a function or class. A spawned process has its own name for the main module."""
    module = "__main__" if definition.__module__ == "__mp_main__" else definition.__module__
    return f"{module}:{definition.__qualname__}"


def _write_dataclass(value: Any, defaults: bool) -> dict[str, Any]:
    """Return a dataclass as a table of its settings, with its ``name`` if plans select it by one."""
    name = type_name(type(value))
    table: dict[str, Any] = {} if name is None else {"name": name}

    for field in list_setting_fields(value):
        item = getattr(value, field.name)
        if defaults or not _is_default(field, item):
            table[field.metadata.get(PLAIN_KEY, field.name)] = write(item, defaults)

    return table


def list_setting_fields(kind: Any) -> list[dataclasses.Field[Any]]:
    """Return the fields of a dataclass that a file can set."""
    fields = [field for field in dataclasses.fields(kind) if field.init and not field.metadata.get(ASIDE)]
    return sorted(fields, key=lambda field: SHARED in field.metadata)


def type_name(kind: type) -> str | None:
    """Return the name of a dataclass in a plan: its registered one, or in a union its own in lower case."""
    return _type_name(kind)


def display_name(kind: type) -> str:
    """Return the name of a class for messages: its name in a plan, or else its own."""
    return type_name(kind) or kind.__name__


@lru_cache(maxsize=1024)
def _type_name(kind: Hashable) -> str | None:
    """Implement :func:`type_name` with a cache, because the search may import registry entries."""
    assert isinstance(kind, type)
    for group in registry.GROUPS:
        name = registry.name_of(group, kind)
        if name is not None:
            return name

    # Optimizers, schedules and adapters are in no registry group. A plan selects one of a union by its class name.
    if kind.__module__.startswith("hansa.learners."):
        return kind.__name__.lower()
    return None


@final
class UnknownSetting(str):
    """The message for a key that its table does not have. A :data:`Note` that knows where the key belongs can say so."""

    __slots__ = ()


def build(kind: Any, table: Mapping[str, Any], place: str, note: Note) -> Any:
    """Construct the dataclass ``kind`` from ``table``."""
    hints = resolve_hints(kind)
    fields = {field.name: field for field in list_setting_fields(kind)}
    names_by_key = {field.metadata[PLAIN_KEY]: name for name, field in fields.items() if PLAIN_KEY in field.metadata}

    # Read every setting that the table has, and then check that it has all the required ones.
    values: dict[str, Any] = {}
    valid = True
    for key, item in table.items():
        key_path = f"{place}.{key}" if place else key
        name = names_by_key.get(key, key)
        if name not in fields:
            message = f"{_describe_target(kind, place)} has no setting '{key}'; {nearest(key, fields)}"
            note(key_path, UnknownSetting(message))
            valid = False
            continue

        if name in values:
            note(key_path, f"'{name}' is given twice")
            valid = False

        value = read(hints[name], item, key_path, note)
        if value is MISSING:
            valid = False
        values[name] = value

    for name, field in fields.items():
        is_required = field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING
        if is_required and name not in values:
            note(place, f"{_describe_target(kind, place)} needs the setting '{name}'")
            valid = False

    if not valid:
        return MISSING

    try:
        return kind(**values)
    except ConfigError as error:
        note(place, str(error))
        return MISSING


@lru_cache(maxsize=1024)
def resolve_hints(kind: Hashable) -> Mapping[str, Any]:
    """Return a dataclass's type hints. Cached, because resolving them dominates the parsing time of a small plan."""
    hints = typing.get_type_hints(kind, include_extras=True)

    # The cohort of any protocol may be a share of the parties, including that of another package's.
    if hints.get("cohort") is int:
        hints["cohort"] = PartyCount
    elif hints.get("cohort") == int | None:
        hints["cohort"] = PartyCount | None
    return hints


def _read_plain(hint: Any, data: Any, path: str, note: Note) -> Any:
    """Read a number, a string, a boolean or a ``Literal``, without converting between those types."""
    choices = get_args(hint)
    if get_origin(hint) is Literal and isinstance(data, str) and data not in choices:
        note(path, f"invalid value {data!r}; {nearest(data, map(str, choices))}")
        return MISSING

    try:
        return msgspec.convert(data, hint, strict=True)
    except (msgspec.ValidationError, TypeError) as error:
        note(path, str(error).replace("`", "'").replace("Expected", "expected"))
        return MISSING


def _read_number_or_share(number_type: type, data: Any, path: str, note: Note) -> Any:
    try:
        share = PartyShare.from_plain(data)
    except ConfigError as error:
        note(path, str(error))
        return MISSING

    if share is not None:
        return share
    return _read_plain(number_type, data, path, lambda _, message: note(path, f"{message}; {_SHARE_HINT}"))


def _read_mapping(value_hint: Any, data: Any, path: str, note: Note) -> Any:
    if not isinstance(data, Mapping):
        is_number = isinstance(data, int | float) and not isinstance(data, bool)
        remedy = f"; write {{ NAME = {data} }}" if is_number and value_hint in (int, float) else ""
        note(path, f"expected a table, got {_describe_type(data)}{remedy}")
        return MISSING

    values = {key: read(value_hint, value, f"{path}.{key}", note) for key, value in data.items()}
    return MISSING if any(value is MISSING for value in values.values()) else values


def _read_annotated(arguments: tuple[Any, ...], data: Any, path: str, note: Note) -> Any:
    """Read an ``Annotated`` type, with the parser of its :class:`Text` marker if it has one."""
    hint, *markers = arguments
    text = next((marker for marker in markers if isinstance(marker, Text)), None)
    if text is None:
        return read(hint, data, path, note)

    if not isinstance(data, str):
        if not text.example:  # the type's plain form is valid too, such as a number of seconds
            return read(hint, data, path, note)
        note(path, f"expected a string such as {text.example!r}, got {_describe_type(data)}")
        return MISSING

    try:
        return text.convert(data)
    except ConfigError as error:
        note(path, str(error))
        return MISSING


def _read_dataclass(kind: Any, data: Any, path: str, note: Note) -> Any:
    """Read a table as the dataclass ``kind``. Its ``name`` is ignored, since there is no choice of class."""
    if not isinstance(data, Mapping):
        note(path, f"expected a table, got {_describe_type(data)}")
        return MISSING
    return build(kind, {key: value for key, value in data.items() if key != "name"}, path, note)


def _read_named(data: Any, path: str, note: Note, find: Callable[[str], Any]) -> Any:
    """Build the dataclass that ``find`` returns for a name. ``data`` is that name, or a table with it and settings."""
    if isinstance(data, str):
        data = {"name": data}

    if not isinstance(data, Mapping) or not isinstance(data.get("name"), str):
        note(path, "expected a name, or a table with a name and settings")
        return MISSING

    try:
        kind = find(data["name"])
    except ConfigError as error:
        note(f"{path}.name", str(error))
        return MISSING

    return build(kind, {key: value for key, value in data.items() if key != "name"}, path, note)


def _read_union(arguments: tuple[Any, ...], data: Any, path: str, note: Note) -> Any:
    """Read a union. A table selects one of its dataclasses by ``name``; other data takes the first type that fits."""
    if data is None and type(None) in arguments:
        return None

    choices = [choice for choice in arguments if choice is not type(None)]
    if len(choices) == 1:
        return read(choices[0], data, path, note)

    classes = {}
    for choice in choices:
        if isinstance(choice, type) and dataclasses.is_dataclass(choice):
            classes[choice.__name__.lower()] = choice

    def find_class(name: str) -> Any:
        class_name = name.lower().replace("_", "").replace("-", "")
        if class_name not in classes:
            raise ConfigError(f"invalid value {name!r}; {nearest(class_name, classes)}")
        return classes[class_name]

    # A table needs no name if it can only be one class that has none.
    kinds = list(classes.values())
    if len(kinds) == 1 and type_name(kinds[0]) is None and isinstance(data, Mapping):
        return _read_dataclass(kinds[0], data, path, note)

    has_only_classes = len(classes) == len(choices)
    if classes and (has_only_classes or isinstance(data, Mapping)):
        return _read_named(data, path, note, find_class)

    plain_choices = [choice for choice in choices if not dataclasses.is_dataclass(choice)]
    return _read_first_fit(plain_choices, data, path, note)


def _read_first_fit(choices: list[Any], data: Any, path: str, note: Note) -> Any:
    """Read ``data`` as the first of several types that accepts it. If none does, report only the first error."""
    problems: list[str] = []
    for choice in choices:
        value = read(choice, data, path, lambda _, message: problems.append(message))
        if value is not MISSING:
            return value

    note(path, problems[0] if problems else f"cannot use {_describe_type(data)} here")
    return MISSING


def _read_tuple(arguments: tuple[Any, ...], data: Any, path: str, note: Note) -> Any:
    """Read a list as a tuple. ``arguments`` are those of ``tuple[A, B]`` or ``tuple[A, ...]``."""
    if not isinstance(data, list | tuple):
        note(path, f"expected a list, got {_describe_type(data)}")
        return MISSING

    if len(arguments) == 2 and arguments[1] is Ellipsis:
        hints = [arguments[0]] * len(data)
    elif len(arguments) == len(data):
        hints = list(arguments)
    else:
        note(path, f"expected {len(arguments)} items, got {len(data)}")
        return MISSING

    values = [read(hints[index], item, f"{path}[{index}]", note) for index, item in enumerate(data)]
    return MISSING if any(value is MISSING for value in values) else tuple(values)


def _is_default(field: dataclasses.Field[Any], value: Any) -> bool:
    """Return whether ``value`` is the field's default. A plain default must match in type too."""
    if field.default is not dataclasses.MISSING:
        return bool(type(field.default) is type(value) and field.default == value)
    if field.default_factory is not dataclasses.MISSING:
        return bool(field.default_factory() == value)
    return False


def _describe_target(kind: Any, path: str) -> str:
    """Return the name of a dataclass for a user: its name in plans, or else the table that it is read from."""
    if type_name(kind) is not None:
        return f"'{display_name(kind)}'"
    return f"the table [{path}]" if path else "the file"


def _describe_type(data: Any) -> str:
    """Return the type of parsed data in the words of a TOML file, for an error message."""
    words = {
        dict: "a table",
        list: "a list",
        str: "a string",
        bool: "true or false",
        int: "a number",
        float: "a number",
    }
    return words.get(type(data), f"a {type(data).__name__}")
