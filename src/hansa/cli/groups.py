"""Command groups such as ``hansa audit``, whose help lists the subcommands in sections."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias, final

import typer

from hansa._compat.command_line import FLAT_FORMS, FlatFormGroup
from hansa.errors import ConfigError, nearest

Sections: TypeAlias = Mapping[str, Mapping[str, Callable[..., None]]]
"""A group's subcommands by section title and name."""


@final
class CommandGroup(FlatFormGroup):
    """A group with sections in its plain-text help; Typer has them only with Rich formatting."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write each section with the first line of each subcommand's help."""
        sections = defaultdict[str, list[tuple[str, str]]](list)
        commands: Mapping[str, Any] = self.commands
        width = max(map(len, commands))
        for name, command in commands.items():
            sections[command.rich_help_panel].append((name.ljust(width), command.help.partition("\n")[0]))

        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl(rows)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the subcommand that a line names.

        Raises:
            ConfigError: there is none; the message suggests the nearest.
        """
        if args[0] not in self.commands:
            raise ConfigError(f"hansa {self.name} has no subcommand {args[0]!r}; {nearest(args[0], self.commands)}")
        return FlatFormGroup.resolve_command(self, ctx, args)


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
        callback=FLAT_FORMS[name],
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,
    )
    for title, commands in sections.items():
        for subcommand, function in commands.items():
            group.command(subcommand, rich_help_panel=title)(function)

    return group
