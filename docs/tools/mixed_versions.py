"""Generates the upgrade guide's tables of what a run cannot do while one of its machines has an earlier release.

Their source is :class:`hansa.core.wire_features.WireFeature`. Comments divide that class into sections, and the
string below an entry is its description for users. Python keeps neither at run time, so they are read from the source.
"""

from __future__ import annotations

import ast
import inspect
import re
from itertools import zip_longest
from typing import Final, NamedTuple, TypeAlias

from hansa.core.wire_features import WireFeature

Row: TypeAlias = tuple[str, str]
"""A release, and a text in Markdown."""

_SECTION_COMMENT: Final = re.compile(r"    # (Required|Optional in a run|Between two machines|Internal):")
_SETTING: Final = re.compile(r"\[\w+\]|\w+_\w+")


class Entry(NamedTuple):
    """A feature, the name of its section, and its docstring as Markdown, which is empty if it has none."""

    feature: WireFeature
    section: str
    description: str


def read_entries(source: str) -> list[Entry]:
    """Return the entries in the source of the class ``WireFeature``, in their order."""
    sections_by_line = {
        number: comment[1]
        for number, line in enumerate(source.splitlines(), start=1)
        if (comment := _SECTION_COMMENT.match(line))
    }
    (definition,) = ast.parse(source).body
    assert isinstance(definition, ast.ClassDef)

    entries = []
    for statement, next_statement in zip_longest(definition.body, definition.body[1:]):
        if not isinstance(statement, ast.Assign):
            continue

        feature = WireFeature[ast.unparse(statement.targets[0])]
        section_line = max(number for number in sections_by_line if number < statement.lineno)
        docstring = ast.literal_eval(next_statement.value) if isinstance(next_statement, ast.Expr) else ""
        description = " ".join(docstring.replace("``", "`").split())
        entries.append(Entry(feature, sections_by_line[section_line], description))

    return entries


def list_required(entries: list[Entry]) -> list[Row]:
    """Return a row for each required feature: the oldest release that has it, and the runs that need it."""
    rows = []
    for entry in entries:
        if entry.section == "Required":
            label = _SETTING.sub(r"`\g<0>`", entry.feature.label)  # a label is plain text
            rows.append((entry.feature.release, entry.description or label))

    return rows


def list_optional(entries: list[Entry]) -> list[Row]:
    """Return a row for each optional feature: the oldest release that has it, and what a run does without it.

    Raises:
        ValueError: such a feature has no description.
    """
    rows = []
    for entry in entries:
        if entry.section in ("Required", "Internal"):
            continue
        if not entry.description:
            raise ValueError(f"WireFeature.{entry.feature.name} needs a docstring that says what happens without it")
        rows.append((entry.feature.release, entry.description))

    return rows


def _render_table(header: Row, rows: list[Row]) -> str:
    lines = [f"| {first} | {second} |" for first, second in (header, *rows)]
    lines.insert(1, "|---|---|")
    return "\n".join(lines)


def render_mixed_versions() -> str:
    """Return the tables of required and of optional features, each with the newest release first."""
    entries = read_entries(inspect.getsource(WireFeature))
    entries.sort(key=lambda entry: entry.feature.protocol, reverse=True)

    required = _render_table(("Every machine needs", "For a run with"), list_required(entries))
    optional = _render_table(("If a machine is older than", "Other runs work, with this limit"), list_optional(entries))
    return f"{required}\n\n{optional}"
