"""Describes the public Python API: its names, with the parameters and members of each."""

from __future__ import annotations

import dis
import inspect
import re
import types
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeAlias, get_origin

from docs.tools import reference
from tests.releases.harness import SOURCE, Table
from tests.releases.signatures import describe_signature
from tests.releases.source_files import get_module_name, read_documents, read_text

Members: TypeAlias = dict[str, list[str] | None]
"""The members of a class by name: a method with its parameters, and an attribute with None."""

PUBLIC_DUNDERS: Final = frozenset(
    {"__call__", "__contains__", "__enter__", "__getitem__", "__iter__", "__len__", "__or__"}
)


def describe_names() -> Table:
    """Describe each public name, by module. A second name of a class or function only points to the first."""
    # The other names in public_names.txt are former ones, which the recordings of earlier releases describe.
    documented = list_documented_names()
    values = {(module, name): resolve(module, name) for module, names in documented.items() for name in names}

    first_names: dict[int, str] = {}
    for (module, name), value in values.items():
        if inspect.isclass(value) or inspect.isfunction(value):
            first_names.setdefault(id(value), f"{module}.{name}")

    described: Table = {}
    for (module, name), value in values.items():
        entries = described.setdefault(module, {})
        first_name = first_names.get(id(value))
        if first_name in (None, f"{module}.{name}"):
            entries[name] = _describe_value(value, first_names)
        else:
            entries[name] = {"is": first_name}
    return described


def resolve(module: str, name: str) -> Any:
    """Return what ``from module import name`` gives.

    Raises:
        ImportError: there is no such name.
    """
    loaded = import_module(module)
    try:
        return getattr(loaded, name)
    except AttributeError:
        return import_module(f"{module}.{name}")


def list_parameters(function: Any, is_bound: bool = False) -> list[str] | None:
    """Return the parameters of a function or class as they are written; None where Python does not know them."""
    try:
        return describe_signature(inspect.signature(function), is_bound)
    except TypeError, ValueError:
        return None


def list_members(cls: type) -> Members:
    """Return the public members of a class, including those that it inherits from Hansa's classes."""
    members: Members = {}
    for parent in reversed(_list_hansa_classes(cls)):
        members |= dict.fromkeys(_list_assigned_attributes(parent))
        members |= _list_declared_members(parent)
    return members


def list_required_members(cls: type) -> list[str]:
    """Return the members that a user's own implementation of a class must have."""
    if _is_protocol(cls):
        return sorted({name for parent in _list_hansa_classes(cls) for name in _list_declared_members(parent)})
    return sorted(getattr(cls, "__abstractmethods__", ()))


# Which names are public


def list_documented_names() -> dict[str, list[str]]:
    """Return, by module, the names in the API reference and those that the documentation imports."""
    public = {module: sorted(names) for module, names in reference.public().items()}
    public["hansa"] = sorted([*reference.exports(SOURCE), "__version__"])

    # A public name may itself be a module, as hansa.learners.metrics is.
    for module, names in list(public.items()):
        for name in names:
            value = resolve(module, name)
            if isinstance(value, types.ModuleType) and value.__name__ not in public:
                public[value.__name__] = _list_module_names(Path(str(value.__file__)))

    for module, name in sorted(set(_find_documented_imports())):
        names = public.setdefault(module, [])
        if name not in names:
            names.append(name)

    return {module: names for module, names in public.items() if names}


def _list_module_names(file: Path) -> list[str]:
    if file.name == "__init__.py":
        return sorted(reference.exports(file.parent))

    # A module may also export names that its neighbours define, as hansa.learners.metrics does.
    module = get_module_name(file)
    listed = set(reference.read_public_names())
    exported = [name for name in getattr(import_module(module), "__all__", ()) if (module, name) in listed]
    return list(dict.fromkeys([*reference.list_public_definitions(module, file), *exported]))


def _find_documented_imports() -> Iterator[tuple[str, str]]:
    """Yield the module and name of everything that the documentation and the examples import from Hansa."""
    for text in read_documents():
        for module, imported in re.findall(r"^from (hansa(?:\.\w+)*) import (\([^)]*\)|.*)", text, re.MULTILINE):
            without_comments = re.sub(r"#.*|[()]", "", imported)
            for clause in without_comments.split(","):
                words = clause.split()  # NAME, or NAME as ALIAS
                if words:
                    yield module, words[0]

    # The documentation refers to the class of each tracker without importing it.
    for file in sorted((SOURCE / "monitoring").rglob("*.py")):
        for name in re.findall(r"^class (TensorBoard|MLflow|WandB|OpenTelemetry)\b", read_text(file), re.MULTILINE):
            yield get_module_name(file), name


# What is recorded about a name


def _describe_value(value: Any, public_names: Mapping[int, str]) -> Table:
    if isinstance(value, types.ModuleType):
        return {"kind": "module"}
    if inspect.isfunction(value):
        return {"kind": "function", "parameters": list_parameters(value)}

    is_plain_class = inspect.isclass(value) and get_origin(value) is None
    if is_plain_class and value.__module__.startswith("hansa"):
        return _describe_class(value, public_names)
    return {"kind": "value"}


def _describe_class(cls: type, public_names: Mapping[int, str]) -> Table:
    """Describe a class, without the members that are recorded with its public bases."""
    public_bases = [parent for parent in _list_hansa_classes(cls)[1:] if id(parent) in public_names]
    covered = {parent for base in public_bases for parent in base.__mro__}

    own_names: set[str] = set()
    for parent in _list_hansa_classes(cls):
        if parent in covered:
            continue
        own_names.update(_list_declared_members(parent))
        # An attribute that only the constructor sets is public if the docstring lists it.
        for name in _list_assigned_attributes(parent):
            if re.search(rf"\b{name}[:,]", parent.__doc__ or ""):
                own_names.add(name)

    entry: Table = {"kind": "class"}
    parameters = None if _is_protocol(cls) else list_parameters(cls)
    if parameters is not None:
        entry["parameters"] = parameters

    members = list_members(cls)
    details = {
        "bases": [public_names[id(base)] for base in public_bases],
        "members": {name: members[name] for name in sorted(own_names)},
        "required": list_required_members(cls),
    }
    return entry | {key: detail for key, detail in details.items() if detail}


def _is_protocol(cls: type) -> bool:
    return getattr(cls, "_is_protocol", False)


def _list_hansa_classes(cls: type) -> list[type]:
    return [parent for parent in cls.__mro__ if parent.__module__.startswith("hansa")]


@cache
def _list_declared_members(cls: type) -> Members:
    """Return the public members in the body of a class."""
    annotated = inspect.get_annotations(cls)
    members: Members = dict.fromkeys(annotated)
    for name, member in vars(cls).items():
        if isinstance(member, staticmethod | classmethod):
            members[name] = list_parameters(member.__func__, is_bound=isinstance(member, classmethod))
        elif inspect.isfunction(member) and name not in annotated:  # with an annotation, it is a field's default
            members[name] = list_parameters(member, is_bound=True)
        else:
            members[name] = None
    return {name: member for name, member in members.items() if not name.startswith("_") or name in PUBLIC_DUNDERS}


@cache
def _list_assigned_attributes(cls: type) -> list[str]:
    """Return the public attributes that the constructor of a class sets."""
    constructor = vars(cls).get("__init__")
    if not inspect.isfunction(constructor):
        return []
    assigned = [step.argval for step in dis.get_instructions(constructor) if step.opname == "STORE_ATTR"]
    return [name for name in assigned if not name.startswith("_")]
