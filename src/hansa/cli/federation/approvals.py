"""``hansa pending``, ``approve``, ``reject``: manual approval of runs by a node's owner, on the node's machine.

The commands talk to the running node through its owner's socket. If the node's policy names approvers, a pending run has
a ``text``, which each of them must sign with an SSH key. Otherwise that text is empty, and the owner's command suffices.
"""

from __future__ import annotations

import math
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
import typer

from hansa.cli.federation.bundle_review import SaveCode, review_code
from hansa.cli.federation.held_exports import accept_export, print_held_exports
from hansa.cli.federation.next_command import suggest
from hansa.cli.federation.refused_runs import admit_run, print_refused
from hansa.cli.federation.run_review import (
    print_run_review,
)
from hansa.cli.federation.standing_approvals import print_standing
from hansa.cli.federation.waiting_results import list_results, print_results, select_state
from hansa.cli.home import Home, hint, home_of, read_text, same_home, table
from hansa.cli.output import Json, Quiet, emit, show
from hansa.core.escaping import printable, unmistakable
from hansa.errors import ConfigError, HansaError, Unreachable

if TYPE_CHECKING:
    from hansa.deployment.node.owner_messages import PendingRun

_MAX_REASON_CHARS: Final = 500
LOADING_PATIENCE = 20.0
"""Seconds that ``hansa pending`` waits for the node to read the data, before it shows what is known without it."""
_POLL_INTERVAL: Final = 0.2

Run = Annotated[str, typer.Argument(metavar="RUN", help="A run ID, or a unique prefix of it.")]


def pending(
    run: Annotated[
        str, typer.Argument(metavar="RUN", help="Review this run: its data, receivers, guarantee and plan.")
    ] = "",
    text: Annotated[bool, typer.Option("--text", help="Print the statement that approvers of RUN sign.")] = False,
    home: Home = None,
    json: Json = False,
    *,
    save_code: SaveCode = None,
    details: Annotated[
        bool,
        typer.Option(
            "--verbose", "-v", "--details", help="Also print the plan and every definition, message and threat model."
        ),
    ] = False,
    quiet: Quiet = False,
) -> None:
    """List the runs awaiting your approval.

    After the runs, the command lists the exports that a prediction service holds back, and the results that wait for
    your release. With --json it lists only the runs, so use 'hansa release --json' for the results.
    """
    home_dir = home_of(home, "hansa pending")
    waiting = _list_loaded(home_dir, run, LOADING_PATIENCE)
    if text:
        request = _select_by_prefix(waiting, run)
        if not request.text:
            raise ConfigError("this node has no [policy] approvers, so no approval is signed; use: hansa approve RUN")
        show(request.text.rstrip("\n"))
        return

    if run and not json and not _is_pending(waiting, run) and print_held_exports(home_dir, home, run):
        return

    if run or save_code:
        request = _select_by_prefix(waiting, run)
        if json:
            emit(msgspec.to_builtins(request) | review_code(home_dir, request.run, save_code, quiet=True))
        else:
            print_run_review(home_dir, request, details, save_code)
            key_option = " --key FILE" if request.text else ""
            approval = f"approve {request.run[:6]}{key_option}{same_home(home)}"
            suggest(f"{approval}, or hansa reject {request.run[:6]}", home)
        return

    if json:
        emit(msgspec.to_builtins(waiting))
        return

    if waiting:
        _print_table(waiting)
    else:
        show("No run awaits your approval")
        print_refused(home_dir, home)
    print_held_exports(home_dir, home)
    _print_waiting_results(home_dir, home)
    if waiting:
        suggest(f"pending {waiting[0].run[:6]}", home)


def _print_waiting_results(home_dir: Path, home: Path | None) -> None:
    """Print the results that wait for release, if any. Only the hub knows them, and approvals must not depend on the hub."""
    try:
        results = select_state(list_results(home_dir), "held")
    except HansaError as error:
        hint(f"any results that wait for release are not listed: {error}")
        return

    if results:
        show("\nresults that wait for your release:")
        print_results(results, home)


def _print_table(waiting: list[PendingRun]) -> None:
    """Print one row per pending run. If the policy names approvers, the rows say who has signed and who has not."""
    needs_signatures = any(request.text for request in waiting)
    headers: tuple[str, ...] = ("run", "name", "submitter", "data")
    if needs_signatures:
        headers += ("approved by", "waits for")
    findings = [_summarize_findings(request) for request in waiting]
    if any(findings):
        headers += ("findings",)

    rows = []
    for request, finding in zip(waiting, findings, strict=True):
        row = [request.run, unmistakable(request.name), unmistakable(request.submitter), unmistakable(request.data)]
        if needs_signatures:
            row.append(", ".join(approval.name for approval in request.approvals))
            row.append(", ".join(request.missing))
        if any(findings):
            row.append(finding)
        rows.append(tuple(row))

    show(table(rows, headers))


def _summarize_findings(request: PendingRun) -> str:
    """Return a few words on what the node found in a run's data; empty if it found nothing."""
    data = request.facts.data
    if data is None:
        return ""
    if data.is_loading:
        return "still reading the data"
    if data.problem:
        return "cannot use the data"

    definitions = request.facts.definitions
    findings = None if definitions is None else definitions.findings
    if request.facts.budget and request.facts.budget.differencing:
        return "close to an earlier run" if request.facts.differs_from_model else "close to an earlier query"
    return "warnings" if data.warnings or (findings is not None and findings.problems) else ""


def approve(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN", help="A run ID, or a unique prefix of it. Omit it to review and decide on each pending run."
        ),
    ] = "",
    key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Sign the approval with this SSH key, if the policy names approvers."),
    ] = None,
    signature: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="An SSH signature of the output of 'hansa pending RUN --text', made on another machine.",
        ),
    ] = None,
    home: Home = None,
    json: Json = False,
    *,
    definitions: Annotated[
        bool, typer.Option("--definitions", help="Also approve the run's study cohort and variables for later runs.")
    ] = False,
    runs: Annotated[
        int | None, typer.Option(metavar="N", help="Approve the run's code bundle for N runs, including this one.")
    ] = None,
    days: Annotated[
        float | None, typer.Option(metavar="N", help="Approve the run's code bundle for the next N days.")
    ] = None,
    vary: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SETTING",
            help="With --runs or --days, a setting that later runs may change, such as lr. Repeatable.",
        ),
    ] = None,
    admit: Annotated[
        bool, typer.Option("--admit", help="Change node.toml so that it allows a run that the node has refused.")
    ] = False,
) -> None:
    """Approve your node's participation in a pending run.

    For a running prediction service, the command accepts the export that the service holds back.
    """
    home_dir = home_of(home, "hansa approve")
    if admit:
        if not run or key or signature or definitions or vary or runs is not None or days is not None:
            raise ConfigError(
                "--admit needs a run, and cannot be combined with an approval's options: hansa approve RUN --admit"
            )
        admit_run(home_dir, run, json)
        return

    if runs is not None or days is not None or vary:
        if not run or key or signature or definitions:
            raise ConfigError("--runs, --days and --vary need a run, and take neither a signature nor --definitions")
        names = tuple(name.strip() for listed in vary or () for name in listed.split(","))
        _approve_standing(home_dir, _wait_for_review(home_dir, run), runs, days, names, json)
        return

    if definitions:
        if not run or key or signature:
            raise ConfigError("--definitions needs a run, and takes no signature: hansa approve RUN --definitions")
        _approve_with_definitions(home_dir, _wait_for_review(home_dir, run), json)
        return

    if run:
        if not _is_pending(_list_pending(home_dir), run) and accept_export(home_dir, run, json):
            return
        request = _wait_for_review(home_dir, run)
        _approve(home_dir, request, key, signature, json)
        return

    if json or signature or not sys.stdin.isatty():
        raise ConfigError("name the run to approve, or review the runs in a terminal; see: hansa pending")

    _decide_interactively(home_dir, key)


def _decide_interactively(home_dir: Path, key: Path | None) -> None:
    """Show each pending run and ask. The list is read anew each time, as an approval changes the remaining budget."""
    shown: set[str] = set()
    while True:
        unseen = [request for request in _list_pending(home_dir) if request.run not in shown]
        if not unseen:
            break

        request = _wait_for_review(home_dir, unseen[0].run)
        shown.add(request.run)
        print_run_review(home_dir, request, details=False, save_code=None)
        hint(f"Approve run {request.run}? Type yes, no to reject it, or nothing to decide later")

        answer = sys.stdin.readline().strip().lower()
        if answer in ("y", "yes"):
            _require_unchanged(home_dir, request)
            _approve(home_dir, request, key, signature=None, json=False)
        elif answer in ("n", "no"):
            reject(request.run, home=home_dir)

    if not shown:
        show("No run awaits your approval")


def _require_unchanged(home_dir: Path, reviewed: PendingRun) -> None:
    """Check that the run still has the terms that were shown; a reload may have changed the data meanwhile."""
    current = _select_by_prefix(_list_pending(home_dir), reviewed.run)
    if (current.facts, current.text) != (reviewed.facts, reviewed.text):
        raise ConfigError(f"run {reviewed.run} has changed since it was shown; review it again: hansa approve")


def _approve(home_dir: Path, request: PendingRun, key: Path | None, signature: Path | None, json: bool) -> None:
    """Send the node an approval, with the signature from a file or made with ``key`` if either is given."""
    from hansa.deployment.node import owner_messages, owner_socket

    if (key or signature) and not request.text:
        raise ConfigError("this node has no [policy] approvers, so no approval is signed; omit --key and --signature")

    signed = ""
    if signature is not None:
        signed = read_text(signature)
    elif key is not None:
        signed = sign_with_ssh(request.text, key)

    reply = owner_socket.ask(home_dir, owner_messages.Approve(request.run, signed), owner_messages.Approved)
    missing = reply.missing  # the approvers who have yet to sign
    if json:
        emit({"approved": request.run, "missing": missing})
        return

    show(f"Approved {request.run} ('{unmistakable(request.name)}' of {unmistakable(request.submitter)})")
    if missing:
        show(f"Waiting for {' and '.join(missing)}")
    if request.problem:
        hint(f"the node will refuse the run, whose plan cannot use the data: {printable(request.problem, 2000)}")


def _approve_with_definitions(home_dir: Path, request: PendingRun, json: bool) -> None:
    """Send the node an approval of a run, and of its definitions for later runs."""
    from hansa.deployment.guard.definitions.owner_messages import ApproveDefinitions
    from hansa.deployment.node import owner_messages, owner_socket

    owner_socket.ask(home_dir, ApproveDefinitions(request.run), owner_messages.Approved)

    assert request.facts.definitions is not None  # or the node would have refused
    digest = request.facts.definitions.definitions.digest
    if json:
        emit({"approved": request.run, "missing": [], "definitions": digest})
        return

    show(f"Approved {request.run} ('{unmistakable(request.name)}' of {unmistakable(request.submitter)})")
    show(f"Approved its definitions {digest[:12]} for later runs on {unmistakable(request.data)}")


def _approve_standing(
    home_dir: Path, request: PendingRun, runs: int | None, days: float | None, vary: tuple[str, ...], json: bool
) -> None:
    """Send the node an approval of a run, and of later runs of its bundle."""
    from hansa.deployment.guard.standing.owner_messages import ApproveStanding, StandingList
    from hansa.deployment.node import owner_socket

    (approval,) = owner_socket.ask(home_dir, ApproveStanding(request.run, runs, days, vary), StandingList).approvals
    if json:
        emit({"approved": request.run, "missing": [], "standing": msgspec.to_builtins(approval)})
        return

    show(f"Approved {request.run} ('{unmistakable(request.name)}' of {unmistakable(request.submitter)})")
    print_standing(approval)


def sign_with_ssh(text: str, key: Path) -> str:
    """Sign with an SSH key; ``ssh-keygen`` prompts for its passphrase or uses the agent."""
    from hansa.deployment.guard.approvals import NAMESPACE

    program = shutil.which("ssh-keygen")
    if program is None:
        raise ConfigError(
            f"ssh-keygen is not installed here; sign what hansa pending RUN --text prints on another machine, with "
            f"ssh-keygen -Y sign -n {NAMESPACE} -f KEY, and give the result with --signature"
        )

    command = [program, "-Y", "sign", "-n", NAMESPACE, "-f", str(key)]
    result = subprocess.run(command, input=text.encode(), capture_output=True, check=False)  # noqa: S603 - of this machine
    if result.returncode:
        error_lines = result.stderr.decode(errors="replace").strip().splitlines()
        cause = error_lines[-1] if error_lines else "it gave no reason"
        raise ConfigError(f"ssh-keygen cannot sign with {key}: {cause}")
    return result.stdout.decode()


def reject(
    run: Run,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="The reason, shown only to the run's submitter.")] = "",
    home: Home = None,
    json: Json = False,
) -> None:
    """Reject your node's participation in a pending run."""
    home_dir = home_of(home, "hansa reject")
    from hansa.deployment.node import owner_messages, owner_socket
    from hansa.deployment.wire import api

    request = _select_by_prefix(_list_pending(home_dir), run)
    owner_socket.ask(home_dir, owner_messages.Refuse(request.run, reason[:_MAX_REASON_CHARS]), api.Done)

    if json:
        emit({"refused": request.run})
    else:
        show(f"Rejected {request.run} ('{unmistakable(request.name)}' of {unmistakable(request.submitter)})")


def _wait_for_review(home_dir: Path, prefix: str) -> PendingRun:
    """Return a pending run once the node has read its data, so that the approval is for data that the node has seen."""
    run = _select_by_prefix(_list_pending(home_dir), prefix).run
    return _select_by_prefix(_list_loaded(home_dir, run, patience=math.inf), run)


def _list_loaded(home_dir: Path, prefix: str, patience: float) -> list[PendingRun]:
    """Return the pending runs, after waiting up to ``patience`` seconds for the data of those with this ID prefix."""
    deadline = time.monotonic() + patience
    has_explained = False
    while True:
        waiting = _list_pending(home_dir)
        is_loading = any(request.is_loading for request in waiting if request.run.startswith(prefix))
        if not is_loading or time.monotonic() >= deadline:
            return waiting

        if not has_explained and sys.stderr.isatty():
            hint("waiting for the node to read the data")
            has_explained = True
        time.sleep(_POLL_INTERVAL)


def _list_pending(home_dir: Path) -> list[PendingRun]:
    from hansa.deployment.node import owner_socket

    try:
        return list(owner_socket.list_pending(home_dir).runs)
    except Unreachable:
        require_node(home_dir)
        raise


def require_node(home_dir: Path) -> None:
    """Check that the home belongs to a node: only nodes have pending runs."""
    from hansa.deployment.identity import Credentials
    from hansa.deployment.identity.credentials import has_identity

    if not has_identity(home_dir):
        raise ConfigError(f"no federation was joined in {home_dir}; give the node's home with --home")

    identity = Credentials.load(home_dir, 0.0, even_expired=True).identity
    if identity.kind != "node":
        raise ConfigError(
            f"{home_dir} is the home of {identity}; only a node's owner approves or rejects, on the node's own machine and in its home"
        )


def _is_pending(waiting: list[PendingRun], prefix: str) -> bool:
    return any(request.run.startswith(prefix) for request in waiting)


def _select_by_prefix(waiting: list[PendingRun], prefix: str) -> PendingRun:
    """Return the only pending run whose ID starts with ``prefix``."""
    matching = [request for request in waiting if prefix and request.run.startswith(prefix)]
    if len(matching) != 1:
        problem = f"{len(matching)} pending run IDs start" if matching else "no pending run ID starts"
        raise ConfigError(f"{problem} with {prefix!r}; see: hansa pending")
    return matching[0]
