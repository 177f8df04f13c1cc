"""The classes of commands and of groups such as ``hansa audit``, which format their help as plain text."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias, final

import typer
from typer.core import TyperCommand, TyperGroup

from hansa.errors import ConfigError, nearest

Sections: TypeAlias = Mapping[str, Mapping[str, Callable[..., object]]]
"""A group's subcommands by section title and name."""


@final
class Command(TyperCommand):
    """A command whose help names each argument without its Python type, which recent versions of Typer would append."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words of the usage line that follow the command's name."""
        return ["[OPTIONS]", *(format_argument(argument) for argument in self._list_visible(ctx, "argument"))]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the sections on the arguments and on the options."""
        arguments = [
            (format_argument(argument), argument.get_help_record(ctx)[1])
            for argument in self._list_visible(ctx, "argument")
        ]
        options = [option.get_help_record(ctx) for option in self._list_visible(ctx, "option")]

        for title, rows in (("Arguments", arguments), ("Options", options)):
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def _list_visible(self, ctx: Any, kind: str) -> list[Any]:
        parameters: list[Any] = self.get_params(ctx)
        return [parameter for parameter in parameters if parameter.param_type_name == kind and not parameter.hidden]


def format_argument(argument: Any) -> str:
    """Return an argument's name, in brackets if it is optional, and with an ellipsis if it takes several values."""
    metavar: str = argument.metavar or argument.name.upper()
    name = metavar.removesuffix("...").removeprefix("[").removesuffix("]").removesuffix("...")
    if not argument.required:
        name = f"[{name}]"
    return f"{name}..." if argument.nargs == -1 else name


@final
class CommandGroup(TyperGroup):
    """A group with sections in its plain-text help; Typer has them only with Rich formatting."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write each section with the first line of each subcommand's help."""
        commands: Mapping[str, Any] = self.commands
        width = max(map(len, commands))

        sections = defaultdict[str, list[tuple[str, str]]](list)
        for name, command in commands.items():
            summary = command.help.partition("\n")[0]
            sections[command.rich_help_panel].append((name.ljust(width), summary))

        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl(rows)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse a command line. ``hansa audit`` without a subcommand means ``hansa audit summary``."""
        lacks_subcommand = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
        if self.name == "audit" and lacks_subcommand:
            args = ["summary", *args]
        return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the subcommand that the command line names.

        Raises:
            ConfigError: there is none; the message suggests the nearest.
        """
        name = args[0]
        if name not in self.commands:
            suggestion = nearest(name, self.commands)
            if self.name == "audit":
                suggestion += f" (for a run, use: hansa audit summary --run {shlex.quote(name)})"
            raise ConfigError(f"hansa {self.name} has no subcommand {name!r}; {suggestion}")
        return TyperGroup.resolve_command(self, ctx, args)


def _take_no_options() -> None:
    """Declare that a group has no options of its own: Typer reads a group's parameters from its callback."""


def build_group(name: str, description: str, sections: Sections) -> typer.Typer:
    """Return the group ``hansa NAME``.

    Args:
        name: the name of the group.
        description: its help text.
        sections: its subcommands.
    """
    group = typer.Typer(
        name=name,
        cls=CommandGroup,
        help=description,
        callback=_take_no_options,
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,
    )
    for title, commands in sections.items():
        for subcommand, function in commands.items():
            group.command(subcommand, cls=Command, rich_help_panel=title)(function)

    return group
