"""``hansa runs``, ``stop``, ``delete``, ``fetch``: a federation's runs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from hansa.cli.federation.next_command import suggest
from hansa.cli.home import Home, date, hint, home_of, same_home, table, terminal
from hansa.cli.output import VERBOSITY, Json, Quiet, Verbose, emit, show, show_step
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.errors import HansaError, join_names

if TYPE_CHECKING:
    from hansa.artifacts.saved_run import SavedRun
    from hansa.core.assessment import OwnComparison
    from hansa.deployment.identity import Credentials
    from hansa.deployment.outputs.download import Download
    from hansa.deployment.wire.api import RunView

DEFAULT_LIMIT = 20
"""The number of runs listed without ``--all``."""
_PERSONAL = "personalized model"
_PART = "this site's part of the model"
_RESULT_FILES = {
    "model.safetensors": "model",
    "personal.safetensors": _PERSONAL,
    "personal-*": "this site's own model",
    "part-*": _PART,
    "result-*": "result",
}
"""The label of each kind of result, by the pattern of its file name."""
_UNKNOWN_LOCATION = "no result was fetched, and the hub has no record of where it is: try hansa fetch on each node"
Run = Annotated[str, typer.Argument(metavar="RUN", help="A run ID, a unique prefix of it, or a unique name.")]


def list_runs(
    list_all: Annotated[
        bool, typer.Option("--all", help=f"List all runs, not only the newest {DEFAULT_LIMIT}.")
    ] = False,
    home: Home = None,
    json: Json = False,
    *,
    quiet: Quiet = False,
    verbose: Verbose = False,
) -> None:
    """List the runs visible to you, those that were last submitted or resumed first."""
    home_dir = home_of(home, "hansa runs")
    from hansa.deployment import client
    from hansa.deployment.operations.run_progress import read_time_left
    from hansa.deployment.wire.waiting import describe_state

    credentials = client.credentials_at(home_dir)
    limit = None if list_all else DEFAULT_LIMIT
    runs, older = client.list_runs(credentials, limit)
    if json:
        emit([_run_to_json(view) for view in runs])
    else:
        rows = [
            (
                view.run,
                view.name,
                view.status,
                _format_round(view, read_time_left(credentials, view)),
                view.owner,
                date(view.created),
                describe_state(view, verbose=verbose),
            )
            for view in runs
        ]
        width = 0 if verbose else terminal()
        show(table(rows, ("run", "name", "status", "round", "owner", "submitted", "cause"), width))
        if runs and not verbose:
            _print_obstacles(runs[0])

    if older:
        hint(f"{older} older runs not shown; list them with: hansa runs --all{same_home(home)}")
    if runs and not json:
        newest = runs[0]
        has_result = newest.status == "completed" and all(hold.state == "released" for hold in newest.holds)
        command = "fetch" if has_result else "watch"
        suggest(f"{command} {newest.run[:6]}", home)


def _print_obstacles(run: RunView) -> None:
    from hansa.deployment.wire.waiting import separate_obstacles

    cause, obstacles = separate_obstacles(run, run.cause)
    if obstacles:
        hint("\n  ".join(printable(line, 4000) for line in (f"run {run.run}: {cause}", *obstacles)))


def _format_round(run: RunView, time_left: str) -> str:
    if run.round is None:
        return ""

    count = f"{run.round}/{run.rounds}" if run.rounds else str(run.round)
    return f"{count}, {time_left}" if time_left else count


def _run_to_json(run: RunView) -> dict[str, object]:
    """Return a run as plain data."""
    from hansa.deployment.wire.waiting import find_waits

    data: dict[str, object] = {name: getattr(run, name) for name in run.__struct_fields__ if name != "holds"}
    if run.holds:
        data["holds"] = msgspec.to_builtins(run.holds)

    keys = ("party", "host", "answer", "reason", "connected")
    participants = [{key: getattr(participant, key) for key in keys} for participant in run.participants]
    return {**data, "participants": participants, "waiting": [wait._asdict() for wait in find_waits(run)]}


def stop(run: Run, home: Home = None, json: Json = False) -> None:
    """Stop a run; it can be resumed later."""
    home_dir = home_of(home, "hansa stop")
    from hansa.deployment import client
    from hansa.deployment.wire import api

    credentials = client.credentials_at(home_dir)
    run_id = client.find_run(credentials, run).run
    client.ask(credentials, api.StopRun(run_id), api.Done)

    if json:
        emit({"stopped": run_id})
    else:
        show(f"Stopped {run_id}; resume it with: hansa resume {run_id[:6]}{same_home(home)}")


def delete(run: Run, home: Home = None, json: Json = False) -> None:
    """Delete a finished run from the hub, or from your node.

    In a node's home, it deletes the node's results, model or model part, saved states and logs of the run. In any other,
    it deletes the model, metrics and checkpoints at the hub, and those of a driver on this machine. Other machines,
    fetched folders and backups keep their copies. A run cannot be deleted while another one uses it.
    """
    home_dir = home_of(home, "hansa delete")
    from hansa.deployment import client
    from hansa.deployment.wire import api
    from hansa.remote.coordinator import runs as coordinated_runs

    credentials = client.credentials_at(home_dir)
    if credentials.identity.kind == "node":
        _delete_at_node(home_dir, run, json)
        return

    view = client.find_run(credentials, run)
    client.ask(credentials, api.ForgetRun(view.run), api.Done)
    coordinated_runs.delete(credentials, view)

    if json:
        emit({"forgotten": view.run})
    else:
        show(f"Deleted {view.run} ({printable(view.name)}, {view.status})")
        hint("nodes, fetched folders and backups keep their copies")


def _delete_at_node(home: Path, run: str, json: bool) -> None:
    """Have the node in ``home`` delete a run, and print what that has freed."""
    from hansa.config.units import format_size
    from hansa.deployment.node import owner_socket
    from hansa.deployment.node.stored_run_messages import Deleted, DeleteRun

    deleted = owner_socket.ask(home, DeleteRun(run), Deleted)
    total = sum(deleted.freed.values())
    if json:
        emit({"forgotten": deleted.run, "bytes": total, "freed": deleted.freed})
        return

    show(f"Deleted {deleted.run} ({printable(deleted.name)}) from this node, which frees {format_size(total)}")
    for content, size in deleted.freed.items():
        show(f"  {content}: {format_size(size)}")
    hint("the hub, other nodes, fetched folders and backups keep their copies")


def fetch(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN",
            help="A run ID, a unique prefix of it, or a name. A name selects its newest completed run.",
        ),
    ],
    out: Annotated[Path | None, typer.Option(metavar="DIR", help="The output folder. Default: runs/NAME-N.")] = None,
    home: Home = None,
    json: Json = False,
    *,
    quiet: Quiet = False,
) -> None:
    """Download a run's model, metrics and report.

    On a node, the command also writes the results that never leave that node: the site's personalized model, its part
    of a vertical model or its result table, and the model's columns and classes. It then compares the federated model
    with one that is trained on the site's rows alone. For a language model, it also shows the site's training answers
    that the model has memorized.

    If the run has results on other machines, the command says where they are.
    """
    home_dir = home_of(home, "hansa fetch")
    from hansa.artifacts import comparison_file
    from hansa.deployment import client
    from hansa.deployment.outputs.download import download, to_folder_name
    from hansa.deployment.outputs.own_comparison import add_comparison
    from hansa.monitoring.run_folder import numbered

    credentials = client.credentials_at(home_dir)
    view = client.find_run(credentials, run, on_newest=hint)
    folder = numbered(out or Path("runs", f"{to_folder_name(view.name)}-*"))
    fetched = download(home_dir, credentials, view.run, folder, hint)

    comparison = None
    if credentials.identity.kind == "node" and view.status == "completed":
        comparison = add_comparison(home_dir, view.run, folder, hint)
    if (folder / comparison_file.FILE).is_file():
        fetched.files.append(folder / comparison_file.FILE)

    if not json:
        _print_download(credentials, view, folder, fetched, comparison)
        return

    summary = {"folder": str(folder), "files": sorted(path.relative_to(folder).as_posix() for path in fetched.files)}
    if comparison is not None:
        summary["own_comparison"] = msgspec.to_builtins(comparison)
    emit(summary)


def _print_download(
    credentials: Credentials, view: RunView, folder: Path, fetched: Download, comparison: OwnComparison | None = None
) -> None:
    """Print what was written, the answer of an analysis, where the other results are, and the privacy guarantees."""
    from hansa.artifacts import model_file, result_table
    from hansa.artifacts.comparison import describe_own_comparison
    from hansa.artifacts.saved_run import read_tail
    from hansa.reporting import quality

    show(f"Fetched {format_count(len(fetched.files), 'file')} into {folder}")
    saved = read_tail(folder) if folder / "status.json" in fetched.files else None
    for line in [] if saved is None else [*quality.summarize_vertical(saved), *quality.summarize_saved(saved)]:
        show(line)

    if comparison is not None:
        show("\n".join(describe_own_comparison(comparison)))

    labels = []
    for path in fetched.files:
        for pattern, label in _RESULT_FILES.items():
            if path.parent == folder and path.match(pattern):
                show(f"{label}: {path}")
                labels.append(label)

    for result in fetched.tables.values():
        if describe_coverage := getattr(result, "describe_coverage", None):
            show(describe_coverage())

    for line in _find_answer(saved, fetched).splitlines():
        show(printable(line, 4000))

    unfinished = "" if saved is None else _describe_unfinished_model(saved, fetched.here)
    sentences = [unfinished] if unfinished else _explain_remainder(credentials, view, fetched.here, labels)
    for sentence in sentences:
        show(printable(sentence, 1000))

    if saved is not None and saved.statement is not None:
        for guarantee in saved.statement.model_guarantees:
            show(f"model guarantee: {printable(str(guarantee), 4000)}")
        for warning in saved.statement.rating.warnings:
            show(f"warning: {warning}")

    if (folder / result_table.ANSWER_FOLDER).is_dir():
        show(f"tables and figures: {folder / result_table.ANSWER_FOLDER}")
    if folder / "report.html" in fetched.files:
        show(f"report: {folder / 'report.html'}")

    signature = model_file.read_signature(folder / model_file.FILE) if "model" in labels else None
    if signature is not None and signature.recipe:  # only then can the model read a raw table
        show_step(quality.suggest_prediction(folder, signature))


def _describe_unfinished_model(saved: SavedRun, node: str) -> str:
    """Say that the fetched model is unfinished, or why the one that a run left was not fetched; empty for other runs."""
    from hansa.artifacts import model_file, unfinished_model
    from hansa.deployment.identity.names import HUB

    mark = unfinished_model.read_mark(saved.folder / model_file.FILE)
    if mark:
        return f"warning: {unfinished_model.describe_mark(mark)}"

    release = saved.table(unfinished_model.STATUS_KEY)
    if release.get("withheld"):
        return f"the run's unfinished model is withheld: {release['withheld']}"

    hosts = release.get("hosts", ())
    if hosts and HUB not in hosts and node not in hosts:
        return f"the run's unfinished model stays on {join_names(hosts)}; fetch the run there"
    return ""


def _find_answer(saved: SavedRun | None, fetched: Download) -> str:
    """Return the text of an analysis's answer, from the run's status or else the server's result; empty if there is none."""
    from hansa.artifacts.result_table import describe_answer

    answer = "" if saved is None else _format_saved_answer(saved)
    if not answer:
        answer = describe_answer(fetched.tables.get("server")).get("text", "")
    return answer


def _format_saved_answer(saved: SavedRun) -> str:
    """Return the main table of a study that names its exposure, and otherwise the whole answer; empty if there is none."""
    from hansa.artifacts.result_table import get_answer

    text = get_answer(saved.status, "text")
    if not text:
        return ""

    from hansa.reporting.exposure.main_table import summarize_exposure

    return "\n".join(summarize_exposure(saved)) or text


def show_next_steps(credentials: Credentials, run: str, home: Path | None) -> None:
    """Print a completed run's answer or its model's quality, and say where the results are that the member cannot fetch."""
    from hansa.deployment.outputs.joint_prediction import is_split_model
    from hansa.deployment.outputs.locations import describe_download, describe_remainder, locate_results

    results = locate_results(credentials, run)
    if any(result.holds in ("answer", "model") and result.fetchable for result in results):
        _print_result(credentials, run)

    if VERBOSITY.verbose:
        hint(f"You can get {printable(describe_download(results))}")
    for sentence in describe_remainder(results, run):
        hint(printable(sentence, 1000))

    if is_split_model(results):
        hint(
            f"Next, to predict the rows that the guest binds as NAME: hansa predict {run[:6]} --data NAME{same_home(home)}"
        )
    elif not results or any(result.fetchable for result in results):
        suggest(f"fetch {run[:6]}", home)


def _print_result(credentials: Credentials, run: str) -> None:
    from hansa.deployment.outputs.fetching import read_without_model
    from hansa.reporting.quality import summarize_saved

    try:
        saved = read_without_model(credentials, run)
    except HansaError as error:  # The run has completed all the same, which the exit code must say.
        hint(f"the result could not be fetched: {printable(str(error), 1000)}")
        return

    for line in _format_saved_answer(saved).splitlines() or summarize_saved(saved):
        show(printable(line, 4000))


def _explain_remainder(credentials: Credentials, view: RunView, node: str, labels: Sequence[str]) -> list[str]:
    """Return sentences about the results that were not fetched.

    Args:
        credentials: the fetching member's credentials.
        view: the run.
        node: the node whose own results were read.
        labels: the kinds of result that were fetched, as ``_RESULT_FILES`` calls them.
    """
    from hansa.deployment.outputs.locations import describe_remainder, locate_results
    from hansa.deployment.wire.results import MODEL_PART, PERSONALIZED_MODEL

    if view.status != "completed":
        return [] if labels else [f"no result was fetched: the run is {view.status}"]

    results = locate_results(credentials, view.run)
    if not results:
        return [] if labels else [_UNKNOWN_LOCATION]

    sentences = describe_remainder(results, view.run, node)
    expects_personal_model = any(result.holds == PERSONALIZED_MODEL and node in result.hosts for result in results)
    if expects_personal_model and _PERSONAL not in labels:
        reason = "this site has no state from any round" if "model" in labels else "it needs the global model"
        sentences.append(f"no {_PERSONAL} was written: {reason}")

    expects_part = any(result.holds == MODEL_PART and node in result.hosts for result in results)
    if expects_part and _PART not in labels:
        sentences.append(
            f"no {MODEL_PART} was written: this node no longer has it; load one that you fetched earlier with: hansa"
            " restore FOLDER"
        )
    return sentences
