"""Command lines of earlier releases, which stay valid but appear in no help.

:class:`FormerCommandLines` adds four kinds of former spelling to the ``hansa`` command:

- Commands that were renamed, moved or split, such as ``hansa refuse`` and ``hansa forget``.
- Options that became commands, such as ``hansa logs --quarantine``.
- Renamed flags, such as ``--least``.
- The flat form ``hansa audit [OPTIONS] ACTION [ARGUMENT]``. Until 0.2.0, ``audit`` and ``model`` were single commands
  with one set of options for all actions, which could stand in any position.

:meth:`FormerCommandLines.get_command` attaches these spellings to a command when it is loaded. A line in the flat form
is not parsed as such: :mod:`hansa._compat.flat_command_line` first rewrites it to a line for today's subcommand.

The functions with former signatures import the standard commands when they run, so that ``hansa --help`` stays fast.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any, Final, get_type_hints

import typer
from typer.core import TyperGroup
from typer.main import get_command

from hansa._compat.flat_command_line import to_subcommand_line
from hansa.errors import ConfigError

_Json = Annotated[bool, typer.Option("--json")]

RENAMED_COMMANDS: Final[Mapping[str, str]] = {
    "refuse": "reject",
    "definitions": "approvals",
    "model mark": "watermark embed",
    "model ask": "watermark make-triggers",
    "model questions": "watermark export-triggers",
    "model check": "watermark detect",
    "audit check": "audit verify-proof",
    "audit mechanism": "privacy-audit mechanism",
    "audit run": "privacy-audit canaries",
    "audit neighbours": "privacy-audit end-to-end",
    "audit leak": "privacy-audit gradient-inversion",
    "audit imprint": "privacy-audit imprint",
    "audit membership": "privacy-audit membership",
    "audit property": "privacy-audit property",
    "audit vertical": "privacy-audit vertical",
    "audit attacks": "robustness-audit",
}
"""For each former command, the standard command that takes the same arguments and options."""

RENAMED_FLAGS: Final[Mapping[str, Mapping[str, str]]] = {
    "analyze": {"--plot": "--picture"},
    "report": {"--plot": "--picture"},
    "invite": {"--expires-in": "--within"},
    "simulate": {"--backend": "--on"},
    "submit": {"--min-parties": "--least", "--timeout": "--within"},
}
"""For each command, the former spelling of a flag."""


# Commands whose successors have another signature


def _forget(
    run: str,
    party: str = "",
    out: Path | None = None,
    epochs: int | None = None,
    home: Path | None = None,
    json: _Json = False,
) -> None:
    """Run 'hansa delete RUN' or, with --party, 'hansa unlearn RUN PARTY', under their former name."""
    if party:
        from hansa.cli.model.unlearn import unlearn

        unlearn(Path(run), party, out=out, epochs=epochs, json=json)
        return

    if out is not None or epochs is not None:
        raise ConfigError("--out and --epochs apply only to unlearning; use: hansa unlearn RUN PARTY")

    from hansa.cli.federation.runs import delete

    delete(run, home=home, json=json)


def _model_teach(
    run: Path,
    key: Annotated[Path, typer.Option()],
    out: Annotated[Path, typer.Option()],
    shape: Annotated[str, typer.Option()],
    json: _Json = False,
) -> None:
    """Run 'hansa watermark embed --trigger-set' under its former name."""
    from hansa.cli.watermark.command import embed

    embed(run, key=key, out=out, trigger_set=True, shape=shape, json=json)


def _audit_hub(head: str = "", home: Path | None = None, json: _Json = False) -> None:
    """Run 'hansa audit head --hub' under its former name. There, --head is called --compare."""
    from hansa.cli.audit.log import print_head

    print_head(hub=True, compare=head, home=home, json=json)


REPLACED_COMMANDS: Final[Mapping[str, Callable[..., None]]] = {
    "forget": _forget,
    "model teach": _model_teach,
    "audit hub": _audit_hub,
}
"""For each former command, a function with its signature that calls its successor."""


# Options that became commands


def _resume_party(run: str, party: str = "", home: Path | None = None, json: _Json = False) -> None:
    """Run 'hansa resume --party', which releases a party from quarantine."""
    from hansa.cli.federation.quarantine import release

    release(run, party, home=home, json=json)


def _logs_quarantine(
    run: str,
    quarantine: Annotated[bool, typer.Option("--quarantine")] = False,
    home: Path | None = None,
    json: _Json = False,
) -> None:
    """Run 'hansa logs --quarantine', which lists the parties in quarantine."""
    from hansa.cli.federation.quarantine import list_quarantined

    list_quarantined(run, home=home, json=json)


def _report_budget(
    folder: Path,
    budget: float | None = None,
    floor: float = 0.0,
    cap: float | None = None,
    plot: Path | None = None,
    json: _Json = False,
) -> None:
    """Run 'hansa report --budget', which is now 'hansa payouts'."""
    from hansa.cli.local.payouts import show_payouts
    from hansa.cli.output import write
    from hansa.reporting.report import result_picture

    if plot is not None:
        write(plot, result_picture(folder))
    if budget is None:
        raise ConfigError("--floor and --cap require --budget; use: hansa payouts RUN --budget AMOUNT")

    show_payouts(folder, budget=budget, floor=floor, cap=cap, json=json)


_FORMER_OPTIONS: Final[Mapping[str, Callable[..., None]]] = {
    "resume": _resume_party,
    "logs": _logs_quarantine,
    "report": _report_budget,
}
"""For each command that lost options, a function with its former signature. It runs if a line sets one of them."""


def _add_former_options(command: Any, function: Callable[..., None]) -> None:
    """Give a command, as hidden options, the parameters of ``function`` that it lacks."""
    former = _build_command(command.name, function)
    standard_names = {param.name for param in command.params}
    former_options = [param for param in former.params if param.name not in standard_names]
    for option in former_options:
        option.hidden = True

    run_standard = command.callback

    def run_either(**values: Any) -> None:
        uses_former_option = any(values[option.name] != option.default for option in former_options)
        if uses_former_option:
            former.callback(**{param.name: values[param.name] for param in former.params})
        else:
            run_standard(**{name: values[name] for name in standard_names})

    # The check against earlier releases reads the type of each parameter from the callback.
    run_either.__annotations__ = get_type_hints(function) | get_type_hints(run_standard)
    command.callback = run_either
    command.params.extend(former_options)


def _add_former_flags(command: Any, flags: Mapping[str, str]) -> None:
    """Give a command a hidden twin of each renamed option, which sets the same parameter."""
    for flag, former_flag in flags.items():
        option = next(param for param in command.params if flag in param.opts)
        twin = copy.copy(option)
        twin.opts = [former_flag]
        twin.hidden = True
        command.params.append(twin)


# The flat form of ``hansa audit`` and ``hansa model``. The next two functions only declare its parameters.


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
    json: _Json = False,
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
    json: _Json = False,
) -> None: ...


_FLAT_FORMS: Final[Mapping[str, Callable[..., None]]] = {"audit": _flat_audit, "model": _flat_model}
"""The former signature of each group."""


def _add_flat_form(group: Any, signature: Callable[..., None]) -> None:
    """Give a group the parameters of its flat form, by which :func:`to_subcommand_line` rewrites a line."""
    flat_command = _build_command(group.name, signature)
    for param in flat_command.params:
        param.hidden = True

    # The check against earlier releases reads the actions from the help of the first argument.
    action_param = flat_command.params[0]
    actions = [f"{name}: {command.get_short_help_str()}" for name, command in group.commands.items()]
    action_param.help = "; ".join(actions)

    group.params = flat_command.params
    group.callback = flat_command.callback
    # The group itself parses only --help, because a rewritten line has every other option after the subcommand.
    group.get_params = lambda ctx: [group.get_help_option(ctx)]


# The top-level group


def _build_command(name: str, function: Callable[..., None]) -> Any:
    """Return the command that Typer derives from a function's signature."""
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command(name)(function)
    return get_command(app)


def _list_former_commands(group: str = "") -> list[str]:
    """Return the names of a group's former subcommands, or of the former top-level commands."""
    names = []
    for line in (*RENAMED_COMMANDS, *REPLACED_COMMANDS):
        parent, _, name = line.rpartition(" ")
        if parent == group:
            names.append(name)
    return names


class FormerCommandLines(TyperGroup):
    """A mixin for the top-level group. It must precede the class that loads the standard commands."""

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of the standard commands, followed by the former ones."""
        return [*super().list_commands(ctx), *_list_former_commands()]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return a former command, or a standard one with its former subcommands, options and flags."""
        # Typer takes long to build a group, and many former commands lead to the same one.
        load = cache(partial(super().get_command, ctx))
        if cmd_name in _list_former_commands():
            return self._build_former_command(load, cmd_name)

        command: Any = load(cmd_name)
        if command is None:
            return None

        for name in _list_former_commands(cmd_name):
            command.add_command(self._build_former_command(load, f"{cmd_name} {name}"))
        if cmd_name in _FLAT_FORMS:
            _add_flat_form(command, _FLAT_FORMS[cmd_name])
        if cmd_name in _FORMER_OPTIONS:
            _add_former_options(command, _FORMER_OPTIONS[cmd_name])
        if cmd_name in RENAMED_FLAGS:
            _add_former_flags(command, RENAMED_FLAGS[cmd_name])
        return command

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the command that a line names, with its name and the words that it is to parse."""
        name, command, words = super().resolve_command(ctx, args)
        if name in _FLAT_FORMS:
            words = to_subcommand_line(command, words)
        return name, command, words

    def _build_former_command(self, load: Callable[[str], Any], line: str) -> Any:
        """Return the hidden command for a former line such as ``refuse`` or ``model mark``."""
        name = line.rpartition(" ")[2]
        command: Any
        if line in REPLACED_COMMANDS:
            command = _build_command(name, REPLACED_COMMANDS[line])
        else:
            standard_line = RENAMED_COMMANDS[line]
            top_level_name, _, subcommand = standard_line.partition(" ")
            command = load(top_level_name)
            if subcommand:
                command = command.commands[subcommand]

            command = copy.copy(command)
            command.name = name
            command.epilog = f"This is the former name of 'hansa {standard_line}'."

        command.hidden = True
        return command
