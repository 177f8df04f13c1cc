"""The ``hansa`` command: its help panels, lazy loading of commands, and exit codes."""

from __future__ import annotations

import io
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Annotated, Any, Final, final

import typer
from typer.core import TyperGroup
from typer.main import get_command

from hansa._compat.command_line import add_former_flags
from hansa.cli.home import hint
from hansa.cli.output import show
from hansa.core.platforms import WINDOWS
from hansa.errors import ConfigError, HansaError, MissingExtra, TrustError, VersionMismatch

BAD_INPUT: Final = 2
"""Exit code: invalid input or configuration."""
FAILED: Final = 1
"""Exit code: a run failed."""

PANELS: Final[Mapping[str, Mapping[str, tuple[str, str]]]] = {
    "Plans and simulation": {
        "demo": ("demo.command.demo", "Run a horizontal or vertical demo federation on this machine."),
        "init": ("local.init.init", "Create a commented starter plan."),
        "import": ("local.import_project.group", "Translate a Flower project into a plan."),
        "list": ("local.listing.list_entries", "List the protocols, learners and other components of plans."),
        "explain": ("local.explain.explain", "Show a plan's data flows, threat model and privacy guarantee."),
        "simulate": ("local.simulate.simulate", "Run a plan with simulated parties."),
        "analyze": ("local.simulate.analyze", "Run a federated analytics query with simulated parties."),
        "tune": ("local.tune.tune", "Run a hyperparameter search over a plan's settings."),
        "partition": ("local.partition.partition", "Partition a plan's dataset once, for reuse across runs."),
    },
    "Results and models": {
        "console": ("local.console.console", "Serve a live web dashboard of runs."),
        "compare": ("local.report.compare", "Compare runs by metrics, time to target, traffic and settings."),
        "report": ("local.report.write_report", "Regenerate the HTML report of a finished or running run."),
        "predict": ("local.predict.predict", "Run inference on a table with a run's model."),
        "export": ("model.export.export", "Export a run's model (ONNX, peft, ...) or its model card."),
        "model": ("model.command.model", "Create, verify, watermark and encrypt model files."),
    },
    "Members, nodes and approvals": {
        "hub": ("federation.members.hub", "Run the hub; the first start creates the federation."),
        "invite": ("federation.invite.invite", "Create a single-use invitation token for a new member."),
        "join": ("federation.members.join", "Join a federation with an invitation token."),
        "members": ("federation.members.members", "List the federation's members and their connection status."),
        "revoke": ("federation.members.revoke", "Revoke a member's access immediately."),
        "node": ("federation.members.node", "Run a node, which joins the runs that its policy allows."),
        "pending": ("federation.approvals.pending", "List the runs awaiting your approval."),
        "approve": ("federation.approvals.approve", "Approve your node's participation in a pending run."),
        "refuse": ("federation.approvals.refuse", "Reject your node's participation in a pending run."),
    },
    "Federated runs": {
        "data": ("federation.catalogue.list_data", "List the nodes and the datasets that they publish."),
        "submit": ("federation.submit.submit", "Submit a plan to the federation."),
        "runs": ("federation.runs.list_runs", "List the runs visible to you, newest first."),
        "watch": ("federation.watch.watch", "Follow a run's progress until it ends."),
        "logs": ("federation.watch.logs", "Print a run's event log."),
        "stop": ("federation.runs.stop", "Stop a run; it can be resumed later."),
        "resume": ("federation.runs.resume", "Resume a stopped or failed run from its last checkpoint."),
        "forget": ("federation.runs.forget", "Delete a run from the hub, or unlearn a party in a simulation."),
        "fetch": ("federation.runs.fetch", "Download a run's model, metrics and report."),
    },
    "Auditing and maintenance": {
        "audit": ("audit.command.audit", "Inspect and verify audit logs, or audit a plan by attacking it."),
        "doctor": ("federation.doctor.doctor", "Diagnose a home, a failed run, or a plan's code."),
        "backup": ("federation.backup.backup", "Back up a home to a single archive."),
        "restore": ("federation.backup.restore", "Restore a backup into a new home."),
    },
}
"""The commands by help panel: the location of each function or group, imported on demand, and the first line of its help."""


@final
class Panels(TyperGroup):
    """The top-level group. It imports only the command that is invoked, so that ``hansa --help`` starts fast."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the panels, with one line per command at 80 columns."""
        for panel, commands in PANELS.items():
            with formatter.section(panel):
                formatter.write_dl([(f"{name:<9}", summary) for name, (_, summary) in commands.items()])

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Import and return a command or group; None if there is none of that name."""
        location = next((commands[cmd_name][0] for commands in PANELS.values() if cmd_name in commands), "")
        if not location:
            return None

        module, _, attribute = location.rpartition(".")
        target = getattr(import_module(f"hansa.cli.{module}"), attribute)
        if isinstance(target, typer.Typer):
            return get_command(target)

        app = typer.Typer(add_completion=False, rich_markup_mode=None)
        app.command(cmd_name)(target)
        command = get_command(app)
        add_former_flags(command)

        return command


def _print_version(requested: bool) -> None:
    if requested:
        from importlib.metadata import version

        show(f"hansa {version('hansa')}")
        raise typer.Exit


def options(
    show_version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Federated learning: the model moves, the data stays."""


def application() -> typer.Typer:
    """Build the command line. Placeholders supply the names for suggestions; :class:`Panels` loads the real commands."""
    app = typer.Typer(
        cls=Panels,
        context_settings={"help_option_names": ["--help", "-h"]},
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        help="Federated learning: the model moves, the data stays.",
    )
    app.callback()(options)
    for commands in PANELS.values():
        for name in commands:
            app.command(name)(_placeholder)

    return app


def _placeholder() -> None: ...


def _run(arguments: list[str]) -> None:
    try:
        application()(args=arguments, prog_name="hansa")
    except ModuleNotFoundError as error:
        from hansa.config.extras import extra_of

        extra = extra_of(error)
        if extra:
            raise MissingExtra(f"hansa {arguments[0]}", extra) from error
        raise


@contextmanager
def _format_warnings() -> Iterator[None]:
    """Print warnings that address the user without the source line that raised them."""
    default = warnings.formatwarning

    def format_warning(message: Warning | str, category: type[Warning], *location: Any, **options: Any) -> str:
        if issubclass(category, UserWarning):
            return f"warning: {message}\n"
        return default(message, category, *location, **options)

    warnings.formatwarning = format_warning
    try:
        yield
    finally:
        warnings.formatwarning = default


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit with its code.

    The exit code is 2 for invalid input, with a message on standard error. It is 1 for a failed run
    and 130 for an interrupted one. Only an unexpected error prints a traceback.
    """
    args = sys.argv[1:] if arguments is None else list(arguments)
    if WINDOWS:  # a redirected stream has the ANSI code page, which lacks most characters
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8")

    try:
        with _format_warnings():
            _run(args)
    except (ConfigError, TrustError, VersionMismatch) as error:
        hint(f"hansa: {error}")
        sys.exit(BAD_INPUT)
    except HansaError as error:
        hint(f"hansa: {error}")
        sys.exit(FAILED)
    except Exception as error:
        error.add_note(
            "This is a bug in Hansa or in code that the plan names; if it is Hansa's, please report it with the full traceback."
        )
        raise
