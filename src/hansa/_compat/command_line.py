"""Command lines of releases 0.1.0 and 0.2.0: renamed flags, and the flat form of ``hansa audit`` and ``hansa model``.

Those two were single commands, ``hansa audit [OPTIONS] ACTION [ARGUMENT]``, with one set of options for all actions, in any position.
Each group keeps that signature as its own hidden parameters, and :func:`to_subcommand_line` translates by them.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperGroup

RENAMED_FLAGS: Final[Mapping[str, Mapping[str, str]]] = {
    "analyze": {"--plot": "--picture"},
    "report": {"--plot": "--picture"},
    "invite": {"--expires-in": "--within"},
    "submit": {"--min-parties": "--least", "--timeout": "--within"},
}
"""For each command, the former spelling of a flag."""

_PLAN_AUDITS: Final = ("mechanism", "run", "leak", "imprint", "membership", "property", "attacks")


def add_former_flags(command: Any) -> None:
    """Give a command a hidden twin of each renamed option, which sets the same parameter."""
    for flag, former in RENAMED_FLAGS.get(command.name, {}).items():
        twin = copy.copy(next(param for param in command.params if flag in param.opts))
        twin.opts = [former]
        twin.hidden = True
        command.params.append(twin)


def _flat_audit(
    what: Annotated[str, typer.Argument()] = "summary",
    argument: Annotated[str, typer.Argument()] = "",
    head: str = "",
    log: str = "",
    key: str = "",
    ethereum: str = "",
    listen: str = "",
    out: Path | None = None,
    home: Path | None = None,
    json: Annotated[bool, typer.Option("--json")] = False,
) -> None: ...


def _flat_model(
    what: str,
    file: Path,
    key: Path | None = None,
    out: Path | None = None,
    shape: str | None = None,
    classes: int | None = None,
    to: list[str] | None = None,
    sender: Annotated[str | None, typer.Option("--from")] = None,
    home: Path | None = None,
    json: Annotated[bool, typer.Option("--json")] = False,
) -> None: ...


FLAT_FORMS: Final[Mapping[str, Callable[..., None]]] = {"audit": _flat_audit, "model": _flat_model}
"""The former signature of each group, to be registered as its callback."""


def _ignored_flags(group: str, action: str, flags: Collection[str]) -> tuple[str, ...]:
    """Return the flags that an action accepted without using them. Any other foreign flag was, and is, an error."""
    if group != "audit" or action in ("verify", "hub", "watch"):
        return ()
    if action in _PLAN_AUDITS:
        return ("--head", "--log", "--key", "--ethereum", "--listen", "--home")
    if action == "witness":
        return ("--head", "--log", "--ethereum", "--out", "--home", "--json")
    if action == "check" and "--ethereum" in flags:
        return ("--head", "--log", "--key")

    return ("--head",)


def to_subcommand_line(group: str, params: Sequence[Any], args: Sequence[str]) -> list[str]:
    """Rewrite a flat command line as ``ACTION [OPTIONS] [ARGUMENT]``.

    Args:
        group: the name of the group.
        params: the parameters of its flat form.
        args: the words after the group's name. From the first option that the flat form lacks, such as ``--help``, they are passed on unchanged.
    """
    what, argument = (param for param in params if param.param_type_name == "argument")
    options = {param.opts[0]: param for param in params if param.param_type_name == "option"}

    words = list[str]()
    values = dict[str, list[str]]()
    rest = list(args)
    while rest:
        flag, equals, value = rest[0].partition("=")
        option = options.get(flag)
        if rest[0] == "--":
            words = words + rest[1:]
            rest = []
        elif rest[0] == "-" or not rest[0].startswith("-"):
            words.append(rest.pop(0))
        elif option is None or (equals if option.is_flag else not equals and len(rest) == 1):
            break
        elif option.is_flag:
            values[flag] = [rest.pop(0)]
        else:
            value, rest = (value, rest[1:]) if equals else (rest[1], rest[2:])
            values[flag] = [*values.get(flag, []), flag, value] if option.multiple else [flag, value]

    if not words and (what.required or rest[:1] in (["--help"], ["-h"])):
        return rest

    action, *arguments = words or [what.default]

    # An empty string was the default of most parameters, so scripts could pass an unset variable to any action.
    values = {flag: tokens for flag, tokens in values.items() if tokens[1:] != [options[flag].default]}
    arguments = [] if arguments == [argument.default] else arguments
    ignored = _ignored_flags(group, action, values)
    line = [action, *(token for flag, tokens in values.items() if flag not in ignored for token in tokens)]

    return [*line, *arguments, *rest] if rest else [*line, "--", *arguments]


class FlatFormGroup(TyperGroup):
    """A command group that also accepts the flat form which its callback declares."""

    def __init__(self, **settings: Any) -> None:
        TyperGroup.__init__(self, **settings)
        params: Sequence[Any] = self.params
        for param in params:
            param.hidden = True
        params[0].help = "; ".join(f"{name}: {command.get_short_help_str()}" for name, command in self.commands.items())

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the help option alone: once a line is rewritten, the subcommand parses the rest."""
        return [self.get_help_option(ctx)]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse a command line of either form."""
        return TyperGroup.parse_args(self, ctx, to_subcommand_line(self.name or "", self.params, args))
