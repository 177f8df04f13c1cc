"""``hansa simulate`` and ``hansa analyze``: plans over simulated parties."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

import hansa.simulation.simulate as simulating
from hansa import plan as planning
from hansa._installation import join_command
from hansa.artifacts.chat_scores import describe_chat_scores
from hansa.artifacts.records import Tracker
from hansa.cli.garbage_collection import pause_collection
from hansa.cli.home import hint
from hansa.cli.local.predict_vertical import holds_all_parts
from hansa.cli.local.starter_method import draft_linear_method, has_non_negative_target
from hansa.cli.needs import simulation_needs
from hansa.cli.output import VERBOSITY, Json, Quiet, Verbose, emit, show, show_step, write
from hansa.cli.plan_file import CodeFolder, Overrides, override_code, read_plan
from hansa.config import registry
from hansa.config.extras import require
from hansa.config.toml import inline
from hansa.core.embedding_progress import watch_progress
from hansa.core.out_of_memory import is_out_of_memory
from hansa.core.patterns.skipped_rounds import explain_untrained
from hansa.core.plurals import format_count
from hansa.core.round_notes import Topic
from hansa.data import ByColumn, FederatedData
from hansa.data.readers.detection.record import describe_record
from hansa.errors import ConfigError, HansaError, ProgramFailed, StoreError, WorkerLost
from hansa.monitoring.display import is_terminal
from hansa.monitoring.notes import NewNotes, is_left_to_summary, is_routine
from hansa.monitoring.progress import brief_progress, progress
from hansa.monitoring.run_folder import holds_run, numbered
from hansa.plan import Plan
from hansa.plan.plan import pin_checkpoints
from hansa.plan.queries import only_queries
from hansa.plan.without_dp import read_alternatives
from hansa.presentation.answer_view import make_view, to_plain_data
from hansa.reporting.quality import suggest_prediction
from hansa.simulation.checks import check
from hansa.simulation.noise_key import add_noise_key
from hansa.simulation.plan_data import has_site_tables, load_role_data
from hansa.simulation.rehearsal import describe_loss
from hansa.simulation.run import Run
from hansa.simulation.secure_sums import emulates_by_default, suggest_emulation
from hansa.simulation.settings import TABLES, Simulation, build_settings
from hansa.simulation.sites import set_launcher
from hansa.simulation.summary import describe_end, list_results, predicts_tables

_EXIT_CODES = {"completed": 0, "stopped": 0, "interrupted": 130, "failed": 1}
_PROGRESS_SECONDS: Final = 20.0


def simulate(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="The plan file (TOML).")],
    out: Annotated[Path | None, typer.Option(metavar="DIR", help="The run folder. Default: runs/NAME-N.")] = None,
    replace_run: Annotated[bool, typer.Option("--replace", help="Overwrite an existing run in --out.")] = False,
    resume: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Resume the run in this folder from its last checkpoint.")
    ] = None,
    seed: Annotated[int | None, typer.Option(metavar="N", help="Override the plan's seed.")] = None,
    workers: Annotated[
        int | None, typer.Option(metavar="N", help="The number of worker processes; 0 for one per core.")
    ] = None,
    backend: Annotated[
        str,
        typer.Option("--backend", metavar="BACKEND", help="Run the workers on Ray: ray, or ray:ADDRESS for a cluster."),
    ] = "",
    overrides: Overrides = None,
    tracker: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Also log to tensorboard, mlflow, wandb or otel. Repeatable."),
    ] = None,
    with_console: Annotated[
        bool, typer.Option("--console", help="Serve the web dashboard during and after the run.")
    ] = False,
    json: Json = False,
    *,
    code: CodeFolder = None,
    node: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Apply the policy in this node.toml. Default: the policy of a new node."),
    ] = None,
    quiet: Quiet = False,
    verbose: Verbose = False,
) -> None:
    """Run a plan on this machine, with simulated sites."""
    overrides = override_code(overrides, code)
    if node is not None:
        overrides = [*overrides, f"simulation.node={inline(str(node.absolute()))}"]
    if out is not None and resume is not None:
        raise ConfigError("--out and --resume are mutually exclusive: a resumed run stays in its folder")
    if out is not None and holds_run(out) and not replace_run:
        raise ConfigError(
            f"{out} already holds a run: pass --replace to overwrite it, omit --out to get a new folder, or use --resume {out}"
            f" instead of --out to continue it"
        )

    if is_terminal() and not json:  # a learner's library may take seconds to import
        _announce(f"Loading {file}")
    plan, settings, document = _load_plan(file, overrides, backend, tracker or [], with_console)
    if resume is not None:
        from hansa.simulation.resume import require_resumable

        require_resumable(resume, plan, ["hansa", "simulate", str(file), *_list_plan_options(seed, overrides)])
    if plan.checkpoints:
        from hansa.simulation.resume import read_stored_plan

        plan = pin_checkpoints(plan, file.parent, None if resume is None else read_stored_plan(resume))
    if seed is not None:
        plan = plan.with_seed(seed)
    plan = add_noise_key(plan, resume)  # a private setup draws its noise while the data is loaded

    if workers is None:
        workers = settings.workers
    settings = replace(settings, workers=workers, backend=backend or settings.backend)

    if plan.embeddings and not json:
        _announce("Computing the backbone's features; this can take minutes, and later runs reuse them")
    with watch_progress(_make_progress_printer() if is_terminal() and not json else lambda _: None):
        data = load_role_data(plan)
    if isinstance(data, FederatedData):
        set_launcher(plan, settings, data)
        if not json:
            show_step(f"Simulating {plan.name or file.stem} with {_count_owners(plan, data)}")
        _check_data(plan, data)
        suggestion = suggest_emulation(plan.for_parties(len(data)), len(data))
        if suggestion and not (settings.emulate_secure_sums or emulates_by_default(plan, settings)):
            _announce(suggestion)

    if resume is not None:
        folder = resume
    else:
        folder = numbered(out or Path("runs", f"{plan.name or file.stem}-*"))  # the next number replaces the *
    trackers = [choose_progress(json)]

    from hansa.monitoring.by_name import create_tracker

    for name in tracker or []:
        trackers.append(create_tracker(name, plan.name, folder))

    console = _start_console(folder.parent) if with_console else None
    run = simulating.try_simulate(
        plan,
        data,
        settings=settings,
        folder=folder,
        resume=resume is not None,
        replace=replace_run,
        trackers=trackers,
        progress=False,
        without_dp=read_alternatives(
            plan,
            document,
            file.parent,
            partial(draft_linear_method, plan, data),
            is_non_negative=partial(has_non_negative_target, plan, data),
        ),
    )

    resume_command = _build_resume_command(file, folder, seed, overrides)
    try:  # finish always raises typer.Exit, and the console must outlive it.
        finish(run, folder, json, resume_command, resumed=resume is not None)
    finally:
        if console is not None:
            hint("the console stays open until Ctrl-C")
            with suppress(KeyboardInterrupt):
                console.wait()


def choose_progress(json: bool) -> Tracker:
    """Return the tracker that the command's flags ask for."""
    if json or VERBOSITY.verbose:
        return progress(json, notes=NewNotes(is_left_to_summary))
    return brief_progress(quiet=VERBOSITY.quiet)


def _announce(text: str) -> None:
    """Print a step on standard error, which keeps it out of an answer or JSON, unless ``--quiet`` is given."""
    if not VERBOSITY.quiet:
        hint(text)


def _make_progress_printer() -> Callable[[int], None]:
    """Return a function that announces the percentage of an embedding, unless its last line is recent."""
    last_line = time.monotonic()

    def announce(percent: int) -> None:
        nonlocal last_line
        if percent and time.monotonic() - last_line >= _PROGRESS_SECONDS:
            last_line = time.monotonic()
            _announce(f"  {percent}% of one table is embedded")

    return announce


def _count_owners(plan: Plan, data: FederatedData) -> str:
    if plan.protocol.terms().has_devices:
        return format_count(len(data), "device")
    return format_count(len(data), "site") if has_site_tables(data) else format_count(len(data), "party", "parties")


def _check_data(plan: Plan, data: FederatedData) -> None:
    """Check that the plan fits its data, and print what the user should know about the data before the run starts."""
    for line in describe_record(data.recipe):
        _announce(f"Detected in {line}")

    plan = plan.for_parties(len(data))
    check(plan, data)
    forecast = plan.protocol.forecast(len(data))
    if forecast:
        hint(forecast)

    allowance = plan.protocol.allowance
    is_undercounted = allowance is not None and allowance.release is not None and allowance.population < len(data)
    if is_undercounted and plan.protocol.terms().sampling == "uniform":
        hint(
            f'the budget counts {plan.protocol.terms().min_parties} of the {len(data)} parties; with population = "all",'
            " it needs less noise"
        )

    spec = plan.data
    if spec is None:
        return

    has_several_files = "*" in spec.parsed_source.location
    is_repartitioned = not isinstance(spec.partition, ByColumn | None)
    if has_several_files and is_repartitioned:
        hint(
            f"the rows of all files are pooled and split into {len(data)} parties; "
            "without partition and parties, each file is a party"
        )


def _build_resume_command(file: Path, folder: Path, seed: int | None, overrides: Sequence[str]) -> str:
    """Return the command line that resumes a run. It repeats the options that changed the plan."""
    return join_command(["hansa", "simulate", str(file), "--resume", str(folder), *_list_plan_options(seed, overrides)])


def _list_plan_options(seed: int | None, overrides: Sequence[str]) -> list[str]:
    """Return the words of the options that changed the plan."""
    words = [] if seed is None else ["--seed", str(seed)]
    for override in overrides:
        words += ["--set", override]
    return words


def _start_console(folder: Path) -> subprocess.Popen[bytes]:
    """Start the console in a separate process, so that it does not slow the run."""
    command = [sys.executable, "-m", "hansa", "console", str(folder), "--listen", "127.0.0.1:0"]
    return subprocess.Popen(command, stdout=sys.stderr.fileno())  # noqa: S603 - this program, started again


def analyze(
    file: Annotated[
        Path, typer.Argument(metavar="PLAN", help="A plan file with the protocol 'analysis' or 'fleet_statistics'.")
    ],
    overrides: Overrides = None,
    plot: Annotated[Path | None, typer.Option(metavar="FILE", help="Also plot the result to this SVG file.")] = None,
    json: Json = False,
    *,
    quiet: Quiet = False,
) -> None:
    """Run a federated analytics query with simulated sites."""
    plan, settings, _ = _load_plan(file, overrides or [])
    is_fleet_query = plan.protocol.terms().has_devices and "learner" not in plan.protocol.uses
    if not (is_fleet_query or isinstance(plan.protocol, registry.find("protocols", "analysis"))):
        raise ConfigError(
            f"{file} has no analytics query: its protocol must be 'analysis' or 'fleet_statistics'; train a model with"
            f" hansa simulate {file}"
        )
    if plot is not None and not plot.parent.is_dir():
        raise ConfigError(f"--plot: the folder {plot.parent} does not exist")

    run = simulating.try_simulate(plan, settings=settings, progress=is_terminal() and not (quiet or json))
    if run.error is not None:
        _show_rehearsal(run)

    answer: Any = run.raise_if_failed().results["server"]
    if json:
        emit(msgspec.to_builtins(answer) if is_fleet_query else _answer_to_json(answer))
    else:
        show(str(answer))
    _show_rehearsal(run)

    if plot is not None and is_fleet_query:
        from hansa.presentation import svg_charts

        charts = [svg_charts.bars(title, values) for title, values in answer.group_values().items()]
        write(plot, svg_charts.standalone(*charts))
    elif plot is not None:
        query = run.statement.settings["protocol"]["query"]

        from hansa.presentation.labelled_view import label_answer
        from hansa.presentation.labels import Labels
        from hansa.presentation.plots.choice import list_plots

        labelled = label_answer(make_view(answer), query, Labels.of(plan.labels, plan.variables))
        plots = list_plots(labelled, query)
        if not plots:
            hint("the answer has nothing to plot")

            from hansa.presentation.plots.chart import Plot, make_empty_chart

            plots = [Plot((), make_empty_chart(plan.name or "Answer"))]

        from hansa.presentation.figure import make_figure

        write(plot, make_figure(plots).svg)


def _show_rehearsal(run: Run) -> None:
    """Print what nodes would make of a run to standard error, which keeps it out of an answer or JSON."""
    cost = [] if run.privacy_cost is None else run.privacy_cost.describe()
    scores = [] if run.chat_scores is None else describe_chat_scores(run.chat_scores)
    for line in (*scores, *cost, *run.rehearsal):
        hint(line)


def _answer_to_json(answer: Any) -> dict[str, Any]:
    """Return a query's result table as plain data. All fields but the columns and notes appear only if it has them."""
    data = {"columns": {name: answer[name] for name in answer.names}, "notes": answer.notes}
    if answer.accounting:
        data["accounting"] = msgspec.to_builtins(answer.accounting)
    if answer.sentences:
        data["remarks"] = answer.sentences
    if answer.texts:
        data["texts"] = {name: dict(zip(answer.rows, column, strict=True)) for name, column in answer.texts.items()}
    if answer.kind:
        data["kind"] = answer.kind
    if answer.tables:
        data["tables"] = {name: _answer_to_json(table) for name, table in answer.tables.items()}
    if answer.fit:
        data["fit"] = to_plain_data(answer.fit)
    return data


def _load_plan(
    file: Path, overrides: list[str], backend: str = "", trackers: Sequence[str] = (), console: bool = False
) -> tuple[Plan, Simulation, dict[str, Any]]:
    """Load a plan with its file's tables, after checking the extras that it and the command's options need."""
    text, table, source = read_plan(file, overrides)
    with pause_collection():  # both steps import the plan's components
        require(source, simulation_needs(table, file.parent, backend, trackers, console))
        plan, simulation_tables = planning.parse(text, TABLES, source, file.parent)

    if plan.bundle is not None:
        from hansa.config.bundles.folder import describe_bundle

        _announce("\n".join(describe_bundle(plan.bundle)))

    return plan, build_settings(simulation_tables), table


def finish(run: Run, folder: Path, json: bool, resume_command: str = "", resumed: bool = False) -> None:
    """Print a run's outcome, then exit with its exit code.

    Args:
        run: the run.
        folder: the run directory.
        json: whether the output is JSON, in which case the run's trackers have already printed everything.
        resume_command: the command that resumes the run.
        resumed: whether this run was itself resumed.
    """
    if json:
        _show_rehearsal(run)
    else:
        results = [*list_results(run, is_brief=not VERBOSITY.verbose), *run.rehearsal]
        omitted = _list_omitted_lines(run, resumed)
        results = [line for line in results if line.strip() not in omitted]
        show("\n  ".join([describe_end(run).capitalize(), *results]))
        _show_exposure(run, folder)
        show(f"Wrote {folder / 'report.html'}")
        _suggest_next(run, folder, resume_command, resumed)
    raise typer.Exit(_EXIT_CODES[run.status])


def _show_exposure(run: Run, folder: Path) -> None:
    """Print the main table of a study that names its exposure."""
    if run.plan.protocol.question is None:
        return

    from hansa.artifacts.saved_run import read_tail
    from hansa.core.escaping import printable
    from hansa.reporting.exposure.main_table import summarize_exposure

    for line in summarize_exposure(read_tail(folder)):
        show(printable(line, 4000))


def _list_omitted_lines(run: Run, resumed: bool) -> set[str]:
    """Return the lines of a summary that the progress has already shown, and without ``--verbose`` the routine ones."""
    omitted = set()
    for note in {note for record in run.history for note in record.notes}:
        if not (is_left_to_summary(note) or resumed):  # a resumed run has not shown its earlier rounds
            omitted.add(str(note))

        was_asked_for = note.topic == Topic.PER_SITE_OUTPUT and run.plan.shows_site_metrics
        if is_routine(note) and not (VERBOSITY.verbose or was_asked_for):
            omitted.add(describe_loss(note))
    return omitted


def _suggest_resume(run: Run, resume_command: str) -> None:
    """Show how to resume a run. A simulation is deterministic, so a failure repeats unless its cause is outside the plan."""
    if run.error is None:
        show_step(f"Next: {resume_command}")
        return
    if explain_untrained(run.history) is not None:  # its rounds so far were wasted
        return

    causes = (run.error, run.error.__cause__ or run.error)
    if is_out_of_memory(run.error) or any(isinstance(cause, WorkerLost | StoreError | OSError) for cause in causes):
        show_step(f"Next, once the cause is removed: {resume_command}")
    elif any(isinstance(cause, ProgramFailed) or not isinstance(cause, HansaError) for cause in causes):
        allow_changed_code = join_command(["--set", 'simulation.resume_despite=["code"]'])
        show_step(f"Next, if you fix this in your code: {resume_command} {allow_changed_code}")


def _suggest_next(run: Run, folder: Path, resume_command: str, resumed: bool) -> None:
    """Show how to continue a run that ended early, to extend one that was already resumed, or to use the result."""
    if run.status != "completed":
        if resume_command and (folder / "checkpoint.bin").exists():
            _suggest_resume(run, resume_command)
    elif only_queries(run.plan):
        show_step("Next, to ask the real sites: hansa submit PLAN --data NAME --fetch")
    elif resumed:
        last_round = max(record.round for record in run.history)
        show_step(f"Next, to train longer: {resume_command} --set protocol.rounds={2 * last_round}")
    elif holds_all_parts(folder):
        show_step(f"Next, to predict the guest's new rows: {join_command(['hansa', 'predict', str(folder), 'TABLE'])}")
    elif run.chat_scores is not None:
        show_step(f"Next: {join_command(['hansa', 'predict', str(folder), 'PROMPTS.txt'])}")
    elif predicts_tables(run):
        show_step(suggest_prediction(folder, run.signature))
    else:
        show_step(f"Next: {join_command(['hansa', 'console', str(folder.parent)])}")
