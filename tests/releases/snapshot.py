"""Describes the interfaces outside Python: commands, settings, routes, Prometheus series and messages."""

from __future__ import annotations

import dataclasses
import inspect
import json
import re
import tomllib
import types
import typing
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

import msgspec
from typer.main import get_command

from hansa.config import registry, schema
from tests.releases.harness import (
    ROOT,
    SOURCE,
    Table,
)
from tests.releases.python_api import UNTOLD, is_plain, module_name_of, parameters, read_documents, read_text, resolve

ONE_PROGRAM: Final = ("hansa.pool.", "hansa.worker.")
"""Tags of messages between a process and its own workers, which always have one version."""


# Commands


def commands() -> Table:
    """Describe each command and subcommand: its arguments in order, its flags, and the actions that it takes."""
    return dict(_walk("hansa", get_command(import_module("hansa.cli.app").application())))


def _walk(path: str, command: Any) -> Iterator[tuple[str, Table]]:
    entry, context = _command(command), command.context_class(command)
    subcommands = sorted(command.list_commands(context)) if hasattr(command, "list_commands") else []
    if words := sorted({*subcommands, *_actions(path, command)}):
        entry["words"] = words
    yield path, entry
    for name in subcommands:
        yield from _walk(f"{path} {name}", command.get_command(context, name))


def _actions(path: str, command: Any) -> set[str]:
    """Return the actions of a command that selects one by its first argument, ``what``, and not by a subcommand."""
    first = next((one for one in command.params if one.param_type_name == "argument"), None)
    if first is None or first.name != "what":
        return set()
    known = set(re.findall(r"[a-z]+", first.help or ""))
    used = {word for text in read_documents() for word in re.findall(rf"{path} ([a-z]+)\b", text)}
    return known & used | set(re.findall(r"(?:^|[;.:] )([a-z]+)(?: [A-Z]+)?[:;]", first.help or ""))


def _command(command: Any) -> Table:
    arguments, flags = [], dict[str, Table]()
    hints = typing.get_type_hints(inspect.unwrap(command.callback)) if command.callback else {}
    for one in command.params:
        kinds = [word.removeprefix("list of ") for word, _ in _choices(hints[one.name])]
        entry: Table = {"takes": "nothing" if getattr(one, "is_flag", False) else kinds[0].replace("any", "str")}
        entry |= {"required": True} if one.required else {"default": one.default if is_plain(one.default) else UNTOLD}
        entry |= {"several": True} if one.multiple or one.nargs != 1 else {}
        if one.param_type_name == "argument":
            arguments.append(entry)
        else:
            flags |= dict.fromkeys([*one.opts, *one.secondary_opts], entry)
    return {"arguments": arguments, "flags": flags}


# Settings


def parts() -> Table:
    """Describe the settings of each part that a plan can name, by group and name."""
    found: Table = {}
    for group, known in registry.BUILT_IN.items():
        for name in sorted(known):
            part = registry.find(group, name)
            if isinstance(part, type) and dataclasses.is_dataclass(part):
                settings = dict(_settings(part))
            else:
                listed = (parameters(part) or []) if group == "sources" else []
                settings = {text.partition("=")[0]: _option(text) for text in listed[1:] if text not in "*/"}
            found.setdefault(group, {})[name] = settings
    return found


def files() -> Table:
    """Describe the settings of a hub's and a node's file, and of the tables of a plan that name no part."""
    places = {
        "hub.toml": "hansa.deployment:HubSettings",
        "node.toml": "hansa.deployment:NodeSettings",
        "plan [data]": "hansa.plan:DataSpec",
        "plan [simulation]": "hansa.simulation:Simulation",
        "plan [deployment]": f"{next(_modules_with('^class Deployment:')).__name__}:Deployment",
        "plan [search]": "hansa.search:Search",
    }
    return {title: dict(_settings(resolve(*place.split(":")))) for title, place in places.items()}


def _option(text: str) -> Table:
    _, has_default, default = text.partition("=")
    return {"takes": ["any"], "default": default} if has_default or "*" in text else {"takes": ["any"]}


def _settings(kind: Any, prefix: str = "", above: tuple[type, ...] = ()) -> Iterator[tuple[str, Table]]:
    """Yield the dotted path of each setting with the values that it takes; one without a default must be given."""
    hints = typing.get_type_hints(kind, include_extras=True)
    for field in dataclasses.fields(kind):
        if not field.init or field.metadata.get("aside"):
            continue
        path, choices = f"{prefix}{field.name}", list(_choices(hints[field.name]))
        entry: Table = {"takes": sorted({word for word, _ in choices})}
        if field.default is not dataclasses.MISSING:
            entry["default"] = _written(field.default)
        elif field.default_factory is not dataclasses.MISSING:
            entry["default"] = _written(field.default_factory())
        yield path, entry
        for word, table in choices:
            if table is not None and table not in above:
                named = schema.type_name(table) if word.endswith("table") else None
                yield from _settings(table, f"{path}({named})." if named else f"{path}.", (*above, kind))


def _choices(hint: Any) -> Iterator[tuple[str, type | None]]:
    """Yield a label for each alternative of a type hint, with its dataclass if it is a table."""
    origin, arguments = get_origin(hint), get_args(hint)
    group = registry.ABSTRACT.get(f"{getattr(hint, '__module__', '')}:{getattr(hint, '__qualname__', '')}")
    if origin is Annotated:
        texts = [extra for extra in arguments[1:] if hasattr(extra, "convert")]
        yield from [("str", None)] * bool(texts)
        if not any(text.example for text in texts):
            yield from _choices(arguments[0])
    elif origin in (Union, types.UnionType):
        yield from (choice for one in arguments if one is not type(None) for choice in _choices(one))
    elif origin is Literal:
        yield from ((repr(one), None) for one in arguments)
    elif group is not None:
        yield f"one of the {group}", None
    elif isinstance(hint, type) and dataclasses.is_dataclass(hint):
        yield ("str", None) if hint.__name__ == "Address" else ("table", hint)
    elif isinstance(origin, type) and arguments and issubclass(origin, tuple | list | Mapping):
        holder, items = ("names with", arguments[1:]) if issubclass(origin, Mapping) else ("list of", arguments)
        for item in items:
            yield from ((f"{holder} {word}", table) for word, table in _choices(item) if item is not Ellipsis)
    else:
        yield hint.__name__ if hint in (bool, int, float, str) else "any", None


def _written(value: Any) -> str:
    """Return a default as a plan would have it, without the places of classes and functions, which may move."""
    return re.sub(r"hansa[\w.]*:", "", json.dumps(schema.write(value), sort_keys=True))


# Routes and messages


def words() -> dict[str, list[str]]:
    """Return the routes, Prometheus series, extras and environment variables."""
    code = "\n".join(read_text(path) for path in sorted(SOURCE.rglob("*.py")))
    routes = {
        f"console {method} {path}"
        for path, methods in re.findall(r'Route\("([^"]+)", [\w.]+(?:, methods=\[(.*?)\])?', code)
        for method in re.findall(r"\w+", methods) or ["GET"]
    }
    for line in re.findall(r"^PATHS\b.*|\bpath (?:==|not in|in) .*", code, re.MULTILINE):
        routes |= {f"http {path}" for path in re.findall(r'"(/[a-z-]+)"', line) if f"console GET {path}" not in routes}
    for module in _modules_with(r'^SERVICE\b|"/hansa\.'):
        texts = [value for value in vars(module).values() if isinstance(value, str)]
        routes |= {f"grpc {text}" for text in texts if re.fullmatch(r"/hansa\.\w+/\w+", text)}
    project = tomllib.loads(read_text(ROOT / "pyproject.toml"))["project"]
    return {
        "routes": sorted(routes),
        "series": sorted(set(re.findall(r'"(hansa_[a-z_]+)"', code))),
        "extras": sorted(project["optional-dependencies"]),
        "variables": sorted(set(re.findall(r'"(HANSA_[A-Z_]+)"', code))),
    }


def messages() -> Table:
    """Describe the fields of each message that is sent or stored, by its tag."""
    found: Table = {}
    for module in _modules_with(r'^    tag = "'):
        for kind in vars(module).values():
            tag = vars(kind).get("tag") if inspect.isclass(kind) and issubclass(kind, msgspec.Struct) else None
            if isinstance(tag, str) and tag and not tag.startswith(ONE_PROGRAM):
                found[tag] = dict(_fields(kind))
    return dict(sorted(found.items()))


def _fields(kind: type[msgspec.Struct], prefix: str = "", above: tuple[type, ...] = ()) -> Iterator[tuple[str, str]]:
    """Yield each field as "required", as "default", or as "omitted" if its default is not encoded."""
    for field in msgspec.structs.fields(kind):
        is_recognized = field.default_factory in (msgspec.NODEFAULT, list, dict, set)  # msgspec encodes any other
        omitted = (kind.__struct_config__.omit_defaults and is_recognized) or field.default is msgspec.UNSET
        optional = "omitted" if omitted else "default"
        yield f"{prefix}{field.encode_name}", "required" if field.required else optional
        for inner in _structs(field.type):
            if inner not in above:
                yield from _fields(inner, f"{prefix}{field.encode_name}.", (*above, kind))


def _structs(hint: Any) -> Iterator[type[msgspec.Struct]]:
    if get_origin(hint) is None and inspect.isclass(hint) and issubclass(hint, msgspec.Struct):
        yield hint
    for argument in get_args(hint):
        yield from _structs(argument)


def _modules_with(pattern: str) -> Iterator[types.ModuleType]:
    for path in sorted(SOURCE.rglob("*.py")):
        if re.search(pattern, read_text(path), re.MULTILINE):
            yield import_module(module_name_of(path))
