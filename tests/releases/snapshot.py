"""Describes the interfaces outside Python: commands, settings, routes, Prometheus series and messages.

Every release is compared with the same descriptions, so they are cached, and callers must not change them.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import re
import tomllib
import types
import typing
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin

import msgspec
from typer.main import get_command

from hansa.config import registry, schema
from tests.releases.harness import ROOT, SOURCE, Table
from tests.releases.python_api import list_parameters, resolve
from tests.releases.record_frames import find_classes
from tests.releases.signatures import OPAQUE_DEFAULT, is_plain
from tests.releases.source_files import import_modules_matching, read_documents, read_text

SETTINGS_CLASSES: Final = {
    "hub.toml": ("hansa.deployment", "HubSettings"),
    "node.toml": ("hansa.deployment", "NodeSettings"),
    "plan [data]": ("hansa.plan", "DataSpec"),
    "plan [simulation]": ("hansa.simulation", "Simulation"),
    "plan [search]": ("hansa.search", "Search"),
}
"""The public class behind each file, and behind each table of a plan that names no registered part."""


# Commands


@cache
def describe_commands() -> Table:
    """Describe each command and subcommand: its arguments in order, its flags, and the words that may follow it."""
    application = import_module("hansa.cli.app").application()
    return dict(_walk_commands("hansa", get_command(application)))


def _walk_commands(path: str, command: Any) -> Iterator[tuple[str, Table]]:
    context = command.context_class(command)
    is_group = hasattr(command, "list_commands")
    subcommands = sorted(command.list_commands(context)) if is_group else []

    entry = _describe_parameters(command)
    words = sorted({*subcommands, *_find_actions(path, command)})
    if words:
        entry["words"] = words
    yield path, entry

    for name in subcommands:
        yield from _walk_commands(f"{path} {name}", command.get_command(context, name))


def _find_actions(path: str, command: Any) -> set[str]:
    """Return the actions of a command that selects one by its first argument, ``what``, and not by a subcommand.

    They are known only from that argument's help: it lists them as "NAME: ...", or has a word that the manual uses so.
    """
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    if not arguments or arguments[0].name != "what":
        return set()

    help_text = arguments[0].help or ""
    listed = set(re.findall(r"(?:^|[;.:] )([a-z]+)(?: [A-Z]+)?[:;]", help_text))
    mentioned = set(re.findall(r"[a-z]+", help_text))
    documented = {word for text in read_documents() for word in re.findall(rf"{path} ([a-z]+)\b", text)}
    return listed | (mentioned & documented)


def _describe_parameters(command: Any) -> Table:
    hints = typing.get_type_hints(inspect.unwrap(command.callback)) if command.callback else {}
    arguments = []
    flags = {}
    for parameter in command.params:
        entry = _describe_parameter(parameter, hints[parameter.name])
        if parameter.param_type_name == "argument":
            arguments.append(entry)
        else:
            flags |= dict.fromkeys([*parameter.opts, *parameter.secondary_opts], entry)
    return {"arguments": arguments, "flags": flags}


def _describe_parameter(parameter: Any, hint: Any) -> Table:
    entry: Table = {}
    if getattr(parameter, "is_flag", False):
        entry["takes"] = "nothing"
    else:
        label = next(_list_alternatives(hint)).label
        entry["takes"] = label.removeprefix("list of ").replace("any", "str")

    if parameter.required:
        entry["required"] = True
    else:
        entry["default"] = parameter.default if is_plain(parameter.default) else OPAQUE_DEFAULT

    if parameter.multiple or parameter.nargs != 1:
        entry["several"] = True
    return entry


# Settings


@cache
def describe_parts() -> Table:
    """Describe the settings of each part that a plan can name, by group and name."""
    parts: Table = {}
    for group, names in registry.BUILT_IN.items():
        parts[group] = {}
        for name in sorted(names):
            part = registry.find(group, name)
            if _is_dataclass(part):
                parts[group][name] = dict(_walk_settings(part))
            elif group == "sources":
                parts[group][name] = _describe_source_options(part)
            else:
                parts[group][name] = {}
    return parts


@cache
def describe_files() -> Table:
    """Describe the settings of a hub's and a node's file, and of the tables of a plan that name no part."""
    classes = {title: resolve(module, name) for title, (module, name) in SETTINGS_CLASSES.items()}
    # This class is not public, so it may move.
    classes["plan [deployment]"] = next(import_modules_matching(r"^class Deployment\b")).Deployment
    return {title: dict(_walk_settings(cls)) for title, cls in classes.items()}


def _describe_source_options(source: Any) -> Table:
    """Describe the options of a data source: the parameters of its function after the location."""
    options = {}
    for text in (list_parameters(source) or [])[1:]:
        if text in ("*", "/"):
            continue
        name, equals, default = text.partition("=")
        options[name] = {"takes": ["any"]}
        if equals or name.startswith("*"):
            options[name]["default"] = default
    return options


def _walk_settings(cls: Any, prefix: str = "", enclosing: tuple[type, ...] = ()) -> Iterator[tuple[str, Table]]:
    """Yield the dotted path of each setting with the values that it takes; one without a default must be given."""
    hints = typing.get_type_hints(cls, include_extras=True)
    for field in dataclasses.fields(cls):
        if not field.init or field.metadata.get(schema.ASIDE):
            continue

        path = f"{prefix}{field.name}"
        alternatives = list(_list_alternatives(hints[field.name]))
        entry: Table = {"takes": sorted({alternative.label for alternative in alternatives})}
        if field.default is not dataclasses.MISSING:
            entry["default"] = _format_default(field.default)
        elif field.default_factory is not dataclasses.MISSING:
            entry["default"] = _format_default(field.default_factory())
        yield path, entry

        for _, table in alternatives:
            if table is None or table in enclosing:  # the second ends recursive types
                continue
            table_name = schema.type_name(table)
            table_prefix = f"{path}({table_name})." if table_name else f"{path}."
            yield from _walk_settings(table, table_prefix, (*enclosing, cls))


class _Alternative(NamedTuple):
    """One kind of value that a setting takes: its label, such as "list of int", and its dataclass if it is a table."""

    label: str
    table: type | None = None


def _list_alternatives(hint: Any) -> Iterator[_Alternative]:
    origin = get_origin(hint)
    arguments = get_args(hint)
    import_path = f"{getattr(hint, '__module__', '')}:{getattr(hint, '__qualname__', '')}"

    if origin is Annotated:
        # A converter reads the value from a text, such as "8GB". One with an example accepts nothing else.
        converters = [extra for extra in arguments[1:] if hasattr(extra, "convert")]
        if converters:
            yield _Alternative("str")
        if not any(converter.example for converter in converters):
            yield from _list_alternatives(arguments[0])
    elif origin in (Union, types.UnionType):
        for argument in arguments:
            if argument is not type(None):
                yield from _list_alternatives(argument)
    elif origin is Literal:
        for value in arguments:
            yield _Alternative(repr(value))
    elif import_path in registry.ABSTRACT:
        yield _Alternative(f"one of the {registry.ABSTRACT[import_path]}")
    elif _is_dataclass(hint):
        yield _Alternative("str") if hint.__name__ == "Address" else _Alternative("table", hint)
    elif isinstance(origin, type) and arguments and issubclass(origin, Mapping):
        yield from _list_item_alternatives("names with", arguments[1:])
    elif isinstance(origin, type) and arguments and issubclass(origin, tuple | list):
        yield from _list_item_alternatives("list of", arguments)
    elif hint in (bool, int, float, str):
        yield _Alternative(hint.__name__)
    else:
        yield _Alternative("any")


def _list_item_alternatives(container: str, item_hints: tuple[Any, ...]) -> Iterator[_Alternative]:
    for hint in item_hints:
        if hint is not Ellipsis:
            for label, table in _list_alternatives(hint):
                yield _Alternative(f"{container} {label}", table)


def _is_dataclass(value: Any) -> bool:
    return isinstance(value, type) and dataclasses.is_dataclass(value)


def _format_default(value: Any) -> str:
    """Return a default as a plan would have it, without the modules of classes and functions, which may move."""
    return re.sub(r"hansa[\w.]*:", "", json.dumps(schema.write(value), sort_keys=True))


# Routes and messages


@cache
def describe_words() -> dict[str, list[str]]:
    """Return the routes, Prometheus series, extras and environment variables."""
    code = "\n".join(read_text(file) for file in sorted(SOURCE.rglob("*.py")))
    project = tomllib.loads(read_text(ROOT / "pyproject.toml"))["project"]
    return {
        "routes": sorted(_find_routes(code)),
        "series": sorted(set(re.findall(r'"(hansa_[a-z_]+)"', code))),
        "extras": sorted(project["optional-dependencies"]),
        "variables": sorted(set(re.findall(r'"(HANSA_[A-Z_]+)"', code))),
    }


def _find_routes(code: str) -> set[str]:
    routes = set()
    for path, methods in re.findall(r'Route\("([^"]+)", [\w.]+(?:, methods=\[(.*?)\])?', code):
        for method in re.findall(r"\w+", methods) or ["GET"]:
            routes.add(f"console {method} {path}")

    # The health server and the witness have no router, and compare the request's path themselves.
    for line in re.findall(r"^PATHS\b.*|\bpath (?:==|not in|in) .*", code, re.MULTILINE):
        for path in re.findall(r'"(/[a-z-]+)"', line):
            if f"console GET {path}" not in routes:
                routes.add(f"http {path}")

    for module in import_modules_matching(r'^SERVICE\b|"/hansa\.'):
        for value in vars(module).values():
            if isinstance(value, str) and re.fullmatch(r"/hansa\.\w+/\w+", value):
                routes.add(f"grpc {value}")
    return routes


@cache
def describe_messages() -> Table:
    """Describe the fields of each message that is sent or stored, by its tag."""
    return {tag: describe_fields(cls) for tag, cls in find_classes().items()}


def describe_fields(cls: type[msgspec.Struct], prefix: str = "", enclosing: tuple[type, ...] = ()) -> dict[str, str]:
    """Describe each field, nested ones too, as "required", as "default", or as "omitted" if its default is not encoded."""
    fields = {}
    for field in msgspec.structs.fields(cls):
        path = f"{prefix}{field.encode_name}"
        fields[path] = _describe_presence(cls, field)
        for inner in _find_structs(field.type):
            if inner not in enclosing:
                fields |= describe_fields(inner, f"{path}.", (*enclosing, cls))
    return fields


def _describe_presence(cls: type[msgspec.Struct], field: msgspec.structs.FieldInfo) -> str:
    if field.required:
        return "required"
    if field.default is msgspec.UNSET:
        return "omitted"

    # msgspec cannot recognize the default that any other factory makes, and so encodes it.
    is_recognized = field.default_factory in (msgspec.NODEFAULT, list, dict, set)
    return "omitted" if cls.__struct_config__.omit_defaults and is_recognized else "default"


def _find_structs(hint: Any) -> Iterator[type[msgspec.Struct]]:
    if get_origin(hint) is None and inspect.isclass(hint) and issubclass(hint, msgspec.Struct):
        yield hint
    for argument in get_args(hint):
        yield from _find_structs(argument)
