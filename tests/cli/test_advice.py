"""Errors and help advise only commands and options that exist."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

import pytest
from typer.main import get_command

import hansa
from hansa.cli.app import PANELS, application

pytestmark = pytest.mark.slow
SOURCE = Path(hansa.__file__).parent
OPTION = re.compile(r"(?<![\w\-(\[])--[a-z][a-z0-9-]*[a-z0-9]")
INVOCATION = re.compile(r"(?:^|(?<=[:'`] )|(?<=['`])|(?<=with )|(?<=run ))hansa ([a-z]+\b[^;'`\n(),]*)")
FOREIGN = (
    "migrations/",
    "reporting/",
    "presentation/svg_charts.py",
    "console/",
    "config/bundles/requirements.py",
    "starter/script_epochs.py",
)
"""Strings for old releases, style sheets, whose variables look like options, and the options of pip and of users' scripts."""
OTHER_PROGRAMS = re.compile(
    r"\b(pip|uv|git|ssh-keygen|torchrun|openssl|systemctl|flwr|[Dd]ocker|pg_\w+|ots|age|chmod|python|createdb|tensorboard|Ray)\b"
)


@cache
def list_commands():
    """Return the options of each command, by its words."""
    root, commands = get_command(application()), {}

    def visit(words, command):
        names = {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}
        commands[words] = names | {"--help"}
        for name, child in getattr(command, "commands", {}).items():
            visit((*words, name), child)

    for name in (name for panel in PANELS.values() for name in panel):
        visit((name,), root.get_command(None, name))
    return commands


def list_options(words):
    """Return the options of the command that ``words`` begin with, and those of its subcommands if they name none."""
    commands = list_commands()
    known = max((name for name in commands if name == tuple(words[: len(name)])), key=len)
    return set().union(*(options for name, options in commands.items() if name[: len(known)] == known))


@cache
def list_strings():
    """Return each string in the package that mentions an option or a command, with ``X`` for interpolated values."""
    strings = []
    for path in sorted(SOURCE.rglob("*.py")):
        name, code = path.relative_to(SOURCE).as_posix(), path.read_text(encoding="utf-8")
        if name.startswith("migrations/") or not re.search(r"hansa [a-z]|--[a-z]", code):
            continue
        nodes = list(ast.walk(ast.parse(code)))
        pieces = {id(piece) for node in nodes if isinstance(node, ast.JoinedStr) for piece in node.values}
        for node in nodes:
            if isinstance(node, ast.JoinedStr):
                strings.append((name, "".join(p.value if isinstance(p, ast.Constant) else "X" for p in node.values)))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in pieces:
                strings.append((name, node.value))
    return strings


def test_advised_commands_have_the_advised_options():
    wrong, count = [], 0
    for module, text in list_strings():
        for match in INVOCATION.finditer(text):
            words = re.split(r" (?:and|or|then) hansa |\. ", match[1])[0].split()
            if match.start() == 0 and not module.startswith("cli/") and (words[0],) not in list_commands():
                continue  # a label for key derivation, or a file's header
            count += 1
            words = [word.rstrip(".:") for word in words]
            if (words[0],) not in list_commands() or set(OPTION.findall(" ".join(words))) - list_options(words):
                wrong.append((module, match[0]))
    assert count > 100 and not wrong


def test_a_command_module_advises_only_its_own_options():
    locations = {name: location for panel in PANELS.values() for name, (location, _) in panel.items()}
    every_option, wrong = set().union({"--version"}, *list_commands().values()), []
    for module, text in list_strings():
        if module.startswith(FOREIGN) or OTHER_PROGRAMS.search(text) or OPTION.fullmatch(text):
            continue
        dotted = module.removeprefix("cli/").removesuffix(".py").replace("/", ".")
        names = [name for name, location in locations.items() if location.rpartition(".")[0] == dotted]
        mentioned = [match[1].split()[0] for match in INVOCATION.finditer(text)] if names else []
        allowed = set().union(*(list_options([name]) for name in (*names, *mentioned) if name in locations))
        wrong += [(module, option, text) for option in OPTION.findall(text) if option not in (allowed or every_option)]
    assert not wrong
