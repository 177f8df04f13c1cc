"""Generates the list of former names from the tables that keep those names working."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias

from docs.tools.reference import SRC
from hansa._compat import command_line, modules, names
from hansa._compat.v0_1 import tables as v0_1
from hansa._lazy import read_stub
from hansa.config import registry, spellings
from hansa.core.renames import table as members

Row: TypeAlias = tuple[str, Mapping[str, str]]
"""A place as Markdown, and the successor of each former name there."""

ADDRESS: Final = "reference/former-spellings.md"
_INTRODUCTION: Final = """\
# Former names

This page helps you to find a name from an earlier program in today's manual. All these names still work, and only those
of 0.1.0 draw a warning. [The upgrade guide](upgrading.md#former-names) says where each spelling appears, and has the
changes that are more than a new name.
"""
_OWNERS: Final = {"CRITERIA": "`Criteria`, `OutputChecker`"}
"""The classes of an entry of :mod:`hansa.core.renames.table`, where the entry's name does not give them all."""


def _list_components() -> Iterator[Row]:
    for group, renamed in spellings.NAMES.items():
        yield group, _invert(renamed)


def _list_settings() -> Iterator[Row]:
    for class_name, renames in spellings.COMPONENTS.items():
        if not renames.tables:  # no file has such a table
            continue

        successors = _invert(renames.settings)
        for setting, values in renames.values.items():
            for standard, former in values.items():
                successors[f'{setting} = "{former}"'] = f'{setting} = "{standard}"'

        tables = ", ".join(_name_table(table) for table in renames.tables)
        yield f"{tables} (class `{class_name}`)", successors


def _list_commands() -> Iterator[Row]:
    yield "`hansa`", command_line.RENAMED_COMMANDS
    for command, flags in command_line.RENAMED_FLAGS.items():
        yield f"`hansa {command}`", _invert(flags)


def _list_definitions() -> Iterator[Row]:
    """Yield the former exports of packages, and the former definitions of modules."""
    by_module = {module: dict(renamed) for module, renamed in names.RENAMED.items()}

    for stub in SRC.rglob("__init__.pyi"):
        package = ".".join(stub.parent.relative_to(SRC.parent).parts)
        exports = read_stub(stub)
        for former, successor in exports.aliases.items():
            # A package imports a name privately if it has moved elsewhere, so the reader needs its full path.
            path = ".".join(exports.imports[successor]) if successor.startswith("_") else successor
            by_module.setdefault(package, {})[former] = path

    for module in sorted(by_module):
        yield f"`{module}`", by_module[module]


def _list_members() -> Iterator[Row]:
    for constant, entry in vars(members).items():
        if not isinstance(entry, members.FormerNames):
            continue

        class_name = constant.title().replace("_", "")
        yield _OWNERS.get(constant, f"`{class_name}`"), _invert({**entry.members, **entry.fields})
        for method, parameters in entry.parameters.items():
            yield f"`{class_name}.{method}()`", _invert(parameters)


def _list_deprecated() -> Iterator[Row]:
    for module, moved in v0_1.NAMES.items():
        # A name with advice has no plain successor, so the upgrade guide explains it.
        successors = {name: place.replace(":", ".") for name, place in moved.items() if name not in v0_1.ADVICE}
        yield f"`{module}`", successors

    for place in sorted({*v0_1.METHODS, *v0_1.ATTRIBUTES}):
        yield f"`{place.replace(':', '.')}`", v0_1.METHODS.get(place, {}) | v0_1.ATTRIBUTES.get(place, {})

    for place, keywords in (v0_1.KEYWORDS | v0_1.METHOD_KEYWORDS).items():
        function = place.partition(":")[2].removesuffix(".__init__")
        yield f"`{function}()`", keywords

    yield "Prometheus, where both series are served", v0_1.SERIES


def _invert(former_by_standard: Mapping[str, str]) -> dict[str, str]:
    return {former: standard for standard, former in former_by_standard.items()}


def _name_table(table: str) -> str:
    group, _, name = table.partition(".")
    if group in registry.GROUPS:
        return f"`{registry.standard_name(group, name)}`"
    return table if " " in table else f"`{table}`"


def _render_section(title: str, rows: Iterable[Row]) -> str:
    lines = [f"## {title}", "", "| In | Former | Standard |", "| -- | -- | -- |"]
    for place, successors in rows:
        lines += [f"| {place} | `{former}` | `{standard}` |" for former, standard in successors.items()]
    return "\n".join(lines) + "\n"


def render_former_names() -> str:
    """Return the page that lists each former name with its successor."""
    sections = [
        _render_section("Names", _list_components()),
        _render_section("Settings", _list_settings()),
        _render_section("Commands and flags", _list_commands()),
        _render_section("Modules", [("`import`", modules.PUBLIC)]),
        _render_section("Classes and functions", _list_definitions()),
        _render_section("Members and parameters", _list_members()),
        _render_section("Names of 0.1.0", _list_deprecated()),
    ]
    return "\n".join([_INTRODUCTION, *sections])


def pages() -> dict[str, str]:
    """Return the Markdown of each page by its address."""
    return {ADDRESS: render_former_names()}


def navigation() -> list[dict[str, Any]]:
    """Return the entries of the reference section."""
    return [{"Former names": ADDRESS}]
