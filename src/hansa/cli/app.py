"""The ``hansa`` command: its help panels, lazy loading of commands, and exit codes.

To add a command, write its function below ``hansa.cli`` and list it in :data:`PANELS`. The top-level help is printed
from that table alone, and a command's module is imported only when the command is invoked.
"""

from __future__ import annotations

import codecs
import io
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Annotated, Any, Final, NamedTuple, final

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command

from hansa.cli.garbage_collection import claim_process, exempt_existing_objects, pause_collection
from hansa.cli.groups import Command
from hansa.cli.home import hint
from hansa.cli.output import show
from hansa.core.out_of_memory import describe_out_of_memory, is_out_of_memory
from hansa.core.platforms import WINDOWS
from hansa.errors import ConfigError, HansaError, MissingExtra, TrustError, VersionMismatch

BAD_INPUT: Final = 2
"""Exit code: invalid input or configuration."""
FAILED: Final = 1
"""Exit code: a run failed."""


class Entry(NamedTuple):
    """What the top-level group knows of a command without importing it.

    Args:
        location: the dotted path of its function or group, below ``hansa.cli``.
        summary: the first line of its help.
    """

    location: str
    summary: str


PANELS: Final[Mapping[str, Mapping[str, Entry]]] = {
    "Plans and simulation": {
        "demo": Entry("demo.command.demo", "Run a demo federation on this machine."),
        "init": Entry("local.init.init", "Create a starter plan, for your own data or an example."),
        "import": Entry("local.import_project.group", "Translate a Flower project into a plan."),
        "flower": Entry("local.flower.group", "Run a whole Flower project, with its server code."),
        "list": Entry("local.listing.list_entries", "List the protocols, learners and other components of plans."),
        "explain": Entry("local.explain.explain", "Show a plan's data flows, threat model and privacy guarantee."),
        "simulate": Entry("local.simulate.simulate", "Run a plan on this machine, with simulated sites."),
        "analyze": Entry("local.simulate.analyze", "Run a federated analytics query with simulated sites."),
        "tune": Entry("local.tune.tune", "Run a hyperparameter search over a plan's settings."),
        "grid": Entry("local.grid.grid", "Run methods x settings x seeds, for a table and a figure."),
        "benchmark": Entry("local.benchmark.benchmark", "Run a published setting, and show its published figure."),
        "partition": Entry("local.partition.partition", "Partition a plan's dataset once, for reuse across runs."),
    },
    "Results and models": {
        "console": Entry("local.console.console", "Serve a live web dashboard of runs."),
        "compare": Entry("local.report.compare", "Compare runs by metrics, time to target, traffic and settings."),
        "report": Entry("local.report.write_report", "Regenerate the HTML report of a finished or running run."),
        "track": Entry("local.track.track", "Send a run folder's rounds to MLflow or Weights & Biases."),
        "predict": Entry("local.predict.predict", "Predict the rows of a table with a run's model."),
        "evaluate": Entry("local.evaluate.evaluate", "Score a finished model on a table, or at the sites."),
        "payouts": Entry("local.payouts.show_payouts", "Divide a monetary reward by the parties' contributions."),
        "unlearn": Entry("model.unlearn.unlearn", "Remove a party's influence from a simulated run's model."),
        "export": Entry("model.export.export", "Export a run's model (ONNX, peft, ...) or its model card."),
        "model": Entry("model.command.model", "Create, verify and encrypt model files."),
        "watermark": Entry("watermark.command.watermark", "Embed and detect watermarks in models (experimental)."),
    },
    "Members, nodes and approvals": {
        "hub": Entry("federation.members.hub", "Run the hub; the first start creates the federation."),
        "invite": Entry("federation.invite.invite", "Create a single-use invitation token for a new member."),
        "join": Entry("federation.members.join", "Join a federation with an invitation token."),
        "members": Entry("federation.members.members", "List the federation's members and their connection status."),
        "status": Entry("federation.status.status", "Show each node's health, and the runs that it blocks or serves."),
        "revoke": Entry("federation.members.revoke", "Revoke a member's access immediately."),
        "node": Entry("federation.members.node", "Run a node, which joins the runs that its policy allows."),
        "gateway": Entry("federation.members.gateway", "Run a gateway: a node through which devices join runs."),
        "pending": Entry("federation.approvals.pending", "List the runs awaiting your approval."),
        "approve": Entry("federation.approvals.approve", "Approve your node's participation in a pending run."),
        "reject": Entry("federation.approvals.reject", "Reject your node's participation in a pending run."),
        "release": Entry("federation.release.release", "Show a waiting result or a program's log, and release it."),
        "withhold": Entry("federation.release.withhold", "Withhold a result that waits for you from its submitter."),
        "budget": Entry("federation.budget.budget", "Show what your node's datasets have spent, and which are frozen."),
    },
    "Federated runs": {
        "data": Entry("federation.catalogue.list_data", "List the nodes and the datasets that they publish."),
        "submit": Entry("federation.submit.submit", "Submit a plan to the federation."),
        "runs": Entry("federation.runs.list_runs", "List the runs visible to you, newest first."),
        "watch": Entry("federation.watch.watch", "Follow a run's progress until it ends."),
        "logs": Entry("federation.watch.logs", "Print a run's events, and the logs that sites have released."),
        "stop": Entry("federation.runs.stop", "Stop a run; it can be resumed later."),
        "resume": Entry("federation.resume.resume", "Resume a stopped or failed run from its last checkpoint."),
        "delete": Entry("federation.runs.delete", "Delete a finished run from the hub, or from your node."),
        "fetch": Entry("federation.runs.fetch", "Download a run's model, metrics and report."),
        "fleet": Entry("fleet.command.fleet", "Get keys and tokens, release models, or run virtual devices."),
        "quarantine": Entry(
            "federation.quarantine.quarantine", "List or release the parties that a run has quarantined."
        ),
    },
    "Auditing and maintenance": {
        "audit": Entry("audit.command.audit", "Inspect and verify audit logs."),
        "approvals": Entry("federation.standing_approvals.approvals", "List or revoke your approvals for later runs."),
        "privacy-audit": Entry(
            "privacy_audit.command.privacy_audit", "Audit a plan's privacy by attacking it in simulation."
        ),
        "robustness-audit": Entry(
            "local.robustness_audit.audit_robustness", "Run poisoning and backdoor attacks by Byzantine parties."
        ),
        "doctor": Entry("federation.doctor.doctor", "Diagnose a home, a failed run, or a plan's code."),
        "backup": Entry("federation.backup.backup", "Back up a home to a single archive."),
        "restore": Entry("federation.backup.restore", "Restore a backup, or a fetched part of a model."),
        "help": Entry("help.show_help", "Show a command's help, or list all commands."),
    },
}
"""The commands by help panel and name."""
ENTRIES: Final = {name: entry for commands in PANELS.values() for name, entry in commands.items()}

MAIN_PANELS: Final[Mapping[str, Sequence[str]]] = {
    "On your machine": ("demo", "init", "simulate", "predict", "evaluate"),
    "Across sites": ("submit", "approve", "runs", "fetch"),
    "Run a federation": ("hub", "invite", "node", "console", "doctor"),
}
"""The commands of the main job, which are all that ``hansa --help`` shows."""

_NAME_WIDTH: Final = 10
"""The minimum width of the column of names in the help, which aligns the panels with each other."""


@final
class Panels(TyperGroup):
    """The commands of ``hansa``. Only the one that is invoked is imported, so that ``hansa --help`` starts fast."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        # Typer takes the names that it lists and suggests from these placeholders, which never run.
        self.commands = {name: TyperCommand(name) for name in ENTRIES}
        self.shown_panels: Mapping[str, Iterable[str]] = MAIN_PANELS

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the panels, with one line per command at 80 columns."""
        for panel, names in self.shown_panels.items():
            rows = [(name.ljust(_NAME_WIDTH), ENTRIES[name].summary) for name in names]
            with formatter.section(panel):
                formatter.write_dl(rows)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Import and return a command or group; None if there is none of that name."""
        if cmd_name not in ENTRIES:
            return None
        return _load_command(cmd_name, ENTRIES[cmd_name].location)


def _load_command(name: str, location: str) -> Any:
    """Import the function or Typer group at an :class:`Entry`'s location, and return it as a command."""
    module, _, attribute = location.rpartition(".")
    with pause_collection():
        target = getattr(import_module(f"hansa.cli.{module}"), attribute)
        exempt_existing_objects()

    if isinstance(target, typer.Typer):
        return get_command(target)

    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command(name, cls=Command)(target)
    return get_command(app)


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
    """Build the command line. :class:`Panels` loads its commands."""
    app = typer.Typer(
        cls=Panels,
        context_settings={"help_option_names": ["--help", "-h"]},
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        help="Federated learning: the model moves, the data stays.",
        epilog="Start with 'hansa demo'. For the other commands, run 'hansa help --all'.",
    )
    app.callback()(options)
    return app


def _run(arguments: list[str]) -> None:
    """Run a command line, and turn a missing optional library into an error that names the extra to install."""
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


def _allow_all_characters(stream: io.TextIOWrapper) -> None:
    """Keep a stream from failing on characters such as ± and ε, which many results contain."""
    encoding = codecs.lookup(stream.encoding).name

    # On Windows a redirected stream has the ANSI code page, and ASCII only means that no locale was chosen.
    if WINDOWS or encoding == "ascii":
        stream.reconfigure(encoding="utf-8")
    elif encoding != "utf-8":
        stream.reconfigure(errors="backslashreplace")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit with its code.

    The exit code is 2 for invalid input, with a message on standard error. It is 1 for a failed run
    and 130 for an interrupted one. Only an unexpected error prints a traceback.
    """
    if arguments is None:
        claim_process()

    args = sys.argv[1:] if arguments is None else list(arguments)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            _allow_all_characters(stream)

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
        if is_out_of_memory(error):
            hint(f"hansa: {describe_out_of_memory(error)}")
            sys.exit(FAILED)

        error.add_note(
            "This is a bug in Hansa or in code that the plan names; if it is Hansa's, please report it with the full traceback."
        )
        raise
