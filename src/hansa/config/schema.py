"""Convert between parsed TOML and typed values, such as a plan's dataclasses.

The reader reports each validation error with its path and continues, so that the user sees all errors at once.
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

from hansa.config import registry, spellings
from hansa.errors import ConfigError, nearest

Note = Callable[[str, str], None]
"""An error callback that receives a dotted path and a message."""

ASIDE: Final = "aside"
"""The key in a field's metadata that excludes the field from reading and writing."""

MISSING: Final = object()
"""The sentinel returned for an invalid value, after its error has been reported."""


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
    if origin is Annotated:
        return _read_annotated(arguments, data, place, note)
    if origin in (Union, types.UnionType):
        return _read_union(arguments, data, place, note)

    group = registry.ABSTRACT.get(f"{getattr(hint, '__module__', '')}:{getattr(hint, '__qualname__', '')}")
    if group is not None:
        return read_entry(group, data, place, note)
    if dataclasses.is_dataclass(hint):
        return _read_dataclass(hint, data, place, note)
    if origin is tuple:
        return _read_tuple(arguments, data, place, note)

    if origin in (Mapping, dict) or (isinstance(origin, type) and issubclass(origin, Mapping)):
        if not isinstance(data, Mapping):
            note(place, f"expected a table, got {_describe_type(data)}")
            return MISSING
        values = {key: read(arguments[1], value, f"{place}.{key}", note) for key, value in data.items()}
        return MISSING if any(value is MISSING for value in values.values()) else values

    try:
        if origin is Literal and isinstance(data, str) and data not in arguments:
            note(place, f"invalid value {data!r}; {nearest(data, map(str, arguments))}")
            return MISSING
        return msgspec.convert(data, hint, strict=True)
    except (msgspec.ValidationError, TypeError) as error:
        note(place, str(error).replace("`", "'").replace("Expected", "expected"))
        return MISSING


def read_entry(group: str, data: Any, place: str, note: Note) -> Any:
    """Build the entry of a registry group from its name, or from a table with its name and settings; see :func:`read`."""
    return _read_named(data, place, note, lambda name: registry.find(group, name))


def write(value: Any, defaults: bool = False, *, spelling: spellings.Spelling = "canonical") -> Any:
    """Convert a value to plain data; the inverse of :func:`read`.

    Args:
        value: a plan component or setting.
        defaults: whether to include fields at their default. The result may then contain None, which TOML cannot express.
        spelling: the spelling of names and settings.
    """
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _write_dataclass(value, defaults, spelling)
    if isinstance(value, Mapping):
        return {str(key): write(item, defaults, spelling=spelling) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [write(item, defaults, spelling=spelling) for item in value]
    if value is None or isinstance(value, str | int | float | bool):
        return value
    if callable(value) and getattr(value, "__qualname__", None):
        return f"{value.__module__}:{value.__qualname__}"

    return f"{type(value).__module__}:{type(value).__qualname__}"


def _write_dataclass(value: Any, defaults: bool, spelling: spellings.Spelling) -> dict[str, Any]:
    kind = type(value)
    table: dict[str, Any] = {}
    name = type_name(kind)
    if name is not None:
        table["name"] = display_name(kind) if spelling == "standard" else name

    renames = spellings.renames_of(kind)
    for field in list_setting_fields(value):
        key = field.name
        item = renames.former_value(key, getattr(value, key))
        if not defaults and _is_default(field, item, renames):
            continue

        if spelling == "standard":
            key = renames.standard(key)
            item = renames.standard_value(key, item)
        table[key] = write(item, defaults, spelling=spelling)

    return table


def list_setting_fields(kind: Any) -> list[dataclasses.Field[Any]]:
    """Return the fields of a dataclass that a file can set. They have their former names."""
    return [field for field in dataclasses.fields(kind) if field.init and not field.metadata.get(ASIDE)]


def type_name(kind: type) -> str | None:
    """Return the canonical name of a dataclass in a plan: its registered one, or in a union its own in lower case."""
    return _type_name(kind)


def display_name(kind: type) -> str:
    """Return the name of a class for messages: the standard spelling of its name in a plan, or else its own."""
    group = next((group for group in spellings.NAMES if registry.name_of(group, kind)), None)
    name = type_name(kind) or kind.__name__
    return name if group is None else registry.standard_name(group, name)


@lru_cache(maxsize=1024)
def _type_name(kind: Hashable) -> str | None:
    assert isinstance(kind, type)
    for group in registry.GROUPS:
        name = registry.name_of(group, kind)
        if name is not None:
            return name

    if kind.__module__.startswith("hansa.learners."):
        return kind.__name__.lower()
    return None


def build(kind: Any, table: Mapping[str, Any], place: str, note: Note) -> Any:
    """Construct the dataclass ``kind`` from ``table``, whose keys may use standard or former spellings."""
    hints = _hints(kind)
    renames = spellings.renames_of(kind)

    fields = {field.name: field for field in list_setting_fields(kind)}
    values: dict[str, Any] = {}
    valid = True
    for key, item in table.items():
        key_path = f"{place}.{key}" if place else key
        name = renames.former(key)
        if name not in fields:
            note(key_path, f"{_describe_target(kind, place)} has no setting '{key}'; {renames.suggest(key, fields)}")
            valid = False
            continue

        if name in values:
            note(key_path, spellings.given_twice(renames.standard(name), name))
            valid = False

        value = read(hints[name], item, key_path, note)
        valid = valid and value is not MISSING
        values[name] = value

    for name, field in fields.items():
        if name not in values and field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
            note(place, f"{_describe_target(kind, place)} needs the setting '{renames.standard(name)}'")
            valid = False

    if not valid:
        return MISSING

    try:
        return kind(**values)
    except ConfigError as error:
        note(place, str(error))
        return MISSING


@lru_cache(maxsize=1024)
def _hints(kind: Hashable) -> Mapping[str, Any]:
    """Return a dataclass's type hints. Cached, because resolving them dominates the parsing time of a small plan."""
    return typing.get_type_hints(kind, include_extras=True)


def _read_annotated(arguments: tuple[Any, ...], data: Any, path: str, note: Note) -> Any:
    text = next((extra for extra in arguments[1:] if isinstance(extra, Text)), None)
    if text is None or not (text.example or isinstance(data, str)):
        return read(arguments[0], data, path, note)

    if not isinstance(data, str):
        note(path, f"expected a string such as {text.example!r}, got {_describe_type(data)}")
        return MISSING

    try:
        return text.convert(data)
    except ConfigError as error:
        note(path, str(error))
        return MISSING


def _read_dataclass(kind: Any, data: Any, path: str, note: Note) -> Any:
    if not isinstance(data, Mapping):
        note(path, f"expected a table, got {_describe_type(data)}")
        return MISSING
    return build(kind, {key: value for key, value in data.items() if key != "name"}, path, note)


def _read_named(data: Any, path: str, note: Note, find: Callable[[str], Any]) -> Any:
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
    if data is None and type(None) in arguments:
        return None

    choices = [a for a in arguments if a is not type(None)]
    if len(choices) == 1:
        return read(choices[0], data, path, note)

    tables = {a.__name__.lower(): a for a in choices if isinstance(a, type) and dataclasses.is_dataclass(a)}
    if tables and (isinstance(data, Mapping) or len(tables) == len(choices)):

        def find(name: str) -> Any:
            plain = name.lower().replace("_", "").replace("-", "")
            if plain not in tables:
                raise ConfigError(f"invalid value {name!r}; {nearest(plain, tables)}")
            return tables[plain]

        return _read_named(data, path, note, find)

    problems: list[str] = []
    for choice in choices:
        if dataclasses.is_dataclass(choice):
            continue
        value = read(choice, data, path, lambda _, message: problems.append(message))
        if value is not MISSING:
            return value

    note(path, problems[0] if problems else f"cannot use {_describe_type(data)} here")
    return MISSING


def _read_tuple(arguments: tuple[Any, ...], data: Any, path: str, note: Note) -> Any:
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

    values = [read(hint, item, f"{path}[{i}]", note) for i, (hint, item) in enumerate(zip(hints, data, strict=True))]
    return MISSING if any(value is MISSING for value in values) else tuple(values)


def _is_default(field: dataclasses.Field[Any], value: Any, renames: spellings.Renames) -> bool:
    if field.default is not dataclasses.MISSING:
        default = renames.former_value(field.name, field.default)
        return bool(type(default) is type(value) and default == value)
    if field.default_factory is not dataclasses.MISSING:
        return bool(field.default_factory() == value)
    return False


def _describe_target(kind: Any, path: str) -> str:
    """Return the name of a dataclass for a user: its name in plans, or else the table that it is read from."""
    if type_name(kind) is not None:
        return f"'{display_name(kind)}'"
    return f"the table [{path}]" if path else "the file"


def _describe_type(data: Any) -> str:
    words = {
        dict: "a table",
        list: "a list",
        str: "a string",
        bool: "true or false",
        int: "a number",
        float: "a number",
    }
    return words.get(type(data), f"a {type(data).__name__}")
