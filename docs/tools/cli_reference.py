"""Generates the command-line reference from the Typer application: one section for each command and subcommand."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Sequence
from typing import Any

from typer.main import get_command

from hansa.cli.app import PANELS, application
from hansa.cli.groups import format_argument

PAGE = "reference/command-line.md"

INTRODUCTION = """\
# Command-line reference

`hansa COMMAND --help` prints the same information in the terminal.

| exit code | meaning |
|---|---|
| 0 | success |
| 1 | a run failed, or a check found a problem |
| 2 | invalid input or configuration, or a signature, certificate or log that does not verify |
| 130 | interrupted |
"""


def to_markdown(text: str) -> str:
    """Return help text as Markdown: quoted commands, flags and table names become code."""
    text = re.sub(
        r"(?<!\w)'([^']+)'(?!\w)|(--[a-z][a-z-]*|\[[a-z]+\])", lambda match: f"`{match[1] or match[2]}`", text
    )
    return text.replace("$HANSA_HOME", "`$HANSA_HOME`")


def code(text: str) -> str:
    """Return inline code for a table cell, where a literal bar would end the cell."""
    return f"<code>{text.replace('|', '&#124;')}</code>"


def spell(param: Any) -> str:
    """Return a parameter as it is typed: ``PLAN``, ``--out DIR`` or ``--json``."""
    value = param.metavar or param.name.upper()
    if param.param_type_name == "argument":
        return f"{value}"
    return f"{param.opts[0]}" if param.is_flag else f"{param.opts[0]} {value}"


def render_table(params: Sequence[Any]) -> list[str]:
    """Return the table of a command's arguments and options."""
    rows = ["| parameter | description | default |", "|---|---|---|"]
    for param in params:
        default = "required" if param.required else code(str(param.default)) if param.default else ""
        rows.append(f"| {code(spell(param))} | {to_markdown(param.help or '')} | {default} |")
    return rows


def render_command(path: str, command: Any, level: int) -> Iterator[str]:
    """Yield the lines of a command's section, followed by those of its subcommands."""
    params = [param for param in command.params if not param.hidden]
    subcommands = getattr(command, "commands", {})
    usage = [path, *(["[OPTIONS]"] if any(p.param_type_name == "option" and not p.required for p in params) else [])]
    for param in params:
        if param.param_type_name == "argument":
            usage.append(format_argument(param))
        elif param.required:
            usage.append(spell(param))
    usage += ["COMMAND [ARGS]..."] if subcommands else []
    yield from (f"{'#' * level} {path}", "", "```text", " ".join(usage), "```", "")
    yield from (to_markdown(inspect.cleandoc(command.help)), "")
    yield from (*render_table(params), "") if params else ()
    for name, subcommand in subcommands.items():
        yield from render_command(f"{path} {name}", subcommand, level + 1)


def render_page() -> str:
    """Return the Markdown of the reference, in the order of ``hansa --help``."""
    root: Any = get_command(application())
    context, lines = root.context_class(root), [INTRODUCTION]
    for panel, commands in PANELS.items():
        lines += [f"## {panel}", ""]
        for name in commands:
            lines += render_command(f"hansa {name}", root.get_command(context, name), 3)
    return "\n".join(lines)


def pages() -> dict[str, str]:
    """Return the Markdown of each page by its address."""
    return {PAGE: render_page()}


def navigation() -> list[dict[str, Any]]:
    """Return the entries of the reference section."""
    return [{"Command line": PAGE}]
